"""The interfaces that raft.py needs from the node, and the private names it uses in PySyncObj."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from pysyncobj.version import VERSION as PYSYNCOBJ_VERSION

from meta_service.frames import Message
from meta_service.snapshot import ReceivedSnapshot
from mq9.common.config import limits

SUPPORTED_VERSION: Final = "0.3.17"
if PYSYNCOBJ_VERSION != SUPPORTED_VERSION:
    raise ImportError(
        f"meta_service needs pysyncobj {SUPPORTED_VERSION} exactly, not {PYSYNCOBJ_VERSION}"
    )

# The private names of SyncObj that raft.py uses: attributes that it reads or writes, methods that
# it calls, and methods that it replaces. tests/meta/test_pysyncobj.py fails if one of them changes,
# or if SyncObj uses it in another way.
PYSYNCOBJ_INTERNALS: Final = {
    "attributes": (
        "commandsWaitingCommit",
        "connectedNodes",
        "lastResponseTime",
        "leaderCommitIndex",
        "newAppendEntriesTime",
        "otherNodes",
        "raftCommitIndex",
        "raftCurrentTerm",
        "raftElectionDeadline",
        "raftLastApplied",
        "raftLeader",
        "raftLog",
        "raftMatchIndex",
        "raftNextIndex",
        "raftState",
        "votedForNodeId",
    ),
    "called": (
        "generateRaftTimeout",
        "onLeaderChanged",
        "onMessageReceived",
        "onNodeConnected",
        "onNodeDisconnected",
        "setCurrentTerm",
        "setState",
    ),
    "replaced": ("connectedToAnyone", "doApplyCommand", "sendAppendEntries", "tryLogCompaction"),
}

# Receives the result of a proposal, or None and the reason (FAIL_REASON).
Done = Callable[[Any, int], None]


class Machine(Protocol):
    """The state machine. Its rows are committed in the same transactions as the journal."""

    applied: int

    def apply(self, index: int, command: bytes | None) -> Any:
        """Apply entry `index`, whose command may be None. An invalid command is no exception."""

    def save(self) -> None:
        """Write `applied` to the open transaction of the disk."""

    def install(self, snapshot: ReceivedSnapshot) -> None:
        """Replace the state by that of the snapshot, in the open transaction of the disk."""


class PeerSender(Protocol):
    """The connections to the peers."""

    def send(self, peer: str, message: Message) -> None:
        """Send a message. Drop it if the peer is not connected or does not read."""

    def has_capacity(self, peer: str) -> bool:
        """Whether the peer reads what it is sent."""


@dataclass(frozen=True, slots=True)
class Tuning:
    """The timing of Raft, and the length of its log.

    A follower without a leader starts an election after a random time between the two timeouts.
    """

    heartbeat_s: float = 0.05
    election_min_s: float = 0.3
    election_max_s: float = 0.6
    step_down_s: float = 1.0  # a leader stops leading if no majority has answered for this long
    log_entries_max: int = limits.META_LOG_ENTRIES_MAX
    log_entries_kept: int = limits.META_LOG_ENTRIES_KEPT
    # after its start, a node waits this long for peers that are off (comparison.py)
    peer_wait_s: float = 10.0


class RaftBroken(Exception):
    """A rule of Raft does not hold: the node must stop before it does harm."""
