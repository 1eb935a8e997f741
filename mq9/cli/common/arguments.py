"""Converts words of the command line to durations, times, headers and payloads."""

import io
import json
import re
import sys
from typing import Annotated, Any, Final

import click

from mq9.cli.common.parameters import option
from mq9.common.config.limits import INPUT_BYTES_MAX, TEXT_FILE_BYTES_MAX
from mq9.common.files.text_files import read_beginning, read_stdin

_UNITS_S: Final = {
    "": 1.0,
    "ms": 0.001,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
    "d": 86_400.0,
    "w": 604_800.0,
}
_DURATION: Final = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ms|[smhdw]?)", re.ASCII)
# A time since 1970 has 10 digits from 2001 to 2286, or 13 digits in milliseconds.
_TIMESTAMP: Final = re.compile(r"0|\d{10}(?:\d{3})?(?:\.\d*)?", re.ASCII)
_TIMESTAMP_MS_MIN: Final = 1e12


def duration(text: str) -> float:
    """Parse a duration such as `90`, `90s`, `1.5h` or `7d`, and return its seconds."""
    match = _DURATION.fullmatch(str(text).strip().lower())
    if match is None:
        raise click.BadParameter(f"{text!r} is not a duration like 90, 90s, 15m, 1.5h or 7d")
    number, unit = match.groups()
    return float(number) * _UNITS_S[unit]


def _is_duration_with_unit(text: str) -> bool:
    match = _DURATION.fullmatch(str(text).strip().lower())
    return match is not None and bool(match[2])


def time(text: str) -> float:
    """Parse a time, and return its seconds since 1970.

    The forms are `15m` (ago), `2026-01-31`, `2026-01-31T12:00+01:00`, and a number. A date without
    a zone is local time. A number with 10 digits is in seconds, and one with 13 digits is in
    milliseconds. `20260131` is a date, and `2026` is an error: as seconds, both would be in 1970.
    """
    from datetime import datetime  # noqa: PLC0415  # only few commands need it

    word = str(text).strip()
    if _is_duration_with_unit(word):
        return datetime.now().astimezone().timestamp() - duration(word)
    if _TIMESTAMP.fullmatch(word):
        number = float(word)
        return number / 1000 if number >= _TIMESTAMP_MS_MIN else number
    try:
        return datetime.fromisoformat(word).astimezone().timestamp()
    except ValueError, OverflowError:
        # The zone can move the first and the last day of the calendar out of the range.
        raise click.BadParameter(
            f"{text!r} is not a time like 15m (ago), 2026-01-31T12:00 or 1767225600"
        ) from None


def future_time(text: str) -> float:
    """Parse a time like `time`, except that a duration such as `15m` lies in the future."""
    from datetime import datetime  # noqa: PLC0415  # only few commands need it

    if _is_duration_with_unit(text):
        return datetime.now().astimezone().timestamp() + duration(text)
    try:
        return time(text)
    except click.BadParameter:
        raise click.BadParameter(
            f"{text!r} is not a time like 15m (from now), 2027-01-31T12:00 or 1801396800"
        ) from None


def header(text: str) -> tuple[str, str]:
    """Split `Name: value` into the name and the value of a header."""
    name, colon, value = text.partition(":")
    if not colon or not name.strip():
        raise click.BadParameter(f"{text!r} is not a header like 'Name: value'")
    return name.strip(), value.strip()


Type = Annotated[
    str | None,
    option(
        "--type",
        type=click.Choice(("json", "text")),
        help="Send a JSON value, for example false or 5, or text. Without it, only objects and lists are JSON.",
    ),
]


def parse_json(text: str | bytes) -> Any:
    """Return the value of JSON that a person has written, with all digits of its numbers."""
    from mq9.common.files import exact_json  # noqa: PLC0415  # --help does not need it

    return json.loads(text, parse_float=exact_json.parse_float)


def typed(payload: bytes, kind: str | None) -> Any:
    """Return the value that the receiver gets for a payload. `kind` is the value of --type."""
    if kind is None:
        return payload
    try:
        return parse_json(payload) if kind == "json" else payload.decode()
    except (ValueError, RecursionError) as failure:
        raise click.UsageError(f"the payload is not {kind}: {failure}") from None


def read_payload(word: str | None) -> bytes:
    """Return the argument as a payload, or standard input if the argument is missing or `-`."""
    if word is not None and word != "-":
        return word.encode()
    if sys.stdin.isatty():
        sys.stderr.write("reading the payload from the terminal; press Ctrl-D at its end\n")
    return read_stdin(INPUT_BYTES_MAX)


def read_value(word: str | None, kind: str | None) -> Any:
    """Return a typed payload. Long binary input is a stream, which the client uploads in parts."""
    is_piped = word in (None, "-") and not sys.stdin.isatty()
    if kind is not None or not is_piped:
        return typed(read_payload(word), kind)
    beginning = read_beginning(sys.stdin.buffer, TEXT_FILE_BYTES_MAX)
    return beginning if len(beginning) <= TEXT_FILE_BYTES_MAX else _ResumedInput(beginning)


class _ResumedInput(io.RawIOBase):
    """Standard input, including the beginning that has been read already."""

    def __init__(self, beginning: bytes) -> None:
        self._beginning = io.BytesIO(beginning)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._beginning.read(len(buffer)) or sys.stdin.buffer.read(len(buffer))
        buffer[: len(chunk)] = chunk
        return len(chunk)
