"""Durations: seconds for programs and people, whole milliseconds in requests and the store."""

import re
from typing import Final

from mq9.errors import error

_SECONDS: Final = re.compile(rb"\d{1,12}(?:\.\d{1,9})?")


def milliseconds(seconds: float) -> int:
    """`seconds` in milliseconds.

    Every duration above 0 is at least 1 ms, because 0 often means `never` or `the default`.
    """
    return round(seconds * 1000) or int(seconds > 0)


def header_milliseconds(name: str, value: bytes, seconds_max: int) -> int:
    """Convert the seconds in a header, with or without decimals. Raises INVALID_HEADER."""
    if not value:
        return 0
    # float() also accepts "nan", "1_0" and "infinity".
    if not _SECONDS.fullmatch(value):
        raise error("INVALID_HEADER", name=name, reason="not a number of seconds")
    duration_ms = milliseconds(float(value))
    if duration_ms > seconds_max * 1000:
        raise error("INVALID_HEADER", name=name, reason=f"more than {seconds_max} seconds")
    return duration_ms
