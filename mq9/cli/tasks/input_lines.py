"""Reads the file of `mq9 task submit-many`, in which each line is the input of one task."""

import json
import re
import sys
from typing import Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.line_values import LineValues
from mq9.common.config.limits import INPUT_BYTES_MAX
from mq9.common.files.text_files import STDIN, decode_text, lines_of, read_stdin, read_text
from mq9.errors import error

_NO_SPACE: Final = re.compile(r"\S")
_LINE_BREAK: Final = re.compile(r"[\r\n]")
# Such a line begins indented JSON, also if that is cut off or has a mistake further down.
_is_only_opening: Final = re.compile(r"[\[{ \t]++[\r\n]").match
# Only the end of each value matters, and Python refuses to convert very long integers.
_decoder: Final = json.JSONDecoder(parse_int=str)


def read_inputs(file: str, kind: str | None) -> list[Any]:
    """Return the payloads of all lines, or refuse the file. `kind` is the value of --type."""
    name = "standard input" if file == STDIN else file
    text = _read(file, name)
    if kind != "text" and (first_line := _json_over_several_lines(text)):
        raise click.UsageError(
            f"line {first_line} of {name} begins a JSON value that has several lines, but each "
            "line is one task. Write one value on each line: `jq -c '.[]'` does this for an array, "
            "and `jq -c .` for objects. To submit the lines as they are, pass --type text"
        )
    lines = list(lines_of(text))
    while lines and not lines[-1]:
        lines.pop()
    values = LineValues(name, kind).convert([line.encode() for line in lines])
    if not values:
        raise error("INVALID_REQUEST", reason=f"{name} has no lines")
    return values


def _read(file: str, name: str) -> str:
    if file == STDIN and sys.stdin.isatty():
        output.note("reading one input from each line of the terminal; press Ctrl-D at the end")
    try:
        if file == STDIN:
            return decode_text(read_stdin(INPUT_BYTES_MAX))
        return read_text(file, INPUT_BYTES_MAX)
    except ValueError as failure:
        raise error("INVALID_REQUEST", reason=f"cannot read {name}: {failure}") from None


def _json_over_several_lines(text: str) -> int:
    """Return the line in which such an array or object begins, or 0 if there is none.

    The search ends at the first thing that is no JSON, because then the file is plain text, unless
    that line has only opening brackets.
    """
    end = 0
    while (first := _NO_SPACE.search(text, end)) and first[0] in "[{":
        start = first.start()
        try:
            _, end = _decoder.raw_decode(text, start)
        except ValueError, RecursionError:
            return _line_at(text, start) if _is_only_opening(text, start) else 0
        if _LINE_BREAK.search(text, start, end):
            return _line_at(text, start)
    return 0


def _line_at(text: str, position: int) -> int:
    return len(list(lines_of(text[: position + 1])))
