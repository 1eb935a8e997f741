"""Turns each line of an input into one payload, for `task submit-many` and `send --lines`.

Without --type, a receiver gets a *record*, which is a JSON object or array, as a value, and any
other line as a text. So a damaged record would arrive as a text, and is refused here.
"""

import json
import re
from typing import Any, Final, NoReturn

import click

from mq9.cli.common.arguments import typed

_OPENINGS: Final = (b"{", b"[")
# Unlike `[urgent] call Ann`, such a line is meant as a record. Python prints one with apostrophes.
_begins_like_record: Final = re.compile(rb"""[\[\s]*+\{\s*+["']|\[[\[\s]*+["']""").match
_REMEDY: Final = "Correct the input, or pass --type text to send all lines as texts"


class LineValues:
    """Converts the lines of one input, in their order."""

    def __init__(self, name: str, kind: str | None) -> None:
        """`name` is that of the input, for errors. `kind` is the value of --type."""
        self._name = name
        self._kind = kind
        self._number = 0  # of the latest line
        self._first: tuple[int, bool] | None = None  # its number, and whether it is a record

    def convert(self, lines: list[bytes]) -> list[Any]:
        """Return the payloads of the next lines. Only --type text has one for a blank line.

        Raises click.UsageError with the number of the line.
        """
        values = []
        for line in lines:
            self._number += 1
            if self._kind != "text" and not line.strip():
                continue
            try:
                values.append(self._guess(line) if self._kind is None else self._typed(line))
            except click.UsageError as failure:
                place = f"line {self._number} of {self._name}"
                raise click.UsageError(f"{place}: {failure.message}") from None
        return values

    def _typed(self, line: bytes) -> Any:
        value = typed(line, self._kind)
        if self._kind == "json" and (flaw := _flaw_in(line)):
            raise click.UsageError(f"the payload is not json: {flaw}")
        return value

    def _guess(self, line: bytes) -> bytes:
        """Return a record or a text, if the first line is of the same kind."""
        stripped = line.strip()  # A receiver takes an indented record for a text.
        is_record = stripped.startswith(_OPENINGS)
        if is_record and (flaw := _flaw_in(stripped)):
            if _begins_like_record(stripped) or _has_non_number(stripped):
                raise click.UsageError(f"the record is not valid: {flaw}. {_REMEDY}")
            is_record = False
        self._first = self._first or (self._number, is_record)
        first_number, are_records = self._first
        if is_record != are_records:
            this, first = ("is", "is not") if is_record else ("is not", "is")
            raise click.UsageError(
                f"it {this} a JSON object or array, but line {first_number} {first}. {_REMEDY}"
            )
        return stripped if is_record else line


def _flaw_in(line: bytes) -> str:
    """Return why a receiver cannot decode the line as JSON; empty if it can."""
    import msgspec  # noqa: PLC0415  # --help does not need it

    from mq9.common.files import exact_json  # noqa: PLC0415  # see above

    try:
        exact_json.decode(line)
    except (msgspec.MsgspecError, ValueError, RecursionError) as failure:
        return "JSON has no NaN and no Infinity" if _has_non_number(line) else str(failure)
    return ""


def _has_non_number(line: bytes) -> bool:
    """Return whether the line is JSON up to a NaN or an Infinity, which Python's `json` writes."""

    def on_constant(_: str) -> NoReturn:
        raise FloatingPointError

    try:
        json.loads(line, parse_constant=on_constant)
    except FloatingPointError:
        return True
    except ValueError, RecursionError:
        pass
    return False
