"""The Raft log on disk: the journal interface of PySyncObj, with fsync where Raft needs it.

The journal also holds all entries in memory, in order and without gaps, because PySyncObj reads
them by position. It writes each change to the open transaction of the disk at once. `flush` makes
the changes durable; a node flushes before it acknowledges an entry. `setCurrentTerm` makes a new
term or vote durable before it returns, because the node answers the vote request directly
afterwards.
"""

import struct
from collections.abc import Callable
from itertools import pairwise
from typing import Any, overload

from pysyncobj.journal import Journal

from meta_service.disk import JOURNAL, NODE, Disk
from mq9.errors import error

Entry = tuple[bytes, int, int]  # command, which begins with its kind; index; term

INDEX = struct.Struct(">Q")
_TERM = struct.Struct(">Q")
HARD_STATE_KEY = b"hard"
_HARD = struct.Struct(">QQ")  # term, commit index; the name of the node that got the vote follows
NO_OP = b"\x01"  # PySyncObj's kind of entries without a command


def unpack_entry(key: bytes, value: bytes) -> Entry:
    """Return the entry that a row of the journal stores."""
    return value[_TERM.size :], INDEX.unpack(key)[0], _TERM.unpack_from(value)[0]


class LmdbJournal(Journal):  # type: ignore[misc]  # PySyncObj is published without types
    """The Raft log of one node.

    It is never empty, because a message with entries names the entry before them. An *index* is
    Raft's number of an entry. A *position* counts from the first entry that the journal still has.
    """

    def __init__(self, disk: Disk, before_flush: Callable[[], None] = lambda: None) -> None:
        """Load the log. `before_flush` lets the state machine add its rows to every commit."""
        self._disk = disk
        self._before_flush = before_flush
        # Whether there are changes on which other nodes may rely, and which are not durable yet.
        self.is_dirty = False
        with disk.snapshot() as snapshot:
            self._entries: list[Entry] = [
                unpack_entry(key, value) for key, value in snapshot.rows(JOURNAL)
            ]
            hard = snapshot.get(NODE, HARD_STATE_KEY)
        self._term: int
        self._commit: int
        self._term, self._commit = _HARD.unpack_from(hard) if hard else (0, 1)
        self._vote = hard[_HARD.size :].decode() if hard else ""
        self.bytes = sum(len(entry[0]) for entry in self._entries)
        for (_, index, term), (_, next_index, next_term) in pairwise(self._entries):
            if next_index != index + 1 or next_term < term:
                raise error(
                    "DATA_DAMAGED", reason=f"the journal goes from entry {index} to {next_index}"
                )
        if not self._entries:
            self.add(NO_OP, 1, 0)
            self.flush(force=True)

    @property
    def first_index(self) -> int:
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        return self._entries[-1][1]

    @property
    def last_term(self) -> int:
        return self._entries[-1][2]

    @property
    def is_blank(self) -> bool:
        """Whether the log has only the entry with which every log begins."""
        return self.last_index == 1

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry; None if the log does not have it."""
        position = index - self.first_index
        return self._entries[position][2] if 0 <= position < len(self._entries) else None

    def first_of_term(self, index: int, stop: int) -> int:
        """Return the first index with the same term as `index`, but not before `stop`."""
        term = self.term_at(index)
        while index > stop and self.term_at(index - 1) == term:
            index -= 1
        return index

    def replace(self, entries: list[Entry]) -> None:
        """Replace the whole log with the last entries of a snapshot.

        The list changes in one step, because the thread of the API reads its ends at any time.
        """
        self._entries = list(entries)
        self.bytes = 0
        self._disk.clear(JOURNAL)
        for entry in entries:
            self._write(*entry)

    def _write(self, command: bytes, index: int, term: int) -> None:
        self.bytes += len(command)
        self._disk.put(JOURNAL, INDEX.pack(index), _TERM.pack(term) + command)
        self.is_dirty = True

    # --- PySyncObj's interface, which deletes and reads by position -------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        assert not self._entries or idx == self.last_index + 1, (
            f"entry {idx} after {self.last_index}"
        )
        self._entries.append((command, idx, term))
        self._write(command, idx, term)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803  # PySyncObj's name
        if entryFrom < len(self._entries):
            self._delete(slice(entryFrom, None), INDEX.pack(self._entries[entryFrom][1]), None)

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803  # PySyncObj's name
        assert entryTo < len(self._entries), "the log must not become empty"
        if entryTo > 0:
            self._delete(slice(entryTo), b"", INDEX.pack(self._entries[entryTo][1]))

    def _delete(self, positions: slice, start: bytes, stop: bytes | None) -> None:
        self._disk.delete_range(JOURNAL, start, stop)
        self.bytes -= sum(len(entry[0]) for entry in self._entries[positions])
        del self._entries[positions]
        self.is_dirty = True

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: Any) -> Any:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setRaftCommitIndex(  # noqa: N802  # PySyncObj's name
        self,
        raftCommitIndex: int,  # noqa: N803  # PySyncObj's name
    ) -> None:
        """Set the commit index without an fsync. A node that loses it gets it from the leader."""
        self._commit = raftCommitIndex

    def getRaftCommitIndex(self) -> int:  # noqa: N802  # PySyncObj's name
        return self._commit

    def setCurrentTerm(  # noqa: N802  # PySyncObj's name
        self,
        term: int,
        votedForNodeId: str | None,  # noqa: N803  # PySyncObj's name
    ) -> None:
        self._term = term
        self._vote = votedForNodeId or ""
        self.flush(force=True)

    def getCurrentTerm(self) -> int:  # noqa: N802  # PySyncObj's name
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802  # PySyncObj's name
        return self._vote or None

    def onOneSecondTimer(self) -> None:  # noqa: N802  # PySyncObj's name
        """The journal needs no timer."""

    def _destroy(self) -> None:
        """The owner of the disk closes it."""

    # --- Durability -------------------------------------------------------------------------------

    def flush(self, *, force: bool = False) -> None:
        """Make all changes durable with one fsync, if the log has changed or `force` is set.

        Rows of the state machine alone need no fsync, because a restart applies the log again.
        """
        if self.is_dirty or force:
            self._before_flush()
            self._disk.put(
                NODE, HARD_STATE_KEY, _HARD.pack(self._term, self._commit) + self._vote.encode()
            )
            self._disk.commit()
            self.is_dirty = False
