"""Selects the next messages of a consumer group, and adds them to a lease.

fetcher.py decides which request gets them. Tiers are read in the order of their urgency. Within a
tier, deliveries that the group has already reached and that are READY come first: returned
messages and continued tasks. New messages follow, in the order of their ids. A mailbox with fair
keys or limits has another order, which fair_taker.py builds from the same steps. tag_taker.py reads
a tier for a request with tags.

One call does a limited amount of work. Each row that yields no message counts towards
`FetchBatch.rows_skipped`, and the fetcher continues an incomplete batch as a search.
"""

from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final, Protocol

from broker_node.base.loops import read_messages
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.attempts import definition_for
from broker_node.mailbox.reading.continued import reach_continued
from broker_node.mailbox.reading.fair_index import last_fair_ids
from broker_node.mailbox.reading.fair_taker import FairTaker, TakerSteps
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.key_rotation import reach_in_order
from broker_node.mailbox.reading.leases import LeaseEvents, Leases
from broker_node.mailbox.reading.reader import has_tags
from broker_node.mailbox.reading.snapshots import committed_rows
from broker_node.mailbox.reading.tag_taker import TagTaker
from broker_node.mailbox.state.delivery import READY, Claim, Delivery, Lease, StoredLease
from broker_node.mailbox.state.fetch_request import ALL_TIERS, FetchParams
from broker_node.mailbox.state.filters import FilterPosition
from broker_node.mailbox.state.group import Group
from broker_node.storage.layout import TIERS
from broker_node.storage.records import message_size
from mq9.common.config.limits import SCAN_ROW_BYTES, UNACKED_PER_GROUP_MAX
from mq9.errors import NotLoaded, StorageError
from mq9.protocol import returned
from mq9.protocol.headers import TASK_START
from mq9.protocol.message import Fetched, StoredMessage

MAX_DELIVER: Final = "max_deliver"  # The reason in a dead letter that has used up its attempts.
_DEAD_LETTER_ROWS: Final = 20  # Moving a dead letter takes as long as reading this many rows.
_STAGED_RETRY_S: Final = 0.05  # Most commits take less time than this.


class FetchEvents(LeaseEvents, Protocol):
    """What the fetcher reports to its partition."""

    def on_messages(self, mailbox: Mailbox, groups: set[str] | None) -> None:
        """A mailbox may have messages for the subscribers in these groups, or for all."""

    def on_dead_letter(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, item: Fetched, reason: str
    ) -> None:
        """The group must not get `item` again: it has no attempt left, or a worker rejects it."""

    def on_worker(self, mailbox: Mailbox, group: Group, claim: Claim) -> None:
        """A named worker begins a FETCH in the group. An Mq9Error refuses it."""

    def on_task_reached(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        lease: Lease,
    ) -> StoredMessage | None:
        """Decide whether the group gets the message of a task now.

        If so, add the delivery to the lease, and return the message for the worker.
        """

    def on_processed(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """A worker has processed these messages, which the group is about to acknowledge."""


class Taker:
    """Selects the messages for the FETCH requests of one partition."""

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
        self._wake = wake
        self.fair = FairTaker(
            groups, leases, TakerSteps(self._take_tier, self._take_reached, self._offer, wake)
        )

    def take(
        self,
        mailbox: Mailbox,
        group: Group,
        params: FetchParams,
        position: FilterPosition | None = None,
    ) -> FetchBatch:
        """Return a batch with the next messages of the group. Its lease has not begun.

        A request with tags needs the `position` of its filter.
        """
        if group.tags:  # The group has no other messages, so the request needs no filter.
            params = params._replace(tags=())
        lease = Lease(params.owner, params.fence, worker=params.worker or params.account)
        lease.length_ms, lease.release = params.lease_ms, params.release
        lease.claim = params.claim
        batch = FetchBatch(params, lease, self.mailboxes.clock.wall_ms())
        batch.position = position
        if params.is_lasting:
            lease.lasting = StoredLease(batch.now_ms + params.lease_ms, params.fence)
        self.groups.on_used(mailbox, group, batch.now_ms)
        if self.leases.closing:
            # A connection of another broker can appear again, and must keep its new lease.
            self.leases.finish_closing(params.owner)
            if self.leases.release_closed(group):
                batch.postpone()
                return batch
        if group.reserved:
            reserved = group.reserved.open_to(lease.worker, params.release, lease.owner)
            wanted = (each for each in reserved if self._is_wanted(mailbox, each, batch))
            group.unreserve(list(islice(wanted, batch.limit)))
        # The hint is None while it is unknown, and 0 if the mailbox has no continued tasks.
        if mailbox.hints.continued_id != 0 and not params.tags:
            reach_continued(mailbox, group, batch)
        if (
            mailbox.definition.rate_limit
            or mailbox.definition.overtake_limit
            or last_fair_ids(mailbox)
        ):
            self.fair.take(mailbox, group, batch)
            has_read_all = False  # The fair taker records this itself.
        else:
            has_read_all = self._take_tiers(mailbox, group, batch)
        has_filter = params.tags or params.tiers != ALL_TIERS
        if group.unacked_count >= UNACKED_PER_GROUP_MAX:
            group.wake_readers = partial(self._wake, mailbox)
        elif has_read_all and not has_filter:
            group.on_read(mailbox.visible_id)  # Until the next message, a FETCH needs no search.
        return batch

    def _is_wanted(self, mailbox: Mailbox, delivery: Delivery, batch: FetchBatch) -> bool:
        """Whether the message has all tags of the request. A message that is gone counts too."""
        if not batch.params.tags:
            return True
        message = self.reader.read(mailbox, delivery.tier, delivery.msg_id, batch.now_ms)
        return message is None or has_tags(message, batch.params.tags)

    def _take_tiers(self, mailbox: Mailbox, group: Group, batch: FetchBatch) -> bool:
        """Fill the batch from the requested tiers. Return whether all were read to the end."""
        tier_bits = batch.params.tiers
        was_full = False
        is_replacing = bool(mailbox.staged.replaced)  # `counts` lacks the replaced messages.
        for tier in range(TIERS):
            may_have_messages = mailbox.counts[tier] or group.tiers[tier].ready or is_replacing
            if not may_have_messages or not (tier_bits >> tier) & 1:
                continue
            try:
                self._take_tier(mailbox, group, tier, batch)
            except StorageError as failure:
                if not batch.messages:
                    raise
                # The client gets the messages read so far, and the next FETCH gets the error.
                self.mailboxes.report_corruption(mailbox, failure)
                return False
            except NotLoaded:
                if not batch.messages:
                    raise
                return False
            if batch.is_full:
                return False
            # A full group reads no new messages, even if a later tier makes space again.
            was_full |= group.unacked_count >= UNACKED_PER_GROUP_MAX
        return not was_full

    def _take_tier(self, mailbox: Mailbox, group: Group, tier: int, batch: FetchBatch) -> None:
        """Fill the batch from one tier: first READY deliveries, then new messages."""
        cursor = group.tiers[tier]
        if batch.params.tags:
            TagTaker(self.reader, mailbox, group, tier, batch).take(self._offer, self._offer_new)
        else:
            if cursor.ready:
                self._take_reached(mailbox, group, tier, batch, is_in_order=True)
            may_have_new = mailbox.counts[tier] or mailbox.staged.replaced
            if group.tags and may_have_new:
                self._take_checked(mailbox, group, tier, batch)
            elif may_have_new and not batch.is_full:
                self._take_new(mailbox, group, tier, batch, mailbox.visible_id)
        if cursor.ahead_id > cursor.last_delivered_id:
            reach_in_order(mailbox, group, tier, 0)

    def _take_reached(
        self,
        mailbox: Mailbox,
        group: Group,
        tier: int,
        batch: FetchBatch,
        *,
        is_in_order: bool = False,
    ) -> None:
        """Lease messages that the group has reached before, and that are READY.

        With `is_in_order`, those that must not overtake new messages are left to `_take_new`.
        """
        while not batch.is_full:
            delivery = group.pop_ready(tier)
            if delivery is None:
                break
            if is_in_order and _follows_new_messages(group, delivery):
                group.skip(delivery)
                break
            try:
                self._offer(mailbox, group, delivery, batch)
            except NotLoaded:
                group.skip(delivery)  # `pop_ready` must return it again after the download.
                raise

    def _offer(self, mailbox: Mailbox, group: Group, delivery: Delivery, batch: FetchBatch) -> bool:
        """Lease a READY delivery if nothing prevents it, and return whether the batch is full."""
        tier, msg_id = delivery.tier, delivery.msg_id
        if msg_id > mailbox.visible_id:
            # The lease of a staged task has ended before its commit; see staged_tasks.py.
            self.leases.delay(mailbox, group, [delivery], _STAGED_RETRY_S)
            return False
        max_deliver = definition_for(mailbox, group, msg_id).max_deliver
        message = self.reader.read_committed(mailbox, tier, msg_id, batch.now_ms)
        if message is None:
            batch.rows_skipped += 1
            self.groups.stage_changes(mailbox, group, group.untrack(msg_id))
        elif group.tags and not has_tags(message, group.tags):
            # The group has reached the message by its id alone, for example through its fair key.
            batch.rows_skipped += 1 + len(message.payload) // SCAN_ROW_BYTES
            self.groups.stage_changes(mailbox, group, group.ack([delivery]))
        elif not batch.take_place(delivery, message.header):
            batch.rows_skipped += 1
        elif not has_tags(message, batch.params.tags):
            batch.rows_skipped += 1 + len(message.payload) // SCAN_ROW_BYTES
        elif max_deliver and delivery.count >= max_deliver:
            batch.rows_skipped += _DEAD_LETTER_ROWS
            item = Fetched(tier, msg_id, message, delivery.count)
            self.events.on_dead_letter(mailbox, group, delivery, item, MAX_DELIVER)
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
        """Add a message to the batch, unless the mailbox's rules or its task hold it back."""
        if mailbox.rules is not None and mailbox.rules.withholds(group, delivery, message):
            batch.rows_skipped += 1
            return
        # The push dispatcher, which has no `lease_ms`, and streams treat tasks as plain messages.
        if (
            batch.params.lease_ms
            and message.header.startswith(TASK_START)
            and mailbox.stream is None
        ):
            found = self.events.on_task_reached(mailbox, group, delivery, message, batch.lease)
            if found is None:
                batch.rows_skipped += 1
                if not group.is_reserved(delivery.msg_id):
                    # An earlier message of the same task may need this place of `key_limit`.
                    group.on_ended([delivery.msg_id])
                return
            message = found
            batch.needs_commit = True
        elif returned.MARK not in message.header:
            group.lease(batch.lease, delivery)
        elif returned.is_for_group(message.header, group.name):
            group.lease(batch.lease, delivery)
            message = message._replace(header=returned.unmarked(message.header))
        else:  # It is the dead letter of another group, and this one has the original.
            batch.rows_skipped += 1
            self.groups.stage_changes(mailbox, group, group.ack([delivery]))
            return
        batch.add(
            Fetched(delivery.tier, delivery.msg_id, message, delivery.count),
            len(message.header) + len(message.payload),
        )

    def _take_checked(self, mailbox: Mailbox, group: Group, tier: int, batch: FetchBatch) -> None:
        """Like `_take_new`, for a group with fixed tags, which first dismisses other messages."""
        cursor = group.tiers[tier]
        while not batch.is_full and group.unacked_count < UNACKED_PER_GROUP_MAX:
            cursor.last_delivered_id = cursor.unread_after(0)
            if cursor.last_delivered_id < cursor.checked_id:
                self._take_new(mailbox, group, tier, batch, cursor.checked_id)
                continue
            work, matches = self.groups.fixed_tags.check_next(mailbox, [group], tier)
            if not work:
                return
            batch.rows_skipped += work - matches

    def _take_new(
        self, mailbox: Mailbox, group: Group, tier: int, batch: FetchBatch, until_id: int
    ) -> None:
        """Lease messages up to `until_id` that the group reaches for the first time."""
        cursor = group.tiers[tier]
        while (
            not batch.is_full
            and cursor.last_delivered_id < until_id
            and group.unacked_count < UNACKED_PER_GROUP_MAX
        ):
            after_id = cursor.last_delivered_id
            rows = committed_rows(mailbox, tier, after_id, until_id, batch.capacity, batch.budget)
            if not rows:
                cursor.last_delivered_id = until_id
                return

            # This shortcut decodes the rows in one call, and leases them as one joined delivery. It
            # applies if none of them was pushed, reached ahead or acknowledged before, and none
            # needs a decision. The loop below takes the rows that it leaves.
            are_all_new = (
                max(cursor.last_maybe_delivered_id, cursor.ahead_id) <= cursor.last_delivered_id
            )
            if are_all_new and not (mailbox.rules or cursor.unread_ranges):
                messages, size = read_messages(rows, batch.now_ms)
                if messages:
                    group.lease_new(batch.lease, messages)
                    batch.add_all(messages, size)
                    del rows[: len(messages)]

            count_before = len(batch.messages)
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
            taken = len(batch.messages) - count_before
            batch.rows_skipped += len(rows) - taken

    def _offer_new(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        batch: FetchBatch,
    ) -> None:
        """Like `_offer`, for a message that the group has just reached and read."""
        tier, msg_id = delivery.tier, delivery.msg_id
        if delivery.count and 0 < mailbox.definition.max_deliver <= delivery.count:
            # A new delivery has a count if the message was perhaps pushed before a crash.
            item = Fetched(tier, msg_id, message, delivery.count)
            self.events.on_dead_letter(mailbox, group, delivery, item, MAX_DELIVER)
        elif message.header or mailbox.rules:
            self.lease(mailbox, group, delivery, message, batch)
        else:
            # A message without headers is no task, so it skips the checks of `lease`.
            group.lease(batch.lease, delivery)
            batch.add(Fetched(tier, msg_id, message, delivery.count), message_size(message))

    def _pass_ahead(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, batch: FetchBatch
    ) -> None:
        """Move the position over a message that the group has reached ahead.

        If it is still READY, offer it, because it is next.
        """
        group.catch_up(delivery)
        if delivery.state == READY:
            self._offer(mailbox, group, delivery, batch)


def _follows_new_messages(group: Group, delivery: Delivery) -> bool:
    """Whether a READY delivery must wait for earlier messages, which a filter has passed over.

    Tasks that continue or have begun do not wait, and nothing does if the group can reach no more.
    """
    cursor, msg_id = group.tiers[delivery.tier], delivery.msg_id
    if msg_id <= cursor.last_delivered_id or msg_id <= max(cursor.continued_id, cursor.holder_id):
        return False
    stored = group.stored.get(msg_id)
    is_task = stored is not None and bool(stored.task)
    return not is_task and group.unacked_count < UNACKED_PER_GROUP_MAX
