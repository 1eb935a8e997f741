"""Lets a group with *fixed tags* dismiss the messages that lack them.

A dismissed message counts as acknowledged, so lag, webhooks and replication need no rules of their
own. The members of such a group read it like any other, up to `TierCursor.checked_id`.

A FETCH checks the next messages when it needs them. The others are checked in the background, also
while the group has no member, and with one read for all groups. This stops where the lag is no
longer counted, so a long backlog takes little memory. retention.py compares the tags itself.

A FETCH or an INFO does not wait for the background, and unchecked messages count as lag.
"""

from collections.abc import Callable, Generator
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING, Final

from broker_node.base.callbacks import ignore_result
from broker_node.base.scans import Scan
from broker_node.base.timers import Timer
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.mailbox.reading.snapshots import committed_rows
from broker_node.mailbox.state.group import AckChanges, Group, TierCursor
from broker_node.storage.layout import TIERS
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import FETCH_BYTES_MAX, GROUP_LAG_COUNT_MAX, SCAN_ROW_BYTES
from mq9.errors import Mq9Error, NotLoaded, StorageError, error

if TYPE_CHECKING:
    from broker_node.mailbox.state.fetch_request import FetchParams

CHECK_AFTER_S: Final = 0.25  # New messages wait this long, so that one commit dismisses many.
_CHUNK: Final = internal_bound("mailbox.fixed_tags.chunk", 128)  # The rows of one read.
# After this much work for one mailbox, its changes are committed, and the next one begins.
_SLICE_ROWS: Final = internal_bound("mailbox.fixed_tags.slice_rows", 4000)
_REQUEST_ROWS: Final = 4000  # A request checks up to this many rows itself, in about 10 ms.
_TESTS_PER_ROW: Final = 10  # Testing a message for this many groups takes as long as reading it.
_SCAN_OWNER: Final = -(1 << 32)  # No connection and no reclaimer has this id.

_TagsById = dict[int, set[bytes]]  # In the order of the ids. An expired message has no tags.


def check_tags(group: Group, params: FetchParams) -> None:
    """Raise INVALID_REQUEST if a request expects another filter than its group has."""
    must_match = params.has_fixed_tags or (group.tags and params.tags)
    if not must_match or set(params.tags) == set(group.tags):
        return
    has = f"the fixed tags {b','.join(group.tags).decode()!r}" if group.tags else "no fixed tags"
    raise error(
        "INVALID_REQUEST",
        reason=f"group {group.name!r} has {has}; use another group, or restart this one "
        "with fixed tags and force_deliver",
    )


class FixedTags:
    """Checks messages for the groups with fixed tags in one partition."""

    def __init__(
        self, reader: MessageReader, stage: Callable[[Mailbox, Group, AckChanges], None]
    ) -> None:
        self._reader = reader
        self._mailboxes = reader.mailboxes
        self._stage = stage
        self._planned: dict[Mailbox, None] = {}  # In round-robin order.
        self._timer: Timer | None = None
        self._is_running = False
        self._is_closed = False

    def check_next(self, mailbox: Mailbox, groups: list[Group], tier: int) -> tuple[int, int]:
        """Read the next messages of the group that is furthest behind, and check them for all.

        Return the work in rows, which is 0 at the end of the tier, and how many messages match.
        """
        cursors = [group.tiers[tier] for group in groups]
        for cursor in cursors:
            cursor.checked_id = cursor.unread_after(cursor.checked_id)
        after_id = min(cursor.checked_id for cursor in cursors)
        rows = committed_rows(mailbox, tier, after_id, mailbox.visible_id, _CHUNK, FETCH_BYTES_MAX)
        if not rows:
            for cursor in cursors:
                cursor.all_checked_at = mailbox.visible_id
            return 0, 0
        now_ms = self._mailboxes.clock.wall_ms()
        tags_by_id: _TagsById = {}
        work = 0
        for row_key, row in rows:
            work += 1 + len(row) // SCAN_ROW_BYTES + len(groups) // _TESTS_PER_ROW
            message = self._reader.live(mailbox, row_key, row, now_ms)
            if message is None:
                after_id = self._reader.id_after(row_key, row, after_id)
                tags_by_id[after_id] = set()
            else:
                after_id = int.from_bytes(row_key[-8:])
                tags_by_id[after_id] = set(message.tags.split(b","))
        return work, sum(self._dismiss_others(mailbox, each, tier, tags_by_id) for each in groups)

    def _dismiss_others(
        self, mailbox: Mailbox, group: Group, tier: int, tags_by_id: _TagsById
    ) -> int:
        """Dismiss each run of messages that the group does not want. Return how many remain."""
        cursor, wanted = group.tiers[tier], set(group.tags)
        # A message with a delivery stays until a FETCH examines it.
        ahead = group.separate_by_id() if cursor.ahead_id > cursor.checked_id else {}
        new_ids = [msg_id for msg_id in tags_by_id if msg_id > cursor.checked_id]
        kept_ids = {each for each in new_ids if wanted <= tags_by_id[each] or each in ahead}
        for is_kept, run in groupby(new_ids, kept_ids.__contains__):
            low, cursor.checked_id = cursor.checked_id, max(run)
            if not is_kept:
                self._stage(mailbox, group, group.dismiss(tier, low, cursor.checked_id))
        return len(kept_ids)

    def catch_up(self, mailbox: Mailbox, rows_max: int = _REQUEST_ROWS) -> None:
        """Check the latest messages now, with limited work, for the lag or for retention."""
        if not mailbox.group_upkeep.has_fixed_tags:
            return
        work = 0
        with suppress(NotLoaded, StorageError):  # Unchecked messages count as lag.
            while work < rows_max and (rows := self._step(mailbox)):
                work += rows
        if work:
            self.plan(mailbox)

    def _step(self, mailbox: Mailbox) -> int:
        """Check some messages ahead of the readers. Return the work, or 0 if there is none."""
        is_served = not self._is_closed and self._mailboxes.by_id.get(mailbox.id) is mailbox
        # A commit that fails would end the leases of all workers.
        if not is_served or not mailbox.backend.is_writable or self._mailboxes.storage_failure:
            return 0
        fixed = [group for group in mailbox.groups.values() if group.tags]
        for tier in range(TIERS):
            if not mailbox.counts[tier]:
                continue
            groups = [each for each in fixed if _may_check_ahead(mailbox, each.tiers[tier])]
            if groups and (work := self.check_next(mailbox, groups, tier)[0]):
                return work
        return 0

    # --- In the background ------------------------------------------------------------------------

    def on_changed(self, mailbox: Mailbox) -> None:
        """The open batch closes, and may add messages that no group wants."""
        mailbox.sweep.acks += 1
        self.plan(mailbox)

    def plan(self, mailbox: Mailbox) -> None:
        """Check the messages of a mailbox soon, and commit the result."""
        self._planned[mailbox] = None
        if self._timer is None and not (self._is_running or self._is_closed):
            due_s = self._mailboxes.clock.monotonic_s() + CHECK_AFTER_S
            self._timer = self._mailboxes.timers.at(due_s, self._on_due)

    def close(self) -> None:
        self._is_closed = True
        self._planned.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _on_due(self) -> None:
        self._timer, self._is_running = None, True
        due, self._planned = list(self._planned), {}
        self._mailboxes.scans.run(_SCAN_OWNER, self._check_all(due), self._on_ended)

    def _check_all(self, due: list[Mailbox]) -> Scan:
        """Give each mailbox slices until it is checked. Newly planned ones join a long run."""
        while due:
            unfinished: dict[Mailbox, None] = {}
            for mailbox in due:
                if (yield from self._check_slice(mailbox)):
                    unfinished[mailbox] = None
            due = list(unfinished | self._planned) if unfinished else []
        self._on_ended(None)

    def _check_slice(self, mailbox: Mailbox) -> Generator[int | NotLoaded, None, bool]:
        """Check some messages of a mailbox, and commit. Return whether more may follow."""
        work, rows = 0, 1
        while rows and work < _SLICE_ROWS:
            try:
                rows = self._step(mailbox)
            except NotLoaded as missing:
                yield missing
                continue
            except StorageError:
                rows = 0  # The next FETCH gets the error.
            work += rows
            yield 1 + rows
        if self._is_closed:
            return False
        if mailbox.backend.changed_groups:
            mailbox.after_ack_commit(ignore_result)
        if mailbox.staged_ops:
            self.plan(mailbox)  # These messages were not visible yet.
        return rows > 0

    def _on_ended(self, _: Mq9Error | None) -> None:
        """End a run. After a failure, the next message or report plans its mailboxes again."""
        self._is_running = False
        if self._planned:
            self.plan(next(iter(self._planned)))


def _may_check_ahead(mailbox: Mailbox, cursor: TierCursor) -> bool:
    # A matching message precedes each range, so more ranges would not change the counted lag.
    has_capacity = len(cursor.unread_ranges) <= GROUP_LAG_COUNT_MAX
    return has_capacity and cursor.all_checked_at < mailbox.visible_id
