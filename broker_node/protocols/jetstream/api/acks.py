"""Acknowledgements: what clients send to the reply subject of a delivered message.

That subject is `$JS.ACK.STREAM.CONSUMER.` and five numbers. The payload says what happens:

    +ACK    the message is processed; `+OK` and an empty payload mean the same
    -NAK    deliver it again, optionally after a delay
    +WPI    the work is in progress, so the time for the acknowledgement begins again
    +TERM   never deliver it again
    +NXT    as +ACK, and pull more messages
"""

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
from mq9.common.files.json_depth import shallow
from mq9.nats.frames import Publish

_NUMBERS: Final = 5  # deliveries, stream sequence, consumer sequence, time, pending
_SEQ_AT: Final = 1  # among the numbers
_TIME_AT: Final = 3
_NUMBERS_AT: Final = 4  # among the tokens of the subject
_SEQ_DIGITS_MAX: Final = 20
_DELAY_NS_MAX: Final = 1 << 63
_REASON_BYTES_MAX: Final = 1024


class _Nak(msgspec.Struct):
    """What can follow -NAK."""

    delay: Number | float = 0  # nanoseconds


def on_ack(request: Request, call: ParsedSubject) -> None:
    """Handle an acknowledgement of any kind.

    With a reply subject, the client gets an empty message when the result is durable.
    """
    consumer = request.partition.parts[Streams].find(call.stream).consumers.find(call.consumer)
    if consumer.config.ack_policy == "none":
        raise bad_request("the consumer takes no acknowledgements")
    numbers = call.rest.split(b".")
    digits = numbers[_SEQ_AT] if len(numbers) == _NUMBERS else b""
    if not digits.isdigit() or len(digits) > _SEQ_DIGITS_MAX:
        raise bad_request("this is not the reply subject of a message")
    seq = int(digits)
    payload = request.payload
    # A crash or a restore can have erased the delivery.
    if seq > consumer.unacked.after or is_undone(consumer.stream, seq, numbers[_TIME_AT]):
        raise bad_request("the consumer has not delivered this message")
    consumer.active_s = consumer.now_s()
    if not payload or payload.startswith((b"+ACK", b"+OK", b"+NXT")):
        _acknowledge(consumer, seq, numbers)
    elif payload.startswith(b"-NAK"):
        if seq in consumer.unacked.open:
            consumer.advise("ADVISORY.CONSUMER.MSG_NAKED", "advisory.v1.nak", **_delivery(numbers))
        consumer.postpone(seq, _delay_s(payload.removeprefix(b"-NAK").strip()))
    elif payload.startswith(b"+WPI"):
        consumer.postpone(seq, None)
    elif payload.startswith(b"+TERM"):
        reason = payload[len(b"+TERM") : _REASON_BYTES_MAX].strip().decode("utf-8", "replace")
        if consumer.acknowledge(seq) is not None:
            optional = {"reason": reason} if reason else {}
            consumer.advise(*TERMINATED, **_delivery(numbers), **optional)
    else:
        raise bad_request("an acknowledgement is +ACK, -NAK, +WPI, +TERM or +NXT")
    if not request.reply_to:
        return
    if payload.startswith(b"+NXT"):
        pull_from(consumer, request, payload.removeprefix(b"+NXT"))
        request.end()
    else:
        consumer.save(lambda failure: request.finish(failure, b""))


def pull_from(consumer: Consumer, request: Request, body: bytes) -> None:
    """Ask for messages in the name of the client."""
    to = request.reply_to
    if not to:
        return
    if isinstance(consumer.sender, PullSender):
        consumer.sender.add(to, body, request.account.name, request.author)
    else:
        consumer.stream.host.outlet.send(to, to, b"", status("409 Consumer is push based"), b"")


def plain_seqs(consumer: Consumer, start: bytes, burst: list[Publish]) -> list[int]:
    """Return the sequences of the first acknowledgements of a burst that need no `on_ack`.

    Such an acknowledgement is valid, only says +ACK, and has a subject that begins with `start`.
    """
    config = consumer.config
    may_remove_many = config.ack_policy == "all" and consumer.owner.removes_acked
    if config.sample_freq or config.ack_policy == "none" or may_remove_many:
        return []
    seqs = read_acks(burst, start, consumer.unacked.after)
    if consumer.stream.mailbox.definition.restore is None:
        return seqs
    for count, seq in enumerate(seqs):
        time = burst[count].subject.split(b".")[_NUMBERS_AT + _TIME_AT]
        if is_undone(consumer.stream, seq, time):
            return seqs[:count]
    return seqs


def _acknowledge(consumer: Consumer, seq: int, numbers: list[bytes]) -> None:
    """Acknowledge a message, and report a metric for the share that `sample_freq` sets."""
    message = consumer.acknowledge(seq)
    config = consumer.config
    if not config.sample_freq or message is None:
        return
    if 100 * random.random() < int(config.sample_freq.removesuffix("%")):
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
    """The delay of a -NAK: `{"delay": nanoseconds}`, or a text such as `1m30s`.

    Without a valid one, there is no delay.
    """
    if not text.startswith(b"{"):
        return min(duration_in(text) or 0.0, _DELAY_NS_MAX / SECOND_NS)
    try:
        delay_ns = msgspec.json.decode(shallow(text), type=_Nak).delay
    except msgspec.DecodeError, UnicodeDecodeError:
        return 0.0
    return min(max(delay_ns, 0), _DELAY_NS_MAX) / SECOND_NS
