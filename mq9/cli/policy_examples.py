"""Turns files with examples of topics into `example` lines."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from mq9.access.lines import read_line
from mq9.cli.labelled_requests import DELIMITERS, REQUEST_COLUMNS, Schema, parse
from mq9.errors import Mq9Error, error
from mq9.policy.checks import Checks
from mq9.text_files import lines_of, read_text

UNLABELLED: Final = "other"  # the topic of a row without one

_TEXT_COLUMNS: Final = ("example", "text", "message", "sentence", *REQUEST_COLUMNS)
_SCHEMA: Final = Schema("text", "topic", _TEXT_COLUMNS, ("topic", "label", "category", "domain"))
_SEPARATORS: Final = re.compile(r"[\s_]+")


def read_examples(sources: Iterable[str]) -> list[str]:
    """The lines for arguments of the form FILE or TOPIC=FILE. Raises INVALID_REQUEST."""
    lines: dict[str, None] = {}
    for source in sources:
        topic, _, file = source.partition("=")
        if not file or Path(source).exists():
            topic, file = "", source
        text = read_text(file)
        try:
            rows = list(_list_rows(topic, text) if topic else _table_rows(text))
            if not rows:
                raise ValueError("there are no examples")
            lines.update(dict.fromkeys(_example_line(*row) for row in rows))
        except ValueError as failure:
            advice = "" if topic else "; for one example in each line, write TOPIC=FILE"
            raise error("INVALID_REQUEST", reason=f"{file}: {failure}{advice}") from None
    return list(lines)


def topic_of(line: str) -> str:
    """The topic of an `example` line; empty for any other line."""
    read = read_line(line)
    return "".join(read.words[1:2]) if read.kind == "example" else ""


def with_examples(lines: list[str], examples: list[str]) -> list[str]:
    """The lines of a document, in which these examples replace the earlier ones of their topics."""
    topics = set(map(topic_of, examples))
    return [line for line in lines if topic_of(line) not in topics] + examples


def _table_rows(text: str) -> Iterator[tuple[int, str, str]]:
    for row in parse(text, _SCHEMA):
        for topic in row.agents or (UNLABELLED,):
            yield row.line, topic, row.request


def _list_rows(topic: str, text: str) -> Iterator[tuple[int, str, str]]:
    """Yield (line number, topic, example) for a file with one example per line.

    Quotes, empty cells and a header row, which spreadsheets add, are removed.
    """
    for number, line in enumerate(lines_of(text), 1):
        example = line.strip().strip(DELIMITERS).strip()
        if example.startswith('"') and example.endswith('"'):
            # The parser refuses a huge field. `_example_line` then reports its length and line.
            with suppress(csv.Error):
                example = " ".join(next(csv.reader([example])))
        is_header = example.casefold().removesuffix("s") in _TEXT_COLUMNS
        if example and not (is_header or example.startswith(("#", "sep="))):
            yield number, topic, example


def _example_line(number: int, topic: str, text: str) -> str:
    name = _SEPARATORS.sub("-", topic.strip().lower())
    line = " ".join(["example", name, *text.split()])
    if topic_of(line) != name:  # the line would be a grant
        raise ValueError(f"line {number}: a topic cannot have the name {name}")
    try:
        Checks([line])
    except Mq9Error as failure:
        raise ValueError(f"line {number}: {failure.text.partition('line 1: ')[2]}") from None
    return line
