"""Finds the input of a task, which is its first message.

Later runs, retries, clean-up tasks and the dead letter all need the input. It normally stays in the
mailbox. If it may leave while the task still needs it, the task keeps a copy in its INPUT row.
"""

from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_options import TaskOptions, options_in
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.task_store import TaskStore, latest_row, put_row
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.layout import TaskRow
from broker_node.storage.object_rows import ObjectLink, ObjectRow
from mq9.common.config.limits import TASK_EVENT_BYTES_MAX, TASK_MESSAGES_MAX
from mq9.errors import NotLoaded, StorageError
from mq9.protocol.headers import TRACE_HEADERS, values, with_lines, without
from mq9.protocol.message import Fetched, StoredMessage

_inputs: Final = msgspec.msgpack.Decoder(tuple[int, int, StoredMessage])  # Tier, id and message.


def kept_input(mailbox: Mailbox, task: bytes) -> Fetched | None:
    """Return the copy that `Inputs.keep` has stored, if any."""
    row = latest_row(mailbox, task, TaskRow.INPUT, 0)
    return Fetched(*_inputs.decode(row), 0) if row else None


class Inputs:
    """Reads and keeps the inputs of the tasks of one partition."""

    def __init__(self, writer: MessageWriter, store: TaskStore) -> None:
        self._mailboxes = writer.mailboxes
        self._reader = writer.fetcher.reader
        self._objects = writer.mailboxes.large_objects
        self._store = store

    def find(
        self, mailbox: Mailbox, task: Task, *, may_have_expired: bool = False
    ) -> Fetched | None:
        """Return the input of a task, or None if it has none, or a client has deleted it."""
        now_ms = 0 if may_have_expired else self._mailboxes.clock.wall_ms()
        return self._read(mailbox, task, now_ms) or kept_input(mailbox, task.id)

    def _read(self, mailbox: Mailbox, task: Task, now_ms: int) -> Fetched | None:
        """Read the input from the mailbox. With the time 0, it may have expired."""
        record = task.record
        place = record.first_message
        if place is None and record.processed:
            # An earlier release has written the record, so only the events name the message.
            events = self._store.read_events(
                mailbox, task.id, 0, record.generation, TASK_MESSAGES_MAX, TASK_EVENT_BYTES_MAX
            )
            place = next(((event.tier, event.msg_id) for _, event in events if event.msg_id), None)
        if place is None:
            return None
        try:
            message = self._reader.read(mailbox, *place, now_ms)
        except NotLoaded:  # Messages of tasks are never archived.
            return None
        return None if message is None else Fetched(*place, message, 0)

    def with_task_trace(
        self, mailbox: Mailbox, task: Task, msg_id: int, message: StoredMessage
    ) -> StoredMessage:
        """Give a later message of a task, such as an answer, the trace context of its input.

        So all runs of a task are in one trace, whoever has caused them.
        """
        place = task.record.first_message
        if place is None or place[1] == msg_id:
            return message
        first = self.find(mailbox, task, may_have_expired=True)
        if first is None:
            return message
        context = values(first.message.header, *TRACE_HEADERS)
        if b"traceparent" not in context:
            return message
        lines = b"".join(b"%b: %b\r\n" % line for line in context.items())
        return message._replace(header=with_lines(without(message.header, *TRACE_HEADERS), lines))

    def options_of(self, mailbox: Mailbox, task: Task) -> TaskOptions:
        """Return the options that a later message of the task inherits."""
        if task.record.options is not None:
            return task.record.options
        first = self.find(mailbox, task)
        return {} if first is None else options_in(first.message.header)

    def link_of(self, mailbox: Mailbox, task: Task, first: Fetched) -> ObjectLink | None:
        """Return the link to the object that the header mq9-object of the input names."""
        kept = self._store.files(mailbox, task, ObjectRow.INPUT)
        return kept[0] if kept else self._objects.of_message(mailbox, first.msg_id)

    def link_of_delivered(self, mailbox: Mailbox, msg_id: int) -> ObjectLink | None:
        """Return the link to the file that was delivered with a message, if any."""
        link = self._objects.of_message(mailbox, msg_id)
        if link is not None:
            return link

        # A suspended task resumes through a placeholder message. The worker receives the task's
        # original input instead, so the file belongs to that input.
        for group in mailbox.groups.values():
            delivery = group.stored.get(msg_id)
            if delivery is None or not delivery.task:
                continue
            task = self._store.find(mailbox, delivery.task)
            if task is not None and task.record.is_continued_by(delivery.tier, msg_id):
                return self._objects.of_message(mailbox, task.record.kept_id)
        return None

    def keep(self, mailbox: Mailbox, task: Task) -> None:
        """Copy the input, if it still exists, in an atomic block that then stages the task."""
        try:
            first = self._read(mailbox, task, 0)  # At the deadline, the message has just expired.
            if first is None:
                return
            row = msgspec.msgpack.encode((first.tier, first.msg_id, first.message))
            put_row(mailbox, task, TaskRow.INPUT, 0, row)
            link = self._objects.of_message(mailbox, first.msg_id)
            if link is not None:
                held = self._objects.hold(mailbox, link)
                self._store.set_files(mailbox, task, ObjectRow.INPUT, [held])
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)

    def before_deletion(self, mailbox: Mailbox, task_id: bytes, msg_id: int) -> None:
        """Copy the input of an open task before a client deletes it, in an atomic block.

        Only a task with steps does so, because each of its later attempts needs the input.
        """
        task = self._store.find(mailbox, task_id)
        if task is None or task.record.log is None or task.record.has_ended:
            return
        if task.record.first is not None and task.record.first[1] == msg_id:
            self.keep(mailbox, task)
            self._store.stage(mailbox, task, None)
