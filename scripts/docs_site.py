"""Builds the manual as a static site in build/site, with Zensical (make site). A broken link fails the build.

The site has one section for users, and one for contributors. The index page of a section is its
navigation: each `##` heading is a part, and each list item or table row that begins with a link is
a page. The site also contains the files of the repository that pages link to, so it needs no other
server.

Zensical is the successor of Material for MkDocs, whose development has ended. The pages use none of its own syntax.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import NamedTuple

import yaml

import mq9
from scripts.internal_names import internal_names

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
MANUAL_INDEX = DOCS / "README.md"
DESIGN_INDEX = DOCS / "design" / "README.md"
BUILD = ROOT / "build"
SOURCE = BUILD / "site-source"
SITE = BUILD / "site"
SETTINGS = Path(__file__).with_suffix(".yml")
IMAGES = (".png", ".svg")
FENCE = r"^ *```.*?^ *```$"
# Code is matched too, so that nothing in it counts as a link. Such a match has no `path`.
LINK = re.compile(
    rf"{FENCE}|`[^`]+`|\[(?P<title>(?:[^\[\]`]|`[^`]+`)*)\]\((?P<path>[^):#\s]*)(?P<anchor>#[^)]*)?\)",
    re.DOTALL | re.MULTILINE,
)
# GitHub shows one language of an example as a section that folds. The site shows it as a tab.
TAB = re.compile(
    r"^<details(?: open)?><summary>(?P<language>Python|TypeScript|Go)</summary>\n(?P<text>.*?)^</details>$",
    re.DOTALL | re.MULTILINE,
)


class Entry(NamedTuple):
    """A page in the navigation."""

    title: str
    file: Path
    summary: str


def navigation(index: Path) -> dict[str, list[Entry]]:
    """The parts that an index page lists, with their pages."""
    parts = {}
    for section in index.read_text().split("\n## ")[1:]:
        if rows := re.findall(r"^[-|] \[(.+?)\]\(([^)#]+\.md)\)(.*)", section, re.MULTILINE):
            entries = [
                Entry(title, (index.parent / path).resolve(), rest.strip(" |:"))
                for title, path, rest in rows
            ]
            parts[section.partition("\n")[0]] = entries
    return parts


def _place(file: Path) -> str:
    """The path of a file of the repository in the site."""
    path = (
        file.relative_to(DOCS)
        if file.is_relative_to(DOCS)
        else "repository" / file.relative_to(ROOT)
    )
    return path.as_posix() + ("" if file.suffix in (".md", *IMAGES) else ".md")


def _markdown(file: Path) -> str:
    """A page for a document, a program or a folder."""
    if file.suffix == ".md":
        return file.read_text()
    title = f"# {file.relative_to(ROOT)}\n\n"
    if file.is_dir():
        return f"{title}This is a folder in your clone of mq9.\n"
    return f"{title}```{file.suffix[1:]}\n{file.read_text()}```\n"


def _collect(file: Path, pages: dict[Path, str]) -> None:
    """Add a page and all pages that it links to, with links that are valid in the site. Copies their images."""

    def relink(link: re.Match[str]) -> str:
        if not link["path"]:
            return link[0]
        target = (file.parent / link["path"]).resolve()
        if not target.exists():
            raise SystemExit(f"{file.relative_to(ROOT)}: {link['path']} does not exist")
        if (target / "README.md").exists():
            target /= "README.md"
        if target.suffix in IMAGES:
            _write(SOURCE / _place(target), target.read_bytes())
        elif target not in pages:
            _collect(target, pages)
        return f"[{link['title']}]({os.path.relpath(_place(target), Path(_place(file)).parent)}{link['anchor'] or ''})"

    pages[file] = ""  # links form cycles
    pages[file] = LINK.sub(relink, _markdown(file))


def _tab(section: re.Match[str]) -> str:
    return f'=== "{section["language"]}"\n' + textwrap.indent(section["text"], "    ")


def _for_generator(file: Path, text: str) -> str:
    # Unlike GitHub, the generator needs empty lines around a table, and before a list.
    text = re.sub(r"^<!-- .* -->$", "", text, flags=re.MULTILINE)
    before_list = rf"(?ms){FENCE}|^(?!- |\d+\. )(\S[^\n]*\n)(?=- |1\. )"
    text = re.sub(before_list, lambda match: f"{match[1]}\n" if match[1] else match[0], text)
    text = TAB.sub(_tab, text)
    if file.name == "python-api.md":
        row = re.compile(r"^\| `(mq9[\w.]+)`", re.MULTILINE)
        return row.sub(r"| [`\1`](#\1)", text) + "".join(map(api_entry, row.findall(text)))
    if (
        file.suffix != ".md"
        or file.parent.name in ("design", "contributing")
        or file.parent == ROOT
    ):
        return f"---\nsearch:\n  exclude: true\n---\n{text}"  # they would hide the pages for users
    return text


def api_entry(name: str) -> str:
    """The directive that shows a name of the package, without its private and internal members."""
    thing = getattr(mq9, name.removeprefix("mq9."))
    internal = sorted(internal_names(thing)) if isinstance(thing, type) else []
    filters = json.dumps(["!^_", *(f"!^{each}$" for each in internal)])
    return f"\n::: {name}\n    options:\n      filters: {filters}\n"


def _menu(index: Path) -> list[object]:
    """The navigation of one section of the site, in the generator's format."""
    parts = [
        {part: [{each.title: _place(each.file)} for each in entries]}
        for part, entries in navigation(index).items()
    ]
    return [{"Contents": _place(index)}, *parts]


def _llms_txt(description: str) -> str:
    """The index of the manual for language models, in the format of llmstxt.org."""
    lines = ["# mq9", "", f"> {description}"]
    for part, entries in navigation(MANUAL_INDEX).items():
        lines += ["", f"## {part}", ""]
        for entry in entries:
            summary = LINK.sub(lambda link: link["title"] or link[0], entry.summary)
            lines.append(f"- [{entry.title}]({_place(entry.file)}): {summary}".removesuffix(": "))
    return "\n".join(lines) + "\n"


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def main() -> None:
    """Build the site. Beside each page is its Markdown, to which llms.txt links."""
    for folder in (SOURCE, SITE):
        shutil.rmtree(folder, ignore_errors=True)
    pages: dict[Path, str] = {}
    _collect(MANUAL_INDEX, pages)
    for file, text in pages.items():
        _write(SOURCE / _place(file), _for_generator(file, text).encode())
    description = (
        "mq9 is a message broker for AI agents, with durable tasks, mailboxes and a registry."
    )
    added = {
        "docs_dir": SOURCE.name,
        "site_description": description,
        "nav": [{"Manual": _menu(MANUAL_INDEX)}, {"Design and contributing": _menu(DESIGN_INDEX)}],
    }
    (BUILD / SETTINGS.name).write_text(SETTINGS.read_text() + yaml.safe_dump(added))
    command = [
        sys.executable,
        "-m",
        "zensical",
        "build",
        "--strict",
        "--clean",
        "--config-file",
        SETTINGS.name,
    ]
    if status := subprocess.call(command, cwd=BUILD):  # noqa: S603  # fixed arguments
        raise SystemExit(status)
    for file, text in pages.items():
        _write(SITE / _place(file), text.encode())
    (SITE / "llms.txt").write_text(_llms_txt(description))
    print("To read the site: python3 -m http.server --bind 127.0.0.1 --directory build/site")


if __name__ == "__main__":
    main()
