"""The rows of a shard in a `Span`: the leader and the follower of a snapshot must read and compare them in the same way."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256

from broker_node.cluster.replication.shard_log import SLOT_TABLES, Rows, encode
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import shard_range
from mq9.errors import StorageError
from mq9.limits import COPY_ROWS
from mq9.v1 import peer_pb2 as peer

NEXT = b"\0"  # appended to a key: the smallest key after it
KeyRange = tuple[Table, bytes, bytes]


def ranges_in(span: peer.Span, shard: range) -> Iterator[KeyRange]:
    """The keys of each table. They are inside the shard, whatever the span says."""
    first, end = shard_range(shard)
    for table in SLOT_TABLES:
        if span.first_table <= table <= span.last_table:
            start = max(first, span.start) if table == span.first_table else first
            yield table, start, min(end, span.stop) if table == span.last_table else end


def digest_of(rows: Rows) -> bytes:
    """Tables and keys must be in ascending order."""
    return sha256(encode(rows)).digest()


def has_same_rows(store: Store, shard: range, part: peer.CopyRows) -> bool:
    """Whether the rows in the span of a part have its digest. It reads at most a little more than the size of the part."""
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
