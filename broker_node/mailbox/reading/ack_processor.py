"""Processes ACK requests, in which a worker reports the outcome of its messages.

    outcome   effect on the messages                            what is stored
    done      acknowledged                                      the position of the group
    retry     delivered again after a pause; an attempt failed  their DELIVERY rows
    release   delivered again, now or later; no attempt failed  their DELIVERY rows
    dead      moved to the dead-letter mailbox                  the rows, then the move
    working   their lease starts again                          the lease, if it is new

The effect of a report is stored, and the reply follows the commit. So the next broker continues
with what the reply has confirmed. Only a *plain return* gets its reply at once (`_is_plain`): it
changes nothing but a delivery count that no limit reads, and its row follows within COMMIT_S.

With a fencing token, all messages must belong to its lease. Otherwise nothing changes, and the
error is DELIVERY_LOST. An expired lease is accepted until the group delivers the message again. An
attempt whose time limit has passed is not: it has already ended with the outcome `retry`.

Whether a reply waits for the commit depends on the effect, and not on the option, because a pause
can come from the request, the message or the mailbox. A client may loop on a plain return, and
gains nothing from an fsync.
"""

from collections.abc import Iterable
from enum import StrEnum
from functools import partial
from itertools import groupby, takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.holdings import holds
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import ConnectionId, Definition, Mailbox
from broker_node.mailbox.reading.attempts import definition_for, overdue_reason
from broker_node.mailbox.reading.declines import KEY_REASONS, note_decline, waits_for_others
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.leases import FAILURES_PER_SLICE
from broker_node.mailbox.reading.release import Release
from broker_node.mailbox.reading.replaced import end_replaced, is_replaced
from broker_node.mailbox.reading.taker import MAX_DELIVER
from broker_node.mailbox.reading.waiting import withhold
from broker_node.mailbox.state.delivery import DELAYED, LEASED, Delivery, StoredDelivery
from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Table
from broker_node.storage.layout import tier_range
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.message import Fetched

CUMULATIVE: Final = "cumulative"
SINGLE: Final = "single"
DEAD: Final = "dead"  # The reason in the dead letter of a message that a worker has rejected.
# An ACK without a reply is committed within this time. A crash can repeat its messages until then.
COMMIT_S: Final = 0.05
_RETRY_S: Final = 1.0  # The pause of a dead letter whose message cannot be read now.
_lease: Final = attrgetter("lease")


class Outcome(StrEnum):
    """What happened to the messages."""

    DONE = "done"
    RETRY = "retry"
    RELEASE = "release"
    DEAD = "dead"
    WORKING = "working"


_FINAL_OUTCOMES: Final = (Outcome.DONE, Outcome.DEAD)


class Ack(NamedTuple):
    """An ACK request."""

    group: str
    msg_ids: tuple[int, ...]
    mode: str
    outcome: Outcome = Outcome.DONE
    delay_s: float | None = None  # If None, the message or the mailbox defines the pause.
    reason: str = ""
    fence: int = 0  # The number in the fencing token; 0 without a token.
    owner: ConnectionId = 0  # For `working`: the connection that continues the lease.
    lease_ms: int = 0  # For `working`: the new duration of the lease.
    is_nack: bool = False  # There is no pause, unless the message or the mailbox defines one.
    is_raised: bool | None = None  # For `release`: see `Release`.


@holds(for_requests="_uncommitted")
class AckProcessor:
    """Applies ACK requests to groups."""

    def __init__(self, mailboxes: Mailboxes, fetcher: Fetcher) -> None:
        self.mailboxes = mailboxes
        self.fetcher = fetcher
        # The mailboxes with staged acknowledgements for which no client waits.
        self._uncommitted: dict[Mailbox, None] = {}

    def count_independent(self, mailbox: Mailbox, ack: Ack) -> int:
        """Return how many ACKs at the start of a burst can be processed as one request.

        Each id in `ack` stands for one request. They will share one result, so the count stops
        before the first request that may get an error or change a task.
        """
        group = self.fetcher.groups.find(mailbox, ack.group)
        if group is None or not ack.msg_ids:
            return 0
        if group.stored:
            is_overdue = self.fetcher.leases.is_overdue
            in_time = tuple(takewhile(lambda msg_id: not is_overdue(group, msg_id), ack.msg_ids))
            if not in_time:
                return 0
            ack = ack._replace(msg_ids=in_time)
        if not ack.fence and mailbox.slot is None:
            # Without a token and outside a cluster, an ACK succeeds for any message.
            return len(ack.msg_ids)
        if group.are_joined(ack.msg_ids, ack.fence):
            return len(ack.msg_ids)

        by_id = group.separate_by_id()
        accepted: set[int] = set()
        for msg_id in ack.msg_ids:
            if (
                msg_id in accepted
                or msg_id not in by_id
                or _is_never_leased(by_id[msg_id], ack.mode)
            ):
                break
            if ack.fence and (msg_id in group.stored or group.fenced(ack.fence, msg_id) is None):
                break
            accepted.add(msg_id)
        return len(accepted)

    def ack(self, mailbox: Mailbox, ack: Ack, done: Done | None, requests: int = 1) -> None:
        """Process an ACK, or several `requests` with the same options.

        If `done` is None, no client waits for the commit.

        Without a fencing token, an id that was not delivered to the group, or is already
        acknowledged, has no effect and is no error. `done` gets DELIVERY_LOST if the time limit of
        a message has passed, or if an earlier leader may have delivered it. The request still
        applies to its other messages.
        """
        group = self.fetcher.groups.find(mailbox, ack.group)
        if ack.fence:
            group = self._check_fence(mailbox, group, ack)
        is_awaited = done is not None
        done = done or ignore_result
        if group is None:
            done(None)
            return
        # This broker does not know the deliveries of an earlier leader, and will repeat them. A
        # client that expects its message to stay away must be told.
        must_tell = mailbox.slot is not None and (ack.outcome in _FINAL_OUTCOMES or ack.delay_s)
        lost_id = self._find_lost(mailbox, group, ack) if must_tell else 0
        if lost_id:
            done = partial(_report_lost, done, lost_id)
        if ack.outcome is not Outcome.DONE:
            group.separate()
        deliveries = (
            group.deliveries_of(ack.msg_ids)
            if ack.mode == SINGLE
            else group.deliveries_up_to(ack.msg_ids)
        )
        if group.stored:  # Only stored deliveries have a time limit.
            deliveries, done = self._without_overdue(group, deliveries, done)
        if ack.outcome is Outcome.DONE:
            self.mailboxes.counters.acks += requests
            self._acknowledge(mailbox, group, deliveries, done, is_awaited=is_awaited)
        elif ack.outcome is Outcome.WORKING:
            self._renew(mailbox, group, deliveries, ack)
            _confirm_when_durable(mailbox, done)
        else:
            self.mailboxes.counters.nacks += 1
            for delivery in deliveries:
                stored = group.stored.get(delivery.msg_id)
                if stored is not None:
                    stored.ends_ms = 0  # The attempt has ended in time.
            if not deliveries:
                _confirm_when_durable(mailbox, done)
            elif self._is_plain(mailbox, group, deliveries, ack):
                self._return_plainly(mailbox, group, deliveries, ack)
                done(None)
            else:
                self._return(mailbox, group, deliveries, ack, done)

    def _without_overdue(
        self, group: Group, deliveries: list[Delivery], done: Done
    ) -> tuple[list[Delivery], Done]:
        """Remove the overdue deliveries, and wrap `done` to report the first one as lost."""
        overdue = {
            each for each in deliveries if self.fetcher.leases.is_overdue(group, each.msg_id)
        }
        if not overdue:
            return deliveries, done
        in_time = [each for each in deliveries if each not in overdue]
        return in_time, partial(_report_lost, done, min(each.msg_id for each in overdue))

    def _renew(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], ack: Ack) -> None:
        for lease in {each.lease for each in deliveries if each.lease is not None}:
            self.fetcher.leases.renew(mailbox, group, lease, ack.owner, ack.lease_ms)
        self.fetcher.leases.store_new_leases(mailbox, group, deliveries)

    def ack_pushed(self, mailbox: Mailbox, fence: int, msg_id: int, owner: ConnectionId) -> bool:
        """Acknowledge one message of a window, for a client that expects no reply.

        This shortcut handles only a message that is leased to this connection, in a group without
        DELIVERY rows. Return False if the caller must use `ack` instead.
        """
        if not fence or not mailbox.groups_loaded:
            return False
        group = self.fetcher.groups.find_leased(mailbox, fence, msg_id)
        if group is None or group.stored:
            return False
        deliveries = group.deliveries_of((msg_id,))
        if not deliveries or deliveries[0].state != LEASED:
            return False
        lease = deliveries[0].lease
        if lease is None or lease.owner != owner:
            return False
        self.mailboxes.counters.acks += 1
        self._acknowledge(mailbox, group, deliveries, ignore_result, is_awaited=False)
        return True

    def _check_fence(self, mailbox: Mailbox, group: Group | None, ack: Ack) -> Group:
        """Return the group if the token's lease holds all messages. Otherwise raise the loss."""
        if group is None:
            raise self.fetcher.leases.loss_error(ack.fence, ack.msg_ids[0])
        if group.are_joined(ack.msg_ids, ack.fence):
            return group
        # Only a stored delivery can be overdue, so a group without them needs no further check.
        if not group.stored and group.are_fenced(ack.fence, ack.msg_ids):
            return group
        lost_id = self.fetcher.leases.first_lost_id(mailbox, group, ack.fence, ack.msg_ids)
        if lost_id:
            raise self.fetcher.leases.loss_error(ack.fence, lost_id)
        return group

    def _acknowledge(
        self,
        mailbox: Mailbox,
        group: Group,
        deliveries: list[Delivery],
        done: Done,
        *,
        is_awaited: bool = True,
    ) -> None:
        """Process the outcome `done`."""
        self._count_durations(deliveries)
        if deliveries and group.stored:
            # A message with a row may belong to a task, which changes in the same atomic block.
            with mailbox.backend.commit.atomic():
                # Joined deliveries come first, because the later steps could separate them.
                joined = [each for each in deliveries if each.msg_ids]
                if joined:
                    GroupStore.stage_changes(mailbox, group, group.ack(joined))
                    deliveries = [each for each in deliveries if not each.msg_ids]
                deliveries = end_replaced(mailbox, self.fetcher.groups, group, deliveries)
                self.fetcher.events.on_processed(mailbox, group, deliveries)
                GroupStore.stage_changes(mailbox, group, group.ack(deliveries))
                mailbox.after_ack_commit(done)
        elif deliveries:
            GroupStore.stage_changes(mailbox, group, group.ack(deliveries))
            if is_awaited:
                mailbox.after_ack_commit(done)
            else:
                self._commit_later(mailbox)
        elif is_awaited:
            _confirm_when_durable(mailbox, done)
        else:
            done(None)
        self.fetcher.on_capacity(mailbox, group)

    def _commit_later(self, mailbox: Mailbox) -> None:
        """Commit the mailbox's staged ACKs with the next other change, or after COMMIT_S."""
        if mailbox in self._uncommitted:
            return
        if not self._uncommitted:
            self.mailboxes.timers.at(self.mailboxes.clock.monotonic_s() + COMMIT_S, self._commit)
        self._uncommitted[mailbox] = None
        mailbox.staged_acks += 1

    def _commit(self) -> None:
        mailboxes, self._uncommitted = self._uncommitted, {}
        for mailbox in mailboxes:
            mailbox.staged_acks -= 1
            mailbox.after_ack_commit(ignore_result)

    def _count_durations(self, deliveries: Iterable[Delivery]) -> None:
        """Record in the metrics how long the workers had the messages."""
        now_ms = self.mailboxes.clock.wall_ms()
        durations = self.mailboxes.counters.ack_seconds
        for lease, together in groupby(deliveries, _lease):
            if lease is not None and lease.started_ms:
                count = 0
                for delivery in together:
                    count += len(delivery.msg_ids) or 1  # Only a joined delivery has `msg_ids`.
                durations.add((now_ms - lease.started_ms) / 1000, count)

    @staticmethod
    def _find_lost(mailbox: Mailbox, group: Group, ack: Ack) -> int:
        """Return the first message that an earlier leader may have delivered, or 0.

        Such a message existed when the mailbox was loaded, and this broker has neither delivered
        nor acknowledged it.
        """
        keys = mailbox.store.keys
        for msg_id in ack.msg_ids:
            if msg_id > mailbox.last_id_at_load:
                continue
            delivery = group.separate_by_id().get(msg_id)
            if delivery is not None:
                if _is_never_leased(delivery, ack.mode):
                    return msg_id
                continue
            for tier in group.undelivered_tiers(msg_id):
                if keys(Table.MESSAGE, *tier_range(mailbox.id, tier, msg_id - 1, msg_id), 1):
                    return msg_id
        return 0

    # --- Messages that the group returns ----------------------------------------------------------

    def on_overdue(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """Fail attempts whose time limit has passed, as if their worker had reported `retry`."""
        for delivery in deliveries:
            ack = Ack(
                group.name,
                (delivery.msg_id,),
                SINGLE,
                Outcome.RETRY,
                reason=overdue_reason(group, delivery.msg_id),
            )
            self._return(mailbox, group, [delivery], ack, ignore_result)

    def _is_plain(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], ack: Ack
    ) -> bool:
        """Whether a return changes nothing but delivery counts that no limit reads."""
        definition = mailbox.definition
        if definition.max_deliver or definition.retry_delay_ms:
            return False
        if ack.outcome is Outcome.DEAD or ack.fence or ack.reason:
            return False
        # The count decides only how long a pause is, so one message stands for all.
        if self._delay_s(definition, deliveries[0], ack):
            return False
        rows = (group.stored.get(delivery.msg_id) for delivery in deliveries)
        return all(row is None or (row.is_bare and not row.due_ms) for row in rows)

    def _return_plainly(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], ack: Ack
    ) -> None:
        """Deliver the messages again at once, and store their counts with a later commit."""
        if ack.outcome is Outcome.RELEASE:
            for delivery in deliveries:
                delivery.count -= 1
        # A failed commit would end the leases of all workers, which a count is not worth.
        if mailbox.backend.is_writable and not self.mailboxes.storage_failure:
            for delivery in deliveries:
                self.fetcher.leases.store(mailbox, group, delivery)
            self._commit_later(mailbox)
        self.nack(mailbox, group, deliveries, 0)
        self.fetcher.on_capacity(mailbox, group)

    def _return(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], ack: Ack, done: Done
    ) -> None:
        """Deliver the messages again, or move those that are dead. `done` follows the commit."""
        if ack.reason.startswith(KEY_REASONS):
            deliveries = self._leave_to_others(mailbox, group, deliveries, ack)
        letters = 0
        for delivery in deliveries:
            definition = definition_for(mailbox, group, delivery.msg_id)
            if _is_dead(definition, delivery, ack) and not is_replaced(group, delivery.msg_id):
                self._give_up(mailbox, group, delivery, ack, letters)
                letters += 1
                continue
            if ack.outcome is Outcome.RELEASE:
                delivery.count -= 1
            delay_s = self._delay_s(definition, delivery, ack)
            self._store_return(mailbox, group, delivery, ack, delay_s)
            self.nack(mailbox, group, [delivery], delay_s)
        self.fetcher.on_capacity(mailbox, group)
        self._report_return(mailbox, group, deliveries, ack)
        mailbox.after_ack_commit(done)

    def _leave_to_others(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], ack: Ack
    ) -> list[Delivery]:
        """Release the rejected tasks that another worker may open. Returns the other messages."""
        now_ms, release = self.mailboxes.clock.wall_ms(), ack._replace(outcome=Outcome.RELEASE)
        groups_of = self.fetcher.leases.groups_of
        remaining = []
        for delivery in deliveries:
            decline = note_decline(group, delivery)
            if decline is None or ack.outcome is not Outcome.DEAD:
                remaining.append(delivery)
                continue
            decline.until_ms = 0  # The task may have waited for this very worker.
            recent = (owner for owner, groups in groups_of.items() if (mailbox, group) in groups)
            if not waits_for_others(mailbox, group, decline, now_ms, recent):
                remaining.append(delivery)
                continue
            delivery.count -= 1
            self._store_return(mailbox, group, delivery, release, 0.0)
            group.nack([delivery])
            decline.is_rejected = True
            self._report_return(mailbox, group, [delivery], release)
            decline.is_rejected = False
            self.fetcher.wake(mailbox, group)
        return remaining

    def _give_up(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, ack: Ack, letters_before: int
    ) -> None:
        """Make a dead letter of a message. `letters_before` counts those of the same request.

        The move can take longer than the reply: it may wait for another broker, for the archive or
        for a later iteration. So the row says that the message is dead, and the next broker moves
        it.
        """
        keeps_own_letters = mailbox.can_have_place and not mailbox.discards_letters
        has_dead_letter_mailbox = keeps_own_letters or bool(mailbox.definition.dead_letter)
        # Without a dead-letter mailbox, rules may route the letter themselves. Such a letter gets
        # no mark, because the next broker would drop it without asking them.
        if has_dead_letter_mailbox or mailbox.rules is None:
            failure = _history_entry(group.stored.get(delivery.msg_id), ack)
            reason = _dead_letter_reason(ack)
            self.fetcher.leases.store_dead(mailbox, group, delivery, reason, failure)
        else:
            self._store_return(mailbox, group, delivery, ack, 0.0)
        if has_dead_letter_mailbox and letters_before >= FAILURES_PER_SLICE:
            withhold(group, delivery)
            self.fetcher.events.on_waiting_letter(mailbox, group, delivery)
        else:
            self._move(mailbox, group, delivery, ack)

    def _report_return(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], ack: Ack
    ) -> None:
        """Tell the partition about the returned messages that have a row."""
        stored = [each for each in deliveries if each.msg_id in group.stored]
        # A release is no failed attempt, so the rows do not contain its reason.
        release = Release(ack.reason, ack.is_raised) if ack.outcome is Outcome.RELEASE else None
        self.fetcher.leases.on_returned(mailbox, group, stored, release)

    def _store_return(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, ack: Ack, delay_s: float
    ) -> None:
        """Store the time of the next delivery, and the reason if the attempt counts."""
        due_ms = self.mailboxes.clock.wall_ms() + round(delay_s * 1000) if delay_s else 0
        reason = _history_entry(group.stored.get(delivery.msg_id), ack)
        self.fetcher.leases.store(mailbox, group, delivery, due_ms=due_ms, reason=reason)

    @staticmethod
    def _delay_s(definition: Definition, delivery: Delivery, ack: Ack) -> float:
        """Return the pause before the next delivery of a returned message."""
        if ack.delay_s is not None or ack.outcome is Outcome.RELEASE:
            return ack.delay_s or 0.0
        if ack.is_nack and not definition.retry_delay_ms:
            return 0.0
        return definition.retry_ms(delivery.count) / 1000

    def _move(self, mailbox: Mailbox, group: Group, delivery: Delivery, ack: Ack) -> None:
        """Make a dead letter of the message, if it still exists."""
        if delivery.msg_id > mailbox.visible_id:  # It is not committed yet; see staged_tasks.py.
            self.nack(mailbox, group, [delivery], _RETRY_S)
            return
        try:
            message = self.fetcher.reader.read(
                mailbox, delivery.tier, delivery.msg_id, self.mailboxes.clock.wall_ms()
            )
        except NotLoaded as missing:
            group.delay([delivery])
            missing.load(
                partial(self._on_loaded, mailbox, group, delivery, ack), mailbox.definition.account
            )
            return
        if message is None:
            GroupStore.stage_changes(mailbox, group, group.untrack(delivery.msg_id))
            return
        item = Fetched(delivery.tier, delivery.msg_id, message, delivery.count)
        self.fetcher.events.on_dead_letter(mailbox, group, delivery, item, _dead_letter_reason(ack))

    def _on_loaded(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, ack: Ack, failure: Mq9Error | None
    ) -> None:
        """Continue `_move` after a download from the archive. On failure, deliver it again."""
        if not mailbox.has_group(group):
            return
        is_current = group.separate_by_id().get(delivery.msg_id) is delivery
        if not is_current or delivery.state != DELAYED:
            return
        if failure is not None:
            self.nack(mailbox, group, [delivery], _RETRY_S)
        else:
            self._move(mailbox, group, delivery, ack)

    def nack(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], delay_s: float
    ) -> None:
        """Deliver the messages again, after a delay if there is one."""
        if delay_s:
            self.fetcher.leases.delay(mailbox, group, deliveries, delay_s)
        else:
            group.nack(deliveries)
            self.fetcher.wake(mailbox, group)


def _confirm_when_durable(mailbox: Mailbox, done: Done) -> None:
    """Reply when the groups of the mailbox have no staged change.

    A request that changes nothing may repeat one whose commit has not ended.
    """
    if mailbox.staged_acks:
        mailbox.backend.commit.then(done)
    else:
        done(None)


def _is_dead(definition: Definition, delivery: Delivery, ack: Ack) -> bool:
    """Whether the worker gives up the message, or its last attempt has failed."""
    is_last = 0 < definition.max_deliver <= delivery.count
    return ack.outcome is Outcome.DEAD or (ack.outcome is Outcome.RETRY and is_last)


def _history_entry(row: StoredDelivery | None, ack: Ack) -> str:
    """Return what a report adds to the failed attempts of a message, or "" for nothing.

    The name of the outcome replaces a missing reason. But the ordinary message of a worker that
    uses neither reasons nor fencing tokens has no history, so its dead letter has no such headers.
    """
    if ack.outcome is Outcome.RELEASE:
        return ""
    if ack.reason:
        return ack.reason
    has_history = ack.fence or not (row is None or row.is_bare or row.has_only_tenure)
    return ack.outcome.value if has_history else ""


def _dead_letter_reason(ack: Ack) -> str:
    """Return the reason that the dead letter states."""
    return DEAD if ack.outcome is Outcome.DEAD else MAX_DELIVER


def _is_never_leased(delivery: Delivery, mode: str) -> bool:
    """Whether an ACK has no effect, because this broker has not leased the message.

    For example, a newly loaded group reaches such messages on its way to a stored delivery. An ACK
    in the mode `single` needs no lease, only an earlier delivery.
    """
    return delivery.lease is None and not (delivery.count and mode == SINGLE)


def _report_lost(done: Done, msg_id: int, failure: Mq9Error | None) -> None:
    """Report DELIVERY_LOST for one message, after the request has applied to the others."""
    done(failure or error("DELIVERY_LOST", msg_id=msg_id))
