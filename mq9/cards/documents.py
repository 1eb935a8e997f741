"""Reads the documents in which people describe agents.

The formats are JSON, JSON lines, YAML, TOML, and Markdown with front matter.

The result is a list of JSON values with their places. agent_definitions.py knows what they mean.
"""

import json
import re
import tomllib
from collections.abc import Iterator
from itertools import pairwise
from pathlib import PurePosixPath
from typing import Any, Final, NamedTuple

from mq9.common.files.json_depth import REPLY_DEPTH_MAX, shallow
from mq9.common.files.text_files import lines_of

ENDINGS: Final = (
    ".json",
    ".jsonc",
    ".jsonl",
    ".ndjson",
    ".yaml",
    ".yml",
    ".toml",
    ".md",
    ".markdown",
)
_LINES: Final = (".jsonl", ".ndjson")
_MARKDOWN: Final = (".md", ".markdown")
_FENCE: Final = "---"
_STRING: Final = r'("(?>[^"\\\n]|\\.)*+"?)'
_COMMENT: Final = re.compile(rf"(?s){_STRING}|//[^\r\n]*|/\*.*?(?:\*/|\Z)")
_LAST_COMMA: Final = re.compile(rf"{_STRING}|,(?=\s*+[\]}}])")
_match_code_fence: Final = re.compile(r"\s*(`{3,}|~{3,})(.*)").match
# In these files, the name of the folder says what they describe.
_COMMON_NAMES: Final = frozenset(("agent", "agents", "agent-card", "skill", "readme", "index"))


class Part(NamedTuple):
    """A value in a document, or the reason why it cannot be read."""

    value: Any
    place: str = ""  # empty: the whole document
    problem: str = ""
    name: str = ""  # of the file; only if the file describes one agent and does not need to name it
    is_json: bool = False  # only such a value can be a body of AGENT.REGISTER


def read(text: str, path: str) -> list[Part]:
    """The values in the file or URL `path`, which may be empty.

    Raises ValueError with the reason if nothing can be read.
    """
    ending = PurePosixPath(path).suffix.lower()
    text = _without_fence(text)
    if (
        ending == ".jsonc"
        or path.endswith("opencode.json")
        or (text.lstrip()[:1] == "{" and "//opencode.ai/config" in text)
    ):
        text, ending = _without_comments(text), ".json"
    start = text.lstrip()[:1]
    if not start:
        return []
    if ending == ".toml":
        return [Part(_toml(text), name=name_of(path))]
    if ending in _LINES and start != "[":
        return _json_lines(text)
    if ending == ".json" or (start in "[{" and ending not in _MARKDOWN):
        return _json(text, is_yaml=ending in {".yaml", ".yml"})
    if ending in _MARKDOWN or (not ending and _is_markdown(text)):
        return _markdown(text, path)
    return _yaml(text)


def _without_fence(text: str) -> str:
    """Remove a Markdown code fence around the text, as when it was copied from a chat."""
    lines = text.strip().split("\n")
    is_fenced = len(lines) > 1 and lines[0].startswith("```") and lines[-1].strip() == "```"
    # the empty line keeps the numbers of the others
    return "\n".join(["", *lines[1:-1]]) if is_fenced else text


def _without_comments(text: str) -> str:
    """JSON from JSON with comments, which also allows a comma after the last item.

    The lines keep their numbers.
    """
    text = _COMMENT.sub(
        lambda found: found[1] or " " + "\n" * found[0].count("\n"), "\n".join(lines_of(text))
    )
    return _LAST_COMMA.sub(lambda found: found[1] or "", text)


def name_of(path: str) -> str:
    """The name that a file gives to its agent.

    `agents/reviewer.agent.md` and `reviewer/AGENT.md` are about the `reviewer`.
    """
    file = PurePosixPath(path.replace("\\", "/"))
    name = file.name.partition(".")[0]
    return file.parent.name if name.lower() in _COMMON_NAMES else name


def has_front_matter(text: str) -> bool:
    """Whether a Markdown file describes an agent, and not only something for people."""
    return text.lstrip().startswith(_FENCE)


def _json(text: str, *, is_yaml: bool) -> list[Part]:
    """Parse a JSON value or JSON Lines. With `is_yaml`, invalid JSON is parsed as YAML."""
    try:
        return _json_value(text, "")
    except json.JSONDecodeError as failure:
        if is_yaml:
            return _yaml(text)
        lines = [line for line in lines_of(text) if line.strip()]
        if text.lstrip()[:1] == "{" and 2 * sum(line.lstrip()[0] == "{" for line in lines) > len(
            lines
        ):
            return _json_lines(text)
        raise ValueError(_json_problem(text, failure)) from None


def _json_value(text: str, place: str) -> list[Part]:
    """The value, and a problem for each name that an object has twice.

    Such a name may be that of another agent.
    """
    problems = []

    def first_of_each(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        fields: dict[str, Any] = {}
        for key, value in pairs:
            if key in fields and fields[key] != value:
                problems.append(_twice(place, key))
            fields.setdefault(key, value)
        return fields

    return [
        Part(
            json.loads(shallow(text, REPLY_DEPTH_MAX), object_pairs_hook=first_of_each),
            place,
            is_json=True,
        ),
        *problems,
    ]


def _twice(place: str, key: str) -> Part:
    return Part(None, place, f"{key!r} is there twice; the first one counts")


def _json_problem(text: str, failure: json.JSONDecodeError) -> str:
    """What is wrong, with its line.

    Python reports a missing comma at the next word, which may be lines later.
    """
    before, rest = text[: failure.pos].rstrip(), text[failure.pos :]
    if rest.startswith(",") and rest[1:].lstrip().startswith(("]", "}")):
        before, rest = f"{before},", rest[1:].lstrip()
    found = rest[:1]
    if found in ("]", "}") and before.endswith(","):
        return f"line {_line_number(before)} is not JSON: the last comma must go"
    if found in ("", "]", "}") or "delimiter" in failure.msg:
        return f"line {_line_number(before)} is not JSON: {failure.msg}"
    return f"line {_line_number(text[: failure.pos + 1])} is not JSON: {failure.msg}"


def _line_number(text: str) -> int:
    """The number of the line in which this text ends."""
    return len(list(lines_of(text)))


def _json_lines(text: str) -> list[Part]:
    parts = []
    for number, line in enumerate(lines_of(text), 1):
        if line.strip():
            try:
                parts += _json_value(line, f"line {number}")
            except ValueError as failure:
                reason = getattr(failure, "msg", failure)
                parts.append(Part(None, f"line {number}", f"this is not JSON: {reason}"))
    return parts


def _yaml(text: str) -> list[Part]:
    from mq9.cards import yaml_text  # noqa: PLC0415  # JSON does not need this library

    parts = []
    documents = yaml_text.parse(text)
    for number, document in enumerate(documents, 1):
        parts.append(Part(document.value, f"document {number}" if documents[1:] else ""))
        parts += [_twice(f"line {line}", key) for line, key in document.repeated]
    return parts


def _toml(text: str) -> dict[str, Any]:
    try:
        return tomllib.loads("\n".join(lines_of(text)))
    except tomllib.TOMLDecodeError as failure:
        raise ValueError(f"this is not TOML: {failure}") from None


def _is_markdown(text: str) -> bool:
    """Whether a text without a file name is Markdown.

    It is if the front matter is followed by text that is not YAML.
    """
    if not has_front_matter(text):
        return False
    try:
        return not all(isinstance(part.value, (dict, list)) for part in _yaml(text))
    except ValueError:
        return True


def _markdown(text: str, path: str) -> list[Part]:
    """Parse a Markdown agent: the front matter has its fields, and the rest is its prompt."""
    from mq9.cards import front_matter  # noqa: PLC0415  # JSON does not need the library for YAML

    lines = list(lines_of(text))
    fences = [index for index, line in enumerate(lines) if line.rstrip() == _FENCE]
    if len(fences) < 2 or "".join(lines[: fences[0]]).strip():
        raise ValueError("a Markdown file needs front matter between two lines with ---")
    start, end = fences[0] + 1, fences[1]
    header = front_matter.parse(lines[start:end], start + 1)
    fields = {
        key.lower() if key in ("Name", "Description") else key: value
        for key, value in header.value.items()
    }
    if isinstance(description := fields.get("description"), str):
        # Claude Code writes its examples on one line
        fields["description"] = description.replace("\\n", "\n")
    # else it may list agents
    if fields.keys() & {"name", "description"} or not any(map(_has_objects, fields.values())):
        fields["prompt"] = "\n".join(lines[end + 1 :])
    parts = [Part(fields, name=name_of(path))]
    parts += [_twice(f"line {line}", key) for line, key in header.repeated]
    for first, last in pairwise(_fences_outside_code(lines, end)):
        if lines[last].rstrip() == _FENCE and front_matter.begins_agent(lines[first + 1 : last]):
            parts.append(
                Part(
                    None,
                    f"line {first + 1}",
                    "this is the header of another agent, which needs a file of its own",
                )
            )
    return parts


def _has_objects(value: object) -> bool:
    return isinstance(value, dict) or (
        isinstance(value, list) and any(isinstance(each, dict) for each in value)
    )


def _fences_outside_code(lines: list[str], start: int) -> Iterator[int]:
    """The positions of the lines with `---`.

    A prompt can show the headers of other files in blocks of code.
    """
    blocks: list[str] = []  # people nest them, although Markdown does not
    for index, line in enumerate(lines[start:], start):
        if (match := _match_code_fence(line)) and "`" not in match[2]:
            if blocks and match[1].startswith(blocks[-1]) and not match[2].strip():
                blocks.pop()
            else:
                blocks.append(match[1])
        elif not blocks and line.rstrip().endswith(_FENCE):
            # the file before it may have had no line end
            yield index
