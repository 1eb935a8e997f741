"""Reads requests and their expected agents from CSV or JSON Lines, as people and spreadsheets write them."""

from __future__ import annotations

import csv
import json
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from mq9.errors import error
from mq9.limits import CAPABILITY_BYTES_MAX
from mq9.text_files import decode_text, lines_of, read_stdin, read_text

# Of several such columns, the one that is first here counts.
REQUEST_COLUMNS: Final = (
    "request",
    "capability",
    "query",
    "utterance",
    "prompt",
    "question",
    "text",
    "task",
    "input",
)
AGENT_COLUMNS: Final = (
    "expectedagent",
    "expected",
    "agent",
    "agentname",
    "route",
    "label",
    "intent",
    "skill",
)
SUFFIXES: Final = (".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".txt", ".xlsx")
DELIMITERS: Final = ",;\t|"
TITLE_LINES_MAX: Final = 20  # above the header
_PUNCTUATION: Final = re.compile(r"[\W_]")
_BETWEEN_VALUES: Final = re.compile(r"(?:\s|,|#.*|//.*)*")


class Schema(NamedTuple):
    """The two columns of a file: what errors call them, and the names that they can have."""

    text: str
    label: str
    text_columns: tuple[str, ...]
    label_columns: tuple[str, ...]


_ROUTING: Final = Schema("request", "agent", REQUEST_COLUMNS, AGENT_COLUMNS)


class LabelledRequest(NamedTuple):
    """A request, and the agents that may get it."""

    line: int
    request: str
    agents: tuple[str, ...]


def is_file(text: str) -> bool:
    """Whether an argument names a file. "translate" is a task even if a file has this name, and so is "convert sales.csv"."""
    has_suffix = text.lower().endswith(SUFFIXES)
    if os.path.exists(text):  # noqa: PTH110  Path.exists raises for a long text
        return has_suffix or os.sep in text
    return text == "-" or (has_suffix and " " not in text)


def read(file: str) -> list[LabelledRequest]:
    """Read the labelled requests in a file, or in standard input for `-`.

    Raises INVALID_REQUEST with the line and the cause.
    """
    try:
        return parse(decode_text(read_stdin()) if file == "-" else read_text(file))
    except ValueError as failure:
        raise error(
            "INVALID_REQUEST", reason=f"{'standard input' if file == '-' else file}: {failure}"
        ) from None


def parse(text: str, schema: Schema = _ROUTING) -> list[LabelledRequest]:
    """Parse JSON or a table, whichever the text is, into labelled rows. Raises ValueError."""
    lines = ["\n" if line.startswith("```") else f"{line}\n" for line in lines_of(text)]
    text = "".join(lines)
    is_json = text.startswith(("{", "["), _next_value(text, 0))
    rows = list(_from_json(text, schema) if is_json else _from_table(lines, schema))
    if not rows:
        raise ValueError(f"there are no {schema.text}s")
    return rows


def _next_value(text: str, start: int) -> int:
    between = _BETWEEN_VALUES.match(text, start)
    return between.end() if between else start


def _from_json(text: str, schema: Schema) -> Iterator[LabelledRequest]:
    """Yield a labelled row for each JSON object in a sequence or in one list."""
    end = _next_value(text, 0)
    if text[end] == "[" and text.rstrip().endswith("]"):
        text, end = text.rstrip()[:-1], end + 1
    line, counted = 1, 0
    while (start := _next_value(text, end)) < len(text):
        line, counted = line + text.count("\n", counted, start), start
        try:
            fields, end = json.JSONDecoder().raw_decode(text, start)
        except (json.JSONDecodeError, RecursionError) as failure:
            raise ValueError(f"line {line} is not JSON: {failure}") from None
        columns = _columns(list(fields), line, schema) if isinstance(fields, dict) else None
        if columns is None:
            raise ValueError(
                f'line {line} needs the fields "{schema.text}" and "{schema.label}"; '
                f'write "{schema.label}": null to expect a refusal'
            )
        values = list(fields.values())
        yield _labelled(line, values[columns[0]], values[columns[1]], schema)


def _from_table(lines: list[str], schema: Schema) -> Iterator[LabelledRequest]:
    above, delimiter, (request, agent) = _find_header(lines, schema)
    padded_quote = re.compile(rf'(?<!")"[ \xa0]+(?={re.escape(delimiter)}|$)')
    reader = csv.reader(
        (padded_quote.sub('"', each) for each in lines[above:]),
        delimiter=delimiter,
        skipinitialspace=True,
        strict=True,
    )
    header: list[str] = []
    line = above + 1
    try:
        for row in reader:
            cells = [each.strip() for each in row]
            header = header or cells
            is_comment = len(cells) == 1 and cells[0].startswith("#")
            if any(cells) and cells != header and not is_comment:
                if len(cells) <= max(request, agent) or any(cells[len(header) :]):
                    advice = (
                        f"quote a text that contains {delimiter!r}, "
                        f"and keep the {delimiter!r} before an empty {schema.label}"
                    )
                    raise ValueError(
                        f"line {line} has {len(cells)} of {len(header)} columns; {advice}"
                    )
                yield _labelled(line, cells[request], cells[agent], schema)
            line = above + reader.line_num + 1
    except csv.Error as failure:
        row_chars = sum(map(len, lines[line - 1 : above + reader.line_num]))
        is_long = row_chars > csv.field_size_limit()
        cause = "too long a cell, or an open quote" if is_long else "a wrong quotation mark"
        raise ValueError(f"line {line} has {cause}: {failure}") from None


def _find_header(lines: list[str], schema: Schema) -> tuple[int, str, tuple[int, int]]:
    """The number of lines above the header, its delimiter, and its columns."""
    for above, line in enumerate(islice(lines, TITLE_LINES_MAX + 1)):
        for delimiter in DELIMITERS:
            with suppress(csv.Error):
                if columns := _columns(
                    next(csv.reader([line], delimiter=delimiter, skipinitialspace=True)),
                    above + 1,
                    schema,
                ):
                    return above, delimiter, columns
    raise ValueError(f"there is no header; begin with the line `{schema.text},{schema.label}`")


def _columns(names: Sequence[str], line: int, schema: Schema) -> tuple[int, int] | None:
    """The positions of the request and of the agent."""
    keys = [_PUNCTUATION.sub("", name.casefold()).removesuffix("s") for name in names]
    request, agent = (
        next((each for each in known if each in keys), None)
        for known in (schema.text_columns, schema.label_columns)
    )
    if request is None or agent is None:
        return None
    for key in (request, agent):
        if keys.count(key) > 1:
            raise ValueError(f"line {line} has the column {key} twice")
    return keys.index(request), keys.index(agent)


def _labelled(line: int, request: object, expected: object, schema: Schema) -> LabelledRequest:
    text = " ".join(request.split()) if isinstance(request, str) else ""
    if not 0 < len(text.encode(errors="replace")) <= CAPABILITY_BYTES_MAX:
        raise ValueError(
            f"line {line} needs a {schema.text}: a text of up to {CAPABILITY_BYTES_MAX} bytes"
        )
    names: list[Any] = (
        expected if isinstance(expected, list) else [] if expected is None else [expected]
    )
    if not all(isinstance(name, str) for name in names):
        raise ValueError(
            f"the {schema.label} in line {line} must be a name, a list of names, or null"
        )
    return LabelledRequest(line, text, tuple(name.strip() for name in names if name.strip()))
