"""Finds agents that block each other.

In such a deadlock, all workers of the agents hold parent tasks whose subtasks wait for one of these
workers. The mailboxes can be on different brokers. So each leader reports what its workers wait for
(`find_holding`), and the reader of all reports finds the cycles (`find_deadlocks`).
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.delivery import LEASED
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import read_nodes
from mq9.protocol.task_states import TaskState

# A subtask must have waited this long. Its parent can work meanwhile, and clients end most
# deadlocks themselves.
BLOCKED_AFTER_MS: Final = 10_000
_PARENTS_MAX: Final = 16  # This many parents of a mailbox are examined, and stand for all.
_NODES_MAX: Final = 50  # This many descendants of a parent are examined.


class BlockedMailbox(msgspec.Struct, array_like=True):
    """A mailbox whose workers all hold parent tasks that wait for subtasks.

    Brokers send it to each other: append fields with defaults.
    """

    address: bytes
    # For each parent, the addresses at which its descendants wait for a worker.
    parents: list[list[bytes]]

    @property
    def awaited(self) -> set[bytes]:
        return {address for addresses in self.parents for address in addresses}


def find_holding(mailbox: Mailbox, group: Group, now_ms: int) -> BlockedMailbox | None:
    """Return what the workers of a busy group wait for. Raises DATA_DAMAGED.

    The result is None if one of the workers can finish by itself.
    """
    parents = []
    for task in islice(_held_tasks(group), _PARENTS_MAX):
        addresses = _awaited_addresses(mailbox, task, now_ms - BLOCKED_AFTER_MS)
        if not addresses:
            return None
        parents.append(addresses)
    return BlockedMailbox(mailbox.address, parents) if parents else None


def _held_tasks(group: Group) -> Iterator[bytes]:
    """Yield the task of each leased message, or b"" for an ordinary message."""
    for leases in group.leases.values():
        for lease in leases:
            for delivery in lease.deliveries:
                if delivery.state == LEASED and delivery.lease is lease:
                    stored = group.stored.get(delivery.msg_id)
                    yield b"" if stored is None else stored.task


def _awaited_addresses(mailbox: Mailbox, task: bytes, before_ms: int) -> list[bytes]:
    """Return where descendants of a task have waited for a worker since `before_ms`."""
    record = TaskStore.read_record(mailbox, task) if task else None
    if record is None or record.family is None or not record.family.open_children:
        return []
    nodes = read_nodes(mailbox, task, 0, _NODES_MAX)
    return sorted(
        {
            each.address
            for each in nodes
            if each.state is TaskState.SUBMITTED and each.updated_ms <= before_ms
        }
    )


def find_deadlocks(holdings: Mapping[int, BlockedMailbox]) -> list[list[int]]:
    """Return the mailbox ids of each deadlock.

    Agents that only wait for a deadlock are no part of it.
    """
    blocked = {each.address: each for each in holdings.values()}
    # Remove each mailbox for which nobody waits, or in which a parent waits for no blocked mailbox
    # and so can finish. Repeat until nothing changes: the rest are deadlocked.
    while True:
        awaited = {address for each in blocked.values() for address in each.awaited}
        rest = {
            address: each
            for address, each in blocked.items()
            if address in awaited
            and not any(blocked.keys().isdisjoint(parent) for parent in each.parents)
        }
        if len(rest) == len(blocked):
            break
        blocked = rest
    ids = {each.address: mailbox for mailbox, each in holdings.items()}
    return sorted(sorted(ids[address] for address in part) for part in _connected(blocked))


def _connected(blocked: Mapping[bytes, BlockedMailbox]) -> list[set[bytes]]:
    """Split the blocked mailboxes into sets that wait for each other."""
    parts: list[set[bytes]] = []
    for address, holding in blocked.items():
        part = {address} | (holding.awaited & blocked.keys())
        joined = part.union(*(each for each in parts if each & part))
        parts = [*(each for each in parts if not each & part), joined]
    return parts
