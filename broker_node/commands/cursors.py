"""Cursors that carry the state of a search from one request to the next, so that a broker keeps none."""

from __future__ import annotations

import base64
from typing import TypeVar

import msgspec

from mq9.errors import error

Cursor = TypeVar("Cursor", bound=msgspec.Struct)


def encode_cursor(cursor: msgspec.Struct) -> str:
    """The value of `next`."""
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(cursor)).decode()


def decode_cursor(after: str | None, first: Cursor) -> Cursor:
    """The cursor in `after`, or else `first`. Raises INVALID_REQUEST."""
    try:
        return (
            msgspec.msgpack.decode(base64.urlsafe_b64decode(after), type=type(first))
            if after
            else first
        )
    except (ValueError, RecursionError, msgspec.DecodeError):
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command") from None
