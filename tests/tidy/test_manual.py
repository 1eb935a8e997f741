"""Each page is in its index, and links and install commands work, also those in the source."""

import re
from functools import cache
from pathlib import Path

import pytest

from scripts.docs_site import DESIGN_INDEX, DOCS, FENCE, LINK, MANUAL_INDEX, navigation
from tests.tidy.sources import ROOT, texts

GUIDES = ("start", "build", "connect", "run")
UNPUBLISHED = re.compile(
    r"""\b(?:(?:pip3?|pipx|npm|pnpm|yarn|bun|uv|uv\ tool|poetry|cargo)\ (?:install|add|i|run)|uvx|npx|docker\ pull)
    (?:[\s",\[]+(?:-[\w-]+|args":))* [\s"',\[]+ mq9 (?![\w./-]|(?:\[[\w,]+\])?\ @|\ --(?:path|git))""",
    re.VERBOSE,
)


def _texts() -> list[tuple[str, str]]:
    return [(path, text) for path, text in texts() if ROOT / path != Path(__file__)]


@cache
def _anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings."""
    prose = re.sub(FENCE, "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    return {
        "#" + re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
        for title in re.findall(r"(?m)^#+ (.+)", prose)
    }


def _exists(file: Path, anchor: str | None) -> bool:
    return file.exists() and (not anchor or anchor in _anchors(file))


def test_links_in_pages_lead_somewhere() -> None:
    assert not [
        f"{path}: {link[0]}"
        for path, text in _texts()
        if path.endswith(".md")
        for link in LINK.finditer(text)
        if link["path"] is not None
        and not _exists(
            (ROOT / path).parent / link["path"] if link["path"] else ROOT / path, link["anchor"]
        )
    ]


def test_pages_in_messages_help_and_comments_exist() -> None:
    assert not [
        f"{path}: {page}{anchor}"
        for path, text in _texts()
        for page, anchor in re.findall(r"(?<![\w/])(docs/[\w/-]+\.md)(#[\w-]+)?", text)
        if not _exists(ROOT / page, anchor)
    ]


@pytest.mark.parametrize(
    ("index", "folders"),
    [
        (MANUAL_INDEX, (".", *GUIDES, "reference", "protocol")),
        (DESIGN_INDEX, ("design", "contributing")),
    ],
    ids=["manual", "design"],
)
def test_every_page_is_in_the_navigation(index: Path, folders: tuple[str, ...]) -> None:
    pages = {page for folder in folders for page in (DOCS / folder).glob("*.md")}
    listed = {entry.file for entries in navigation(index).values() for entry in entries}
    assert pages - listed == {index}


def test_no_command_installs_an_unpublished_package() -> None:
    """In a public registry, the name mq9 finds nothing, or the package of a stranger."""
    assert not [
        f"{path}: {command}" for path, text in _texts() for command in UNPUBLISHED.findall(text)
    ]


@pytest.mark.parametrize(
    "command",
    [
        "pip install -U 'mq9[mcp]'",
        "npm i mq9",
        "cargo add mq9",
        '"command": "uvx", "args": ["--from", "mq9[mcp]"]',
    ],
)
def test_unpublished_packages_are_recognised(command: str) -> None:
    assert UNPUBLISHED.search(command)
