"""What clients send to the reply subject of a message: +ACK, -NAK, +WPI, +TERM and +NXT."""

from __future__ import annotations

import random
from typing import Final

import msgspec

from broker_node.core import Request
from broker_node.core.streams import read_acks
from broker_node.protocols.jetstream.api.calls import ParsedSubject
from broker_node.protocols.jetstream.consumers.consumer import TERMINATED, Consumer
from broker_node.protocols.jetstream.consumers.consumer_config import SECOND_NS, Number
from broker_node.protocols.jetstream.consumers.pull import PullSender, status
from broker_node.protocols.jetstream.consumers.resumption import is_undone
from broker_node.protocols.jetstream.streams.errors import bad_request
from broker_node.protocols.jetstream.streams.stream_headers import duration_in, number_in
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.json_depth import shallow
from mq9.nats.frames import Publish

_NUMBERS: Final = 5  # deliveries, stream sequence, consumer sequence, time, pending
_REASON_BYTES_MAX: Final = 1024


class _Nak(msgspec.Struct):
    """What can follow -NAK."""

    delay: Number | float = 0  # nanoseconds


def on_ack(request: Request, call: ParsedSubject) -> None:
    """Handle an acknowledgement of any kind.

    The handler. With a reply subject, the client gets an empty message when the result is durable.
    """
    consumer = request.partition.parts[Streams].find(call.stream).consumers.find(call.consumer)
    if consumer.config.ack_policy == "none":
        raise bad_request("the consumer takes no acknowledgements")
    numbers = call.rest.split(b".")
    if len(numbers) != _NUMBERS or not numbers[1].isdigit() or len(numbers[1]) > 20:
        raise bad_request("this is not the reply subject of a message")
    seq, payload = int(numbers[1]), request.payload
    if seq > consumer.unacked.after or is_undone(consumer.stream, seq, numbers[3]):
        # or a crash or a restore has erased the delivery
        raise bad_request("the consumer has not delivered this message")
    consumer.active_s = consumer.now_s()
    if not payload or payload.startswith((b"+ACK", b"+OK", b"+NXT")):
        _acknowledge(consumer, seq, numbers)
    elif payload.startswith(b"-NAK"):
        if seq in consumer.unacked.open:
            consumer.advise("ADVISORY.CONSUMER.MSG_NAKED", "advisory.v1.nak", **_delivery(numbers))
        consumer.postpone(seq, _delay_s(payload[4:].strip()))
    elif payload.startswith(b"+WPI"):
        consumer.postpone(seq, None)
    elif payload.startswith(b"+TERM"):
        reason = payload[5:_REASON_BYTES_MAX].strip().decode("utf-8", "replace")
        if consumer.acknowledge(seq) is not None:
            consumer.advise(
                *TERMINATED, **_delivery(numbers), **{"reason": reason} if reason else {}
            )
    else:
        raise bad_request("an acknowledgement is +ACK, -NAK, +WPI, +TERM or +NXT")
    if not request.reply_to:
        return
    if payload.startswith(b"+NXT"):
        pull_from(consumer, request, payload[4:])
        request.end()
    else:
        consumer.save(lambda failure: request.finish(failure, b""))


def pull_from(consumer: Consumer, request: Request, body: bytes) -> None:
    """Ask for messages in the name of the client."""
    to = request.reply_to
    if to and isinstance(consumer.sender, PullSender):
        consumer.sender.add(to, body, request.account.name, request.author)
    elif to:
        consumer.stream.host.outlet.send(to, to, b"", status("409 Consumer is push based"), b"")


def plain_seqs(consumer: Consumer, start: bytes, burst: list[Publish]) -> list[int]:
    """The sequences in the first messages that are valid, only say +ACK, and whose subjects begin with `start`."""
    config = consumer.config
    if (
        config.sample_freq
        or config.ack_policy == "none"
        or (config.ack_policy == "all" and consumer.owner.removes_acked)
    ):
        return []
    seqs = read_acks(burst, start, consumer.unacked.after)
    for count, seq in (
        enumerate(seqs) if consumer.stream.mailbox.definition.restore is not None else ()
    ):
        if is_undone(consumer.stream, seq, burst[count].subject.split(b".")[7]):
            return seqs[:count]
    return seqs


def _acknowledge(consumer: Consumer, seq: int, numbers: list[bytes]) -> None:
    message, config = consumer.acknowledge(seq), consumer.config
    if (
        config.sample_freq
        and message is not None
        and 100 * random.random() < int(config.sample_freq.removesuffix("%"))
    ):
        time_ns = round(max(consumer.now_s() - message.sent_s, 0) * SECOND_NS)
        consumer.advise(
            "METRIC.CONSUMER.ACK", "metric.v1.consumer_ack", ack_time=time_ns, **_delivery(numbers)
        )


def _delivery(numbers: list[bytes]) -> dict[str, int]:
    """The fields with which an advisory names the delivery that has this reply subject."""
    return dict(
        zip(("deliveries", "stream_seq", "consumer_seq"), map(number_in, numbers), strict=False)
    )


def _delay_s(text: bytes) -> float:
    """The delay of a -NAK: `{"delay": nanoseconds}`, or a text such as `1m30s`. Without a valid one, there is no delay."""
    if not text.startswith(b"{"):
        return min(duration_in(text) or 0.0, (1 << 63) / SECOND_NS)
    try:
        return min(max(msgspec.json.decode(shallow(text), type=_Nak).delay, 0), 1 << 63) / SECOND_NS
    except (msgspec.DecodeError, UnicodeDecodeError):
        return 0.0
