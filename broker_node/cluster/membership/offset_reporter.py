"""Reports the acknowledged offsets of consumer groups to the meta service, for placement and for their lag.

The authoritative floors are rows of the slots, and are replicated with the acknowledgement that changes them.
A failed report is repeated. Floors only grow, so a repeated or late report does no harm.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.cluster.replication.host import Changes
from broker_node.mailbox.model import GroupRow
from broker_node.storage.layout import SEQUENCE_BITS, unpack_u64
from broker_node.storage.records import unseal
from mq9.errors import Mq9Error
from mq9.limits import META_FLOORS_PER_COMMAND_MAX
from mq9.v1 import meta_pb2 as meta

if TYPE_CHECKING:
    from mq9.meta.client import MetaClient

log = logging.getLogger("mq9.cluster")

REPORT_INTERVAL_S: Final = 0.05
_WAITING_MAX: Final = 8 * META_FLOORS_PER_COMMAND_MAX  # further changes are dropped: the next change of the group replaces them
_PER_REQUEST: Final = 1000
_decode: Final = msgspec.msgpack.Decoder(GroupRow).decode


class OffsetReporter:
    """The changes that leaders on this broker have committed and the meta service does not know."""

    def __init__(self, client: MetaClient) -> None:
        self._client = client
        self._floors: dict[tuple[int, int, int], tuple[int, int]] = {}  # mailbox, consumer, tier -> epoch, floor
        self._removed: dict[int, int] = {}  # mailbox -> epoch
        self._task: asyncio.Task[None] | None = None

    def on_floors_changed(self, epoch: int, changes: Changes) -> None:
        """An entry of a slot is committed that changed consumer groups or removed mailboxes."""
        groups, trash = changes
        for key, row in groups.items():
            if row is None or len(self._floors) >= _WAITING_MAX:
                continue
            mailbox = unpack_u64(key[:8])
            group = _decode(unseal(key, row))
            for tier, floor in enumerate(group.floors):
                if floor:
                    self._floors[mailbox, group.group_id, tier] = (epoch, floor)
        for key, row in trash.items():
            if row is not None and len(self._removed) < _WAITING_MAX:
                self._removed[unpack_u64(key)] = epoch
        if self._task is None and (self._floors or self._removed):
            self._task = asyncio.ensure_future(self._report())

    @property
    def waiting(self) -> int:
        """How many floors the meta service does not know yet."""
        return len(self._floors)

    async def _report(self) -> None:
        """Send one request at a time until everything is reported."""
        try:
            while self._floors or self._removed:
                await asyncio.sleep(REPORT_INTERVAL_S)
                request = self._next_request()
                try:
                    await self._client.commit_offsets(request)
                except Mq9Error as failure:
                    log.warning("the meta service did not accept consumer offsets: %s", failure.text)
                    self._put_back(request)
        finally:
            self._task = None

    def _next_request(self) -> meta.CommitOffsetsRequest:
        """The oldest changes, by slot and epoch."""
        by_slot: dict[tuple[int, int], meta.SlotFloors] = {}

        def of(mailbox: int, epoch: int) -> meta.SlotFloors:
            slot = mailbox >> SEQUENCE_BITS
            return by_slot.setdefault((slot, epoch), meta.SlotFloors(slot=slot, epoch=epoch))

        for key in list(self._floors)[:_PER_REQUEST]:
            mailbox, consumer, tier = key
            epoch, floor = self._floors.pop(key)
            of(mailbox, epoch).floors.add(mailbox=mailbox, consumer=consumer, tier=tier, floor=floor)
        for mailbox in list(self._removed)[:_PER_REQUEST]:
            of(mailbox, self._removed.pop(mailbox)).forget.append(mailbox)
        return meta.CommitOffsetsRequest(slots=by_slot.values())

    def _put_back(self, request: meta.CommitOffsetsRequest) -> None:
        """Report these changes again, except those that a newer change has replaced."""
        for slot in request.slots:
            for each in slot.floors:
                self._floors.setdefault((each.mailbox, each.consumer, each.tier), (slot.epoch, each.floor))
            for mailbox in slot.forget:
                self._removed.setdefault(mailbox, slot.epoch)

    def close(self) -> None:
        """Stop reporting."""
        if self._task is not None:
            self._task.cancel()
