"""What the leader of a shard knows of another replica. The table in leader.py explains the states."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto

from broker_node.cluster.replication.snapshot import Kind, SnapshotTransfer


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
    is_complete: bool = False  # its last reply to a probe says that it needs no snapshot
    knows_spans: bool = False  # this and the next one: as in that reply
    is_empty: bool = False
    incarnation: int = 0  # the process that `match_offset` is valid for
    match_offset: int = 0  # stored up to here, with the same entries as the leader; <= log.last
    common_offset: int = 0  # the same, by its last reply to a probe
    # it can use the entries after this one; unlike the two above, it outlasts a restart
    needed_offset: int = 0
    rejections: int = 0  # attempts in a row that it could not store
    probe: int = 0  # number of the last probe; replies to earlier ones are ignored
    snapshot: SnapshotTransfer | None = None  # in SNAPSHOT only
    interrupted: SnapshotTransfer | None = None  # the last snapshot, until the replica has all data
    # the offset of an entry without a reply, and when it was made
    timed: tuple[int, float] | None = None
    freed_offset: int = 0  # without room: it has got the deletions up to this entry
    next_keys_s: float = -math.inf  # and it gets the later ones from this time on

    def enter(self, state: State, now_s: float) -> None:
        self.state, self.since_s, self.timed = state, now_s, None
        if state is not State.SNAPSHOT:
            self.interrupted = (
                None if state is State.REPLICATE else self.snapshot or self.interrupted
            )
            self.snapshot = None

    def update_needed_offset(self) -> None:
        """A replica that has got only keys needs a snapshot anyway."""
        copy = self.snapshot or self.interrupted
        if copy is not None:
            self.needed_offset = -1 if copy.kind is Kind.KEYS else copy.offset
        elif self.state is State.FULL and self.freed_offset:
            self.needed_offset = -1
        else:
            self.needed_offset = max(self.match_offset, self.common_offset) or self.needed_offset
