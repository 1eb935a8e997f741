"""Reads only the final status of an HTTP response, and the pause that it asks for.

RFC 9110 and RFC 9112.

The body is never read, so its length and its coding do not matter. The parser of aiohttp reports an
error instead of the status if it dislikes them, or if a field has more than 8 KiB.
"""

import asyncio
import re
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple

from mq9.common.config.limits import WEBHOOK_RESPONSE_BYTES_MAX

_match_status: Final = re.compile(rb"HTTP/1\.[0-9][ \t]+([0-9]{3})(?:\s|$)").match
_FOLDED: Final = re.compile(r"\r?\n[ \t]+")
_is_seconds: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?").fullmatch
_SWITCHING_PROTOCOLS: Final = 101  # no other response follows it


class Head(NamedTuple):
    """The status line and the header fields of a response."""

    status: int
    text: str  # the lines of the fields

    def values(self, name: str) -> list[str]:
        """The values of all lines with this name."""
        fields = (line.partition(":") for line in _FOLDED.sub(" ", self.text).split("\n"))
        return [
            value.strip() for key, _, value in fields if key.rstrip(" \t").lower() == name.lower()
        ]

    def retry_after_s(self, now_s: float) -> float:
        """The longest pause in `Retry-After`; 0 without a valid one.

        A date counts from `Date`, because clocks differ.
        """
        sent_s = next(filter(None, map(_date_s, self.values("Date")[:1])), now_s)
        pauses = [0.0]
        for value in self.values("Retry-After"):
            items = [item.strip() for item in value.split(",")]  # a proxy can join repeated fields
            if all(map(_is_seconds, items)):
                pauses += map(float, items)
            elif time_s := _date_s(value):
                pauses.append(time_s - sent_s)
        return max(pauses)


async def read_head(reader: asyncio.StreamReader) -> Head:
    """The head of the final response, after all interim ones.

    Raises ValueError if there is none within the limit.
    """
    size, status, lines = 0, None, list[bytes]()
    while True:
        line = await reader.readline()
        size += len(line)
        if size > WEBHOOK_RESPONSE_BYTES_MAX or not line.endswith(b"\n"):
            raise ValueError("the head is too long, or incomplete")
        is_empty = not line.rstrip(b"\r\n")
        if status is None:
            if match := _match_status(line):
                status = int(match[1])
            elif not is_empty:
                raise ValueError("this is no status line")
        elif not is_empty:
            lines.append(line)
        elif status // 100 == 1 and status != _SWITCHING_PROTOCOLS:
            status, lines = None, []
        else:
            return Head(status, b"".join(lines).decode("latin-1"))


def _date_s(text: str) -> float:
    """The seconds since 1970 of a date in one of the three formats of HTTP; 0 for other texts."""
    try:
        time = parsedate_to_datetime(text.replace(":60 ", ":59 "))  # a leap second
        return time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    except ValueError, OverflowError, IndexError:
        return 0.0
