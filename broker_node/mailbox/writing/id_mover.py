"""Moves idempotency ids from the rows of a shard to those of its slots before a split or a merge, and back afterwards.

One commit deletes a row and writes its ids elsewhere, and a search reads both kinds of rows until the move has ended. So each id
is always found, also by a new leader, which begins with the move to the rows of the shard.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.storage.interface import Table
from broker_node.storage.layout import OF_SHARD, ids_range, ids_scope
from mq9.errors import Mq9Error, StorageError

# ids stay in their slots for so long: longer than the pause between two attempts of a hand-over
WANTED_S: Final = 15.0
_STEP: Final = 256  # rows and entries in one commit, which take about 3 ms
_SEPARATE_PAUSE_S: Final = 0.005  # between two steps, so that the clients have most of the time
_GATHER_PAUSE_S: Final = 0.05  # nobody waits for this direction, and most ids end by themselves
_RETRY_S: Final = 1.0

_Ranges = list[tuple[bytes, bytes]]  # of the rows that one move has not reached yet


class IdMover:
    """The moves of one partition. It does nothing unless several slots share rows."""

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
        """Keep the ids in the rows of their slots for WANTED_S. Returns whether all of them are there."""
        self._wanted_until_s = self._now_s() + WANTED_S
        if self._backend.ids_kind:
            self._begin(0)
            self._gather_if_unwanted()
        return self._ranges is None

    def _gather_if_unwanted(self) -> None:
        if self._now_s() < self._wanted_until_s:
            self._mailboxes.timers.at(self._wanted_until_s, self._gather_if_unwanted)
        else:
            self._begin(OF_SHARD)

    def _sources(self) -> _Ranges:
        if self._backend.ids_kind:
            return [ids_range(ids_scope(slot)) for slot in self._shard]
        return [ids_range(self._backend.ids_scope, OF_SHARD)]

    def _begin(self, kind: int) -> None:
        """The first step waits for a commit, because it finds only rows that are in the store."""
        backend = self._backend
        backend.ids_kind, backend.are_ids_moving, backend.latest_id_row = kind, True, None
        self._ranges = self._sources()
        backend.commit.then(self._on_committed, self._ranges)

    def _on_committed(self, failure: Mq9Error | None, ranges: _Ranges) -> None:
        if ranges is not self._ranges:
            return  # the direction has changed
        is_gathering = bool(self._backend.ids_kind)
        if failure is not None:
            ranges[:] = self._sources()
        if ranges:
            is_blocked = failure is not None or not self._backend.is_writable
            pause_s = (
                _RETRY_S if is_blocked else _GATHER_PAUSE_S if is_gathering else _SEPARATE_PAUSE_S
            )
            self._mailboxes.timers.at(self._now_s() + pause_s, self._step, ranges)
        else:
            self._ranges = None
            self._backend.are_ids_moving = not is_gathering

    def _step(self, ranges: _Ranges) -> None:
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
            self._mailboxes.events.on_damaged(failure)
            self._on_committed(failure, ranges)
        else:
            backend.commit.then(self._on_committed, ranges)

    def _keys(self, ranges: _Ranges) -> Iterator[bytes]:
        """A key leaves the ranges when the caller asks for the next one."""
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
            self._mailboxes.events.on_damaged(failure)
            return 0  # nobody can repair the row, and it must not prevent all splits
