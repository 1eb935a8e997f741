"""Reads the state of a cluster from the directory of a stopped meta node, without Raft."""

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from meta_service.change import View
from meta_service.disk import Disk
from meta_service.journal import NO_OP, LmdbJournal
from meta_service.state import State


class StoredState(NamedTuple):
    """The state of one node. The node with the highest `last_entry` has all that is committed."""

    last_entry: tuple[int, int]  # its term and its index
    view: View


def read_state(directory: Path) -> StoredState:
    """Return the state after the whole log, as if this node had become the leader.

    A node learns only later that an entry is committed, so its rows alone can lack an acknowledged
    command. The rows on the disk stay as they are.
    Raises DATA_DAMAGED or STORAGE_FAILED.
    """
    with closing(Disk(directory)) as disk:
        journal, state = LmdbJournal(disk), State(disk)
        for command, index, _ in journal[:]:
            if index > state.applied:
                state.apply(index, None if command.startswith(NO_OP) else command[len(NO_OP) :])
        return StoredState((journal.last_term, journal.last_index), state.view)
