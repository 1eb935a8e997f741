"""Counters: `Nats-Incr` adds to the number in the last message of a subject."""

from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.storing import Options
from mq9.common.config.limits import STREAM_COUNTER_DIGITS_MAX
from mq9.common.files.json_depth import shallow

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

_TOO_LARGE: Final = 10**STREAM_COUNTER_DIGITS_MAX
_INVALID: Final = "message counter increment is invalid"


class _Counter(msgspec.Struct):
    val: str


def payload_of(total: int) -> bytes:
    """The message of a counter. The number is a string, because JavaScript would round it."""
    return b'{"val":"%d"}' % total


def next_total(
    stream: Stream, subject: bytes, payload: bytes, options: Options, earlier: int | None
) -> int:
    """Check a publication to a counter, and return the counter's new value.

    `earlier` is its value so far in an atomic batch. With None, the staged state has the value.
    """
    if not stream.config.allow_msg_counter:
        raise JetStreamError(400, 10168, "message counters is disabled")
    if (text := options.get(b"Nats-Incr")) is None:
        raise JetStreamError(400, 10169, "message counter increment is missing")
    digits = text[1:] if text.startswith((b"+", b"-")) else text
    if not digits.isdigit() or len(digits) > STREAM_COUNTER_DIGITS_MAX:
        raise JetStreamError(400, 10171, _INVALID)
    if payload:
        raise JetStreamError(400, 10170, "message counter has payload")
    if any(name == b"Nats-Rollup" or name.startswith(b"Nats-Expected-") for name in options):
        raise JetStreamError(400, 10171, _INVALID)
    previous = _staged_total(stream, subject) if earlier is None else earlier
    total = previous + int(text)
    if abs(total) >= _TOO_LARGE:
        raise JetStreamError(
            400, 10171, f"{_INVALID}: a counter has up to {STREAM_COUNTER_DIGITS_MAX} digits"
        )
    return total


def _staged_total(stream: Stream, subject: bytes) -> int:
    last = stream.writer.summary(subject)[0]
    if not last:
        return 0
    entry = stream.writer.find(last)
    try:
        payload = shallow(entry.message.payload) if entry is not None else b""
        return int(msgspec.json.decode(payload, type=_Counter).val)
    except msgspec.DecodeError, ValueError:
        raise JetStreamError(400, 10172, "message counter is broken") from None
