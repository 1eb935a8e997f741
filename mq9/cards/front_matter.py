"""Reads the header of a Markdown file that describes an agent.

Most headers are YAML. Claude Code also writes and reads texts that YAML does not allow without
quotes, for example with a colon. Any other line that cannot be read is an error: as a part of the
description, it would be published.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

from mq9.cards import yaml_text
from mq9.cards.yaml_text import Document

_match_key: Final = re.compile(
    r"""(["']?)([A-Za-z_$][\w.$-]*)\1[ \t]*:(?:[ \t]+|$)(.*)"""
).fullmatch
_is_more_text: Final = re.compile(r"(?:[ \t]+[^:=]*)?").fullmatch
_CLOSING: Final = {"[": "]", "{": "}", '"': '"', "'": "'"}


def parse(lines: list[str], first: int) -> Document:
    """The fields in these lines, of which the first has this number.

    Raises ValueError with the line.
    """
    if (document := _as_yaml(lines)) is not None:
        return Document(
            document.value, [(first + line - 1, key) for line, key in document.repeated]
        )
    fields: dict[str, Any] = {}
    repeated = []
    for number, field in _fields(lines, first):
        document = _as_yaml(field)
        for key, value in (
            document.value if document is not None else _as_text(field, number)
        ).items():
            if key in fields:
                repeated.append((number, key))
            fields.setdefault(key, value)
    return Document(fields, repeated)


def begins_agent(lines: list[str]) -> bool:
    """Whether the lines between two fences in a file's text are the header of another agent."""
    keys = [
        match[2] if (match := _match_key(line)) else ""
        for line in lines
        if line.strip() and not line.startswith("#")
    ]
    has_code = any(line.lstrip().startswith(("```", "~~~")) for line in lines)
    return bool(keys and keys[0]) and not has_code and ("name" in keys or "description" in keys)


def _as_yaml(lines: list[str]) -> Document | None:
    try:
        documents = yaml_text.parse("\n".join(lines)) or [Document({}, [])]
    except ValueError:
        return None
    return documents[0] if isinstance(documents[0].value, dict) else None


def _fields(lines: list[str], first: int) -> Iterator[tuple[int, list[str]]]:
    """The lines of each field, with the number of the first one."""
    start = 0
    for index, (line, is_example) in enumerate(_with_examples(lines)):
        if index and not is_example and _match_key(line):
            yield first + start, lines[start:index]
            start = index
    yield first + start, lines[start:]


def _with_examples(lines: list[str]) -> Iterator[tuple[str, bool]]:
    """Each line, and whether it continues a description with an `<example>`.

    Examples contain lines such as `user: Hello`.
    """
    last = max((index for index, line in enumerate(lines) if "</example>" in line), default=-1)
    is_open = False
    for index, line in enumerate(lines):
        yield (
            line,
            index <= last
            and (
                is_open
                or line.lstrip().removeprefix("\\n").startswith(("<example>", "\\n<example>"))
            ),
        )
        if "example>" in line:
            is_open = line.rfind("<example>") > line.rfind("</example>")


def _as_text(lines: list[str], number: int) -> dict[str, str]:
    """A field that is not YAML. Raises ValueError if it is no text either."""
    match = _match_key(lines[0])
    if match is None:
        raise _unreadable(
            number
            + next(index for index, line in enumerate(lines) if line.strip() and line[0] != "#")
        )
    text = _joined(match[3].strip(), lines, number)
    opening = text[:1]
    if opening in _CLOSING and _CLOSING[opening] not in text[1:]:
        raise ValueError(f"line {number}: the {opening} of {match[2]} is not closed")
    if opening in ("[", "{") and text.endswith(_CLOSING[opening]) and text.count(opening) == 1:
        raise _unreadable(number)
    return {match[2]: text[1:-1] if opening in ("'", '"') and text.endswith(opening) else text}


def _joined(first: str, lines: list[str], number: int) -> str:
    """The value on the first line, and the lines that continue it.

    Raises ValueError for any other line.
    """
    texts = [first]
    for index, (line, is_example) in enumerate(_with_examples(lines)):
        if index and (is_example or not line.startswith("#")):
            if not (is_example or (texts[0] and _is_more_text(line))):
                raise _unreadable(number + index)
            texts.append(line.strip())
    return "\n".join(texts).strip()


def _unreadable(number: int) -> ValueError:
    return ValueError(
        f"line {number} of the header cannot be read; write `field: value`, and put a long text in quotes"
    )
