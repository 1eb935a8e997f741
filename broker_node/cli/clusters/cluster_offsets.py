"""`mq9 cluster offsets`: how far the consumer groups are, as the meta service knows it.

The numbers need no broker. The names come from the monitoring pages of any running broker.
"""

import asyncio
from contextlib import suppress

import msgspec

from broker_node.cli.clusters.cluster_session import ClusterSession
from broker_node.cli.diagnosis.monitor_login import NAMES_NEED_LOGIN
from broker_node.cli.diagnosis.top import MonitorSession
from broker_node.maintenance.addresses import id_in, slot_number
from meta_service.api.offsets import (
    SLOTS_PER_READ,
    GroupOffsets,
    MailboxNames,
    lookups,
    read_offsets,
    with_names,
)
from meta_service.api.v1 import meta_pb2 as meta
from mq9.cli.common import output
from mq9.common.config.settings import NO_ADDRESS
from mq9.errors import Mq9Error
from mq9.protocol.address import HIDDEN, public_address
from mq9.protocol.priority import NAMES


async def run(
    session: ClusterSession, mailbox: str | None, *, without_leader: bool, monitor: str
) -> None:
    """Print the groups of one mailbox, or of all.

    `monitor` has the URLs of monitoring pages, separated by commas.
    """
    address = public_address(mailbox) if mailbox else None
    groups: list[GroupOffsets] = []
    async with session.client() as client:
        view = await client.view()
        slots = _slots_of(view, address)
        if without_leader:
            slots = [slot for slot in slots if not slot.primary]
        for first in range(0, len(slots), SLOTS_PER_READ):
            groups += await read_offsets(client, slots[first : first + SLOTS_PER_READ])
    names = await asyncio.to_thread(_read_names, _brokers(session, view, monitor), groups)
    groups = with_names(groups, names)
    if address is not None:
        groups = _of_mailbox(address, groups, names)
    groups.sort(key=lambda each: (each.mail_address, int(each.id), each.group, each.group_id))
    lacks_names = any(each.id not in names for each in groups)
    are_names_hidden = any(each.group == HIDDEN for each in groups)
    if session.json:
        incomplete = output.partial(lacks_names or are_names_hidden)
        output.json_line({"groups": msgspec.to_builtins(groups), **incomplete})
        return
    output.table(("MAILBOX", "GROUP", *map(str.upper, NAMES), "SLOT", "LEADER"), map(_row, groups))
    if lacks_names:
        output.note(
            "some names are missing: they need a running replica, and the monitoring pages of a broker (--monitor)"
        )
    if are_names_hidden:
        output.note(NAMES_NEED_LOGIN)
    is_selected_by_name = address and id_in(address) is None
    if is_selected_by_name and any(each.mail_address == HIDDEN for each in groups):
        output.note(
            f"a mailbox without a name here is in the slot of {address}, but can be another one"
        )


def _slots_of(view: meta.Delta, address: str | None) -> list[meta.Slot]:
    """Return the slot of the mailbox at `address`, or all slots without an address."""
    if address is None or not view.slots:
        return list(view.slots)
    number = slot_number(address, view.config.slots)
    return [slot for slot in view.slots if slot.slot == number]


def _of_mailbox(
    address: str, groups: list[GroupOffsets], names: dict[str, MailboxNames]
) -> list[GroupOffsets]:
    """Return the groups that can belong to the mailbox at `address`.

    The monitoring pages hide private addresses, so any mailbox with a hidden address can match.
    """
    if (mailbox_id := id_in(address)) is not None:
        return [each for each in groups if each.id == str(mailbox_id)]
    is_public = any(each.mail_address == address for each in names.values())
    shown_address = address if is_public else HIDDEN
    return [each for each in groups if each.mail_address == shown_address]


def _brokers(session: ClusterSession, view: meta.Delta, monitor: str) -> MonitorSession:
    """Return a session for the given brokers or else the running ones."""
    running = (each.client_address for each in view.brokers if each.state != meta.FENCED)
    servers = session.server or ",".join(
        f"nats://{address}" for address in running if address != NO_ADDRESS
    )
    return MonitorSession(server=servers, monitor=monitor, timeout=session.timeout)


def _read_names(brokers: MonitorSession, groups: list[GroupOffsets]) -> dict[str, MailboxNames]:
    """Return the names of the groups' mailboxes, by mailbox id.

    One reply is enough, because the broker that replies asks all others.
    """
    has_brokers = bool(brokers.server or brokers.monitor)
    if not groups or not has_brokers:
        return {}
    for url in brokers.brokers:
        with suppress(Mq9Error):  # The broker does not run, or its release does not have the page.
            pages = [
                brokers.page(url, f"/groupz?ids={ids}")["mailboxes"] for ids in lookups(groups)
            ]
            return {
                number: msgspec.convert(each, MailboxNames)
                for page in pages
                for number, each in page.items()
            }
    return {}


def _row(group: GroupOffsets) -> list[object]:
    mailbox = f"$mailboxes.{group.id}" if group.mail_address == HIDDEN else group.mail_address
    offsets = [group.offsets.get(priority, "-") for priority in NAMES]
    return [
        mailbox,
        group.group or f"#{group.group_id}",
        *offsets,
        group.slot,
        group.leader or output.Problem("none"),
    ]
