"""What clients send to the reply subject of a message: +ACK, -NAK, +WPI, +TERM and +NXT."""

from __future__ import annotations

import random
import re
from typing import Final

import msgspec

from broker_node.commands.request import Request
from broker_node.protocols.jetstream.api.calls import Call
from broker_node.protocols.jetstream.consumers.consumer import Consumer
from broker_node.protocols.jetstream.consumers.consumer_config import SECOND_NS, Number
from broker_node.protocols.jetstream.consumers.pull import Pull
from broker_node.protocols.jetstream.consumers.resumption import is_undone
from broker_node.protocols.jetstream.streams.errors import bad_request
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.json_depth import shallow
from mq9.nats.frames import Publish

_NUMBERS: Final = 5  # deliveries, stream sequence, consumer sequence, time, pending
_PLAIN: Final = (b"+ACK", b"")
_DURATION_BYTES_MAX: Final = 64
_REASON_BYTES_MAX: Final = 1024
_UNITS_S: Final = {b"ns": 1e-9, b"us": 1e-6, "µs".encode(): 1e-6, b"ms": 1e-3, b"s": 1.0, b"m": 60.0, b"h": 3600.0}
_DURATION_PART: Final = re.compile(rb"([0-9]{1,10}(?:\.[0-9]{1,9})?)(ns|us|\xc2\xb5s|ms|s|m|h)")


class _Nak(msgspec.Struct):
    """What can follow -NAK."""

    delay: Number | float = 0  # nanoseconds


def on_ack(request: Request, call: Call) -> None:
    """The handler. With a reply subject, the client gets an empty message when the result is durable."""
    consumer = request.partition.parts[Streams].find(call.stream).consumers.find(call.consumer)
    if consumer.config.ack_policy == "none":
        raise bad_request("the consumer takes no acknowledgements")
    numbers = call.rest.split(b".")
    if len(numbers) != _NUMBERS or not numbers[1].isdigit() or len(numbers[1]) > 20:
        raise bad_request("this is not the reply subject of a message")
    seq, payload = int(numbers[1]), request.payload
    if seq > consumer.unacked.after or is_undone(consumer.stream, seq, numbers[3]):
        raise bad_request("the consumer has not delivered this message")  # or a crash or a restore has erased the delivery
    consumer.active_s = consumer.now_s()
    if not payload or payload.startswith((b"+ACK", b"+OK", b"+NXT")):
        _acknowledge(consumer, seq)
    elif payload.startswith(b"-NAK"):
        consumer.postpone(seq, _delay_s(payload[4:].strip()))
    elif payload.startswith(b"+WPI"):
        consumer.postpone(seq, None)
    elif payload.startswith(b"+TERM"):
        _terminate(consumer, seq, payload[5:_REASON_BYTES_MAX].strip().decode("utf-8", "replace"))
    else:
        raise bad_request("an acknowledgement is +ACK, -NAK, +WPI, +TERM or +NXT")
    if not request.reply_to:
        return
    if payload.startswith(b"+NXT") and isinstance(consumer.sender, Pull):
        consumer.sender.add(request.reply_to, payload[4:], request.account.name, request.author)
        request.end()
    else:
        consumer.save(lambda failure: request.finish(failure, b""))


def plain_seqs(consumer: Consumer, start: bytes, run: list[Publish]) -> list[int]:
    """The sequences in the first messages that are valid, only say +ACK, and whose subjects begin with `start`."""
    config, seqs, after = consumer.config, [], consumer.unacked.after
    if config.sample_freq or config.ack_policy == "none" or (config.ack_policy == "all" and consumer.owner.removes_acked):
        return []
    is_restored = consumer.stream.mailbox.definition.restore is not None
    for message in run:
        tokens = message.subject.split(b".")
        if (
            message.payload not in _PLAIN
            or message.header
            or len(tokens) != 4 + _NUMBERS
            or not message.subject.startswith(start)
        ):
            break
        if not tokens[5].isdigit() or len(tokens[5]) > 20 or (seq := int(tokens[5])) > after:
            break
        if is_restored and is_undone(consumer.stream, seq, tokens[7]):
            break
        seqs.append(seq)
    return seqs


def _acknowledge(consumer: Consumer, seq: int) -> None:
    message, config = consumer.acknowledge(seq), consumer.config
    if config.sample_freq and message is not None and 100 * random.random() < int(config.sample_freq.removesuffix("%")):
        time_s = consumer.now_s() - message.due_s + config.ack_wait_s(message.deliveries)
        fields = {"consumer_seq": message.consumer_seq, "stream_seq": seq, "deliveries": message.deliveries}
        consumer.advise("METRIC.CONSUMER.ACK", "metric.v1.consumer_ack", ack_time=round(max(time_s, 0) * SECOND_NS), **fields)


def _terminate(consumer: Consumer, seq: int, reason: str) -> None:
    message = consumer.acknowledge(seq)
    if message is not None:
        fields = {"consumer_seq": message.consumer_seq, "stream_seq": seq, "deliveries": message.deliveries, "reason": reason}
        consumer.advise("ADVISORY.CONSUMER.MSG_TERMINATED", "advisory.v1.terminated", **fields)


def _delay_s(text: bytes) -> float:
    """The delay of a -NAK: `{"delay": nanoseconds}`, or a text such as `1m30s`. Without a valid one, there is no delay."""
    if not text.startswith(b"{"):
        return sum(float(number) * _UNITS_S[unit] for number, unit in _DURATION_PART.findall(text[:_DURATION_BYTES_MAX]))
    try:
        return min(max(msgspec.json.decode(shallow(text), type=_Nak).delay, 0), 1 << 63) / SECOND_NS
    except (msgspec.DecodeError, UnicodeDecodeError):
        return 0.0
