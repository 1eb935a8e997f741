"""Selects the next messages of a consumer group, and adds them to a lease. fetcher.py decides which request gets them."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final, Protocol

from broker_node.base.loops import read_messages
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.attempts import definition_for
from broker_node.mailbox.reading.continued import reach_continued
from broker_node.mailbox.reading.delivery import READY, Delivery, Lease, StoredLease
from broker_node.mailbox.reading.fair_index import last_fair_ids
from broker_node.mailbox.reading.fair_taker import FairTaker, FetcherSteps
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import ALL_TIERS, FetchParams, GroupStore
from broker_node.mailbox.reading.key_turns import reach_in_order
from broker_node.mailbox.reading.leases import LeaseEvents, Leases
from broker_node.mailbox.reading.reader import has_tags
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, tier_range
from broker_node.storage.records import message_size
from mq9.errors import NotLoaded, StorageError
from mq9.limits import SCAN_ROW_BYTES, UNACKED_PER_GROUP_MAX
from mq9.protocol.headers import TASK_START
from mq9.protocol.message import Fetched, StoredMessage

MAX_DELIVER: Final = "max_deliver"  # the reason in a dead letter
_CHUNK: Final = 128  # deliveries of a group that are examined together
_DEAD_LETTER_ROWS: Final = 20  # a scan reads this many rows in the time of one move
_STAGED_RETRY_S: Final = 0.05  # longer than most commits


class FetchEvents(LeaseEvents, Protocol):
    """What the fetcher reports to its partition."""

    def on_messages(self, mailbox: Mailbox) -> None:
        """A mailbox with subscribers may have messages for them."""

    def on_dead_letter(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, item: Fetched, reason: str
    ) -> None:
        """The group must not get `item` again: it was delivered as often as the mailbox allows, or a worker says so."""

    def on_task_reached(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        lease: Lease,
    ) -> StoredMessage | None:
        """A FETCH has reached the message of a task. If the group gets it now, add it to the lease, and return it."""

    def on_processed(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """A worker has processed these messages, which the group is about to acknowledge."""


class Taker:
    """Fills the batches of one partition."""

    def __init__(
        self,
        groups: GroupStore,
        leases: Leases,
        wake: Callable[[Mailbox], None],
        events: FetchEvents,
    ) -> None:
        self.groups = groups
        self.reader = groups.reader
        self.mailboxes = groups.reader.mailboxes
        self.counters = self.mailboxes.counters
        self.leases = leases
        self.events = events
        self.fair = FairTaker(
            groups, leases, FetcherSteps(self._take_tier, self._take_reached, self._offer, wake)
        )

    def take(
        self, mailbox: Mailbox, group: Group, params: FetchParams, examined: list[int] | None = None
    ) -> FetchBatch:
        """By tier, returned messages and continued tasks before new ones, by id. `examined`: see `LongPoll`."""
        lease = Lease(params.owner, params.fence, worker=params.worker or params.account)
        lease.length_ms, lease.release = params.lease_ms, params.release
        batch = FetchBatch(params, lease, self.mailboxes.clock.wall_ms())
        if params.is_lasting:
            lease.lasting = StoredLease(batch.now_ms + params.lease_ms, params.fence)
        self.groups.on_used(mailbox, group, batch.now_ms)
        if group.reserved:
            reserved = group.reserved.open_to(lease.worker, params.release)
            wanted = (each for each in reserved if self._is_wanted(mailbox, each, batch))
            group.unreserve(list(islice(wanted, batch.limit)))
        if mailbox.hints.continued_id != 0 and not params.tags:
            reach_continued(mailbox, group, batch)
        if (
            mailbox.definition.rate_limit
            or mailbox.definition.overtake_limit
            or last_fair_ids(mailbox)
        ):
            self.fair.take(mailbox, group, batch, examined)
            return batch
        has_read_all = self._take_tiers(mailbox, group, batch, examined)
        has_filter = params.tags or params.tiers != ALL_TIERS
        if has_read_all and not has_filter and group.unacked_count < UNACKED_PER_GROUP_MAX:
            group.on_read(mailbox.visible_id)  # until the next message, a FETCH needs no search
        return batch

    def _is_wanted(self, mailbox: Mailbox, delivery: Delivery, batch: FetchBatch) -> bool:
        """False if the message lacks a tag of the request."""
        message = (
            self.reader.read(mailbox, delivery.tier, delivery.msg_id, batch.now_ms)
            if batch.params.tags
            else None
        )
        return message is None or has_tags(message, batch.params.tags)

    def _take_tiers(
        self, mailbox: Mailbox, group: Group, batch: FetchBatch, examined: list[int] | None
    ) -> bool:
        """Returns whether it has reached the end of the last tier."""
        wanted = batch.params.tiers
        for tier in range(TIERS):
            may_have_messages = mailbox.counts[tier] or group.tiers[tier].ready or examined
            if not (may_have_messages and wanted >> tier & 1):
                continue
            try:
                self._take_tier(mailbox, group, tier, batch, examined)
            except StorageError as failure:
                if not batch.messages:
                    raise
                # The client gets the messages that were read before. The next FETCH gets the error.
                self.mailboxes.report_damage(mailbox, failure)
                return False
            except NotLoaded:
                if not batch.messages:
                    raise
                return False
            if batch.is_full:
                return False
        return True

    def _take_tier(
        self,
        mailbox: Mailbox,
        group: Group,
        tier: int,
        batch: FetchBatch,
        examined: list[int] | None,
    ) -> None:
        if examined is not None or group.tiers[tier].ready:
            self._take_reached(mailbox, group, tier, batch, examined)
        if mailbox.counts[tier] and not batch.is_full:
            self._take_new(mailbox, group, tier, batch)
            if examined is not None:
                examined[tier] = group.tiers[tier].last_delivered_id
        if group.tiers[tier].ahead_id > group.tiers[tier].last_delivered_id:
            reach_in_order(mailbox, group, tier, 0)

    def _take_reached(
        self,
        mailbox: Mailbox,
        group: Group,
        tier: int,
        batch: FetchBatch,
        examined: list[int] | None,
    ) -> None:
        """Lease messages that the group has reached before, and that are READY."""
        if examined is not None and batch.params.tags:
            self._take_matching(mailbox, group, tier, batch, examined)
            return
        while not batch.is_full:
            delivery = group.pop_ready(tier)
            if delivery is None:
                break
            try:
                self._offer(mailbox, group, delivery, batch)
            except NotLoaded:
                group.skip(delivery)  # so that `pop_ready` returns it again
                raise

    def _take_matching(
        self, mailbox: Mailbox, group: Group, tier: int, batch: FetchBatch, examined: list[int]
    ) -> None:
        """The same for a request with tags. It examines only messages after `examined`, and updates it."""
        while not batch.is_full:
            deliveries, last_id = group.ready_after(tier, examined[tier], _CHUNK)
            if last_id == examined[tier]:
                return
            batch.rows_skipped += 1
            for delivery in deliveries:
                is_full = self._offer(mailbox, group, delivery, batch)
                examined[tier] = delivery.msg_id
                if is_full:
                    return
            examined[tier] = last_id

    def _offer(self, mailbox: Mailbox, group: Group, delivery: Delivery, batch: FetchBatch) -> bool:
        """Lease a READY delivery, if its message exists, has the tags, and was not delivered too often. Returns
        whether the batch is full."""
        tier, msg_id = delivery.tier, delivery.msg_id
        # its lease has ended before its commit: see staged_tasks.py
        if msg_id > mailbox.visible_id:
            self.leases.delay(mailbox, group, [delivery], _STAGED_RETRY_S)
            return False
        max_deliver = definition_for(mailbox, group, msg_id).max_deliver
        message = self.reader.read(mailbox, tier, msg_id, batch.now_ms)
        if message is None:
            batch.rows_skipped += 1
            self.groups.stage_changes(mailbox, group, group.untrack(msg_id))
        elif not batch.take_place(delivery, message.header):
            batch.rows_skipped += 1
        elif not has_tags(message, batch.params.tags):
            batch.rows_skipped += 1 + len(message.payload) // SCAN_ROW_BYTES
        elif max_deliver and delivery.count >= max_deliver:
            batch.rows_skipped += _DEAD_LETTER_ROWS
            self.events.on_dead_letter(
                mailbox,
                group,
                delivery,
                Fetched(tier, msg_id, message, delivery.count),
                MAX_DELIVER,
            )
        else:
            self.counters.redeliveries += delivery.count > 0
            self.lease(mailbox, group, delivery, message, batch)
        return batch.is_full

    def lease(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        batch: FetchBatch,
    ) -> None:
        """Add the message to the batch, unless it belongs to a task and the group does not get it now."""
        if mailbox.rules is not None and mailbox.rules.withholds(group, delivery, message):
            batch.rows_skipped += 1
            return
        if (
            batch.params.lease_ms
            and message.header.startswith(TASK_START)
            and mailbox.stream is None
        ):
            found = self.events.on_task_reached(mailbox, group, delivery, message, batch.lease)
            if found is None:
                batch.rows_skipped += 1
                if not group.is_reserved(delivery.msg_id):
                    # an earlier message of its task may need its place
                    group.on_ended([delivery.msg_id])
                return
            message = found
            batch.needs_commit = True
        else:
            group.lease(batch.lease, delivery)
        batch.add(
            Fetched(delivery.tier, delivery.msg_id, message, delivery.count),
            len(message.header) + len(message.payload),
        )

    def _take_new(self, mailbox: Mailbox, group: Group, tier: int, batch: FetchBatch) -> None:
        """Lease messages that the group reaches for the first time."""
        cursor = group.tiers[tier]
        visible_id = mailbox.visible_id
        tags, rules = batch.params.tags, mailbox.rules
        while (
            not batch.is_full
            and cursor.last_delivered_id < visible_id
            and group.unacked_count < UNACKED_PER_GROUP_MAX
        ):
            start, stop = tier_range(mailbox.id, tier, cursor.last_delivered_id, visible_id)
            rows = mailbox.store.scan(Table.MESSAGE, start, stop, batch.room, batch.budget)
            if not rows:
                cursor.last_delivered_id = visible_id
                return
            are_all_new = (
                max(cursor.last_maybe_delivered_id, cursor.ahead_id) <= cursor.last_delivered_id
            )
            if are_all_new and not (tags or rules or cursor.unread_ranges):
                messages, size = read_messages(rows, batch.now_ms)
                if messages:
                    group.lease_new(batch.lease, messages)
                    batch.add_all(messages, size)
                    del rows[: len(messages)]
            found = len(batch.messages)
            for row_key, row in rows:
                msg_id = int.from_bytes(row_key[-8:], "big")
                acked_until = cursor.acked_until(msg_id) if cursor.unread_ranges else 0
                if acked_until:
                    cursor.last_delivered_id = acked_until
                    continue
                if msg_id <= cursor.ahead_id and msg_id in group.separate_by_id():
                    self._pass_ahead(mailbox, group, group.separate_by_id()[msg_id], batch)
                    continue
                message = self.reader.live(mailbox, row_key, row, batch.now_ms)
                if message is None:
                    cursor.last_delivered_id = self.reader.id_after(
                        row_key, row, cursor.last_delivered_id
                    )
                    continue
                self._offer_new(mailbox, group, group.track(tier, msg_id), message, batch)
            batch.rows_skipped += len(rows) + found - len(batch.messages)
            if tags:
                batch.rows_skipped += sum(len(row) for _, row in rows) // SCAN_ROW_BYTES

    def _offer_new(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        batch: FetchBatch,
    ) -> None:
        """`_offer` for a message that the group has just reached."""
        tier, msg_id, tags = delivery.tier, delivery.msg_id, batch.params.tags
        if tags and not has_tags(message, tags):
            group.skip(delivery)
        elif delivery.count and 0 < mailbox.definition.max_deliver <= delivery.count:
            # perhaps pushed before a crash
            self.events.on_dead_letter(
                mailbox,
                group,
                delivery,
                Fetched(tier, msg_id, message, delivery.count),
                MAX_DELIVER,
            )
        elif message.header or mailbox.rules:
            self.lease(mailbox, group, delivery, message, batch)
        else:
            group.lease(batch.lease, delivery)
            batch.add(Fetched(tier, msg_id, message, delivery.count), message_size(message))

    def _pass_ahead(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, batch: FetchBatch
    ) -> None:
        """The next message is one that the group has reached ahead. Only a request with tags has not seen it yet."""
        group.catch_up(delivery)
        if delivery.state == READY:
            self._offer(mailbox, group, delivery, batch)
