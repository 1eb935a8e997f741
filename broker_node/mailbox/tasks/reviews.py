"""Holds the tasks that a guard has quarantined, until a reviewer decides.

A *held* task is `submitted`, but its mailbox has no message for it. The input is in the row
HELD_INPUT, which only the release reads. The reviewer gets a copy as a dead letter.
See docs/design/referees.md#held-tasks.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.mailbox.model import DeadLetterReceipt, Mailbox, Transfer
from broker_node.mailbox.state.task_record import Task, TaskEvent
from broker_node.mailbox.tasks.events import SessionCopies
from broker_node.mailbox.tasks.labels import add_labels, add_tags
from broker_node.mailbox.tasks.notes import DropLetter, LetterDeleted, LetterStored
from broker_node.mailbox.tasks.task_store import TaskStore, latest_row, put_row
from broker_node.mailbox.writing.admission import NewMessage, from_transfer
from broker_node.mailbox.writing.letter_outcomes import (
    LetterOutcome,
    Removal,
    find_outcome,
    record_outcome,
)
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from broker_node.mailbox.writing.writer import DELAYED_ID, MessageWriter
from broker_node.storage.layout import TaskRow
from mq9.errors import Mq9Error
from mq9.protocol.headers import header_dict, with_lines
from mq9.protocol.task_states import TaskState

REJECT: Final = b"$mq9.IN.TASK.REJECT"  # The subject of a request to the leader of another slot.
HELD_REASON: Final = "the task is quarantined, and waits for a review"
NO_ORIGINAL: Final = 0  # In a receipt: the letter has never been a message of the task's mailbox.
_RELEASED_REASON: Final = "a reviewer has released it from the quarantine"
_DELETED_REASON: Final = "a reviewer has deleted it from the quarantine"


class Rejection(msgspec.Struct, array_like=True, frozen=True):
    """A REJECT request. Brokers send it as a msgpack array: append fields with defaults."""

    address: bytes
    task: bytes
    quarantine: bytes
    user: str


def held_task_of(headers: dict[str, str]) -> bytes:
    """Return the task whose input a message in a quarantine is, or empty."""
    is_quarantined = headers.get("mq9-dead-letter-reason") == "policy"
    return headers.get("mq9-dead-letter-task", "").encode() if is_quarantined else b""


class Reviews:
    """Holds and releases the tasks of one partition. All methods need an atomic block."""

    def __init__(
        self, writer: MessageWriter, store: TaskStore, transfers: Transfers, sessions: SessionCopies
    ) -> None:
        self._writer = writer
        self._store = store
        self._transfers = transfers
        self._sessions = sessions

    def begin(self, mailbox: Mailbox, task: Task, message: NewMessage, letter: Transfer) -> None:
        """Stage a new task with its held input, and send the letter to the quarantine."""
        task.record.begin_review(letter.address)
        if given_id := message.options.idempotency_id:
            # The tags follow at the release, because the guard may have objected to them.
            add_labels(
                mailbox,
                task,
                idempotency_id=given_id,
                tags=b"",
                first_id=DELAYED_ID,
                input_digests=message.options.input_digests,
            )
            until_ms = task.record.created_ms + self._writer.task_dedup_window_ms
            self._writer.ids.stage(mailbox, given_id, DELAYED_ID, until_ms)
        held = replace(message.transfer(), idempotency_id=b"")
        put_row(mailbox, task, TaskRow.HELD_INPUT, 0, msgspec.msgpack.encode(held))
        self._store.stage(mailbox, task, TaskEvent(TaskState.SUBMITTED, reason=HELD_REASON))

        header = with_lines(letter.header, b"mq9-dead-letter-task: %b\r\n" % task.id)
        receipt = DeadLetterReceipt(mailbox.address, task.id, NO_ORIGINAL)
        self._transfers.stage(mailbox, replace(letter, header=header, receipt=receipt))

    def release(self, mailbox: Mailbox, task: Task, user: str) -> None:
        """Store the input as the first message of the task. Its deadline stays."""
        record, now_ms = task.record, self._writer.mailboxes.clock.wall_ms()
        row = latest_row(mailbox, task.id, TaskRow.HELD_INPUT, 0)
        held = msgspec.msgpack.decode(row, type=Transfer)
        message = from_transfer(held)
        self.end(mailbox, task, released_by=user)
        self._writer.accept(mailbox, message)
        tier, msg_id = held.tier, mailbox.last_id
        add_tags(mailbox, task, held.tags.split(b","))
        record.end_delay(now_ms)
        record.add_message(tier, msg_id, record.generation)
        event = TaskEvent(TaskState.SUBMITTED, reason=_RELEASED_REASON, tier=tier, msg_id=msg_id)
        self._sessions.copy_input(mailbox, task, message)
        self._store.stage(mailbox, task, event)

    def end(self, mailbox: Mailbox, task: Task, *, released_by: str | None = None) -> None:
        """Delete the held input and its letter. The caller then stages the task.

        `released_by` is the reviewer, or None if the task ends without a release.
        """
        letter = task.record.letter
        if not mailbox.backend.has_address(task.record.quarantine):  # A REJECT may be on its way.
            removal = Removal.WITHDRAWN if released_by is None else Removal.RELEASED
            record_outcome(self._writer.mailboxes, mailbox, task.id, removal, released_by or "")
        task.record.end_review()
        put_row(mailbox, task, TaskRow.HELD_INPUT, 0, b"")
        if letter is not None:
            note = DropLetter(task.id, letter, released_by or "", has_ended=released_by is None)
            self._drop(mailbox, note)

    def on_letter_stored(self, mailbox: Mailbox, note: LetterStored) -> None:
        """Remember where the letter is, or drop it if the review has ended since."""
        task = self._store.find(mailbox, note.task)
        if task is None or not task.record.quarantine:
            has_ended = task is None or task.record.has_ended
            self._drop(mailbox, DropLetter(note.task, note.letter, has_ended=has_ended))
            return
        task.record.record_dead_letter(note.letter)
        self._store.stage(mailbox, task, None)

    def report_deletion(self, quarantine: Mailbox, header: bytes) -> None:
        """If a client has deleted the letter of a held task, tell this task."""
        if b"mq9-dead-letter-task" not in header:  # This spares most messages the parsing.
            return
        headers = header_dict(header)
        if task_id := held_task_of(headers):
            origin = headers.get("mq9-dead-letter-from", "").encode()
            note = LetterDeleted(task_id, quarantine.address)
            self._transfers.send_note(quarantine.backend, quarantine.address, origin, note)

    def on_letter_deleted(self, mailbox: Mailbox, note: LetterDeleted) -> bool:
        """Reject a task that is still held, and return whether it was."""
        task = self._store.find(mailbox, note.task)
        if task is None or task.record.quarantine != note.quarantine:
            return False
        self._store.stage(mailbox, task, TaskEvent(TaskState.REJECTED, reason=_DELETED_REASON))
        return True

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """Reject a task for a quarantine in another slot, in an atomic block of its own.

        The reply is the durable `LetterOutcome` of whoever has ended the review, or None.
        """
        rejection = msgspec.msgpack.decode(body, type=Rejection)
        mailboxes = self._writer.mailboxes
        mailbox = mailboxes.lookup(rejection.address)
        if mailbox is None:
            done(None, msgspec.msgpack.encode(None))
            return
        own: LetterOutcome | None = None

        def on_durable(failure: Mq9Error | None) -> None:
            if failure is not None:
                done(failure, b"")
                return
            outcome = own or find_outcome(mailboxes, mailbox, rejection.task)
            done(None, msgspec.msgpack.encode(outcome))

        with mailbox.backend.commit.atomic():
            if self.on_letter_deleted(mailbox, LetterDeleted(rejection.task, rejection.quarantine)):
                own = LetterOutcome(Removal.REJECTED, rejection.user, mailboxes.clock.wall_ms())
                record_outcome(mailboxes, mailbox, rejection.task, own.removal, own.user)
            mailbox.backend.commit.then(on_durable)

    def _drop(self, mailbox: Mailbox, note: DropLetter) -> None:
        self._transfers.send_note(mailbox.backend, mailbox.address, note.letter.address, note)
