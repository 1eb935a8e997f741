"""Dead letters: messages that a group must not get again.

Such a message was delivered as often as its mailbox allows, or a worker has rejected it. If the
mailbox names a dead-letter mailbox, the message is moved there. One commit contains the copy, the
acknowledgement in the group and, if no other group may need the message, its removal from the old
mailbox. The dead letter of a task is a copy of its first message.

Otherwise, the letter is copied to the mailbox's own place (own_letters.py), in the commit of the
acknowledgement. The original stays, for readers without a group and for later groups.

A move has two stages, because the dead-letter mailbox can be in another slot. `move` admits the
letter and checks the target, and `_on_checked` stages the commit. In between, the delivery is
delayed, so that no worker gets it, but its message or its group can still be deleted.

If the move fails, the cause decides:

- A failure that can end, such as a full target, makes the letter *wait*. It stays unacknowledged,
  no worker gets it, and its DELIVERY row says so. Waiting letters are retried one at a time.
- After a failure in `_FINAL`, the letter goes to the own place of its mailbox instead.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.access.control import Need
from broker_node.access.guards import GuardTicket
from broker_node.access.stops import Activity
from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.mailbox_parts import WaitingLetters
from broker_node.mailbox.model import (
    DEAD_LETTERS_DESC,
    DeadLetterReceipt,
    Definition,
    Mailbox,
    MessageRef,
    Transfer,
)
from broker_node.mailbox.operations.own_letters import needs_place, open_place
from broker_node.mailbox.reading.ack_processor import AckProcessor
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.state.delivery import DELAYED, Delivery
from broker_node.mailbox.state.group import Group, Role
from broker_node.mailbox.tasks.copies import OF_TASK_LINE
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.writing.admission import DEAD_LETTER, OWN_LETTER, Offer, admit
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.opened_tasks import remember_task
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.storage.interface import Table
from broker_node.storage.layout import message_key, tier_range
from broker_node.storage.records import message_size
from mq9.common.base.backoff import next_pause
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.features import RETURNED_LETTERS
from mq9.errors import CapacityError, Mq9Error, NotLoaded
from mq9.protocol import returned
from mq9.protocol.address import OWN_LETTERS
from mq9.protocol.headers import dead_letter_header, has, task_in
from mq9.protocol.message import Fetched
from mq9.protocol.options import SendOptions

log = logging.getLogger("mq9.dead_letters")

MOVES: Final = Activity("dead letters")
_RETRY_S: Final = 1.0  # the first pause, which doubles after each failure
_RETRY_S_MAX: Final = 30.0
# The failures that do not end by themselves, with their explanation for the log.
_FINAL: Final = {
    "INVALID_REQUEST": "its dead-letter mailbox is in another store",
    "FORBIDDEN": "the conditions of a grant do not permit it in its dead-letter mailbox",
    "POLICY_VIOLATION": "the content policy does not permit it in its dead-letter mailbox",
    "INVALID_HEADER": "it has no room for the tags of the content policy",
}


class _Letter(NamedTuple):
    """A dead letter on its way to its mailbox."""

    transfer: Transfer | None  # None: it is not admitted
    has_file: bool
    original: Fetched  # the message that has failed, or the first one of its task
    reason: str
    is_own: bool = False  # it goes to the place of its mailbox


def needs_of(address: bytes, source: Definition) -> tuple[Need, Need]:
    """Return the rights that the client who chose the dead-letter mailbox must still have.

    The broker verifies no owner token for the dead-letter mailbox itself.
    """
    is_owner = bool(source.owner_hash) and not source.is_by_grant
    return Need("receive", address, is_owner), Need("send", source.dead_letter.encode())


class DeadLetters:
    """Moves dead letters out of the mailboxes of one partition."""

    def __init__(
        self,
        ack_processor: AckProcessor,
        deleter: MessageDeleter,
        transfers: Transfers,
        tasks: Tasks,
    ) -> None:
        self.mailboxes = ack_processor.mailboxes
        self.deleter = deleter
        self.transfers = transfers
        self.tasks = tasks
        self._fetcher = ack_processor.fetcher

    def move(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, item: Fetched, reason: str
    ) -> None:
        """Remove a message from the group, and make a dead letter of it."""
        is_own = not mailbox.definition.dead_letter
        needs_letter = not is_own or needs_place(mailbox, group, delivery, reason)
        if not needs_letter or self.tasks.find_failure(mailbox, group, delivery) is not None:
            self.stage_removal(mailbox, group, delivery, None)
            self._schedule_next(mailbox)
            return

        original = self.tasks.input_for(mailbox, item)
        group.delay([delivery])  # No worker may get the message while the target is checked.
        delivery.lease = None  # A report of its last worker is too late.
        if is_own:
            self._keep(mailbox, group, delivery, item, reason)
            return
        if not self._is_permitted(mailbox):
            # If the letter copies an earlier message, the task must stay: only it keeps that one.
            self._wait(mailbox, group, delivery, reason, ends_task=original is item)
            self.enqueue(mailbox, group, delivery)
            return

        offer, receipt = self._make_offer(mailbox, group, item, original, reason)
        letter = _Letter(None, offer.link is not None, original, reason)
        self._admit(
            offer, receipt, letter, partial(self._on_checked, mailbox, group, delivery, item)
        )
        if offer.guard_ticket is not None and (task := task_in(item.message.header)):
            self.mailboxes.access.guards.waits.add(mailbox.address, task, offer.guard_ticket.wait)

    def _keep(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, item: Fetched, reason: str
    ) -> None:
        """Copy a message to the place of its mailbox, or let the letter wait."""
        offer, _ = self._make_offer(mailbox, group, item, item, reason)
        offer.origin, offer.address = OWN_LETTER, mailbox.address + OWN_LETTERS
        offer.author, offer.files = None, ()
        # The copy must not outlive what its sender chose.
        if expires_ms := item.message.expires_ms:
            ttl_ms = max(expires_ms - self.mailboxes.clock.wall_ms(), 1)
            offer.options = msgspec.structs.replace(offer.options, ttl_ms=ttl_ms)
        letter = _Letter(None, offer.link is not None, item, reason, is_own=True)
        file_bytes = 0 if offer.link is None else offer.link.counted_bytes
        failure = None
        try:
            open_place(self.mailboxes, mailbox, len(offer.header) + len(offer.payload) + file_bytes)
            letter = letter._replace(transfer=admit(self.mailboxes, offer).transfer())
        except Mq9Error as refusal:
            failure = refusal.with_traceback(None)  # It would form a cycle with this frame.
        self._on_checked(mailbox, group, delivery, item, letter, failure)

    def _admit(
        self,
        offer: Offer,
        receipt: DeadLetterReceipt | None,
        letter: _Letter,
        done: Callable[[_Letter, Mq9Error | None], None],
        failure: Mq9Error | None = None,
    ) -> None:
        """Admit a letter, and check its target. This runs again after a wait for a guard."""
        if failure is not None or self.transfers.is_closed:
            done(letter, failure)
            return
        try:
            transfer = admit(self.mailboxes, offer).transfer()
        except NotLoaded as verdict:
            verdict.__traceback__ = None  # One of its frames keeps the error.
            verdict.load(partial(self._admit, offer, receipt, letter, done), "")
        except Mq9Error as refusal:
            done(letter, refusal)
        else:
            transfer = msgspec.structs.replace(transfer, files=(), receipt=receipt)
            on_checked = partial(done, letter._replace(transfer=transfer))
            definition = self._target_definition(offer.source, offer.address)
            self.transfers.check(offer.source, (offer.address,), on_checked, missing=definition)

    def _make_offer(
        self, mailbox: Mailbox, group: Group, item: Fetched, original: Fetched, reason: str
    ) -> tuple[Offer, DeadLetterReceipt | None]:
        """Return the copy of `original` with the history of `item`, and its task's receipt."""
        source = mailbox.definition
        tier, msg_id, message, _ = original
        lines = self._task_lines(mailbox, group, task_in(item.message.header))
        lines += _history(group, item, self.mailboxes.clock)
        lines += self.way_back(mailbox, group, message.header)
        header = dead_letter_header(
            message.header, mailbox.address, reason, item.deliveries, msg_id, lines
        )
        receipt, files = self.tasks.for_letter(mailbox, group, original)
        offer = Offer(
            DEAD_LETTER,
            mailbox,
            source.dead_letter.encode(),
            header,
            message.reply,
            message.payload,
            author=source.author,
            options=SendOptions(tier, tags=message.tags),
            account="",
            link=self.mailboxes.large_objects.of_message(mailbox, msg_id),
            files=files,
            guard_ticket=GuardTicket(),
        )
        return offer, receipt

    def _task_lines(self, mailbox: Mailbox, group: Group, task_id: bytes) -> bytes:
        """Return the header lines that name the task of a letter, if it has one.

        The failure of a reader is not that of the task, so its return must not retry the task.
        """
        if not task_id:
            return b""
        task = self.tasks.store.find(mailbox, task_id)
        is_owner = task is not None and task.record.group == group.name
        if group.role in (Role.READER, Role.STANDBY) and not is_owner:
            return OF_TASK_LINE % task_id
        lines = b"mq9-dead-letter-task: %b\r\n" % task_id
        if self.tasks.has_stored_work(mailbox, task_id):
            lines += b"mq9-dead-letter-resume: true\r\n"
        return lines

    def way_back(self, mailbox: Mailbox, group: Group, header: bytes) -> bytes:
        """Return the header lines with which the letter of this message returns to its group."""
        if has(header, "mq9-dead-letter-from"):  # A letter of a letter returns to the first origin.
            return b""
        # During an upgrade, a letter that names its group cannot return.
        is_named = self.mailboxes.owner.feature_level >= RETURNED_LETTERS or len(mailbox.groups) > 1
        name = returned.encoded(group.name) if is_named else None
        return returned.letter_lines(name, returned.first_id_in(header))

    def _target_definition(self, mailbox: Mailbox, address: bytes) -> Definition:
        """Return the definition with which a missing dead-letter mailbox is created."""
        source = mailbox.definition
        # With access control, the owner of the old mailbox may be allowed to send to the new one,
        # but not to read it. So its owner token opens only the mailbox `ADDRESS.dead`.
        is_own = not self.mailboxes.access.has_grants() or address == mailbox.address + b".dead"
        return Definition(
            0,
            self.mailboxes.clock.wall_ms(),
            desc=DEAD_LETTERS_DESC,
            memory=source.memory,
            archive=source.archive,
            owner_hash=source.owner_hash if is_own else b"",
            account=source.account,
            is_provisional=not is_own,
        )

    def _on_checked(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        item: Fetched,
        letter: _Letter,
        failure: Mq9Error | None,
    ) -> None:
        """Finish a move after the check of the target, or let the letter wait."""
        if self.transfers.is_closed:
            return
        must_wait = failure is not None and (letter.is_own or failure.code not in _FINAL)
        self._schedule_next(mailbox, has_failed=must_wait)
        if not _is_current(mailbox, group, delivery) or self._is_deleted(mailbox, item):
            return
        transfer, has_file, original, reason, is_own = letter
        if has_file and self.mailboxes.large_objects.of_message(mailbox, original.msg_id) is None:
            return  # The commit that deletes the message is running.

        if failure is not None and must_wait:
            # The text of the failure stays out of the log, because it contains the address.
            log.warning(
                "a dead letter of mailbox id %d cannot be moved, will retry: %s",
                mailbox.id,
                failure.code,
            )
            ends_task = isinstance(failure, CapacityError) and original is item
            self._wait(mailbox, group, delivery, reason, ends_task=ends_task)
            self.enqueue(mailbox, group, delivery, has_failed=True)
            return

        if failure is not None:
            cause = _FINAL[failure.code]
            log.warning("a dead letter of mailbox id %d stays there: %s", mailbox.id, cause)
            if needs_place(mailbox, group, delivery, reason):
                self._keep(mailbox, group, delivery, item, reason)
                return

        with mailbox.backend.commit.atomic():
            if failure is None:
                assert transfer is not None
                self.transfers.stage(mailbox, self.transfers.hold(mailbox, transfer))
            is_copied = failure is None and (
                original is item or not self._is_deleted(mailbox, original)
            )
            is_moved = is_copied and not is_own
            self.stage_removal(mailbox, group, delivery, original if is_moved else None)

    @staticmethod
    def _is_deleted(mailbox: Mailbox, item: Fetched) -> bool:
        """Return whether a message is deleted, in the store or in the open batch."""
        row_key = message_key(mailbox.id, item.tier, item.msg_id)
        # In a batch, the value None deletes a row.
        if mailbox.backend.commit.batch.tables[Table.MESSAGE].get(row_key, b"") is None:
            return True
        only_this_id = tier_range(mailbox.id, item.tier, item.msg_id - 1, item.msg_id)
        return not mailbox.store.keys(Table.MESSAGE, *only_this_id, 1)

    def stage_removal(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, copied: Fetched | None
    ) -> None:
        """Acknowledge the delivery, and delete the `copied` message if no other group exists."""
        with mailbox.backend.commit.atomic():
            self._fail_task(mailbox, group, delivery)
            GroupStore.stage_changes(mailbox, group, group.ack([delivery]))
        self.mailboxes.counters.dead_letters += 1
        # A task still needs a message that a reader has given up.
        is_for_worker = group.role is Role.READER and copied and task_in(copied.message.header)
        if copied is not None and len(mailbox.groups) == 1 and not is_for_worker:
            message = copied.message
            moved = MessageRef(
                copied.tier, copied.msg_id, message_size(message), message.expires_ms, message.key
            )
            remember_task(self.mailboxes, mailbox, copied.msg_id, message.header, message.create_ms)
            self.deleter.stage(mailbox, moved)
            mailbox.after_ack_commit(self._on_removed, mailbox, moved)
        else:
            mailbox.after_ack_commit(ignore_result)

    def _on_removed(self, failure: Mq9Error | None, mailbox: Mailbox, moved: MessageRef) -> None:
        if failure is None:
            self.deleter.on_deleted(mailbox, moved)

    def _fail_task(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        self.tasks.on_processed(
            mailbox,
            group,
            [delivery],
            failure=_last_error(group, delivery.msg_id) or "delivered too often",
        )

    # --- Letters that wait ------------------------------------------------------------------------

    def on_updated(self, mailbox: Mailbox) -> None:
        """React to a new definition, which may have another dead-letter mailbox or author."""
        self._is_permitted(mailbox)  # Asking updates the record of stopped activities.
        self._schedule_next(mailbox)

    def _is_permitted(self, mailbox: Mailbox) -> bool:
        """Return whether the author of the mailbox still has the grants to move its dead letters.

        If not, the moves are recorded as stopped, and resume when the grants return.
        """
        source, resume = mailbox.definition, partial(self._schedule_next, mailbox)
        return self.mailboxes.stops.permits(
            MOVES, mailbox.address, "", source.author, needs_of(mailbox.address, source), resume
        )

    def _wait(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, reason: str, *, ends_task: bool
    ) -> None:
        """Mark a delivery as a waiting letter, and free its fair key for the next message.

        With `ends_task`, its task fails now, so that the caller need not wait for the move.
        """
        stored = group.stored.get(delivery.msg_id)
        with mailbox.backend.commit.atomic():
            if ends_task and stored is not None:
                self._fail_task(mailbox, group, delivery)
                stored.task = b""
            if ends_task or stored is None or not stored.dead:
                self._fetcher.leases.store_dead(mailbox, group, delivery, reason)
                mailbox.after_ack_commit(ignore_result)
        group.on_ended([delivery.msg_id])

    def enqueue(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, *, has_failed: bool = False
    ) -> None:
        """Add a dead letter to those that are moved in a later iteration."""
        if mailbox.waiting_letters is None:
            mailbox.waiting_letters = WaitingLetters()
            self._schedule_next(mailbox, has_failed=has_failed)
        mailbox.waiting_letters.groups[delivery] = group

    def _schedule_next(self, mailbox: Mailbox, *, has_failed: bool = False) -> None:
        """Schedule the next waiting letter: at once, or after a backoff if one failed."""
        waiting = mailbox.waiting_letters
        if waiting is None or waiting.timer is not None:
            return
        waiting.pause_s = next_pause(waiting.pause_s, _RETRY_S, _RETRY_S_MAX) if has_failed else 0.0
        due_s = self.mailboxes.clock.monotonic_s() + waiting.pause_s
        waiting.timer = self.mailboxes.timers.at(due_s, self._move_next, mailbox, waiting)

    def _move_next(self, mailbox: Mailbox, waiting: WaitingLetters) -> None:
        """Try the first waiting letter. The end of this attempt schedules the next one."""
        waiting.timer = None
        is_loaded = self.mailboxes.by_id.get(mailbox.id) is mailbox
        if not waiting.groups or not is_loaded:
            mailbox.waiting_letters = None
            return
        if mailbox.definition.dead_letter and not self._is_permitted(mailbox):
            return

        delivery, group = waiting.groups.popitem(last=False)
        try:
            self._move_again(mailbox, group, delivery)
        except Mq9Error as failure:
            waiting.groups[delivery] = group
            if isinstance(failure, NotLoaded):  # The letter keeps its place during the download.
                waiting.groups.move_to_end(delivery, last=False)
                failure.load(ignore_result, mailbox.definition.account)
            self._schedule_next(mailbox, has_failed=True)

    def _move_again(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """Read the message of a waiting letter and move it, or forget it if it is gone."""
        tier, msg_id = delivery.tier, delivery.msg_id
        reason = group.stored[msg_id].dead if _is_current(mailbox, group, delivery) else ""
        if reason:
            now_ms = self.mailboxes.clock.wall_ms()
            message = self._fetcher.reader.read(mailbox, tier, msg_id, now_ms)
            if message is not None:
                item = Fetched(tier, msg_id, message, delivery.count)
                self.move(mailbox, group, delivery, item, reason)
                return
            GroupStore.stage_changes(mailbox, group, group.untrack(msg_id))
        self._schedule_next(mailbox)


def _is_current(mailbox: Mailbox, group: Group, delivery: Delivery) -> bool:
    """Return whether the group still has this delivery, in the state in which `move` left it."""
    return (
        mailbox.has_group(group)
        and group.separate_by_id().get(delivery.msg_id) is delivery
        and delivery.state == DELAYED
    )


def _last_error(group: Group, msg_id: int) -> str:
    """Return the reason of the last failed attempt, or empty."""
    stored = group.stored.get(msg_id)
    return stored.attempts[-1][1] if stored is not None and stored.attempts else ""


def _history(group: Group, item: Fetched, clock: Clock) -> bytes:
    """Return header lines with the reasons of the failed attempts."""
    lines = b""
    last_error = _last_error(group, item.msg_id)
    if last_error:
        attempts = [
            {"time_ms": shown_ms(clock, time_ms), "reason": reason}
            for time_ms, reason in group.stored[item.msg_id].attempts
        ]
        error_line = " ".join(last_error.split())
        lines += f"mq9-dead-letter-error: {error_line}\r\n".encode()
        lines += b"mq9-dead-letter-history: %b\r\n" % msgspec.json.encode(attempts)
    return lines
