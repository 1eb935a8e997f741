"""The steps of a task: a list of rows that its workers append and read.

A row contains the JSON that a worker gets, so that each later attempt only copies it. step_log.py
has the counters of the list, and docs/design/replay.md#steps has the reasons.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import StepLog, Task
from broker_node.mailbox.state.wait_terms import check_name, due_time
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.packs import is_pack, unpack_steps
from broker_node.mailbox.tasks.redaction import redacted
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import StepRow, step_key, unpack_u64
from broker_node.storage.object_rows import ObjectLink, step_link_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.clock import Clock, shown_ms, stored_ms
from mq9.common.config.limits import (
    STEP_KEY_BYTES_MAX,
    STEP_PAGE_BYTES,
    STEP_PAGE_MAX,
    TASK_STEPS_MAX,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.reason import short_reason
from mq9.protocol.repairs import REPAIR
from mq9.protocol.requests import StepItem, check_utf8
from mq9.protocol.usage import Usage

_CLEANUP: Final = "cleanup"
_KEPT_ERROR: Final = "kept error"  # The code of a notice of the clients.
_KINDS_OF_CALLS: Final = (
    "step",
    "failure",
    "sleep",
    "wait",
    "signal",
    "answer",
    "subtask",
    "result",
    "send",
    "checkpoint",
    _CLEANUP,
)
_KINDS: Final = (*_KINDS_OF_CALLS, "calls", "patch", "warning")
# The `error` of these rows is a notice, a code or a state. That of all others is an exception.
_KINDS_WITH_CHOSEN_ERROR: Final = ("warning", "calls", "result", REPAIR)
_NO_VALUE: Final = msgspec.Raw()
_ROW_BYTES: Final = 128  # The estimated size of a row without its name, value and error.


class Step(msgspec.Struct, omit_defaults=True, gc=False):
    """One row of a journal. Stored as JSON: add fields with defaults, and never rename one."""

    kind: str
    name: str
    number: int = 0  # `Steps.append` sets this field and the next three.
    time_ms: int = 0
    attempt: int = 0
    object: bool = False  # The value is a reference to an object.
    due_ms: int = 0
    duration_ms: int = 0
    error: str = ""
    model: str = ""
    usage: Usage | None = None
    round: int | None = None  # Only for a subtask: a retry that keeps this row keeps the child.
    key: str = ""  # Only receivers get this field and the following ones.
    place: int | None = None
    ref: int | None = None
    value: msgspec.Raw = _NO_VALUE
    order: msgspec.Raw = _NO_VALUE

    @property
    def is_progress(self) -> bool:
        """Whether the step is finished work, which resets the attempts of its task."""
        return self.kind in ("step", "result") and not self.error

    @property
    def is_of_call(self) -> bool:
        """Whether the row belongs to a call. A run that only replays can write the others too."""
        return self.kind in _KINDS_OF_CALLS

    @property
    def reports_kept_error(self) -> bool:
        """Whether this is the notice of a kept error. The Rust client puts the code in `name`."""
        return self.kind == "warning" and (self.key or self.name) == _KEPT_ERROR


_decode: Final = msgspec.json.Decoder(Step).decode
_encode: Final = msgspec.json.Encoder().encode


def parse_step(item: StepItem, clock: Clock) -> Step:
    """Convert a step of a request into its row. Raises INVALID_REQUEST."""
    if item.kind not in _KINDS:
        raise error(
            "INVALID_REQUEST", reason=f"the kind of a step must be one of {', '.join(_KINDS)}"
        )
    check_name(item.name, "the name of a step")
    if item.key and len(item.key.encode()) > STEP_KEY_BYTES_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"the key of a step may have {STEP_KEY_BYTES_MAX} bytes"
        )
    check_utf8(bytes(item.value), "the value of a step")
    check_utf8(bytes(item.order), "the order of a step")
    if item.model:
        check_name(item.model, "the model of a step")
    return Step(
        kind=item.kind,
        name=item.name,
        due_ms=_due_ms(item, clock),
        duration_ms=item.duration_ms or 0,
        error=short_reason(item.error) if item.error else "",
        model=item.model or "",
        usage=item.usage.counted() if item.usage is not None else None,
        key=item.key or "",
        place=item.place,
        ref=item.ref,
        value=item.value or _NO_VALUE,
        order=item.order or _NO_VALUE,
    )


def _due_ms(item: StepItem, clock: Clock) -> int:
    if item.delay_ms is not None and item.at_ms is not None:
        raise error("INVALID_REQUEST", reason="a step can have delay_ms or at_ms, and not both")
    if item.delay_ms is not None:
        return due_time(clock, clock.wall_ms() + item.delay_ms, "delay_ms of a step")
    if item.at_ms is not None:
        return due_time(clock, stored_ms(clock, item.at_ms), "at_ms of a step")
    return 0


class Steps:
    """Appends the steps of one partition."""

    def __init__(self, writer: MessageWriter, inputs: Inputs) -> None:
        self._inputs = inputs
        self._mailboxes = writer.mailboxes

    @staticmethod
    def check_count(task: Task, steps: list[Step]) -> None:
        """Raise INVALID_REQUEST if the task would have too many steps."""
        log = task.record.log
        if log is not None and log.count + len(steps) > TASK_STEPS_MAX:
            raise error(
                "INVALID_REQUEST",
                reason=f"a task can have {TASK_STEPS_MAX} steps; call save to free them",
            )

    @staticmethod
    def size_of(steps: list[Step]) -> int:
        """Estimate the bytes of the rows of these steps."""
        return sum(
            [
                _ROW_BYTES + len(step.name) + len(step.error) + len(step.value) + len(step.order)
                for step in steps
            ]
        )

    def append(
        self, mailbox: Mailbox, task: Task, steps: list[Step], *, link: ObjectLink | None
    ) -> None:
        """Stage steps, in an atomic block that then stages the task.

        `link` refers to the upload with the value of the last step.
        """
        record, batch = task.record, mailbox.backend.commit.batch
        log = record.ensure_log()
        now_ms = self._mailboxes.clock.wall_ms()
        steps[-1].object = link is not None
        if record.attempts:
            log.journal = max(log.journal, record.attempts[-1].journal)
        for step in steps:
            step.number, step.time_ms, step.attempt = log.add(), now_ms, record.attempt
            if step.kind == "subtask":
                step.round = log.round
            key = step_key(mailbox.id, StepRow.STEP, log.id, step.number)
            row = with_checksum(key, _encode(step))
            batch.put(Table.STEP, key, row)
            mailbox.resize(len(row))
            log.size_bytes += len(row)
            log.has_checkpoint |= step.kind == "checkpoint"
            if step.kind == "warning":
                log.warnings += 1
            if log.warnings:
                _track_kept_error(log, step)
            if step.usage:
                log.usage = step.usage + (log.usage or Usage())
            if step.kind == _CLEANUP and not log.cleanup:
                log.cleanup = step.number
                # The clean-up needs the input, which expires at the deadline.
                if record.deadline_ms:
                    self._inputs.keep(mailbox, task)
        if link is not None:
            log.size_bytes += link.size
            last_key = step_key(mailbox.id, StepRow.STEP, log.id, log.last)
            self._mailboxes.large_objects.attach(mailbox, step_link_key(last_key), link)
        self._mailboxes.counters.steps_stored += len(steps)


def _track_kept_error(log: StepLog, step: Step) -> None:
    """Remember the notice of a kept error until its call runs again."""
    if step.reports_kept_error:
        log.kept_error, log.kept_call = step.number, step.name if step.key else ""
    elif step.is_of_call and log.kept_call in ("", step.name):
        log.kept_error, log.kept_call = 0, ""


def read_steps(
    mailbox: Mailbox,
    task: bytes,
    log: StepLog,
    after: int,
    limit: int,
    *,
    bytes_max: int = STEP_PAGE_BYTES,
) -> tuple[list[bytes], int]:
    """Return the next durable steps as JSON, and the number after which more follow.

    This number is 0 if they are the last ones.
    """
    found: list[bytes] = []
    budget = bytes_max
    for first, last in log.ranges:
        if last <= after:
            continue
        if len(found) == limit or budget <= 0:
            return found, after
        after = max(first - 1, after)
        start = step_key(mailbox.id, StepRow.STEP, log.id, after + 1)
        stop = step_key(mailbox.id, StepRow.STEP, log.id, last + 1)
        rows = mailbox.backend.store.scan(Table.STEP, start, stop, limit - len(found), budget)
        for step in _steps_in(mailbox, task, rows, after):
            found.append(step)
            after, budget = after + 1, budget - len(step)
            if len(found) == limit or budget <= 0:
                break
        if after < last:
            return found, after
    return found, 0


def _steps_in(mailbox: Mailbox, task: bytes, rows: list[Row], after: int) -> Iterator[bytes]:
    """Yield the steps after a number from their rows. A pack has the key of its last step."""
    if not rows:
        raise _missing_step()
    dictionary: bytes | None = None
    for key, row in rows:
        value, number = verified_payload(key, row), unpack_u64(key[-8:])
        steps = [value]
        if is_pack(value):
            dictionary = dictionary or TaskStore.dictionary(mailbox, task)
            steps = unpack_steps(value, dictionary)
        wanted = number - after  # The first steps of a pack can be before `after`.
        if wanted > len(steps):
            raise _missing_step()
        yield from steps[-wanted:]
        after = number


def _missing_step() -> Mq9Error:
    return error("DATA_DAMAGED", reason="a step of the task is missing")


def has_object(row: bytes) -> bool:
    """Whether the value of a row from `read_steps` is a reference."""
    return _decode(row).object


def shown_steps(rows: list[bytes], clock: Clock, *, has_values: bool, has_errors: bool) -> bytes:
    """Return the JSON list that a client gets for rows from `read_steps`.

    The values contain whole errors, so `has_values` needs `has_errors`.
    """
    if has_values and not clock.shift_ms:  # The rows need no change, which saves decoding them.
        return b"[%b]" % b",".join(rows)
    steps = list(map(_decode, rows))
    for step in steps:
        step.time_ms, step.due_ms = shown_ms(clock, step.time_ms), shown_ms(clock, step.due_ms)
        if not has_values:
            step.key, step.place, step.ref, step.value = "", None, None, _NO_VALUE
            step.order = _NO_VALUE
        if not has_errors:
            is_raised = None if step.kind in _KINDS_WITH_CHOSEN_ERROR else True
            step.error = redacted(step.error, is_raised=is_raised)
    return _encode(steps)


def number_of(rows: list[bytes], name: str) -> int:
    """Return the number of the first step with this name among rows from `read_steps`, or 0."""
    # A decision is named `accept` or `run`, and so can be a step of the function.
    steps = map(_decode, without_decisions(rows))
    return next((step.number for step in steps if step.name == name), 0)


def may_have_answer(mailbox: Mailbox, task: bytes, log: StepLog) -> bool:
    """Whether the journal has an answer. Only its first page is read, so a longer one counts."""
    rows, following = read_steps(mailbox, task, log, 0, STEP_PAGE_MAX)
    return bool(following) or any(_decode(row).kind == "answer" for row in rows)


def without_decisions(rows: list[bytes]) -> list[bytes]:
    """Return the rows from `read_steps` that a worker has written."""
    return [row for row in rows if _decode(row).kind != REPAIR]
