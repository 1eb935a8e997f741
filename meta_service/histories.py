"""Recognizes a peer that has committed other entries than this node, before Raft hears of it.

Raft assumes that there is one history. A second one arises if a directory has run with other
members, or after the losses in docs/design/meta-service.md#disk-faults. Its node may have the
higher term. It would then win an election, and the nodes with the real history would have to stop.

So each node announces samples of its committed entries when it connects. Committed entries never
change, so a single difference proves that there are two histories.
"""

import zlib
from collections.abc import Iterable
from itertools import islice, pairwise
from typing import NamedTuple

from meta_service.comparison import Position
from meta_service.journal import LmdbJournal
from mq9.common.config import limits


class Sample(NamedTuple):
    """A committed entry."""

    entry: int  # its index
    term: int
    checksum: int  # of its command


def samples_of(journal: LmdbJournal, committed: Position) -> tuple[Sample, ...]:
    """Return the latest entries that begin a term, and the latest that differ from the one before.

    Most entries are identical barriers, which would show nothing. Commands tell two histories
    apart whose leaders happen to have the same term.
    """
    newest_first = journal[: committed.entry - journal.first_index + 1][::-1]
    # An entry is a tuple of command, index and term.
    new_terms = (entry for entry, before in pairwise(newest_first) if entry[2] != before[2])
    new_commands = (entry for entry, before in pairwise(newest_first) if entry[0] != before[0])
    entries = {
        *islice(new_terms, limits.META_HELLO_SAMPLES_MAX // 2),
        *islice(new_commands, limits.META_HELLO_SAMPLES_MAX // 2),
    }
    return tuple(
        sorted(Sample(index, term, zlib.crc32(command)) for command, index, term in entries)
    )


def first_difference(
    journal: LmdbJournal, committed: Position, peer_committed: Position, samples: Iterable[Sample]
) -> int | None:
    """Return the index of an entry that this node and a peer have committed differently, if any.

    The logs need not overlap.
    """

    def contradicts(index: int, term: int) -> bool:
        # Terms never fall along one history.
        if index > committed.entry:
            return term < committed.term
        if index < journal.first_index:
            _, _, first_term = journal[0]
            return term > first_term
        return term != journal.term_at(index)

    for sample in samples:
        if contradicts(sample.entry, sample.term):
            return min(sample.entry, committed.entry)
        if journal.first_index <= sample.entry <= committed.entry:
            command, _, _ = journal[sample.entry - journal.first_index]
            if zlib.crc32(command) != sample.checksum:
                return sample.entry
    if contradicts(peer_committed.entry, peer_committed.term):
        return min(peer_committed.entry, committed.entry)
    return None
