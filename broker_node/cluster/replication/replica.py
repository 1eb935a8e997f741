"""What the leader of a shard knows of another replica. leader.py explains the states."""

import math
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from broker_node.cluster.replication.snapshot import SnapshotKind, SnapshotTransfer

_NEEDS_SNAPSHOT: Final = -1  # as `needed_offset`: no log reaches back so far


class State(Enum):
    """What the leader does for a replica."""

    UNREACHABLE = auto()
    PROBE = auto()
    SNAPSHOT = auto()
    REPLICATE = auto()
    FULL = auto()


@dataclass(slots=True, eq=False)
class Replica:
    """Another broker that has the shard, or is to get it."""

    node: str
    since_s: float  # when it entered its state; in SNAPSHOT, when the last part was sent or stored
    behind_since_s: float  # since when it has not acknowledged the next entry
    state: State = State.UNREACHABLE
    is_in_sync: bool = False  # in the view of the meta service
    # These three facts are from its last reply to a probe.
    is_complete: bool = False  # It needs no snapshot.
    is_empty: bool = False  # It has no data of the shard.
    incarnation: int = 0  # the process that `match_offset` is valid for
    match_offset: int = 0  # It has stored the leader's entries up to here; <= log.last.
    common_offset: int = 0  # the same, by its last reply to a probe
    # It can use the entries after this one. Unlike the two offsets above, this outlasts a restart.
    needed_offset: int = 0
    rejections: int = 0  # attempts in a row that it could not store
    probe: int = 0  # the number of the last probe; replies to earlier ones are ignored
    snapshot: SnapshotTransfer | None = None  # in SNAPSHOT only
    interrupted: SnapshotTransfer | None = None  # the last snapshot, until the replica has all data
    is_recalled: bool = False  # Commits wait for it, so that it can join the in-sync set.
    # A replica without space has got the deletions up to this entry, and gets the later ones from
    # this time on.
    freed_offset: int = 0
    next_keys_s: float = -math.inf

    def enter(self, state: State, now_s: float) -> None:
        """Change the state. An unfinished snapshot is kept, so that it can be resumed."""
        self.state = state
        self.since_s = now_s
        if state is State.SNAPSHOT:
            return
        if state is State.REPLICATE:
            self.interrupted = None
        elif self.snapshot is not None:
            self.interrupted = self.snapshot
        self.snapshot = None

    def update_needed_offset(self) -> None:
        """Work out which entries the replica needs. After only keys, it needs a snapshot anyway."""
        transfer = self.snapshot or self.interrupted
        if transfer is not None:
            self.needed_offset = (
                _NEEDS_SNAPSHOT if transfer.kind is SnapshotKind.KEYS else transfer.offset
            )
        elif self.state is State.FULL and self.freed_offset:
            self.needed_offset = _NEEDS_SNAPSHOT
        elif self.match_offset or self.common_offset:  # Both are 0 after its restart.
            self.needed_offset = max(self.match_offset, self.common_offset)
