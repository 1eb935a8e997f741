"""Dead letters: messages that a group must not get again.

They were delivered as often as their mailbox allows, or a worker has rejected them. If the mailbox names a
dead-letter mailbox, the message is moved there. One commit contains the copy, the acknowledgement in the group
and, if no other group may need the message, its removal from the old mailbox.
The dead letter of a task is a copy of its first message.

A letter that cannot move now *waits*: it stays unacknowledged, and no worker gets it. Its DELIVERY row says so.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.access.control import Need
from broker_node.access.stops import Activity
from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.mailbox_parts import WaitingLetters
from broker_node.mailbox.model import DEAD_LETTERS_DESC, Definition, Mailbox, MessageRef, Transfer
from broker_node.mailbox.reading.ack_processor import AckProcessor
from broker_node.mailbox.reading.delivery import DELAYED, Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.writing.admission import DEAD_LETTER, Offer, admit
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.opened_tasks import remember_task
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.storage.interface import Table
from broker_node.storage.layout import message_key, tier_range
from broker_node.storage.records import message_size
from mq9.backoff import next_pause
from mq9.clock import Clock, shown_ms
from mq9.errors import CapacityError, Mq9Error, NotLoaded
from mq9.features import TASKS
from mq9.protocol.headers import dead_letter_header, task_in
from mq9.protocol.message import Fetched
from mq9.protocol.options import SendOptions

log = logging.getLogger("mq9.dead_letters")

MOVES: Final = Activity("dead letters")
_RETRY_S: Final = 1.0  # the pauses double
_RETRY_S_MAX: Final = 30.0
# Failures that do not end by themselves.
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


def needs_of(address: bytes, source: Definition) -> tuple[Need, Need]:
    """The rights of the client that has chosen the dead-letter mailbox. The broker does not verify a token for this one."""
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
        """Remove a message from the group, and move it to the dead-letter mailbox if there is one."""
        source = mailbox.definition
        if not source.dead_letter or self.tasks.find_failure(mailbox, group, delivery) is not None:
            self.stage_removal(mailbox, group, delivery, None)
            self._plan(mailbox)
            return
        tier, msg_id, message, _ = original = self.tasks.input_for(mailbox, item)
        group.delay([delivery])  # until the reply, if the dead-letter mailbox is in another slot
        delivery.lease = None  # its last worker is too late
        if not self._is_permitted(mailbox):
            # only its task keeps an earlier message
            self._wait(mailbox, group, delivery, reason, ends_task=original is item)
            self.enqueue(mailbox, group, delivery)
            return
        lines = _history(group, item, self.mailboxes.clock)
        if self.tasks.has_stored_work(mailbox, task_in(item.message.header)):
            lines += b"mq9-dead-letter-resume: true\r\n"
        header = dead_letter_header(
            message.header, mailbox.address, reason, item.deliveries, msg_id, lines
        )
        receipt, files = self.tasks.for_letter(mailbox, group, original)
        letter = Offer(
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
        )
        # With access control, the owner of the old mailbox may send to the new one, and perhaps not read it.
        is_own = (
            not self.mailboxes.access.has_grants() or letter.address == mailbox.address + b".dead"
        )
        definition = Definition(
            0,
            self.mailboxes.clock.wall_ms(),
            desc=DEAD_LETTERS_DESC,
            memory=source.memory,
            archive=source.archive,
            owner_hash=source.owner_hash if is_own else b"",
            account=source.account,
            is_provisional=not is_own,
        )
        done = partial(self._on_checked, mailbox, group, delivery, item)
        try:
            transfer = msgspec.structs.replace(
                admit(self.mailboxes, letter).transfer(), files=(), receipt=receipt
            )
            admitted = _Letter(transfer, letter.link is not None, original, reason)
        except Mq9Error as refusal:
            done(_Letter(None, letter.link is not None, original, reason), refusal)
        else:
            self.transfers.check(
                mailbox, (letter.address,), partial(done, admitted), missing=definition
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
        """The dead-letter mailbox can take the message, unless there is a failure."""
        if self.transfers.is_closed:
            return
        must_wait = failure is not None and failure.code not in _FINAL
        self._plan(mailbox, has_failed=must_wait)
        if not _is_current(mailbox, group, delivery) or self._is_deleted(mailbox, item):
            return
        transfer, has_file, original, reason = letter
        if has_file and self.mailboxes.large_objects.of_message(mailbox, original.msg_id) is None:
            return  # the commit that deletes the message is running
        if failure is not None and must_wait:
            # Not the text of the failure: it contains the address of the dead-letter mailbox.
            log.warning(
                "a dead letter of mailbox id %d cannot be moved, will retry: %s",
                mailbox.id,
                failure.code,
            )
            # there are no DELIVERY rows, so a later FETCH tries again
            if self.mailboxes.owner.feature_level < TASKS:
                self._fetcher.leases.delay(mailbox, group, [delivery], _RETRY_S)
                return
            self._wait(
                mailbox,
                group,
                delivery,
                reason,
                ends_task=isinstance(failure, CapacityError) and original is item,
            )
            self.enqueue(mailbox, group, delivery, has_failed=True)
            return
        with mailbox.backend.commit.atomic():
            if failure is None:
                assert transfer is not None
                self.transfers.stage(mailbox, self.transfers.hold(mailbox, transfer))
            else:
                log.warning(
                    "a dead letter of mailbox id %d stays there: %s",
                    mailbox.id,
                    _FINAL[failure.code],
                )
            is_copied = failure is None and (
                original is item or not self._is_deleted(mailbox, original)
            )
            self.stage_removal(mailbox, group, delivery, original if is_copied else None)

    @staticmethod
    def _is_deleted(mailbox: Mailbox, item: Fetched) -> bool:
        row_key = message_key(mailbox.id, item.tier, item.msg_id)
        is_staged = mailbox.backend.commit.batch.tables[Table.MESSAGE].get(row_key, b"") is None
        message = tier_range(mailbox.id, item.tier, item.msg_id - 1, item.msg_id)
        return is_staged or not mailbox.store.keys(Table.MESSAGE, *message, 1)

    def stage_removal(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, copied: Fetched | None
    ) -> None:
        """Acknowledge the message, and delete the one that was copied, if the mailbox has no other group."""
        with mailbox.backend.commit.atomic():
            self._fail_task(mailbox, group, delivery)
            GroupStore.stage_changes(mailbox, group, group.ack([delivery]))
        self.mailboxes.counters.dead_letters += 1
        if copied is not None and len(mailbox.groups) == 1:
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

    # --- Letters that wait ----------------------------------------------------------------------------------------

    def on_updated(self, mailbox: Mailbox) -> None:
        """The mailbox may have another dead-letter mailbox, or another author."""
        self._is_permitted(mailbox)
        self._plan(mailbox)

    def _is_permitted(self, mailbox: Mailbox) -> bool:
        source, resume = mailbox.definition, partial(self._plan, mailbox)
        return self.mailboxes.stops.permits(
            MOVES, mailbox.address, "", source.author, needs_of(mailbox.address, source), resume
        )

    def _wait(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, reason: str, *, ends_task: bool
    ) -> None:
        """Keep the letter. The next message of its fair key need not wait with it; with `ends_task`, nor does its caller."""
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
        """Move a dead letter in a later turn."""
        if mailbox.waiting_letters is None:
            mailbox.waiting_letters = WaitingLetters()
            self._plan(mailbox, has_failed=has_failed)
        mailbox.waiting_letters.groups[delivery] = group

    def _plan(self, mailbox: Mailbox, *, has_failed: bool = False) -> None:
        """An attempt has ended: start the timer for the next letter."""
        waiting = mailbox.waiting_letters
        if waiting is not None and waiting.timer is None:
            waiting.pause_s = (
                next_pause(waiting.pause_s, _RETRY_S, _RETRY_S_MAX) if has_failed else 0.0
            )
            due_s = self.mailboxes.clock.monotonic_s() + waiting.pause_s
            waiting.timer = self.mailboxes.timers.at(due_s, self._move_next, mailbox, waiting)

    def _move_next(self, mailbox: Mailbox, waiting: WaitingLetters) -> None:
        waiting.timer = None
        if not waiting.groups or self.mailboxes.by_id.get(mailbox.id) is not mailbox:
            mailbox.waiting_letters = None
        elif not mailbox.definition.dead_letter or self._is_permitted(mailbox):
            delivery, group = waiting.groups.popitem(last=False)
            try:
                self._move_again(mailbox, group, delivery)
            except Mq9Error as failure:
                waiting.groups[delivery] = group
                if isinstance(failure, NotLoaded):
                    waiting.groups.move_to_end(delivery, last=False)
                    failure.load(ignore_result, mailbox.definition.account)
                self._plan(mailbox, has_failed=True)

    def _move_again(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        tier, msg_id = delivery.tier, delivery.msg_id
        if _is_current(mailbox, group, delivery) and (reason := group.stored[msg_id].dead):
            if (
                message := self._fetcher.reader.read(
                    mailbox, tier, msg_id, self.mailboxes.clock.wall_ms()
                )
            ) is not None:
                self.move(
                    mailbox, group, delivery, Fetched(tier, msg_id, message, delivery.count), reason
                )
                return
            GroupStore.stage_changes(mailbox, group, group.untrack(msg_id))
        self._plan(mailbox)


def _is_current(mailbox: Mailbox, group: Group, delivery: Delivery) -> bool:
    return (
        mailbox.has_group(group)
        and group.separate_by_id().get(delivery.msg_id) is delivery
        and delivery.state == DELAYED
    )


def _last_error(group: Group, msg_id: int) -> str:
    """The reason of the last failed attempt."""
    stored = group.stored.get(msg_id)
    return stored.attempts[-1][1] if stored is not None and stored.attempts else ""


def _history(group: Group, item: Fetched, clock: Clock) -> bytes:
    """Header lines with the reasons of the failed attempts, and with the task that has failed."""
    task = task_in(item.message.header)
    lines = b"mq9-dead-letter-task: %b\r\n" % task if task else b""
    if _last_error(group, item.msg_id):
        attempts = [
            {"time_ms": shown_ms(clock, time_ms), "reason": reason}
            for time_ms, reason in group.stored[item.msg_id].attempts
        ]
        error_line = " ".join(_last_error(group, item.msg_id).split())
        lines += f"mq9-dead-letter-error: {error_line}\r\n".encode()
        lines += b"mq9-dead-letter-history: %b\r\n" % msgspec.json.encode(attempts)
    return lines
