"""What the partitions of a broker share, and the part of the broker that they call."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from broker_node.access.control import AccessControl
from broker_node.base.counters import Counters
from broker_node.base.loop_hooks import LoopHooks
from broker_node.base.scans import ScanQueue
from broker_node.base.timers import TimerBudget
from broker_node.mailbox.accounts import Accounts
from broker_node.mailbox.disk_space import DiskSpace
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.flows import Flows
from broker_node.mailbox.shared.histories import Histories
from broker_node.mailbox.shared.holders import Holders
from broker_node.mailbox.shared.live_outputs import LiveOutputs
from broker_node.mailbox.shared.survey import Scout
from broker_node.mailbox.shared.waits import WaitLimiter
from broker_node.registry.clients import OnMailboxOwner
from broker_node.storage.archive import ArchiveReader, ObjectStore
from broker_node.storage.memory_store import MemoryStore
from mq9.common.base.clock import Clock
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error, StorageError


class PartitionOwner(Protocol):
    """The part of the broker that opens and closes partitions. A single server passes no slot."""

    @property
    def feature_level(self) -> int:
        """The feature level of the cluster, see mq9/common/config/features.py."""

    @property
    def holders(self) -> Holders | None:
        """The connections of the cluster. None on a single server, which no connection outlives."""

    def may_serve(self) -> bool:
        """Return whether it is certain that no other broker has taken over the open partitions."""

    def on_public_change(self, mailbox: Mailbox, event: str) -> None:
        """A public mailbox was created or has expired."""

    def on_corruption(self, slot: int | None, failure: StorageError) -> None:
        """A record of the slot cannot be read. Called often for the same corruption."""

    def has_intact_replica(self, slot: int | None) -> bool:
        """Return whether another broker has all data of the slot, and will take the slot over."""

    def count_mailboxes(self) -> int:
        """Return the number of mailboxes in all partitions of the broker."""

    def is_name_of_agent(self, address: str) -> bool:
        """Return whether callers use this text for an agent whose mailbox has another address."""

    def find_mailbox_owner(
        self, address: str, done: OnMailboxOwner, on_unknown: Callable[[], None] | None = None
    ) -> None:
        """Find out who owns the mailbox of an agent: see `Agents.find_mailbox_owner`."""

    def request_slot(
        self, slot: int, subject: bytes, body: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """Send a request to the leader of another slot. It is repeated if a connection breaks."""


@dataclass(slots=True)
class ArchivePace:
    """Limits the time in which all partitions archive messages, or search a full quota."""

    next_s: float = 0.0  # no such work begins before this time


class PartitionHost(NamedTuple):
    """What all partitions of a broker share."""

    settings: Settings
    clock: Clock
    hooks: LoopHooks
    counters: Counters
    flows: Flows
    # By address: the mailboxes that the open partitions have in memory.
    active: dict[bytes, Mailbox]
    scans: ScanQueue
    timer_budget: TimerBudget
    waits: WaitLimiter
    memory: MemoryStore  # the store of the mailboxes in memory
    accounts: Accounts
    disk: DiskSpace
    archive: ArchiveReader  # reads the messages of mailboxes with an archive
    objects: ObjectStore | None  # where their old messages move; None: they stay on this disk
    archive_pace: ArchivePace
    owner: PartitionOwner
    access: AccessControl
    histories: Histories  # of the sessions for which clients have requested a context
    outputs: LiveOutputs  # of tasks
    scout: Scout  # for tasks that are routed again
