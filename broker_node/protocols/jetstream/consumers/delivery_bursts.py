"""The fast path of a pull consumer: sends many new messages to one request at once.

The result is that of `Consumer._send` for each message. The path handles only first deliveries of
whole messages, to a single subscription on this broker. In any other case it sends nothing, and the
consumer continues one message at a time.
"""

from typing import TYPE_CHECKING

from broker_node.core.streams import delivery_parts
from broker_node.protocols.jetstream.consumers.pull import PullSender

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer


def deliver_burst(
    consumer: Consumer, count_max: int, bytes_max: int, now_s: float
) -> tuple[int, int]:
    """Send up to `count_max` messages, if the consumer has no special rules for them.

    Returns their number and size.
    """
    count = size = 0
    while count < count_max and size < bytes_max:
        block_count, block_size = _deliver_block(
            consumer, count_max - count, bytes_max - size, now_s
        )
        if not block_count:
            break
        count += block_count
        size += block_size
    return count, size


def _deliver_block(
    consumer: Consumer, count_max: int, bytes_max: int, now_s: float
) -> tuple[int, int]:
    """Send the messages of one block of the backlog, and return their number and size."""
    sender = consumer.sender
    unacked = consumer.unacked
    backlog = consumer.backlog
    if backlog.count < 2 or not isinstance(sender, PullSender):
        return 0, 0
    has_redeliveries = unacked.due.count > 0
    if has_redeliveries or consumer.config.headers_only:
        return 0, 0
    to, wanted = sender.only_request(now_s)
    count_max = min(count_max, wanted)
    if count_max < 2:
        return 0, 0
    receive = consumer.stream.host.outlet.only_receiver(to, consumer.ack_start)
    if receive is None or backlog.first() <= unacked.after:
        return 0, 0

    seqs = backlog.lowest(count_max)
    messages = consumer.stream.read_many(seqs, bytes_max)
    if not messages:
        return 0, 0
    del seqs[len(messages) :]
    # The reply subject of each message is made of these numbers.
    numbers = unacked.consumer_seq, backlog.count, consumer.partition.clock.shift_ms
    parts, size = delivery_parts(messages, seqs, consumer.ack_start, numbers)
    receive(parts)
    sender.on_burst_sent(len(seqs), now_s)
    backlog.discard_until(seqs[-1])
    consumer.on_delivered(seqs, now_s)
    return len(seqs), size
