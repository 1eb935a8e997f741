"""Reads requests and their expected agents from CSV or JSON, as people and spreadsheets write them.

Each row has a text and a label. Their columns can have many names, in any case, with punctuation or
in the plural. The reader skips comments and the fences of Markdown, and in a table also titles
above the header, empty rows and repeated headers. An error in a row names its line.

`policy_examples.py` reads texts and their topics in the same way, with another `Schema`.
"""

import csv
import json
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from mq9.common.config.limits import CAPABILITY_BYTES_MAX
from mq9.common.files.text_files import decode_text, lines_of, read_stdin, read_text
from mq9.errors import error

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
_BETWEEN_VALUES: Final = re.compile(r"(?:\s|,|#.*|//.*)*")  # spaces, commas and comments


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


class _Columns(NamedTuple):
    """The positions of the text and of the label in a row."""

    text: int
    label: int


class _Header(NamedTuple):
    """The line of a table that names its columns."""

    lines_above: int
    delimiter: str
    columns: _Columns


def is_file(text: str) -> bool:
    """Return whether an argument names a file.

    "translate" is a task even if a file has this name, and so is "convert sales.csv".
    """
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
        source = "standard input" if file == "-" else file
        raise error("INVALID_REQUEST", reason=f"{source}: {failure}") from None


def parse(text: str, schema: Schema = _ROUTING) -> list[LabelledRequest]:
    """Parse JSON or a table, whichever the text is, into labelled rows. Raises ValueError."""
    # A fence of Markdown becomes an empty line, so that the other lines keep their numbers.
    lines = ["\n" if line.startswith("```") else f"{line}\n" for line in lines_of(text)]
    text = "".join(lines)
    is_json = text.startswith(("{", "["), _next_value(text, 0))
    rows = list(_from_json(text, schema) if is_json else _from_table(lines, schema))
    if not rows:
        raise ValueError(f"there are no {schema.text}s")
    return rows


def _next_value(text: str, start: int) -> int:
    """Return the position of the next JSON value at or after `start`."""
    between = _BETWEEN_VALUES.match(text, start)
    return between.end() if between else start


def _from_json(text: str, schema: Schema) -> Iterator[LabelledRequest]:
    """Yield a labelled row for each JSON object in a sequence or in one list."""
    end = _next_value(text, 0)  # Everything before this position has been read.
    is_list = text[end] == "[" and text.rstrip().endswith("]")
    if is_list:  # Without its brackets, a list is a sequence.
        text = text.rstrip()[:-1]
        end += 1
    line = 1
    previous_start = 0
    while (start := _next_value(text, end)) < len(text):
        line += text.count("\n", previous_start, start)
        previous_start = start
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
        yield _labelled(line, values[columns.text], values[columns.label], schema)


def _from_table(lines: list[str], schema: Schema) -> Iterator[LabelledRequest]:
    """Yield a labelled row for each row below the header. A quoted cell can span several lines."""
    above, delimiter, columns = _find_header(lines, schema)
    # The strict reader would refuse spaces after the closing quote of a cell.
    padded_quote = re.compile(rf'(?<!")"[ \xa0]+(?={re.escape(delimiter)}|$)')
    reader = csv.reader(
        (padded_quote.sub('"', each) for each in lines[above:]),
        delimiter=delimiter,
        skipinitialspace=True,
        strict=True,
    )
    header: list[str] = []
    line = above + 1  # the first line of the row that is being read
    try:
        for row in reader:
            cells = [each.strip() for each in row]
            if not header:
                header = cells
            is_comment = len(cells) == 1 and cells[0].startswith("#")
            is_data = any(cells) and cells != header and not is_comment
            if is_data:
                lacks_cells = len(cells) <= max(columns)
                has_extra_cells = any(cells[len(header) :])
                if lacks_cells or has_extra_cells:
                    advice = (
                        f"quote a text that contains {delimiter!r}, "
                        f"and keep the {delimiter!r} before an empty {schema.label}"
                    )
                    raise ValueError(
                        f"line {line} has {len(cells)} of {len(header)} columns; {advice}"
                    )
                yield _labelled(line, cells[columns.text], cells[columns.label], schema)
            line = above + reader.line_num + 1
    except csv.Error as failure:
        row_chars = sum(map(len, lines[line - 1 : above + reader.line_num]))
        is_long = row_chars > csv.field_size_limit()
        cause = "too long a cell, or an open quote" if is_long else "a wrong quotation mark"
        raise ValueError(f"line {line} has {cause}: {failure}") from None


def _find_header(lines: list[str], schema: Schema) -> _Header:
    """Find the first line that names both columns, with any of the delimiters."""
    for above, line in enumerate(islice(lines, TITLE_LINES_MAX + 1)):
        for delimiter in DELIMITERS:
            with suppress(csv.Error):
                names = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
                columns = _columns(names, above + 1, schema)
                if columns is not None:
                    return _Header(above, delimiter, columns)
    raise ValueError(f"there is no header; begin with the line `{schema.text},{schema.label}`")


def _columns(names: Sequence[str], line: int, schema: Schema) -> _Columns | None:
    """Find the text and the label among these names. Returns None if one of them is missing."""
    keys = [_PUNCTUATION.sub("", name.casefold()).removesuffix("s") for name in names]
    text_key = next((each for each in schema.text_columns if each in keys), None)
    label_key = next((each for each in schema.label_columns if each in keys), None)
    if text_key is None or label_key is None:
        return None
    for key in (text_key, label_key):
        if keys.count(key) > 1:
            raise ValueError(f"line {line} has the column {key} twice")
    return _Columns(keys.index(text_key), keys.index(label_key))


def _labelled(line: int, request: object, expected: object, schema: Schema) -> LabelledRequest:
    text = " ".join(request.split()) if isinstance(request, str) else ""
    if not 0 < len(text.encode(errors="replace")) <= CAPABILITY_BYTES_MAX:
        raise ValueError(
            f"line {line} needs a {schema.text}: a text of up to {CAPABILITY_BYTES_MAX} bytes"
        )
    if expected is None:
        return LabelledRequest(line, text, ())
    names: list[Any] = expected if isinstance(expected, list) else [expected]
    if not all(isinstance(name, str) for name in names):
        raise ValueError(
            f"the {schema.label} in line {line} must be a name, a list of names, or null"
        )
    return LabelledRequest(line, text, tuple(name.strip() for name in names if name.strip()))
