"""The keys in `Table.SUBJECT`, which has the index and the state of each stream.

A key begins with the id of the stream's mailbox, and one byte for the kind of row. So the rows of
one kind are adjacent, and sorted by subject or sequence. The core reads one more key, `purged_key`,
which follows `stream_state_key`.

See docs/design/jetstream.md#streams.
"""

from broker_node.core import pack_u64


def stream_state_key(mailbox: int) -> bytes:
    """SUBJECT key of the row with the counters of a stream."""
    return pack_u64(mailbox) + b"\0"


def subject_summary_key(mailbox: int, subject: bytes) -> bytes:
    """SUBJECT key of the row with the last id and the number of the messages of a subject.

    Subjects contain no zero byte.
    """
    return b"%b\1%b\0" % (pack_u64(mailbox), subject)


def subject_key(mailbox: int, subject: bytes, msg_id: int) -> bytes:
    """SUBJECT key of one message."""
    return b"%b\2%b\0%b" % (pack_u64(mailbox), subject, pack_u64(msg_id))


def copy_position_key(mailbox: int, digest: bytes) -> bytes:
    """SUBJECT key of the row that says how far a mirror or a source has read its origin."""
    return b"%b\4%b" % (pack_u64(mailbox), digest)


def stream_schedule_key(mailbox: int, msg_id: int) -> bytes:
    """SUBJECT key of the row with the next time of a schedule in a stream."""
    return b"%b\3%b" % (pack_u64(mailbox), pack_u64(msg_id))
