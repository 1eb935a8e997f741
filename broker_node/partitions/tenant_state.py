"""How the core and the extensions name what a tenant has in one partition. docs/design/access.md#tenants has the reasons."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple, Protocol

from broker_node.base.callbacks import Done
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_key
from mq9.access.principal import Author
from mq9.access.tenants import GROUP_PREFIX
from mq9.limits import SLOTS

_CHUNK: Final = 64


class Partition(Protocol):
    """What this module needs of a partition."""

    shard: range | None
    mailboxes: Mailboxes


class Owner(NamedTuple):
    """The tenant whose state is wanted."""

    name: str
    users: frozenset[str] = frozenset()  # of the access document

    @property
    def prefix(self) -> str:
        return f"{self.name}."

    def has_user(self, author: Author | None) -> bool:
        """Whether a user of the tenant has stored this."""
        return author is not None and (
            author.name in self.users or GROUP_PREFIX + self.name in author.groups
        )


class Owned(NamedTuple):
    """One thing of a tenant."""

    kind: str  # a plural, for operators
    remove: Callable[[Done], None]  # its caller gives no other work a turn before


State = Iterator[Owned | None]  # None: other work can have a turn, as it can after each thing


def slots_of(partition: Partition) -> range:
    """The slots in the keys of a partition."""
    return partition.shard or range(SLOTS)


def mailboxes_with(partition: Partition, prefix: bytes) -> Iterator[Mailbox | None]:
    """The stored mailboxes whose addresses begin like this, also private ones. None is as in `State`."""
    for slot in slots_of(partition):
        for backend in (partition.mailboxes.durable, partition.mailboxes.memory):
            start = mailbox_key(prefix, slot)
            stop, slot_bytes = start + b"\xff", len(start) - len(prefix)
            while keys := backend.store.keys(Table.MAILBOX, start, stop, _CHUNK):
                yield from (partition.mailboxes.lookup(key[slot_bytes:]) for key in keys)
                start = keys[-1] + b"\0"
        yield None


def owned_mailboxes(partition: Partition, prefix: bytes, kind: str) -> State:
    """The state of an extension that has its rows in mailboxes of its own."""
    for mailbox in mailboxes_with(partition, prefix):
        yield None if mailbox is None else Owned(kind, partial(partition.mailboxes.remove, mailbox))
