"""Reads and compares the rows of a shard in a `Span`, in the same way on leader and follower.

A span is a range in the order of (table, key): from `start` in `first_table` up to `stop` in
`last_table`. Each part of a snapshot replaces one span.
"""

from collections.abc import Iterator
from hashlib import sha256

from broker_node.cluster.replication.shard_log import SLOT_TABLES, Rows, encode
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import shard_range
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.limits import COPY_ROWS
from mq9.errors import StorageError

NEXT = b"\0"  # appended to a key: the smallest key after it
KeyRange = tuple[Table, bytes, bytes]


def ranges_in(span: peer.Span, shard: range) -> Iterator[KeyRange]:
    """Yield the key range of each table. All are inside the shard, whatever the span says."""
    shard_start, shard_stop = shard_range(shard)
    for table in SLOT_TABLES:
        if span.first_table <= table <= span.last_table:
            start = max(shard_start, span.start) if table == span.first_table else shard_start
            stop = min(shard_stop, span.stop) if table == span.last_table else shard_stop
            yield table, start, stop


def digest_of(rows: Rows) -> bytes:
    """Return the digest of rows, whose tables and keys must be in ascending order."""
    return sha256(encode(rows)).digest()


def has_same_rows(store: Store, shard: range, part: peer.CopyRows) -> bool:
    """Whether the stored rows in the span of a part have its digest.

    More bytes than the part has already prove a difference, so little more than that is read.
    """
    rows: dict[int, dict[bytes, bytes]] = {}
    left_bytes = part.size
    try:
        for table, first, stop in ranges_in(part.span, shard):
            start = first
            while found := store.scan(table, start, stop, COPY_ROWS, left_bytes + 1):
                rows.setdefault(int(table), {}).update(found)
                left_bytes -= sum(len(key) + len(value) for key, value in found)
                if left_bytes < 0:
                    return False
                start = found[-1][0] + NEXT
    except StorageError:
        return False
    return digest_of(rows) == part.digest


def has_rows_after(store: Store, shard: range, span: peer.Span) -> bool:
    """Whether the store has a row of the shard after the end of the span."""
    rest = peer.Span(
        first_table=span.last_table,
        start=span.stop,
        last_table=SLOT_TABLES[-1],
        stop=shard_range(shard)[1],
    )
    return any(store.keys(*each, 1) for each in ranges_in(rest, shard))
