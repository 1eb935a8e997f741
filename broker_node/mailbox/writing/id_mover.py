"""Moves idempotency ids between the rows of a shard and the rows of its slots.

The rows that a shard shares are in its first slot, but a split or a merge hands over whole slots.
So the leader first *separates* the ids into rows of their own slots, and later *gathers* them into
the rows of the shard again. Waiting for the ids to expire instead would take a day.

Invariant: a search finds each id at any time. One commit deletes a row and writes its ids
elsewhere, and searches read both kinds of rows until the move has ended. So the direction can
change at any point, and a new leader simply begins to gather.
"""

from collections.abc import Iterator
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.storage.interface import Table
from broker_node.storage.layout import OF_SHARD, ids_range, ids_scope
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError

# Ids stay in their slots for this time, which exceeds the pause between two tries of a hand-over.
WANTED_S: Final = 15.0
_OF_SLOT: Final = 0  # the other value of `StorageBackend.ids_kind`, besides OF_SHARD
# rows and entries in one commit, which take about 3 ms
_STEP: Final = internal_bound("mailbox.id_mover.step", 256)
_SEPARATE_PAUSE_S: Final = 0.005  # between two steps, so that the clients have most of the time
_GATHER_PAUSE_S: Final = 0.05  # nobody waits for this direction, and most ids end by themselves
_RETRY_S: Final = 1.0

_Ranges = list[tuple[bytes, bytes]]  # the key ranges of the rows that a move has not reached yet


class IdMover:
    """Moves the idempotency ids of one partition. Does nothing unless several slots share rows."""

    def __init__(self, mailboxes: Mailboxes) -> None:
        self._mailboxes = mailboxes
        self._backend = backend = mailboxes.durable
        self._now_s = mailboxes.clock.monotonic_s
        self._shard = backend.shard or range(0)
        self._ranges: _Ranges | None = None  # None: the latest move is complete and durable
        self._wanted_until_s = 0.0
        if len(self._shard) > 1 and backend.in_memory is None:
            backend.ids_kind = OF_SHARD
            if any(backend.store.keys(Table.IDS, *each, 1) for each in self._sources()):
                self._begin(OF_SHARD)

    def separate(self) -> bool:
        """Keep the ids in the rows of their slots for WANTED_S. Returns whether all are there."""
        self._wanted_until_s = self._now_s() + WANTED_S
        if self._backend.ids_kind:
            self._begin(_OF_SLOT)
            self._gather_if_unwanted()
        return self._ranges is None

    def _gather_if_unwanted(self) -> None:
        if self._now_s() < self._wanted_until_s:
            self._mailboxes.timers.at(self._wanted_until_s, self._gather_if_unwanted)
        else:
            self._begin(OF_SHARD)

    def _sources(self) -> _Ranges:
        """Return the key ranges of the rows that the current direction empties."""
        if self._backend.ids_kind:
            return [ids_range(ids_scope(slot)) for slot in self._shard]
        return [ids_range(self._backend.ids_scope, OF_SHARD)]

    def _begin(self, kind: int) -> None:
        """Begin a move to rows of this kind, in place of any move that is under way."""
        backend = self._backend
        backend.ids_kind = kind
        backend.are_ids_moving = True
        backend.latest_id_row = None
        self._ranges = self._sources()
        # The first step waits for a commit, because it finds only rows that are in the store.
        backend.commit.then(self._on_committed, self._ranges)

    def _on_committed(self, failure: Mq9Error | None, ranges: _Ranges) -> None:
        """Schedule the next step of a move, or end the move."""
        if ranges is not self._ranges:
            return  # The direction has changed.
        is_gathering = bool(self._backend.ids_kind)
        if failure is not None:
            ranges[:] = self._sources()  # The rows of the failed step are still there.
        if not ranges:
            self._ranges = None
            # While the ids are separate, this flag makes each mailbox use the row of its own slot.
            self._backend.are_ids_moving = not is_gathering
            return

        if failure is not None or not self._backend.is_writable:
            pause_s = _RETRY_S
        elif is_gathering:
            pause_s = _GATHER_PAUSE_S
        else:
            pause_s = _SEPARATE_PAUSE_S
        self._mailboxes.timers.at(self._now_s() + pause_s, self._step, ranges)

    def _step(self, ranges: _Ranges) -> None:
        """Move the next rows in one commit."""
        if ranges is not self._ranges:
            return
        backend, work = self._backend, 0
        try:
            with backend.commit.atomic():
                for key in self._keys(ranges):
                    if work >= _STEP or not backend.is_writable:
                        break
                    work += 1 + self._move(key)
        except StorageError as failure:
            self._mailboxes.events.on_corruption(failure)
            self._on_committed(failure, ranges)
        else:
            backend.commit.then(self._on_committed, ranges)

    def _keys(self, ranges: _Ranges) -> Iterator[bytes]:
        """Yield the keys in the ranges. A key leaves them once the caller asks for the next one."""
        while ranges:
            start, stop = ranges[-1]
            keys = self._backend.store.keys(Table.IDS, start, stop, _STEP)
            for key in keys:
                yield key
                ranges[-1] = key + b"\0", stop
            if len(keys) < _STEP:
                ranges.pop()

    def _move(self, key: bytes) -> int:
        try:
            return self._mailboxes.ids.move(self._backend, key)
        except StorageError as failure:
            if self._mailboxes.events.has_intact_replica():
                raise
            self._mailboxes.events.on_corruption(failure)
            return 0  # Nobody can repair the row, and it must not prevent all splits.
