"""TASK.STREAM.{address}.{task}: read the live output and the questions of a task, or wait for them.

The cursor names the last part that the reader has, by attempt and number, so it is valid on any
leader. The parts that a reader has become void if a new attempt begins, if the worker withdraws
them, or if the task moves. The reply then starts with a RESTART item, and reads from the beginning.
"""

import re
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.error_texts import reads_errors
from broker_node.commands.handlers.task_emit import omit_repeated_event
from broker_node.commands.handlers.task_get import respond_after_move
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.output import QUESTION, RESTART, Item, Output
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.state.task_watch import TaskWatch
from broker_node.mailbox.tasks.ledger import evicted, missing_task
from broker_node.mailbox.tasks.redaction import redacted_tool_result
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import open_questions, question_fields, read_node
from broker_node.storage.layout import TaskRow
from mq9.common.config.limits import FETCH_WAIT_MS_MAX, SCAN_ROW_BYTES, TREE_PAGE_BYTES
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import bounded, decode
from mq9.protocol.task_states import TaskState

_CURSOR: Final = re.compile(r"([0-9]{1,16})\.([0-9]{1,16})(?:\.([0-9]{1,16}))?(?:\.([0-9]{1,16}))?")
_QUESTIONS_MAX: Final = 100  # in one reply


class TaskStreamRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.STREAM."""

    after: str | None = None
    max_wait_ms: int | None = None
    questions: bool | None = None
    cursors: bool | None = None
    typed: bool | None = None
    redact: bool | None = None


class Cursor(NamedTuple):
    """The position of a reader, written as `{attempt}.{number}[.{question}[.{first}]]`."""

    attempt: int = 0
    # The number of the reader's last part. With 0 it has no part, so nothing can become void.
    number: int = 0
    question: int = 0  # The number of the reader's last question.
    # The reader's parts begin with this number, because the worker has withdrawn the earlier ones.
    first: int = 1

    def __str__(self) -> str:
        if self.first > 1:
            return f"{self.attempt}.{self.number}.{self.question}.{self.first}"
        if self.question:
            return f"{self.attempt}.{self.number}.{self.question}"
        return f"{self.attempt}.{self.number}"


_decoder: Final = msgspec.json.Decoder(TaskStreamRequest)


def handle(request: Request) -> None:
    """Reply: `{error, parts, next, ended, moved_to?}`."""
    body = decode(_decoder, request.payload)
    task = task_in(request)
    partition, mailbox = request.partition, request.mailbox()
    wait_ms = bounded("max_wait_ms", body.max_wait_ms, 0, 0, FETCH_WAIT_MS_MAX)
    reader = _StreamReader(request, mailbox, task, _parse_cursor(body.after), body)
    partition.run_after_task(mailbox, task, partial(reader.wait, wait_ms), request.fail)


def _parse_cursor(after: str | None) -> Cursor:
    if not after:
        return Cursor()
    found = _CURSOR.fullmatch(after)
    if found is None:
        raise error(
            "INVALID_REQUEST", reason="after must be the value of `next` in an earlier reply"
        )
    return Cursor(int(found[1]), int(found[2]), int(found[3] or 0), int(found[4] or 1))


@dataclass(slots=True)
class _StreamReader:
    """One TASK.STREAM, from its wait to its reply."""

    request: Request
    mailbox: Mailbox
    task: bytes
    cursor: Cursor
    body: TaskStreamRequest
    has_more: bool = False  # The reply contains only one page of the output.

    def wait(self, wait_ms: int) -> None:
        partition = self.request.partition
        record = self._record()
        if record is not None and record.state is TaskState.WORKING:
            # After a restart, the lease of the worker can end only once its group is loaded.
            partition.groups.find(self.mailbox, record.group or "")
        watch = TaskWatch(
            self.mailbox,
            self.task,
            0,
            self.request,
            self._on_news,
            self._has_news,
            is_for_parts=True,
        )
        partition.tasks.watches.wait(watch, wait_ms)

    def _record(self) -> TaskRecord | None:
        """Return the durable state of the task; None if the task or its mailbox is gone."""
        if self.mailbox.is_removed:
            return None
        return self.request.partition.tasks.store.durable_record(self.mailbox, self.task)

    def _has_news(self) -> bool:
        """Return whether a reply would have items, or would end the output."""
        record = self._record()
        attempt, after, question, first = self.cursor
        if record is None or record.has_ended or record.moved_to:
            return True
        if after and attempt != record.attempt:
            return True
        if self.body.questions:
            newest_question = next(reversed(open_questions(record).values()), 0)
            if newest_question > question:
                return True
        output, _ = self._output(record)
        if output is None:
            return False
        has_void_parts = bool(after) and first < output.first
        last = output.last if self.body.typed else output.last_plain
        return has_void_parts or last > max(after, output.first - 1)

    def _output(self, record: TaskRecord) -> tuple[Output | None, int]:
        """Return the output of the latest attempt, and the bytes read from the store for it."""
        outputs = self.request.partition.mailboxes.outputs
        in_memory = outputs.find(self.mailbox, self.task, record.attempt)
        is_stored = record.has_ended or (
            record.output_size and record.attempts[-1].outcome is not None
        )
        if in_memory is not None or not is_stored:
            return in_memory, 0
        row = TaskStore.read_json(self.mailbox, self.task, TaskRow.OUTPUT)
        if row is None:
            return None, 0
        stored = Output.from_row(bytes(row))
        if stored.attempt != record.attempt:
            return None, stored.size_bytes
        return stored, stored.size_bytes

    def _on_news(self, failure: Mq9Error | None) -> None:
        request = self.request
        if failure is not None:
            request.fail(failure)
        else:
            request.partition.mailboxes.scans.run(
                request.client.id, self._reply(), request.fail, request.account.name
            )

    def _reply(self) -> Scan:
        request, mailbox = self.request, self.mailbox
        request.partition.check_open()
        record = self._record()
        if record is None:
            raise missing_task(mailbox, self.task)
        if record.has_lost_output and self._output(record)[0] is None:
            raise evicted(self.task, "live output")
        items, cursor, size_bytes = self._items(record)
        if self.body.typed and not reads_errors(request, mailbox, redact=self.body.redact):
            for item in items:
                if item.type == "tool_result" and isinstance(item.value, msgspec.Raw):
                    item.value = redacted_tool_result(item.value)
        if self.body.questions or self.body.cursors:
            for item in items:
                item.cursor = str(cursor._replace(number=item.number))
        if self.body.questions and not self.has_more:
            cursor = self._add_questions(record, items, cursor)
        if items:
            omit_repeated_event(request, mailbox, self.task)
        else:
            request.event = None  # The client has read nothing.
        moved = {"moved_to": record.moved_to.decode("utf-8", "replace")} if record.moved_to else {}
        reply = success(
            parts=items, next=str(cursor), ended=record.has_ended and not self.has_more, **moved
        )
        respond_after_move(request, mailbox, moved.get("moved_to", ""), reply)
        yield len(items) + (size_bytes + len(reply)) // SCAN_ROW_BYTES

    def _items(self, record: TaskRecord) -> tuple[list[Item], Cursor, int]:
        """Return the reader's new parts, its next cursor, and the bytes read from the store."""
        attempt, after, question, first = self.cursor
        output, size_bytes = (None, 0) if record.moved_to else self._output(record)
        is_withdrawn = output is not None and first < output.first
        items: list[Item] = []
        if attempt != record.attempt or record.moved_to or is_withdrawn:
            if after:  # The reader has parts that are void now.
                items.append(Item(RESTART, None, 0, record.attempt))
            after, first = 0, 1
        if record.moved_to:
            return items, Cursor(), 0  # The next agent counts its attempts from 1.
        if output is None:
            return items, Cursor(record.attempt, after, question, first), size_bytes

        new_items, self.has_more = output.read(after, typed=bool(self.body.typed))
        if new_items:
            after = new_items[-1].number if self.has_more else output.last
        cursor = Cursor(record.attempt, after, question, max(first, output.first))
        return items + new_items, cursor, size_bytes

    def _add_questions(self, record: TaskRecord, items: list[Item], cursor: Cursor) -> Cursor:
        """Append the open questions that are new to the reader, and return its next cursor."""
        new_questions = [
            (node_id, number)
            for node_id, number in open_questions(record).items()
            if number > cursor.question
        ]
        size_bytes = 0
        for node_id, number in new_questions[:_QUESTIONS_MAX]:
            node = read_node(self.mailbox, self.task, record, node_id)
            cursor = cursor._replace(question=number)
            if node is not None and node.question:
                clock = self.request.partition.clock
                encoded = msgspec.json.encode(question_fields(node, clock, record))
                value = msgspec.Raw(encoded)
                items.append(
                    Item(QUESTION, value, cursor.number, record.attempt, cursor=str(cursor))
                )
                size_bytes += len(encoded)
            if size_bytes >= TREE_PAGE_BYTES:
                break
        return cursor
