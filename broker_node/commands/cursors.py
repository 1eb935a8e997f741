"""Cursors carry the state of a search from one request to the next, so a broker keeps none."""

import base64

import msgspec

from mq9.errors import error


def encode_cursor(cursor: msgspec.Struct) -> str:
    """Return the cursor as the value of `next` in a reply."""
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(cursor)).decode()


def decode_cursor[Cursor: msgspec.Struct](after: str | None, first: Cursor) -> Cursor:
    """Return the cursor in `after`, or `first` if there is none. Raises INVALID_REQUEST."""
    if not after:
        return first
    try:
        return msgspec.msgpack.decode(base64.urlsafe_b64decode(after), type=type(first))
    except ValueError, RecursionError, msgspec.DecodeError:
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command") from None
