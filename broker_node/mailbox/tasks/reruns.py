"""Starts a task that has ended without a result again under its id, and drops its dead letter.

The letter is in another mailbox, which tells the task its place with the note LetterStored. If a
retry overtakes this note, the task replies with DropLetter at once.
"""

from contextlib import suppress

from msgspec.structs import replace

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import DeadLetterReceipt, Mailbox
from broker_node.mailbox.state.task_record import Letter, Task, TaskEvent
from broker_node.mailbox.tasks.labels import on_rerun
from broker_node.mailbox.tasks.notes import DropLetter, LetterStored
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.writing.letter_outcomes import Removal, record_outcome, removal_of
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.errors import Mq9Error
from mq9.protocol.task_states import TaskState


class Reruns:
    """Restarts the tasks of one partition. All methods need an atomic block."""

    def __init__(self, writer: MessageWriter, store: TaskStore, transfers: Transfers) -> None:
        self._writer = writer
        self._store = store
        self._transfers = transfers

    def begin(
        self,
        mailbox: Mailbox,
        task: Task,
        place: tuple[int, int],
        ttl_ms: int,
        *,
        reason: str = "",
        by: str = "",
    ) -> None:
        """Start an ended task again. `place` is the tier and id of its new, staged input."""
        tier, msg_id = place
        record = task.record
        letter = record.letter
        self._store.clear_outcome(mailbox, task)
        now_ms = self._writer.mailboxes.clock.wall_ms()
        if 0 < record.opening.parent_deadline_ms <= now_ms:  # Somebody wants the task nevertheless.
            record.adopt_opening(replace(record.opening, parent_deadline_ms=0))
        deadline_ms = now_ms + ttl_ms if ttl_ms else 0
        record.begin_rerun(tier, msg_id, deadline_ms)
        if record.log is not None:
            self._store.drop_stale_snapshot(mailbox, task)
        event = TaskEvent(TaskState.SUBMITTED, reason=reason, tier=tier, msg_id=msg_id, by=by)
        self._store.stage(mailbox, task, event)
        on_rerun(mailbox, task)
        if letter is not None:
            self._request_drop(mailbox, task, letter, by)

    # --- Dead letters -----------------------------------------------------------------------------

    def confirm_letter(
        self, mailbox: Mailbox, receipt: DeadLetterReceipt, tier: int, msg_id: int
    ) -> None:
        """Tell a task that this mailbox stores its dead letter."""
        note = LetterStored(receipt.task, Letter(mailbox.address, tier, msg_id), receipt.msg_id)
        self._transfers.send_note(mailbox.backend, mailbox.address, receipt.address, note)

    def on_letter_stored(self, mailbox: Mailbox, note: LetterStored) -> None:
        """Remember where the dead letter is, or drop it if the task has started again since."""
        task = self._store.find(mailbox, note.task)
        if task is None:
            return
        if note.original_id < task.record.rerun_id:
            self._request_drop(mailbox, task, note.letter)
        else:
            task.record.record_dead_letter(note.letter)
            self._store.stage(mailbox, task, None)

    def _request_drop(self, mailbox: Mailbox, task: Task, letter: Letter, user: str = "") -> None:
        note = DropLetter(task.id, letter, user)
        self._transfers.send_note(mailbox.backend, mailbox.address, letter.address, note)

    def drop_letter(self, failure: Mq9Error | None, mailbox: Mailbox, note: DropLetter) -> None:
        """Delete a dead letter from this mailbox, as soon as it is visible."""
        letter = note.letter
        if failure is not None or mailbox.is_removed or self._transfers.is_closed:
            return
        if mailbox.staged_ops and mailbox.visible_id < letter.msg_id <= mailbox.last_id:
            mailbox.after_ack_commit(self.drop_letter, mailbox, note)
            return
        # A new mailbox with the same address can have another message with this id.
        task_line = b"\r\nmq9-dead-letter-task: %b\r\n" % note.task
        with suppress(Mq9Error):  # The letter is being deleted, or stays in an archive.
            message = self._writer.fetcher.reader.read(mailbox, letter.tier, letter.msg_id, 0)
            if message is None or task_line not in message.header:
                return
            removal = removal_of(message.header, is_sent_on=True)
            if note.has_ended:
                removal = Removal.WITHDRAWN
            with mailbox.backend.commit.atomic():
                self._writer.deleter.delete(mailbox, letter.msg_id, ignore_result)
                record_outcome(self._writer.mailboxes, mailbox, letter.msg_id, removal, note.user)
