"""Clients that return to a restored stream with sequences that the restore has undone (docs/design/storage.md#backups).

An ordered consumer, such as a watch, continues after its last sequence, and would skip new messages without an error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mq9.clock import shown_ms
from mq9.limits import RESUMED_CLIENTS_MAX, RESUMPTION_S

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer_config import ConsumerConfig
    from broker_node.protocols.jetstream.streams.stream import Stream


def resume_after(stream: Stream, config: ConsumerConfig, reply_to: bytes) -> int | None:
    """Return the sequence after which a new consumer of a restored stream must begin.

    None means that it begins where its client asks.
    """
    restore, position = stream.mailbox.definition.restore, config.opt_start_seq - 1
    if restore is None or config.ack_policy != "none" or config.durable_name:
        return None
    # a bucket: the watch gets all keys again, because the restore has changed some of them
    if restore.floor:
        # Each replica has its own floor, so an earlier leader can have given out new sequences below this one.
        first_new_seq = min([restore.floor, *stream.seqs_after(restore.last_id, 1)])
        return 0 if restore.last_id < position < first_new_seq else None
    clock, first_new = stream.partition.clock, stream.read(restore.last_id + 1)
    since_ms = restore.time_ms if first_new is None else shown_ms(clock, first_new.create_ms)
    if stream.last_seq > restore.last_id and clock.real_ms() > since_ms + 1000 * RESUMPTION_S:
        return None
    # The position may also be a new one. Clients that pull can create a consumer for each request, and must not begin again
    # each time. All their reply subjects have the same start.
    if not config.deliver_subject:
        client = hash((reply_to.rpartition(b".")[0], *config.filters))
        if client in stream.resumed:
            return None
        if len(stream.resumed) >= RESUMED_CLIENTS_MAX:
            del stream.resumed[next(iter(stream.resumed))]
        stream.resumed[client] = None
    return restore.last_id if position > restore.last_id else None


def is_undone(stream: Stream, seq: int, created_ns: bytes) -> bool:
    """Whether these parts of a reply subject are those of an undone message, whose sequence another message has got."""
    restore = stream.mailbox.definition.restore
    if (
        restore is None
        or seq <= restore.last_id
        or not created_ns.isdigit()
        or len(created_ns) > 20
    ):
        return False
    created_ms = int(created_ns) // 1_000_000
    message = stream.read(seq) if created_ms <= restore.time_ms else None
    return message is not None and shown_ms(stream.partition.clock, message.create_ms) != created_ms
