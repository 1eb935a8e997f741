"""Sends many new messages of a pull consumer to one request. The result is that of `Consumer._send` for each."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker_node.core.streams import delivery_parts
from broker_node.protocols.jetstream.consumers.pull import PullSender

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer


def deliver_burst(consumer: Consumer, room: int, bytes_max: int, now_s: float) -> tuple[int, int]:
    """Send up to `room` messages, if the consumer has no special rules for them. Returns their number and size."""
    count = size = 0
    while (
        count < room
        and size < bytes_max
        and (sent := _deliver(consumer, room - count, bytes_max - size, now_s))[0]
    ):
        count, size = count + sent[0], size + sent[1]
    return count, size


def _deliver(consumer: Consumer, room: int, bytes_max: int, now_s: float) -> tuple[int, int]:
    """Send the messages of one block of the backlog, and return their number and size."""
    sender, unacked, backlog, config = (
        consumer.sender,
        consumer.unacked,
        consumer.backlog,
        consumer.config,
    )
    if (
        backlog.count < 2
        or not isinstance(sender, PullSender)
        or unacked.due.count
        or config.headers_only
    ):
        return 0, 0
    to, wanted = sender.only_request(now_s)
    room = min(room, wanted)
    receive = (
        consumer.stream.host.outlet.only_receiver(to, consumer.ack_start) if room > 1 else None
    )
    if receive is None or backlog.first() <= unacked.after:
        return 0, 0
    seqs = backlog.lowest(room)
    messages = consumer.stream.read_many(seqs, bytes_max)
    if not messages:
        return 0, 0
    del seqs[len(messages) :]
    numbers = unacked.consumer_seq, backlog.count, consumer.partition.clock.shift_ms
    parts, size = delivery_parts(messages, seqs, consumer.ack_start, numbers)
    receive(parts)
    sender.on_burst_sent(len(seqs), now_s)
    backlog.discard_until(seqs[-1])
    consumer.on_delivered(seqs, now_s)
    return len(seqs), size
