"""The pages with the offsets that the meta service has, also for shards without a leader.

Each replica knows the names of its mailboxes and groups, also if it is out of sync. So all brokers
are asked for them.
See docs/design/meta-service.md#offsets.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.mailbox.model import Definition, GroupRow
from broker_node.monitor.pages import Page, Query, Server, completed, page_number
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import SEQUENCE_BITS, mailbox_key, mailbox_range, pack_u64
from broker_node.storage.records import unpack_state, verified_payload
from meta_service.api.offsets import (
    MAILBOXES_PER_LOOKUP,
    SLOTS_PER_READ,
    GroupOffsets,
    MailboxNames,
    lookups,
    read_offsets,
    with_names,
)
from mq9.common.config.limits import GROUPS_PER_MAILBOX_MAX, MONITOR_PAGE_MAX
from mq9.errors import StorageError
from mq9.monitor.queries import BadQuery, is_set
from mq9.protocol.address import HIDDEN

if TYPE_CHECKING:
    from broker_node.access.control import ClientAccess
    from broker_node.cluster.node import ClusterNode
    from meta_service.api.v1 import meta_pb2 as meta

NAMES: Final = "names"  # the page that brokers ask each other for; it has private addresses
ANY_BROKER: Final = "*"  # in place of a leader, because tenants do not learn the names of brokers
_ID_DIGITS_MAX: Final = 19
_definition: Final = msgspec.msgpack.Decoder(Definition).decode
_group: Final = msgspec.msgpack.Decoder(GroupRow).decode

ReadOthers = Callable[[str, Query], Awaitable[dict[str, Page | None]]]


class OffsetPages:
    """The pages of a member of a cluster."""

    def __init__(self, server: Server, node: ClusterNode, read_others: ReadOthers) -> None:
        self._server = server
        self._node = node
        self._read_others = read_others
        # the pages need no login, and must not overload the meta service
        self._reading = asyncio.Lock()

    async def offsetz(self, query: Query, tenant_user: ClientAccess | None = None) -> Page:
        """The groups of the slots from `slot` on.

        `next` is the first slot that does not fit on the page.

        `tenant_user` gets only the mailboxes of its tenant. Raises UNAVAILABLE without the meta
        service.
        """
        first = page_number(query, "slot", default=0, low=0, high=self._node.slots)
        slots = [
            slot for number, slot in sorted(self._node.session.slots.items()) if number >= first
        ]
        if is_set(query, "without_leader"):
            slots = [slot for slot in slots if not slot.primary]
        groups, next_slot = await self._read_page(slots)
        names: dict[str, MailboxNames] = {}
        for ids in lookups(groups):
            names |= await self._names(ids)
        if tenant_user is None:
            groups = with_names(groups, _public(names))
        else:
            names = self._of_tenant(names, tenant_user)
            groups = with_names((each for each in groups if each.id in names), names)
            groups = [
                msgspec.structs.replace(each, leader=each.leader and ANY_BROKER) for each in groups
            ]
        return {"groups": msgspec.to_builtins(groups), "next": next_slot}

    async def _read_page(self, slots: list[meta.Slot]) -> tuple[list[GroupOffsets], int | None]:
        """The groups of the first slots, and the next slot, if any.

        A page ends after a whole slot.
        """
        groups: list[GroupOffsets] = []
        async with self._reading:
            for first in range(0, len(slots), SLOTS_PER_READ):
                groups += await read_offsets(
                    self._node.session.client, slots[first : first + SLOTS_PER_READ]
                )
                if len(groups) >= MONITOR_PAGE_MAX:
                    last = groups[MONITOR_PAGE_MAX - 1].slot
                    later = (each.slot for each in slots if each.slot > last)
                    return [each for each in groups if each.slot <= last], next(later, None)
        return groups, None

    async def groupz(self, query: Query) -> Page:
        """The names of the mailboxes in `ids`, and of their groups."""
        return {"mailboxes": msgspec.to_builtins(_public(await self._names(query.get("ids", ""))))}

    def own_names(self, query: Query) -> Page:
        """What this broker knows about the mailboxes in `ids`."""
        return {"mailboxes": self._stored_names(_parse_ids(query.get("ids", "")))}

    def _stored_names(self, ids: list[int]) -> Iterator[Page | None]:
        for mailbox in ids:
            slot = self._node.session.slots.get(mailbox >> SEQUENCE_BITS)
            is_leader = slot is not None and slot.primary == self._node.node
            with suppress(StorageError):  # another replica may have the names
                if names := read_names(self._server.broker.store, mailbox, is_current=is_leader):
                    yield {"id": str(mailbox), **msgspec.structs.asdict(names)}
            yield None  # a mailbox can have many groups, so yield to the clients

    async def _names(self, ids: str) -> dict[str, MailboxNames]:
        """Ask all brokers for the names of mailboxes and groups, and return them by mailbox id.

        The reply of the leader counts most, and then that of the replica with the newest group.
        """
        own = await completed(self.own_names({"ids": ids}))
        others = await self._read_others(NAMES, {"ids": ids})
        rows = [row for page in (own, *others.values()) if page for row in page["mailboxes"]]
        rows.sort(key=lambda row: (row["is_current"], max(map(int, row["groups"]), default=0)))
        return {row["id"]: msgspec.convert(row, MailboxNames) for row in rows}

    def _of_tenant(
        self, names: dict[str, MailboxNames], user: ClientAccess
    ) -> dict[str, MailboxNames]:
        """The mailboxes whose groups MAILBOX.INFO would show to this user.

        They have the addresses that the tenant uses.
        """
        tenant = self._server.broker.access.names_of(user.tenant)
        return {
            number: msgspec.structs.replace(each, mail_address=tenant.short(each.mail_address))
            for number, each in names.items()
            if each.mail_address.startswith(tenant.prefix)
            and user.decide("manage", each.mail_address.encode()).is_permitted
        }


def read_names(store: Store, mailbox: int, *, is_current: bool) -> MailboxNames | None:
    """Return the names of a mailbox and its groups, or None if the store does not have it.

    Raises a StorageError.
    """
    state_key = pack_u64(mailbox)
    state = store.get(Table.STATE, state_key)
    if state is None:
        return None
    address = unpack_state(state_key, state).address
    definition_key = mailbox_key(address, mailbox >> SEQUENCE_BITS)
    definition = store.get(Table.MAILBOX, definition_key)
    rows = store.scan(Table.GROUP, *mailbox_range(mailbox), GROUPS_PER_MAILBOX_MAX)
    return MailboxNames(
        mail_address=address.decode(errors="replace"),
        public=definition is not None
        and _definition(verified_payload(definition_key, definition)).public,
        groups={
            str(_group(verified_payload(key, row)).group_id): key.removeprefix(state_key).decode()
            for key, row in rows
        },
        is_current=is_current,
    )


def _public(names: dict[str, MailboxNames]) -> dict[str, MailboxNames]:
    """Return the names with the addresses of private mailboxes hidden, because they are secrets."""
    return {
        number: each if each.public else msgspec.structs.replace(each, mail_address=HIDDEN)
        for number, each in names.items()
    }


def _parse_ids(text: str) -> list[int]:
    ids = text.split(",")
    are_numbers = all(
        each.isascii() and each.isdigit() and len(each) <= _ID_DIGITS_MAX for each in ids
    )
    if not are_numbers or len(ids) > MAILBOXES_PER_LOOKUP:
        raise BadQuery(
            f"ids must be 1 to {MAILBOXES_PER_LOOKUP} ids of mailboxes, separated by commas"
        )
    return [int(each) for each in ids]
