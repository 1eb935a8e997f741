"""Clients that return to a restored stream with sequences that the restore has undone.

A restore undoes the messages after `restore.last_id`. An ordered consumer, such as a watch,
continues after its last sequence, and would skip new messages without an error. So it begins
earlier:

- A stream gives the undone sequences to new messages. The consumer begins with the first of these,
  unless that is older than RESUMPTION_S.
- A bucket skips the sequences below `restore.floor`. A watch from that gap gets all keys again,
  because the restore has changed some of them.

Beginning earlier prefers duplicates to losses. A late ACK for a lost message is recognized by its
timestamp.

See docs/design/storage.md#backups.
"""

from typing import TYPE_CHECKING, Final

from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import RESUMED_CLIENTS_MAX, RESUMPTION_S

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer_config import ConsumerConfig
    from broker_node.protocols.jetstream.streams.stream import Stream

_TIME_DIGITS_MAX: Final = 20  # Those of a number with 64 bits.


def resume_after(stream: Stream, config: ConsumerConfig, reply_to: bytes) -> int | None:
    """Return the sequence after which a new consumer of a restored stream must begin.

    None means that it begins where its client asks.
    """
    restore = stream.mailbox.definition.restore
    is_ordered = config.ack_policy == "none" and not config.durable_name
    if restore is None or not is_ordered:
        return None
    position = config.opt_start_seq - 1
    if restore.floor:  # The stream is a bucket.
        # Each replica has its own floor, so an earlier leader can have given out new sequences
        # below this one.
        first_new_seq = min([restore.floor, *stream.seqs_after(restore.last_id, 1)])
        return 0 if restore.last_id < position < first_new_seq else None

    clock = stream.partition.clock
    first_new = stream.read(restore.last_id + 1)
    since_ms = restore.time_ms if first_new is None else shown_ms(clock, first_new.create_ms)
    has_new_messages = stream.last_seq > restore.last_id
    if has_new_messages and clock.real_ms() > since_ms + 1000 * RESUMPTION_S:
        return None
    # The position may also be a new one. Clients that pull can create a consumer for each request,
    # and must not begin again each time.
    if not config.deliver_subject:
        is_new_client = _remember_client(stream, config, reply_to)
        if not is_new_client:
            return None
    return restore.last_id if position > restore.last_id else None


def _remember_client(stream: Stream, config: ConsumerConfig, reply_to: bytes) -> bool:
    """Note that a client has returned with these filters, and return whether that is new."""
    inbox = reply_to.rpartition(b".")[0]  # All reply subjects of a client have the same start.
    client = hash((inbox, *config.filters))
    if client in stream.resumed:
        return False
    if len(stream.resumed) >= RESUMED_CLIENTS_MAX:
        oldest = next(iter(stream.resumed))
        del stream.resumed[oldest]
    stream.resumed[client] = None
    return True


def is_undone(stream: Stream, seq: int, created_ns: bytes) -> bool:
    """Whether a reply subject names an undone message, whose sequence another message has got.

    `seq` and `created_ns` are parts of that subject.
    """
    restore = stream.mailbox.definition.restore
    if restore is None or seq <= restore.last_id:
        return False
    if not created_ns.isdigit() or len(created_ns) > _TIME_DIGITS_MAX:
        return False
    created_ms = int(created_ns) // 1_000_000
    if created_ms > restore.time_ms:
        return False
    message = stream.read(seq)
    return message is not None and shown_ms(stream.partition.clock, message.create_ms) != created_ms
