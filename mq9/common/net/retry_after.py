"""The pause that an HTTP response asks for, as RFC 9110 defines it.

The function of urllib3 for this ignores the server's clock, and refuses fractions and lists.
"""

import re
from collections.abc import Iterable
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final

_is_seconds: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?").fullmatch


def retry_after_s(headers: Iterable[tuple[str, str]], now_s: float) -> float:
    """The longest pause in `Retry-After`; 0 without a valid one.

    A date counts from `Date`, because clocks differ.
    """
    fields = [(name.lower(), value) for name, value in headers]
    sent_s = _date_s(dict(fields).get("date", "")) or now_s
    pauses = [0.0]
    for value in (value for name, value in fields if name == "retry-after"):
        items = [item.strip() for item in value.split(",")]  # a proxy can join repeated fields
        if all(map(_is_seconds, items)):
            pauses += map(float, items)
        elif time_s := _date_s(value):
            pauses.append(time_s - sent_s)
    return max(pauses)


def _date_s(text: str) -> float:
    """The seconds since 1970 of a date in one of the three formats of HTTP; 0 for other texts."""
    try:
        time = parsedate_to_datetime(text.replace(":60 ", ":59 "))  # a leap second
        return time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    except ValueError, OverflowError, IndexError:
        return 0.0
