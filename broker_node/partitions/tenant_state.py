"""How the core and the extensions list what a tenant has in one partition.

docs/design/access.md#tenants has the reasons.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple, Protocol

from broker_node.access.rules.principal import Author
from broker_node.base.callbacks import Done
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_key
from mq9.access.tenants import GROUP_PREFIX
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SLOTS

# keys that one read of the store returns
_CHUNK: Final = internal_bound("partitions.tenant_state.chunk", 64)


class Partition(Protocol):
    """What this module needs of a partition."""

    shard: range | None
    mailboxes: Mailboxes


class OwningTenant(NamedTuple):
    """The tenant whose state is wanted."""

    name: str
    users: frozenset[str] = frozenset()  # the tenant's users in the access document

    @property
    def prefix(self) -> str:
        """The text with which all names of the tenant begin."""
        return f"{self.name}."

    def has_user(self, author: Author | None) -> bool:
        """Return whether an author is a user of the tenant, by its name or by its groups."""
        if author is None:
            return False
        return author.name in self.users or GROUP_PREFIX + self.name in author.groups


class TenantItem(NamedTuple):
    """One thing that a tenant has, such as a mailbox, and the way to remove it."""

    kind: str  # a plural, for operators
    remove: Callable[[Done], None]  # must be called before any other work runs


# The things of a tenant. Other work can run after each item. None only lets it run.
TenantItems = Iterator[TenantItem | None]


def slots_of(partition: Partition) -> range:
    """Return the slots that occur in the keys of a partition."""
    return partition.shard or range(SLOTS)


def mailboxes_with(partition: Partition, prefix: bytes) -> Iterator[Mailbox | None]:
    """Yield the stored mailboxes with this prefix, also private ones. None lets other work run."""
    for slot in slots_of(partition):
        for backend in (partition.mailboxes.durable, partition.mailboxes.memory):
            start = mailbox_key(prefix, slot)
            stop, slot_bytes = start + b"\xff", len(start) - len(prefix)
            while keys := backend.store.keys(Table.MAILBOX, start, stop, _CHUNK):
                yield from (partition.mailboxes.lookup(key[slot_bytes:]) for key in keys)
                start = keys[-1] + b"\0"
        yield None


def owned_mailboxes(partition: Partition, prefix: bytes, kind: str) -> TenantItems:
    """Yield the state of an extension that has its rows in mailboxes of its own."""
    for mailbox in mailboxes_with(partition, prefix):
        yield (
            None
            if mailbox is None
            else TenantItem(kind, partial(partition.mailboxes.remove, mailbox))
        )
