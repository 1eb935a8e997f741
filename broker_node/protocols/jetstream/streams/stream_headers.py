"""Reads and writes the headers of the messages in a stream.

A publication gives orders to its stream with *options*, the headers that begin with `Nats-`. The
broker adds headers when it passes a message on, and writes a *marker* when the last message of a
subject expires. A `header` is always a whole block, from `NATS/1.0` to the empty line.
"""

import re
from typing import Final

from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.subjects import is_literal
from mq9.protocol.broker_headers import PLACE_LINES, SIZE_LINES, may_have_stream_lines
from mq9.protocol.headers import with_lines, without_lines
from mq9.protocol.message import StoredMessage

NEVER: Final = -1  # a time to live: not even `max_age` removes the message

_OPTION: Final = re.compile(rb"\r\n(Nats-[A-Za-z-]{1,60}):([^\r\n]*)")
_ROLLUP_LINES: Final = re.compile(rb"\r\nNats-Rollup:[^\r\n]*")
_DURATION_PART: Final = re.compile(
    rb"([0-9]{1,19}(?:\.[0-9]{0,19})?|\.[0-9]{1,19})(ns|us|\xc2\xb5s|ms|s|m|h)"
)
_UNITS_S: Final = {
    b"ns": 1e-9,
    b"us": 1e-6,
    b"\xc2\xb5s": 1e-6,
    b"ms": 1e-3,
    b"s": 1,
    b"m": 60,
    b"h": 3600,
}
_TTL_S_MAX: Final = (1 << 63) // 10**9  # the longest duration that clients can express
_NUMBER_CHARS_MAX: Final = 19
_DURATION_CHARS_MAX: Final = 64


def options_in(header: bytes) -> dict[bytes, bytes]:
    """The headers that begin with `Nats-` and have a value.

    If a name is repeated, its first value counts.
    """
    return {
        name: value.strip() for name, value in reversed(_OPTION.findall(header)) if value.strip()
    }


def without_status(header: bytes) -> bytes:
    """Return the header block without a status in its first line.

    Clients take a message with a status, such as `NATS/1.0 409`, for an order of the broker.
    """
    if header.startswith(b"NATS/1.0\r\n"):
        return header
    _, _, lines = header.partition(b"\r\n")
    return b"NATS/1.0\r\n" + lines


def is_wide_rollup(subject: bytes, options: dict[bytes, bytes]) -> bool:
    """Whether the message removes those of other subjects, as a purge does."""
    rollup = options.get(b"Nats-Rollup")
    return rollup is not None and (rollup.lower() == b"all" or not is_literal(subject))


def without_wide_rollup(subject: bytes, header: bytes) -> bytes:
    """Return the header block without a rollup that would remove other subjects.

    This is for a message from another stream, whose publisher may only have the right to purge that
    stream.
    """
    is_wide = b"Nats-Rollup" in header and is_wide_rollup(subject, options_in(header))
    return without_lines(header, _ROLLUP_LINES) if is_wide else header


def number_in(value: bytes) -> int:
    """The sequence in a header; -1, which no sequence equals, if it is not a number."""
    return int(value) if value.isdigit() and len(value) <= _NUMBER_CHARS_MAX else -1


def duration_in(value: bytes) -> float | None:
    """The seconds in a duration such as `1h30m`. None if it is something else."""
    parts = _DURATION_PART.findall(value) if len(value) <= _DURATION_CHARS_MAX else []
    if not parts or b"".join(number + unit for number, unit in parts) != value:
        return None
    return sum(float(number) * _UNITS_S[unit] for number, unit in parts)


def ttl_in(value: bytes) -> int:
    """The seconds in `Nats-TTL`: a number, a duration such as `1h30m`, or NEVER.

    0 means none. Raises 10165.
    """
    if value.lower() == b"never":
        return NEVER
    duration_s = duration_in(value)
    if duration_s is None:
        seconds = number_in(value)
    elif duration_s < 1:
        seconds = -1  # It is invalid. Rounded down to 0, it would mean no time to live.
    else:
        seconds = int(duration_s)
    if not 0 <= seconds <= _TTL_S_MAX:
        raise JetStreamError(400, 10165, "invalid per-message TTL")
    return seconds


def is_kept_forever(header: bytes) -> bool:
    """Whether a stored message has the time to live NEVER."""
    return b"Nats-TTL" in header and options_in(header).get(b"Nats-TTL", b"").lower() == b"never"


def is_marker(header: bytes) -> bool:
    """Whether a message only says that the earlier ones of its subject were removed."""
    return b"\r\nNats-Marker-Reason:" in header or b"\r\nKV-Operation: PURGE\r\n" in header


def marker_header(ttl_s: int) -> bytes:
    """The headers of the message that tells watchers that a subject has expired."""
    minutes, seconds = divmod(ttl_s, 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        duration = b"%dh%dm%ds" % (hours, minutes, seconds)
    elif minutes:
        duration = b"%dm%ds" % (minutes, seconds)
    else:
        duration = b"%ds" % seconds
    return (
        b"NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: %b\r\nNats-Rollup: sub\r\n\r\n"
        % duration
    )


def with_size(header: bytes, payload: bytes) -> bytes:
    """The headers of a message that is sent without its payload."""
    if may_have_stream_lines(header):
        header = without_lines(header, SIZE_LINES)
    return with_lines(header, b"Nats-Msg-Size: %d\r\n" % len(payload))


def with_place(message: StoredMessage, stream: str, seq: int, time: str, more: bytes) -> bytes:
    """The headers of a message, with those that say where it is stored, and `more` lines."""
    header = message.header
    if may_have_stream_lines(header):  # it is a copy, and clients would read the old place
        header = without_lines(header, PLACE_LINES)
    lines = b"Nats-Stream: %b\r\nNats-Subject: %b\r\nNats-Sequence: %d\r\nNats-Time-Stamp: %b\r\n%b"
    return with_lines(header, lines % (stream.encode(), message.reply, seq, time.encode(), more))
