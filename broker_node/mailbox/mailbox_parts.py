"""The parts of a `Mailbox` in memory that only a few modules use. Each class names its owners."""

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from broker_node.base.holdings import holds
from broker_node.registry.clients import DISCONNECTED, Presence

if TYPE_CHECKING:
    from broker_node.base.timers import Timer
    from broker_node.mailbox.model import KeyedMessage
    from broker_node.mailbox.staged_rows import Rows
    from broker_node.mailbox.state.delivery import Delivery
    from broker_node.mailbox.state.fetch_request import LongPoll
    from broker_node.mailbox.state.group import Group
    from broker_node.mailbox.state.parking import Parking
    from broker_node.mailbox.state.task_record import Task
    from broker_node.mailbox.state.task_watch import TaskWatch
    from broker_node.storage.archive import Block
    from broker_node.storage.interface import Table
    from mq9.protocol.message import StoredMessage


class Sweep(msgspec.Struct, gc=False):
    """The state of the search for messages that all groups have acknowledged. See retention.py."""

    after_id: int = 0  # the search continues behind this id; 0: the next step begins a new search
    # Counts the changes of groups since the mailbox was loaded. Each can make messages removable.
    acks: int = 0
    acks_at_start: int = -1  # `acks` when the current search began
    # `acks_at_start` of the last complete search. While it equals `acks`, there is nothing to find.
    found_none_at: int = -1
    fruitless_s: float = 0.0  # time that this search has spent on messages that stay
    rest_until_s: float = 0.0  # no search begins before this time


class IndexHints(msgspec.Struct, gc=False):
    """Caches what a mailbox has in tables that most mailboxes do not use. None: not read yet."""

    fair_ids: tuple[int, ...] | None = None  # see `last_fair_ids` in fair_index.py
    continued_id: int | None = None  # no later message has a row of continued.py
    has_links: bool | None = None  # the mailbox has or had links to objects: see files.py
    has_ledger: bool | None = None  # the mailbox has or had a ledger: see ledger.py
    replaced_at_id: int = 0  # no later message has replaced one since the load: see snapshots.py
    is_indexing: bool = False  # see backfill.py
    checks_planned_until_ms: int = 0  # see rerouting.py
    next_evacuation_ms: int = 0  # see rerouting.py
    resumed_ms: int = 0  # when MAILBOX.RESUME has ended a pause; see rerouting.py
    # See replaced_agents.py. The definition names no agent that has registered an existing mailbox.
    excluded_agent: str = ""
    successor: str = ""
    successor_due_s: float = 0.0


class DelayTimer(msgspec.Struct):
    """The timer for the earliest delayed message of a mailbox. See delay_queue.py."""

    timer: Timer | None = None
    due_ms: int = 0  # when the timer fires


class GroupUpkeep(msgspec.Struct):
    """How group_store.py numbers the groups of a mailbox, and finds the unused ones."""

    next_id: int = 1
    use_step_ms: int = 0  # the last use in the row of a group is at most this much too early
    timer: Timer | None = None  # for the group that may be unused first
    has_fixed_tags: bool = False  # a loaded group has or had them: see fixed_tags.py


@dataclass(slots=True, eq=False)
class WaitingLetters:
    """The dead letters that cannot move now. dead_letters.py tries them one after the other."""

    # The group of each waiting delivery, in the order in which they are tried.
    groups: OrderedDict[Delivery, Group] = field(default_factory=OrderedDict)
    timer: Timer | None = None  # for the next attempt
    pause_s: float = 0.0  # the pause before that attempt


@holds(for_requests="keys replaced deletions tasks openings rows")
@dataclass(slots=True, weakref_slot=True, eq=False)
class StagedChanges:
    """The changes of a mailbox whose commit has not returned.

    The store does not have them yet, so code that must see them looks here first.
    """

    # The newest message of each mq9-key: see writer.py.
    keys: dict[bytes, KeyedMessage] = field(default_factory=dict)
    # The messages that those replace, by id. The store may have lost them: see snapshots.py.
    replaced: dict[int, KeyedMessage] = field(default_factory=dict)
    # Blocks of the archive, by key: see archiver.py.
    blocks: dict[bytes, Block] = field(default_factory=dict)
    # The ids of deleted messages, except archived ones: see deleter.py.
    deletions: set[int] = field(default_factory=set)
    tasks: dict[bytes, Task] = field(default_factory=dict)  # by id: see tasks/task_store.py
    # The messages of new tasks, by msg_id: see staged_tasks.py.
    openings: dict[int, StoredMessage] = field(default_factory=dict)
    # The latest change of each row: see staged_rows.py.
    rows: dict[tuple[Table, bytes], Rows] = field(default_factory=dict)
    # The keys of the DELAYED rows that are being promoted: see delay_queue.py.
    promotions: set[bytes] = field(default_factory=set)

    def clear(self) -> None:
        """Forget all changes, because their commit has failed."""
        for changes in (
            self.keys,
            self.replaced,
            self.blocks,
            self.deletions,
            self.tasks,
            self.openings,
            self.rows,
            self.promotions,
        ):
            changes.clear()


@holds(for_clients="long_polls windows task_watches")
@dataclass(slots=True, weakref_slot=True, eq=False)
class Waiters:
    """The clients that wait for a change of a mailbox. See fetcher.py and task_watches.py."""

    # The FETCH requests that wait for messages, as an ordered set with the oldest first.
    long_polls: dict[LongPoll, None] = field(default_factory=dict)
    windows: int = 0  # how many of them stay open after a message
    parking: Parking | None = None  # only once there have been several
    # The requests that wait for a change of a task, by task id.
    task_watches: dict[bytes, dict[TaskWatch, None]] = field(default_factory=dict)
    has_subscribers: bool = False  # v1 clients subscribe to the mailbox
    # The latest reader without a group. It has no waiting request while it handles a message.
    watcher: Presence = DISCONNECTED
    is_wake_scheduled: bool = False
    has_pause_timer: bool = False  # see delivery_pause.py
    woken_groups: set[str] | None = None  # those that the wake-up concerns; None: all clients
