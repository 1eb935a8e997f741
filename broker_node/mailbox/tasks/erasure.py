"""Erasure: deletes a task with everything that contains its data.

Expiry and eviction, in contrast, remove only the task's own rows.

    what                                   how
    its messages                           in the commit that deletes the task
    descendants, clean-up, earlier agent   the note Erase
    its dead letter                        the note DropLetter
    session copies, freed children         the note DropCopies (copies.py)

An open task that gets Erase is canceled, and its clean-up runs first. `TaskRecord.erase_after`
makes the progress durable, so the reclaimer finishes what a request has begun.
"""

from contextlib import suppress
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task, TaskEvent
from broker_node.mailbox.tasks.copies import begin_sweep
from broker_node.mailbox.tasks.notes import DropCopies, DropLetter, Erase, Note
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import read_nodes
from broker_node.mailbox.writing.opened_tasks import remember_task
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import FETCH_BYTES_MAX, TASK_EVENTS_MAX
from mq9.errors import NotFound
from mq9.protocol.headers import value
from mq9.protocol.task_states import TaskState

STEP_ROWS: Final = 100  # The estimated work of one step, as the reclaimer counts it.
_STEP_NODES: Final = internal_bound("mailbox.erasure.step_nodes", 32)
_CLEANUP_POLL_MS: Final = 5000
# The margin for the clocks of two brokers, and for a dead letter on its way.
_SKEW_MS: Final = 60_000
_MARGIN_MS: Final = 1000  # The margin between the times of a message and of its event.


class Erasure:
    """Erases the tasks of one partition, in steps."""

    def __init__(self, writer: MessageWriter, store: TaskStore, transfers: Transfers) -> None:
        self._writer = writer
        self._clock = writer.mailboxes.clock
        self._store = store
        self._transfers = transfers

    def on_note(self, mailbox: Mailbox, note: Erase) -> None:
        """Plan the erasure of a task. Its state stays, as it may be in the middle of a change."""
        task = self._store.find(mailbox, note.task)
        if task is not None:
            task.record.release()
            self._plan(mailbox, task, 1)
            return
        if not note.until_ms:
            return

        # The task has expired before its messages, so search for them and for their dead letters.
        since_ms = note.since_ms - _MARGIN_MS
        messages = DropCopies(note.task, since_ms=since_ms, until_ms=note.until_ms + _MARGIN_MS)
        begin_sweep(mailbox, messages, self._clock.wall_ms())
        for address in self._letter_addresses(mailbox):
            letters = DropCopies(note.task, since_ms=since_ms, until_ms=note.until_ms + _SKEW_MS)
            self._send(mailbox, address, letters)

    def step(self, mailbox: Mailbox, task: Task) -> bool:
        """Begin or continue an erasure, and return whether another step can follow at once."""
        record = task.record
        with mailbox.backend.commit.atomic():
            if not record.has_ended:
                self._store.stage(
                    mailbox, task, TaskEvent(TaskState.CANCELED, reason="its parent was deleted")
                )
            if self._store.has_open_cleanup(mailbox, task):
                self._plan(mailbox, task, _CLEANUP_POLL_MS)
            elif not self._store.has_durable_events(mailbox, task):
                self._plan(mailbox, task, 1)
            elif self._tell_descendants(mailbox, task):
                self._plan(mailbox, task, 1)
                return True
            else:
                self._delete(mailbox, task)
        return False

    def _plan(self, mailbox: Mailbox, task: Task, pause_ms: int) -> None:
        task.record.begin_erasure()
        task.record.plan_check(self._clock.wall_ms() + pause_ms)
        self._store.stage(mailbox, task, None)

    def _tell_descendants(self, mailbox: Mailbox, task: Task) -> bool:
        """Send Erase to the next descendants, and return whether there were any.

        Only the root of an erasure, which no note has released, adds the times for a sweep.
        Otherwise, each ancestor would repeat the sweep.
        """
        record = task.record
        if record.family is None:
            return False
        nodes = read_nodes(mailbox, task.id, record.erase_after or 0, _STEP_NODES)
        for node in nodes:
            if node.via is None:  # Otherwise its ancestor in the other cluster erases it.
                times = () if record.is_released else (node.created_ms, node.updated_ms)
                note = Erase(node.task, *times)
                self._transfers.send_note(mailbox.backend, mailbox.address, node.address, note)
            record.advance_erasure(node.id)
        return bool(nodes)

    def _delete(self, mailbox: Mailbox, task: Task) -> None:
        """Delete the task and its messages, and notify every mailbox that may have its data."""
        record = task.record
        copies = DropCopies(task.id, since_ms=record.created_ms - _SKEW_MS)
        msg_ids, sessions = self._delete_messages(mailbox, task, copies)
        record.begin_erasure()  # The listeners of the deletion tell it from an expiry by this mark.
        self._store.delete(mailbox, task, ignore_result)
        for cleanup in filter(None, (record.cleanup, *record.earlier_cleanups)):
            self.on_note(mailbox, Erase(cleanup, record.created_ms, self._clock.wall_ms()))
        self._drop_letters(mailbox, task, copies)
        if record.family is not None:
            freed = DropCopies(task.id, are_subtasks=True)
            for address in record.family.freed_in:  # These can be in another cluster.
                self._transfers.send_note(mailbox.backend, mailbox.address, address, freed)
        if record.moved_to and not record.is_released:
            return  # Only the reference is deleted, and the task stays at its next agent.
        left = () if record.opening.choice is None else record.opening.choice.left
        earlier = {record.opening.moved_from, *(each.encode() for each in left)}
        for address in sorted(earlier - {b"", mailbox.address}):
            self._send(mailbox, address, Erase(task.id))
        msg_id = b"" if record.labels is None else record.labels.msg_id
        note = DropCopies(
            task.id,
            since_ms=copies.since_ms,
            source=mailbox.address,
            original_ids=msg_ids,
            msg_id=msg_id,
        )
        for session in filter(None, sorted({record.opening.session, *sessions})):
            self._send(mailbox, session, note)

    def _delete_messages(
        self, mailbox: Mailbox, task: Task, copies: DropCopies
    ) -> tuple[tuple[int, ...], set[bytes]]:
        """Delete the messages of a task, and return their ids and their sessions.

        A later message can have another session than its task.
        """
        record, writer = task.record, self._writer
        events = self._store.read_events(
            mailbox, task.id, 0, record.generation, TASK_EVENTS_MAX, FETCH_BYTES_MAX
        )
        # The events name the messages. If some are missing, only a sweep finds them all.
        has_lost_events = len(events) < record.generation - record.opening.generation
        if record.has_spare_input or has_lost_events:
            begin_sweep(mailbox, copies, self._clock.wall_ms())
        places = {(event.tier, event.msg_id) for _, event in events if event.msg_id}
        places.update(filter(None, (record.first, record.input, *record.messages)))
        sessions = set()
        for tier, msg_id in places:
            if (message := writer.fetcher.reader.read(mailbox, tier, msg_id, 0)) is not None:
                sessions.add(value(message.header, "mq9-session"))
                remember_task(writer.mailboxes, mailbox, msg_id, message.header, message.create_ms)
                with suppress(NotFound):  # The message has expired, or its removal is staged.
                    writer.deleter.delete(mailbox, msg_id, ignore_result)
        return tuple(msg_id for _, msg_id in places), sessions

    def _drop_letters(self, mailbox: Mailbox, task: Task, copies: DropCopies) -> None:
        """Delete the known dead letter of a task, and search for the others.

        A task knows neither a letter that is on its way, nor those of other consumer groups.
        """
        record = task.record
        if record.letter is not None:
            self._send(mailbox, record.letter.address, DropLetter(task.id, record.letter))
        if not mailbox.groups_loaded:
            self._writer.fetcher.groups.load(mailbox)
        has_just_failed = (
            record.state is TaskState.FAILED
            and self._clock.wall_ms() < record.updated_ms + _SKEW_MS
        )
        may_be_on_its_way = has_just_failed and record.letter is None
        if len(mailbox.groups) > 1 or may_be_on_its_way:
            for address in self._letter_addresses(mailbox):
                self._send(mailbox, address, copies)

    def _letter_addresses(self, mailbox: Mailbox) -> list[bytes]:
        """Return the addresses of the mailboxes that may have dead letters of this one."""
        place = self._writer.mailboxes.place_of(mailbox)
        addresses = mailbox.definition.dead_letter.encode(), b"" if place is None else place.address
        return list(filter(None, addresses))

    def _send(self, mailbox: Mailbox, address: bytes, note: Note) -> None:
        if not self._transfers.is_remote(address):
            self._transfers.send_note(mailbox.backend, mailbox.address, address, note)
