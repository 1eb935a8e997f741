"""Turns files with examples of topics into `example` lines of the content policy.

An argument FILE is a table with texts and their topics, which `labelled_requests.py` parses. With
TOPIC=FILE, each line of the file is an example of this topic.
"""

import csv
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from broker_node.policy.checks import Checks
from mq9.access.lines import read_line
from mq9.cli.common.labelled_requests import DELIMITERS, REQUEST_COLUMNS, Schema, parse
from mq9.common.files.text_files import lines_of, read_text
from mq9.errors import Mq9Error, error

UNLABELLED: Final = "other"  # the topic of a row without one

_TEXT_COLUMNS: Final = ("example", "text", "message", "sentence", *REQUEST_COLUMNS)
_SCHEMA: Final = Schema("text", "topic", _TEXT_COLUMNS, ("topic", "label", "category", "domain"))
_SEPARATORS: Final = re.compile(r"[\s_]+")


class _Example(NamedTuple):
    line_number: int
    topic: str
    text: str


def read_examples(sources: Iterable[str]) -> list[str]:
    """Return the distinct lines for arguments FILE or TOPIC=FILE. Raises INVALID_REQUEST."""
    lines: list[str] = []
    for source in sources:
        topic, _, file = source.partition("=")
        if not file or Path(source).exists():  # The name of a file can contain `=`.
            topic = ""
            file = source
        text = read_text(file)
        try:
            examples = list(_from_list(topic, text) if topic else _from_table(text))
            if not examples:
                raise ValueError("there are no examples")
            lines.extend(map(_example_line, examples))
        except ValueError as failure:
            advice = "" if topic else "; for one example in each line, write TOPIC=FILE"
            raise error("INVALID_REQUEST", reason=f"{file}: {failure}{advice}") from None
    return list(dict.fromkeys(lines))


def topic_of(line: str) -> str:
    """Return the topic of an `example` line, and an empty text for any other line."""
    read = read_line(line)
    has_topic = read.kind == "example" and len(read.words) > 1
    return read.words[1] if has_topic else ""


def with_examples(lines: list[str], examples: list[str]) -> list[str]:
    """Return a document in which these examples replace the earlier ones of their topics."""
    topics = set(map(topic_of, examples))
    return [line for line in lines if topic_of(line) not in topics] + examples


def _from_table(text: str) -> Iterator[_Example]:
    for row in parse(text, _SCHEMA):
        for topic in row.agents or (UNLABELLED,):
            yield _Example(row.line, topic, row.request)


def _from_list(topic: str, text: str) -> Iterator[_Example]:
    """Yield the examples of a file that has one in each line.

    Quotes, empty cells and a header row, which spreadsheets add, are removed.
    """
    for number, line in enumerate(lines_of(text), 1):
        example = line.strip().strip(DELIMITERS).strip()
        if example.startswith('"') and example.endswith('"'):
            # The parser refuses a huge field. `_example_line` then reports its length and line.
            with suppress(csv.Error):
                example = " ".join(next(csv.reader([example])))
        is_header = example.casefold().removesuffix("s") in _TEXT_COLUMNS
        is_comment = example.startswith(("#", "sep="))
        if example and not is_header and not is_comment:
            yield _Example(number, topic, example)


def _example_line(example: _Example) -> str:
    """Return the line for an example. Raises ValueError if the broker would refuse it."""
    number, topic, text = example
    name = _SEPARATORS.sub("-", topic.strip().lower())
    line = " ".join(["example", name, *text.split()])
    if topic_of(line) != name:  # the line would be a grant
        raise ValueError(f"line {number}: a topic cannot have the name {name}")
    try:
        Checks([line])
    except Mq9Error as failure:
        raise ValueError(f"line {number}: {failure.text.partition('line 1: ')[2]}") from None
    return line
