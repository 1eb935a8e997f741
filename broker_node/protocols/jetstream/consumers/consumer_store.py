"""The rows of the consumers of one stream (docs/design/jetstream.md#consumers).

Each key begins with the id of the stream's mailbox, and the kind of the row:

    kind        rest of the key     value
    RECORD      name                `ConsumerRecord`, with a random number
    POSITION    number              position, consumer sequence, both parts of `Unacked.settled`
    DELIVERED   number, sequence    consumer sequence, deliveries, due_ms, sent_ms

A consumer exists as long as its record does. Its other rows are deleted later, and a new consumer
with the same name has another number. Rows have wall times, with 0 for an infinite time, whereas
`Unacked` has monotonic times.

In a DELIVERED row, `due_ms` is 0 once `max_deliver` is reached. `sent_ms` is the start of
`ack_wait`, or 0 if the client has chosen the delay.
"""

import struct
from enum import IntEnum
from math import inf
from typing import Final

import msgspec

from broker_node.core import Author, StorageBackend, Table, verified_payload, with_checksum
from broker_node.protocols.jetstream.consumers.consumer_config import ConsumerConfig
from broker_node.protocols.jetstream.consumers.unacked import Delivered, Unacked
from mq9.common.base.clock import Clock

_KIND: Final = struct.Struct(">QB")
_POSITION: Final = struct.Struct(">QBQ")
_DELIVERED: Final = struct.Struct(">QBQQ")
_ALL: Final = 1 << 62  # As the limit of a read.
_encode: Final = msgspec.msgpack.Encoder().encode


class _Kind(IntEnum):
    """The kind in a CONSUMER key. The numbers are on disk: append, never renumber."""

    RECORD = 0
    POSITION = 1
    DELIVERED = 2


class ConsumerRecord(msgspec.Struct, array_like=True, frozen=True):
    """The definition of a consumer. Stored as a msgpack array: append fields with defaults."""

    number: int  # It identifies the consumer in the keys of its other rows.
    config: bytes  # JSON
    created_ms: int
    last_seq: int  # The last sequence of the stream when the consumer was created.
    account: str = ""  # The consumer counts towards the share of this account.
    author: Author | None = None  # A push consumer delivers with the rights of this user.


class ConsumerStore:
    """Reads the rows, and puts changes into the open batch. The caller waits for the commit."""

    def __init__(self, backend: StorageBackend, mailbox_id: int, clock: Clock) -> None:
        self.commit = backend.commit
        self._store = backend.store
        self._id = mailbox_id
        self._clock = clock

    def names(self) -> list[str]:
        """Return the names of all stored consumers."""
        start, stop = _KIND.pack(self._id, _Kind.RECORD), _KIND.pack(self._id, _Kind.POSITION)
        return [
            key[_KIND.size :].decode(errors="surrogateescape")
            for key in self._store.keys(Table.CONSUMER, start, stop, _ALL)
        ]

    def record(self, name: str) -> ConsumerRecord | None:
        key = self._record_key(name)
        row = self._store.get(Table.CONSUMER, key)
        return (
            None
            if row is None
            else msgspec.msgpack.decode(verified_payload(key, row), type=ConsumerRecord)
        )

    def _record_key(self, name: str) -> bytes:
        """Return the key of a `ConsumerRecord`.

        A corrupt key keeps its bytes, so that the checksum shows the corruption.
        """
        return _KIND.pack(self._id, _Kind.RECORD) + name.encode(errors="surrogateescape")

    def numbers(self) -> list[int]:
        """Return the numbers of the consumers that have a position row.

        This row is the last one that a removed consumer loses.
        """
        start, stop = _KIND.pack(self._id, _Kind.POSITION), _KIND.pack(self._id, _Kind.DELIVERED)
        return [
            _POSITION.unpack(key)[2] for key in self._store.keys(Table.CONSUMER, start, stop, _ALL)
        ]

    def load(self, number: int, config: ConsumerConfig) -> Unacked:
        """Read the position of a consumer, and its unfinished messages."""
        key = _POSITION.pack(self._id, _Kind.POSITION, number)
        row = self._store.get(Table.CONSUMER, key) or b""  # A missing row counts as corrupt.
        after, consumer_seq, *settled = msgspec.msgpack.decode(verified_payload(key, row))
        unacked = Unacked(after)
        unacked.consumer_seq = consumer_seq
        if settled:  # Older rows lack these fields.
            unacked.settled = settled[0], settled[1]

        now_s, now_ms = self._clock.monotonic_s(), self._clock.wall_ms()

        def monotonic_s(time_ms: int) -> float:
            return now_s + (time_ms - now_ms) / 1000 if time_ms else inf

        for key, value in self._store.scan(Table.CONSUMER, *self._delivered_range(number), _ALL):
            consumer_seq, deliveries, due_ms, *sent_ms = msgspec.msgpack.decode(
                verified_payload(key, value)
            )
            _, _, _, seq = _DELIVERED.unpack(key)
            wait_s = config.ack_wait_s(deliveries)
            due_s = monotonic_s(due_ms)
            sent_s = monotonic_s(sent_ms[0]) if sent_ms else due_s - wait_s  # Older rows lack it.
            if sent_s != inf:
                due_s = sent_s + wait_s  # An update may have changed the wait.
            message = Delivered(
                due_s=due_s,
                first=seq,
                last=seq,
                offset=consumer_seq - seq,
                deliveries=deliveries,
                sent_s=sent_s,
            )
            unacked.restore(message)
        return unacked

    def _delivered_range(self, number: int) -> tuple[bytes, bytes]:
        start = _POSITION.pack(self._id, _Kind.DELIVERED, number)
        stop = _POSITION.pack(self._id, _Kind.DELIVERED, number + 1)
        return start, stop

    def stage_record(self, name: str, record: ConsumerRecord | None) -> None:
        """Stage the definition of a consumer, or with None its removal.

        After the commit of a removal, `stage_cleanup` deletes the other rows.
        """
        key = self._record_key(name)
        if record is None:
            self.commit.batch.delete(Table.CONSUMER, key)
        else:
            self.commit.batch.put(Table.CONSUMER, key, with_checksum(key, _encode(record)))

    def stage_state(self, number: int, unacked: Unacked, changed: set[int]) -> None:
        """Stage the position, and the rows of the changed messages. Finished ones lose theirs."""
        batch = self.commit.batch
        key = _POSITION.pack(self._id, _Kind.POSITION, number)
        position = unacked.saved, unacked.consumer_seq, *unacked.settled
        batch.put(Table.CONSUMER, key, with_checksum(key, _encode(position)))
        now_s, now_ms = self._clock.monotonic_s(), self._clock.wall_ms()
        for seq in changed:
            key = _DELIVERED.pack(self._id, _Kind.DELIVERED, number, seq)
            if (message := unacked.get(seq)) is None:
                batch.delete(Table.CONSUMER, key)
                continue
            due_ms = sent_ms = 0
            if message.due_s != inf:
                due_ms = max(1, now_ms + round((message.due_s - now_s) * 1000))
            if message.sent_s != inf:
                sent_ms = now_ms + round((message.sent_s - now_s) * 1000)
            row = seq + message.offset, message.deliveries, due_ms, sent_ms
            batch.put(Table.CONSUMER, key, with_checksum(key, _encode(row)))

    def stage_cleanup(self, number: int, limit: int) -> bool:
        """Delete up to `limit` rows of a consumer that is removed.

        Returns whether these were the last ones.
        """
        keys = self._store.keys(Table.CONSUMER, *self._delivered_range(number), limit)
        is_done = len(keys) < limit
        if is_done:
            keys.append(_POSITION.pack(self._id, _Kind.POSITION, number))
        for key in keys:
            self.commit.batch.delete(Table.CONSUMER, key)
        return is_done
