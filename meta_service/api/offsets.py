"""The offsets of consumer groups as operators see them (docs/design/meta-service.md#offsets).

The meta service has only the numbers of mailboxes and groups. Their names come from the replicas of
a shard.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.bounds import internal_bound
from mq9.protocol.address import HIDDEN
from mq9.protocol.priority import NAMES

SLOTS_PER_READ: Final = 32  # at the same time; each one is a request to the meta service
# their ids must fit into a URL
MAILBOXES_PER_LOOKUP: Final = internal_bound("meta.offsets.mailboxes_per_lookup", 200)


class MailboxNames(msgspec.Struct):
    """What one replica knows about a mailbox."""

    mail_address: str
    public: bool
    groups: dict[str, str]  # the names, by the number of the group
    is_current: bool  # the replica leads the shard, so no group is missing


class GroupOffsets(msgspec.Struct):
    """One consumer group."""

    slot: int
    leader: str  # empty: the shard has none
    id: str  # of the mailbox; as text, because JavaScript would round the number
    group_id: int
    offsets: dict[str, int] = {}  # by priority: the group has finished all messages up to this id
    mail_address: str = HIDDEN
    group: str = ""  # empty: no running broker knows the name


async def read_offsets(client: MetaClient, slots: Iterable[meta.Slot]) -> list[GroupOffsets]:
    """Return the consumer groups of some slots, without names. Raises UNAVAILABLE."""
    leaders = {slot.slot: slot.primary for slot in slots}
    replies = await asyncio.gather(*map(client.offsets, leaders), return_exceptions=True)
    groups: dict[tuple[int, int], GroupOffsets] = {}
    for slot, floors in zip(leaders, replies, strict=True):
        if isinstance(floors, BaseException):
            raise floors
        for each in floors:
            key = each.mailbox, each.consumer
            if key not in groups:
                groups[key] = GroupOffsets(
                    slot=slot, leader=leaders[slot], id=str(each.mailbox), group_id=each.consumer
                )
            groups[key].offsets[NAMES[each.tier]] = each.floor
    return list(groups.values())


def lookups(groups: Iterable[GroupOffsets]) -> list[str]:
    """Return the groups' mailbox ids in comma-separated lists, each short enough for one URL."""
    ids = list(dict.fromkeys(each.id for each in groups))
    return [
        ",".join(ids[first : first + MAILBOXES_PER_LOOKUP])
        for first in range(0, len(ids), MAILBOXES_PER_LOOKUP)
    ]


def with_names(
    groups: Iterable[GroupOffsets], names: Mapping[str, MailboxNames]
) -> list[GroupOffsets]:
    """Return the groups that still exist, with the names that are known.

    `names` is keyed by mailbox id.
    """
    named = []
    for each in groups:
        mailbox = names.get(each.id)
        if mailbox is None:
            named.append(each)
        elif not _is_replaced(each.group_id, mailbox):
            group = mailbox.groups.get(str(each.group_id), "")
            named.append(
                msgspec.structs.replace(each, mail_address=mailbox.mail_address, group=group)
            )
    return named


def _is_replaced(group_id: int, mailbox: MailboxNames) -> bool:
    """Whether a group with stored offsets no longer exists.

    A group that restarts gets a higher number, and the meta service keeps the old offsets. A
    replica that does not lead may simply lack the group, unless it knows a later one.
    """
    if str(group_id) in mailbox.groups:
        return False
    return mailbox.is_current or any(int(other) > group_id for other in mailbox.groups)
