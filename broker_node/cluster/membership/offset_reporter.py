"""Reports the acknowledged offsets (floors) of consumer groups to the meta service.

The meta service has only a copy, which operators read. The authoritative floors are rows of the
slots, and are replicated with the acknowledgement that changes them.

A failed report is repeated. Floors only grow, so a repeated or late report does no harm.

Only committed floors arrive here, and they stay true after a hand-over, a split or a merge. So a
report names the present epochs of its slots, and not those in which the floors were committed.
See docs/design/meta-service.md#offsets.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

import anyio
import msgspec

from broker_node.cluster.replication.host import Changes
from broker_node.mailbox.model import GroupRow
from broker_node.storage.layout import SEQUENCE_BITS, unpack_u64
from broker_node.storage.records import verified_payload
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import META_FLOORS_PER_COMMAND_MAX
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from meta_service.api.client import MetaClient

log = logging.getLogger("mq9.cluster")

REPORT_INTERVAL_S: Final = 2.0
# Further changes are dropped. The next change of a group replaces the dropped one.
_WAITING_MAX: Final = 8 * META_FLOORS_PER_COMMAND_MAX
# The groups in one request. Decoding them holds the event loop for about two milliseconds.
_PER_REQUEST: Final = internal_bound("cluster.offset_reporter.per_request", 500)
# Each key begins with the id of a mailbox, and this id begins with the slot.
_MAILBOX_ID_BYTES: Final = 8
_SLOT_BYTES: Final = 2
_decode: Final = msgspec.msgpack.Decoder(GroupRow).decode

# The key and the value of a GROUP row. For a removed mailbox or group, the value is None.
_Change = tuple[bytes, bytes | None]


class OffsetReporter:
    """Collects the floors that the leaders on this broker commit, and reports them in batches."""

    def __init__(
        self,
        client: MetaClient,
        slots: Mapping[int, meta.Slot],
        interval_s: float = REPORT_INTERVAL_S,
    ) -> None:
        """Create the reporter. `slots` is the view, which the session keeps up to date."""
        self._client = client
        self._slots = slots
        self._interval_s = interval_s
        self._groups: dict[bytes, bytes | None] = {}  # the newest rows
        self._removed: set[bytes] = set()  # ids of mailboxes, and keys of groups
        self._is_urgent = asyncio.Event()
        # Cancels the request in flight, if the meta service may let it wait for other reports.
        self._postponed: anyio.CancelScope | None = None
        self._last_failure = ""
        self._task: asyncio.Task[None] | None = None

    def on_floors_changed(self, changes: Changes) -> None:
        """Queue what a committed entry has changed: consumer groups, and removed mailboxes."""
        groups, trash = changes
        if len(self._groups) < _WAITING_MAX:
            self._groups.update(groups)
        if None in groups.values() and len(self._removed) < _WAITING_MAX:
            self._removed.update(key for key, row in groups.items() if row is None)
        # A new TRASH row means that a mailbox was removed.
        if trash and len(self._removed) < _WAITING_MAX:
            self._removed.update(key for key, row in trash.items() if row is not None)
        if self._task is None or self._task.done():
            self._task = asyncio.ensure_future(self._run())

    def hurry(self) -> None:
        """Report at once, because slots may be getting another leader.

        Floors that arrive after a new leader has removed their mailbox would stay in the meta
        service.
        """
        self._is_urgent.set()
        if self._postponed is not None:
            self._postponed.cancel()

    async def finish(self, timeout_s: float) -> None:
        """Send the last report of a stopping broker, and wait up to `timeout_s` for it."""
        self.hurry()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=timeout_s)

    @property
    def waiting(self) -> int:
        """How many groups wait for the next report."""
        return len(self._groups)

    async def _run(self) -> None:
        """Report at each interval, or at once after `hurry`, until no change waits."""
        due_s = anyio.current_time() + self._interval_s
        while self._groups or self._removed:
            with anyio.CancelScope(deadline=due_s):
                await self._is_urgent.wait()
            is_urgent = self._is_urgent.is_set()
            self._is_urgent.clear()
            due_s = anyio.current_time() + self._interval_s
            await self._report(is_urgent=is_urgent)
            if self._last_failure:
                # Pause for a whole interval, even if the failed attempt has taken long.
                due_s = anyio.current_time() + self._interval_s

    def _take_changes(self) -> list[_Change]:
        """Remove and return all waiting changes, in the order in which they must be reported.

        A new group can get the number of a removed one, and must not inherit its floors. The meta
        service forgets only whole mailboxes, so removed groups come before the new floors. The
        floors of the mailbox's other groups return with their next change.
        """
        removed = self._removed
        removed_groups: list[_Change] = [
            (key, None) for key in removed if len(key) > _MAILBOX_ID_BYTES
        ]
        floors: list[_Change] = [
            (key, row)
            for key, row in self._groups.items()
            if row and key[:_MAILBOX_ID_BYTES] not in removed
        ]
        removed_mailboxes: list[_Change] = [
            (key, None) for key in removed if len(key) == _MAILBOX_ID_BYTES
        ]
        self._groups, self._removed = {}, set()
        return removed_groups + floors + removed_mailboxes

    async def _report(self, *, is_urgent: bool) -> None:
        """Send the changes that wait now, one request at a time."""
        changes = self._take_changes()
        can_wait = not is_urgent and len(changes) <= _PER_REQUEST
        for first in range(0, len(changes), _PER_REQUEST):
            batch = changes[first : first + _PER_REQUEST]
            try:
                reply = await self._send(batch, can_wait=can_wait)
            except Mq9Error as failure:
                # Log each cause only once, because a full disk can last for days.
                if failure.text != self._last_failure:
                    self._last_failure = failure.text
                    log.warning(
                        "the meta service did not accept consumer offsets: %s", failure.text
                    )
                self._put_back(changes[first:])
                return
            if reply is None:
                self._put_back(batch)
                return
            self._last_failure = ""
            # The meta service has skipped the slots for which this broker's view was outdated.
            if stale_slots := set(reply.stale_slots):
                self._put_back(
                    (key, row)
                    for key, row in batch
                    if int.from_bytes(key[:_SLOT_BYTES]) in stale_slots
                )

    async def _send(
        self, changes: list[_Change], *, can_wait: bool
    ) -> meta.CommitOffsetsReply | None:
        """Send one request, and return its reply.

        With `can_wait`, the meta service may hold the request until other reports arrive. The
        result is None if `hurry` has ended that wait.
        """
        request = self._request(changes)
        request.can_wait = can_wait
        with anyio.CancelScope() as scope:
            self._postponed = scope if can_wait else None
            return await self._client.commit_offsets(request)
        return None

    def _request(self, changes: list[_Change]) -> meta.CommitOffsetsRequest:
        """Build the request for these changes, grouped by slot."""
        request = meta.CommitOffsetsRequest()
        by_slot: dict[int, meta.SlotFloors] = {}
        for key, row in changes:
            mailbox = unpack_u64(key[:_MAILBOX_ID_BYTES])
            slot = mailbox >> SEQUENCE_BITS
            if slot not in by_slot:
                by_slot[slot] = request.slots.add(slot=slot, epoch=self._slots[slot].epoch)
            if row is None:
                by_slot[slot].forget.append(mailbox)
                continue
            group = _decode(verified_payload(key, row))
            for tier, floor in enumerate(group.floors):
                if floor:
                    by_slot[slot].floors.add(
                        mailbox=mailbox, consumer=group.group_id, tier=tier, floor=floor
                    )
        return request

    def _put_back(self, changes: Iterable[_Change]) -> None:
        """Report these changes again, except those that a newer change has replaced."""
        for key, row in changes:
            if row is None and len(self._removed) < _WAITING_MAX:
                self._removed.add(key)
            elif row is not None and len(self._groups) < _WAITING_MAX:
                self._groups.setdefault(key, row)

    def close(self) -> None:
        """Stop reporting, because the session has ended.

        The waiting floors are dropped: other leaders may have removed their mailboxes long ago.
        """
        self._groups.clear()
        if self._task is not None:
            self._task.cancel()
