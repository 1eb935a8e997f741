"""Server frames -> bytes.

The functions do not check subjects and ids for CR, LF or spaces: the parser has already checked
everything that a client sent. Only `error` replaces control characters.
"""

from typing import Final

OK: Final = b"+OK\r\n"
PING: Final = b"PING\r\n"
PONG: Final = b"PONG\r\n"
# header block of the reply to a request that has no subscriber
NO_RESPONDERS: Final = b"NATS/1.0 503\r\n\r\n"


def info(document: bytes) -> bytes:
    """Encode an INFO frame. `document` is a JSON object."""
    return b"INFO %b\r\n" % document


def error(text: str) -> bytes:
    """Encode an -ERR frame.

    Control characters in `text` (it may quote a subject) become spaces, because the frame must be
    one line.
    """
    return b"-ERR '%b'\r\n" % "".join(char if char.isprintable() else " " for char in text).encode()


def msg(subject: bytes, sid: bytes, reply: bytes, payload: bytes) -> bytes:
    """Encode a MSG frame. `reply` may be empty."""
    if reply:
        return b"MSG %b %b %b %d\r\n%b\r\n" % (subject, sid, reply, len(payload), payload)
    return b"MSG %b %b %d\r\n%b\r\n" % (subject, sid, len(payload), payload)


def hmsg(subject: bytes, sid: bytes, reply: bytes, header: bytes, payload: bytes) -> bytes:
    """Encode an HMSG frame. `header` is a complete header block, and `reply` may be empty."""
    size = len(header)
    total = size + len(payload)
    if reply:
        return b"HMSG %b %b %b %d %d\r\n%b%b\r\n" % (
            subject,
            sid,
            reply,
            size,
            total,
            header,
            payload,
        )
    return b"HMSG %b %b %d %d\r\n%b%b\r\n" % (subject, sid, size, total, header, payload)
