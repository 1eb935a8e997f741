"""Selects the messages for a FETCH in a mailbox with fair keys or limits.

    question                        answer
    how many messages?              `rate_limit`: pace.py
    of which tier?                  the most urgent, or one that `overtake_limit` messages passed
    which message of the tier?      that of the next key, round-robin: key_rotation.py
    may the group get it now?       `key_limit`: key_places.py

Other mailboxes never come here, and taker.py reads a tier in which no message with a key waits.
docs/reference/scheduling.md has the rules.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import has_keys_after
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.key_places import KeyPlaces
from broker_node.mailbox.reading.key_rotation import KeyRotation, reach_in_order
from broker_node.mailbox.reading.leases import Leases
from broker_node.mailbox.state.delivery import Delivery, StoredLease
from broker_node.mailbox.state.fetch_request import ALL_TIERS
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.pace import UNSTORED_S, Pace
from broker_node.storage.layout import TIERS
from mq9.common.config.limits import FAIR_GAPS_MAX, RATE_TOLERANCE_S, UNACKED_PER_GROUP_MAX
from mq9.errors import Mq9Error, NotLoaded, StorageError
from mq9.protocol.headers import with_lines

TakeTier = Callable[[Mailbox, Group, int, FetchBatch], None]


class TakerSteps(NamedTuple):
    """The steps of an ordinary FETCH that this module uses too."""

    take_tier: TakeTier  # Takes returned and new messages, by id.
    take_reached: TakeTier  # Takes only returned messages.
    # Leases one READY delivery, if possible.
    offer: Callable[[Mailbox, Group, Delivery, FetchBatch], bool]
    wake: Callable[[Mailbox], None]


class Fairness:
    """The state that one group keeps in memory for fair keys and limits."""

    __slots__ = ("_wake", "ended", "overtaken", "places", "rotations")

    def __init__(self, wake: Callable[[], None]) -> None:
        self.rotations: dict[
            int, KeyRotation
        ] = {}  # By tier, while messages with a key wait there.
        self.places: KeyPlaces | None = None
        # For each tier, how many more urgent messages have passed it since it was served or empty.
        self.overtaken = [0] * TIERS
        # How many messages have ended. With fair keys, the position does not show the progress.
        self.ended = 0
        self._wake = wake

    def apply_key_limit(self, mailbox: Mailbox, group: Group) -> None:
        """Count the places again if `key_limit` has changed."""
        limit = mailbox.definition.key_limit
        counted_limit = self.places.limit if self.places is not None else 0
        if limit == counted_limit:
            return
        places = KeyPlaces(mailbox, group, self._on_free) if limit else None
        if self.places is not None:
            self.places.close()
        self.places = places
        for rotations in self.rotations.values():
            rotations.unblock_all()

    def on_ended(self, msg_ids: list[int]) -> None:
        """Free the places of messages that are acknowledged or gone."""
        self.ended += len(msg_ids)
        if self.places is not None:
            self.places.release(msg_ids)

    def key_of_place(self, msg_id: int, default: bytes) -> bytes:
        """Return the digest of the key whose place the message has, or `default`."""
        return default if self.places is None else self.places.holders.get(msg_id, default)

    def offer_place(self, digest: bytes) -> None:
        """Pass a place that a suspended task has given up to the next message of its key."""
        if self.places is not None:
            self.places.offer(digest)

    def _on_free(self, digest: bytes) -> None:
        for rotations in self.rotations.values():
            rotations.unblock(digest)
        self._wake()


class FairTaker:
    """Selects messages by fair keys and limits, for the groups of one partition."""

    def __init__(self, groups: GroupStore, leases: Leases, steps: TakerSteps) -> None:
        self._mailboxes = groups.reader.mailboxes
        self._clock = self._mailboxes.clock
        self._opened_s = self._clock.monotonic_s()
        self._leases = leases
        self._steps = steps

    def take(self, mailbox: Mailbox, group: Group, batch: FetchBatch) -> None:
        """Add the next messages of the group to an empty batch.

        StorageError and NotLoaded are raised only if the batch is still empty.
        """
        fair = self.fairness_of(mailbox, group)
        batch.places = fair.places
        rate, wanted = mailbox.definition.rate_limit, batch.limit
        pace = self._pace_of(mailbox, group) if rate else None
        if pace is not None:
            batch.limit = min(wanted, pace.allowed(rate, self._clock.monotonic_s()))
        unacked_before = group.unacked_count  # A later tier can make space in a full group.
        try:
            self._take_tiers(mailbox, group, fair, batch)
        except (StorageError, NotLoaded) as failure:
            if not batch.messages:
                raise
            if isinstance(failure, StorageError):  # The next FETCH gets the error.
                self._mailboxes.report_corruption(mailbox, failure)
        else:
            is_unfiltered = not batch.params.tags and batch.params.tiers == ALL_TIERS
            has_read_all = is_unfiltered and not batch.is_full and not fair.rotations
            if has_read_all and max(unacked_before, group.unacked_count) < UNACKED_PER_GROUP_MAX:
                group.on_read(mailbox.visible_id)
        self._mailboxes.counters.key_limit_waits += batch.is_key_limited
        self._mailboxes.counters.rate_limit_waits += not batch.limit
        batch.limit = wanted
        # The push dispatcher, which has no `lease_ms`, stores its claims itself.
        if fair.places is not None and batch.params.lease_ms:
            self._store_places(mailbox, group, fair.places, batch)
        if pace is not None:
            self._count_for_rate(mailbox, group, pace, batch)

    def fairness_of(self, mailbox: Mailbox, group: Group) -> Fairness:
        """Return the fairness state of a group, with places for the current `key_limit`."""
        fair = group.fair
        if not isinstance(fair, Fairness):
            fair = group.fair = Fairness(partial(self._steps.wake, mailbox))
        fair.apply_key_limit(mailbox, group)
        return fair

    def paused_until_s(self, mailbox: Mailbox, group: Group) -> float | None:
        """Return the monotonic time of the next delivery, if `rate_limit` permits none now."""
        rate = mailbox.definition.rate_limit
        if not rate:
            return None
        pace = self._pace_of(mailbox, group)
        if pace.allowed(rate, self._clock.monotonic_s()):
            return None
        return pace.next_s(rate)

    # --- Tiers ------------------------------------------------------------------------------------

    def _take_tiers(
        self, mailbox: Mailbox, group: Group, fair: Fairness, batch: FetchBatch
    ) -> None:
        """Fill the batch from the most urgent tier, but let no other tier starve.

        A tier that `overtake_limit` messages have passed is *due*, and gets one message. To stop at
        that point, each step lowers the limit of the batch to its share.
        """
        overtake_limit = mailbox.definition.overtake_limit
        overtaken = fair.overtaken
        limit = batch.limit
        tiers = [tier for tier in range(TIERS) if batch.params.tiers >> tier & 1]
        while tiers and not batch.is_full:
            waiting = [tier for tier in tiers[1:] if mailbox.counts[tier]] if overtake_limit else []
            due = next((tier for tier in waiting if overtaken[tier] >= overtake_limit), None)
            if due is None:
                tier = tiers[0]
                share = min((overtake_limit - overtaken[each] for each in waiting), default=limit)
            else:
                tier, share = due, 1
            before = len(batch.messages)
            batch.limit = min(limit, before + share)
            try:
                self._take_tier(mailbox, group, fair, tier, batch)
                is_drained = not batch.is_full
            finally:
                batch.limit = limit
            taken = len(batch.messages) - before
            if taken or is_drained:
                overtaken[tier] = 0
            if is_drained:
                tiers.remove(tier)
            # A forced delivery overtakes nothing. Otherwise a small limit would give most
            # deliveries to the least urgent tier.
            if due is None:
                for other in waiting:
                    overtaken[other] += taken

    def _take_tier(
        self, mailbox: Mailbox, group: Group, fair: Fairness, tier: int, batch: FetchBatch
    ) -> None:
        """Fill the batch from one tier: round-robin by key if possible, otherwise by id."""
        cursor = group.tiers[tier]
        # Returned messages join the rotation too, and they are between the floor and the position.
        after_id = cursor.floor if cursor.ready else cursor.last_delivered_id
        has_keys = has_keys_after(mailbox, tier, after_id)
        needs_rotation = (
            has_keys or tier in fair.rotations or cursor.ahead_id > cursor.last_delivered_id
        )
        if batch.params.tags or not needs_rotation:
            self._steps.take_tier(mailbox, group, tier, batch)
            return
        if batch.params.lease_ms and _can_reach_ahead(group, tier):
            rotations = fair.rotations.get(tier)
            if rotations is None:
                rotations = fair.rotations[tier] = KeyRotation(mailbox, group, tier)
            self._take_round_robin(mailbox, group, rotations, tier, batch)
            if rotations.is_empty:
                del fair.rotations[tier]
            elif _can_reach_ahead(group, tier):
                return
        if not batch.is_full:
            self._take_oldest(mailbox, group, fair, tier, batch)

    def _take_round_robin(
        self, mailbox: Mailbox, group: Group, rotations: KeyRotation, tier: int, batch: FetchBatch
    ) -> None:
        for delivery in rotations.deliveries(batch):
            try:
                self._steps.offer(mailbox, group, delivery, batch)
            except StorageError, NotLoaded:
                group.skip(delivery)
                raise
            if not _can_reach_ahead(group, tier):
                break
        reach_in_order(mailbox, group, tier, 0)

    def _take_oldest(
        self, mailbox: Mailbox, group: Group, fair: Fairness, tier: int, batch: FetchBatch
    ) -> None:
        """Fill the batch by id, without the rotation of keys.

        This serves the push dispatcher, and groups at a limit of their memory.
        """
        cursor = group.tiers[tier]
        if tier in fair.rotations:
            fair.rotations[tier].give_back_returned()
        while True:
            self._steps.take_reached(mailbox, group, tier, batch)
            if batch.is_full:
                return
            if cursor.last_delivered_id >= mailbox.visible_id:
                fair.rotations.pop(tier, None)
            count = min(batch.capacity, UNACKED_PER_GROUP_MAX - group.unacked_count)
            rows = reach_in_order(mailbox, group, tier, max(count, 0))
            if not rows:
                return
            batch.rows_skipped += rows // 4

    # --- Limits -----------------------------------------------------------------------------------

    def _store_places(
        self, mailbox: Mailbox, group: Group, places: KeyPlaces, batch: FetchBatch
    ) -> None:
        """Store the leases of messages with a place, so that the next leader counts them."""
        lease = batch.lease
        stored = [delivery for delivery in lease.deliveries if delivery.msg_id in places.holders]
        # A lease without a token cannot be renewed, so it lasts until it expires. That does not
        # apply to a feed, whose lease has no useful end.
        if stored and not (lease.fence or batch.params.feed):
            lease.lasting = StoredLease(batch.now_ms + batch.params.lease_ms, stored[0].msg_id)
            group.separate()
            stored = lease.deliveries  # One cumulative ACK can cover all of them.
        for delivery in stored:
            self._leases.store_leased(mailbox, group, delivery)
            batch.needs_commit = True

    def _pace_of(self, mailbox: Mailbox, group: Group) -> Pace:
        """Return the schedule of a group, and create it from the stored time if necessary."""
        if group.pace is None:
            group.pace = Pace()
            if group.is_loaded:
                group.pace.opened_s = self._opened_s
            if group.paced_ms:  # The clock of another leader may be ahead, so limit the wait.
                ago_s = max((self._clock.wall_ms() - group.paced_ms) / 1000, -RATE_TOLERANCE_S)
                group.pace.last_s = self._clock.monotonic_s() - ago_s
        return group.pace

    def _count_for_rate(
        self, mailbox: Mailbox, group: Group, pace: Pace, batch: FetchBatch
    ) -> None:
        """Count the messages of a batch towards `rate_limit`.

        A header tells the consumer about the limit, because they must not wait in its buffer.
        """
        rate = mailbox.definition.rate_limit
        now_s = self._clock.monotonic_s()
        messages = batch.messages
        if messages:
            pace.count(rate, now_s, len(messages))
            line = b"mq9-rate-limit: %b\r\n" % f"{rate:.10g}".encode()
            messages[:] = [
                each._replace(
                    message=each.message._replace(header=with_lines(each.message.header, line))
                )
                for each in messages
            ]
            if 1 / rate > UNSTORED_S:
                self._store_pace(mailbox, group, pace)
                batch.needs_commit = True
            # Pause until the commit, or a slow one would release several batches at once.
            if batch.needs_commit or not batch.params.lease_ms:
                pace.is_pending = True
                mailbox.after_ack_commit(self._on_committed, mailbox, pace, rate, len(messages))
        self._wake_when_due(mailbox, pace)

    def _store_pace(self, mailbox: Mailbox, group: Group, pace: Pace) -> None:
        group.paced_ms = (
            self._clock.wall_ms() + 1 + round((pace.last_s - self._clock.monotonic_s()) * 1000)
        )
        GroupStore.stage(mailbox, group)

    def _on_committed(
        self, _: Mq9Error | None, mailbox: Mailbox, pace: Pace, rate: float, messages: int
    ) -> None:
        pace.is_pending = False
        pace.on_late(rate, self._clock.monotonic_s(), messages)
        self._wake_when_due(mailbox, pace)
        self._steps.wake(mailbox)

    def _wake_when_due(self, mailbox: Mailbox, pace: Pace) -> None:
        """If the group may get no message now, serve its waiting requests when it may."""
        rate = mailbox.definition.rate_limit
        if pace.timer is not None:
            pace.timer.cancel()
            pace.timer = None
        if rate and not pace.is_pending and not pace.allowed(rate, self._clock.monotonic_s()):
            pace.timer = self._mailboxes.timers.at(
                pace.next_s(rate) - RATE_TOLERANCE_S / 2, self._steps.wake, mailbox
            )


def _can_reach_ahead(group: Group, tier: int) -> bool:
    """Whether the group has capacity for another delivery and another unread range."""
    return (
        group.unacked_count < UNACKED_PER_GROUP_MAX
        and len(group.tiers[tier].unread_ranges) < FAIR_GAPS_MAX
    )
