"""Sends many new messages of a pull consumer to one request. The result is that of `Consumer._send` for each."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker_node.protocols.jetstream.consumers.pull import Pull

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer


def deliver_run(consumer: Consumer, ack_subject: bytes, room: int, bytes_max: int, now_s: float) -> tuple[int, int]:
    """Send up to `room` messages, if the consumer has no special rules for them. Returns their number and size."""
    count = size = 0
    while (
        count < room and size < bytes_max and (sent := _deliver(consumer, ack_subject, room - count, bytes_max - size, now_s))[0]
    ):
        count, size = count + sent[0], size + sent[1]
    return count, size


def _deliver(consumer: Consumer, ack_subject: bytes, room: int, bytes_max: int, now_s: float) -> tuple[int, int]:
    """`deliver_run` for one block of the backlog."""
    sender, unacked, backlog, config = consumer.sender, consumer.unacked, consumer.backlog, consumer.config
    if backlog.count < 2 or not isinstance(sender, Pull) or unacked.due.count or config.headers_only:
        return 0, 0
    to, wanted = sender.only_request(now_s)
    room = min(room, wanted)
    receive = consumer.stream.host.outlet.only_receiver(to, ack_subject % (0, 0, 0, 0, 0)) if room > 1 else None
    if receive is None or backlog.first() <= unacked.after:
        return 0, 0
    seqs = backlog.lowest(room)
    messages = consumer.stream.read_many(seqs, bytes_max)
    if not messages:
        return 0, 0
    del seqs[len(messages) :]
    times, _, headers, _, _, subjects, payloads = map(list, zip(*messages, strict=True))
    before, pending, shift_ms = unacked.consumer_seq, backlog.count, consumer.partition.clock.shift_ms
    replies = [
        ack_subject % (1, seq, before + count, (time_ms + shift_ms) * 1_000_000, pending - count)
        for count, (seq, time_ms) in enumerate(zip(seqs, times, strict=True), 1)
    ]
    receive((subjects, replies, headers, payloads))
    sender.on_run_sent(len(seqs), now_s)
    unacked.consumer_seq += len(seqs)
    unacked.after = seqs[-1]
    backlog.discard_lowest(seqs[-1])
    if config.ack_policy != "none":
        unacked.on_run_delivered(seqs, now_s + config.ack_wait_s(1))
    elif consumer.owner.removes_acked:
        consumer.owner.cleaner.release_soon(seqs)
    return len(seqs), sum(map(len, headers + payloads))
