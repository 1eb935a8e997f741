"""The journal of a task: its rows, their events, and the records that these describe. No I/O.

A *row* is what the broker stores. Its field `order` has the *events* since the previous row, such
as a call that began or an outcome. `Journal` folds the events into one *record* for each call. Rows
of format 1 have no events, so their records are derived from the rows themselves.
docs/design/replay.md#journal describes the format.
"""

from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from mq9.protocol.repairs import REPAIR

FORMAT: Final = 2

# Kinds of calls, and of their rows.
STEP: Final = "step"
SLEEP: Final = "sleep"
SIGNAL: Final = "signal"
ANSWER: Final = "answer"
SUBTASK: Final = "subtask"
RESULT: Final = "result"
CLEANUP: Final = "cleanup"
# Further kinds of rows.
FAILURE: Final = "failure"
WAIT: Final = "wait"
SEND: Final = "send"
CHECKPOINT: Final = "checkpoint"
CALLS: Final = "calls"
WARNING: Final = "warning"

LAST_TRY: Final = 1  # The `ref` of a failure that no further try follows.
_CALL_OF_ROW: Final = {FAILURE: STEP, WAIT: SIGNAL} | {
    kind: kind for kind in (STEP, SLEEP, SIGNAL, ANSWER, SUBTASK, RESULT, CLEANUP)
}


class _Event(msgspec.Struct, tag_field="is", omit_defaults=True, gc=False):
    """An element of `order`. One counter gives calls their `id`, and outcomes their position."""


class Began(_Event, tag="call"):
    """The function has made a call. `Call` explains the other fields."""

    id: int
    kind: str
    name: str
    key: str
    place: int = 0
    after: int = 0  # The highest position that the function had received.
    cause: int = 0
    shape: str = ""
    hint: str = ""  # Without a scope, `captured` goes into this field, which release 0.7 reads.
    late_ms: int = 0
    main: bool = False
    optional: bool = False
    work: str = ""
    # Release 0.7 neither writes nor reads the following fields.
    args: dict[str, str] | None = None
    captured: str = ""
    scope: int = 0
    ordered: bool = False
    timed: bool = False
    twin: bool = False
    child: str = ""
    handles: int = 0  # The id of the call in whose `except` clause this call was made.
    replaces: int = 0  # The id of the record in whose place an operator has let this call run.
    repair: str = ""  # The token of that decision.


class Wrote(_Event, tag="row"):
    """This row belongs to the call."""

    id: int


class Ended(_Event, tag="end"):
    """The call has an outcome, which its last row describes."""

    id: int
    at: int
    error: bool = False
    final: bool = False  # Only a retry of the task repeats the call.


class Dropped(_Event, tag="drop"):
    """The function has canceled the call, and has not received its outcome."""

    id: int
    after: int = 0
    late_ms: int = 0


class Voided(_Event, tag="void"):
    """The error or cancellation of this call has ended an attempt, so the call runs again."""

    id: int
    final: bool = False  # The event counts only if a retry of the task follows its row directly.


class Patched(_Event, tag="patch"):
    """The function has taken the new path at a patch marker."""

    name: str
    after: int = 0


class Marked(_Event, tag="mark"):
    """The value of the counter, and the version of the worker."""

    last: int
    version: str = ""


Event = Began | Wrote | Ended | Dropped | Voided | Patched | Marked


class Row(msgspec.Struct, eq=False, gc=False):
    """One row of a task. `number` is 0 while the broker does not have it."""

    kind: str
    name: str
    key: str = ""
    place: int = 0
    ref: int = 0
    value: Any = None
    error: str = ""
    order: list[Event] = []
    number: int = 0
    attempt: int = 0
    due_ms: int = 0
    object: bool = False  # `value` is a reference to an object.
    is_own: bool = False  # This run has made or unsealed the row, so its value is plain.
    round: int | None = None  # The round in which a subtask was submitted.
    time_ms: int = 0  # When the broker has stored the row; 0 for the rows of this run.


@dataclass(slots=True, eq=False)
class Record:
    """What the journal knows of one call."""

    began: Began
    rows: list[Row] = field(default_factory=list)
    ended: Ended | None = None
    dropped: Dropped | None = None
    is_required: bool = False  # Later outcomes wait for this call.
    is_by_name: bool = False  # A call finds the record by key and place alone.
    is_saved: bool = False  # The snapshot replaces the record.
    is_carried: bool = False  # The call has begun before the snapshot, and was open at the `save`.
    is_claimed: bool = False  # A call of this run has the record.
    is_skipped: bool = False  # A stall has stopped waiting for the call.
    is_after_void: bool = False  # The call has followed an error whose call runs again.
    was_voided: bool = False  # The call has failed, and has run again or will.
    voided_at: int = 0  # The first position after its latest void.
    voided_drop: Dropped | None = None  # The cancellation that its latest void has taken back.
    voided_end: Ended | None = None  # The outcome that it had at its latest void.
    is_retired: bool = False  # Only an equal call can claim the record, and it blocks no other.
    is_superseded: bool = False  # An equal record replaces this one, so no call can claim it.
    # The calls that were made in the handler of this call's error.
    handlers: list[Record] = field(default_factory=list)
    cause: int = 0  # The cause in `began`, or 0 if the snapshot replaces that outcome.
    phase: int = 0  # See lockstep.py.
    attempt: int = 0  # The attempt that has stored the call.

    @property
    def input(self) -> str:
        """The key without its count. The key of a result names its subtask, and has no count."""
        return self.began.key if self.began.kind == RESULT else self.began.key.partition(".")[0]

    @property
    def is_keyed(self) -> bool:
        """Whether the key is explicit. Any other key ends with a count."""
        return self.began.key == self.input

    @property
    def captured(self) -> str:
        return self.began.captured or self.began.hint

    @property
    def scope(self) -> int:
        return self.began.cause if self._has_scope_as_cause else self.began.scope

    @property
    def in_sequence(self) -> bool:
        return self.began.main or self.began.ordered or self._has_scope_as_cause

    @property
    def _has_scope_as_cause(self) -> bool:
        """Whether `cause` holds the scope, as in release 0.7. A real cause precedes its call."""
        return self.began.args is None and self.began.cause > self.began.id

    @property
    def has_succeeded(self) -> bool:
        return self.dropped is None and self.ended is not None and not self.ended.error

    @property
    def may_be_failed_fallback(self) -> bool:
        """Whether this step of a sequence has followed a void error, and is void itself."""
        is_step_of_sequence = self.began.kind == STEP and self.in_sequence
        return is_step_of_sequence and self.is_after_void and self.was_voided and self.ended is None


class Journal:
    """The records that the rows of a task describe.

    The snapshot replaces the rows up to the number `floor`. `retried_at` is the number of the last
    row before the latest retry, and `corrected_at` that before the latest corrected input.
    """

    def __init__(
        self, rows: list[Row], floor: int = 0, retried_at: int = 0, corrected_at: int = 0
    ) -> None:
        self.records: dict[int, Record] = {}  # The records by their id, in the order of the calls.
        self.patches: dict[str, Patched] = {}
        self.last = 0  # The highest id or position.
        self.last_saved = 0  # The highest one that the snapshot replaces.
        self.version = ""
        self.repairs = [row for row in rows if row.kind == REPAIR]
        self.unwritten: list[Event] = []  # The events that the next row must repeat.
        self._retried_at = retried_at
        self._corrected_at = corrected_at
        self._open_by_key: dict[tuple[str, str, str, bool], Record] = {}
        self._last_main: Record | None = None
        # The latest void has covered the records up to this id that follow this position.
        self._voided_id = self._voided_position = 0
        rows = [row for row in rows if row.kind != REPAIR]
        for row in rows:
            is_saved = row.number <= floor
            if not row.order and row.kind in _CALL_OF_ROW:
                self._add_unordered(row, is_saved=is_saved)
            for event in row.order:
                self._add(event, row, is_saved=is_saved)
            if is_saved:
                self.last_saved = self.last
        # If a row follows the retry, a run has already repeated these events.
        if rows and rows[-1].number != retried_at:
            self.unwritten.clear()
        for record in self.records.values():
            record.cause = record.began.cause if record.began.cause > self.last_saved else 0

    def restore_errors_before_cleanup(self) -> None:
        """Undo the pending voids before the last `on_abort`, for the replay of a clean-up.

        That replay executes no step, so it would stop at a void one, and miss the compensation.
        """
        records = self.records.values()
        last = next((each for each in reversed(records) if each.began.kind == CLEANUP), None)
        if last is None or not last.is_after_void:
            return
        for record in records:
            is_pending = record.began.kind == STEP and not (record.ended or record.dropped)
            is_in_the_way = record.began.id < last.began.id < record.voided_at
            if is_pending and is_in_the_way and record.voided_end and not record.voided_end.final:
                record.ended = record.voided_end

    def has_result_for_old_input(self, record: Record) -> bool:
        """Whether the call has succeeded before the input of its task was corrected."""
        return (
            record.has_succeeded
            and bool(record.rows)
            and record.rows[-1].number <= self._corrected_at
        )

    def _add_call(self, began: Began, row: Row, *, is_saved: bool) -> None:
        """Create the record of a call, or update it: a snapshot repeats the calls that are open."""
        if began.id not in self.records:
            record = self.records[began.id] = Record(began, attempt=row.attempt)
            self._assign_phase(record)
            if began.handles in self.records:
                self.records[began.handles].handlers.append(record)
            if began.replaces in self.records:
                _retire_replaced(self.records[began.replaces], began)
        record = self.records[began.id]
        record.began, record.is_saved = began, is_saved
        record.is_carried = not is_saved and began.id <= self.last_saved
        record.is_required = not (began.optional or is_saved)
        self.last = max(self.last, began.id)

    def _assign_phase(self, record: Record) -> None:
        """Set the phase of a new record.

        A call of the function itself begins a phase, unless it continues a fan-out.
        """
        began, previous = record.began, self._last_main
        record.phase = previous.phase if previous else 0
        if not began.main:
            return
        continues_fan_out = (
            previous is not None
            and (previous.began.kind, previous.began.name) == (began.kind, began.name)
            and (previous.began.cause == began.cause or began.kind == SUBTASK)
        )
        if not continues_fan_out:
            record.phase = began.id
        self._last_main = record

    def repeats_void_drop(self, record: Record, position: int) -> bool:
        """Return whether a cancellation repeats a void one, after which no run has come further.

        A retry keeps the expiry of a timeout, which then cancels the same calls again.
        """
        voided = record.voided_drop
        return voided is not None and voided.after == position and self.last < record.voided_at

    def _add(self, event: Event, row: Row, *, is_saved: bool) -> None:
        """Apply one event of this row."""
        match event:
            case Began():
                self._add_call(event, row, is_saved=is_saved)
            case Patched():
                self.patches[event.name] = event
            case Marked():
                self.last, self.version = max(self.last, event.last), event.version
            case _ if event.id not in self.records:  # A snapshot has freed the call.
                pass
            case Wrote():
                self.records[event.id].rows.append(row)
            case Ended():
                self.records[event.id].ended = event
                self.last = max(self.last, event.at)
            case Dropped():
                self.records[event.id].dropped = event
            case Voided(final=False):
                self._void(self.records[event.id])
            case Voided() if row.number == self._retried_at:
                # Only the latest retry is known, so the next row makes this void permanent.
                self._void(self.records[event.id])
                self.unwritten.append(Voided(event.id))

    def _void(self, record: Record) -> None:
        """Discard the error or the cancellation of a record, so that its call runs again.

        Later calls may have depended on the error, for example because it released a semaphore.
        They may not come again, so no outcome waits for them.
        """
        if record.dropped is not None:
            position = record.dropped.after
        elif record.ended is not None:
            position = record.ended.at
        else:
            position = self.last + 1
        # A fan-out can void thousands of errors at once, so no record is visited twice.
        covered_id = self._voided_id if position >= self._voided_position else 0
        for later in reversed(self.records.values()):
            if later is record or later.began.id <= covered_id:
                break
            if later.began.after >= position:
                later.is_required, later.is_after_void = False, True
        self._voided_id, self._voided_position = next(reversed(self.records)), position
        record.was_voided, record.voided_at = True, self.last + 1
        record.voided_end = record.ended
        record.voided_drop, record.dropped = record.dropped, None
        if record.ended is not None and record.ended.error:
            record.ended = None

    def _add_unordered(self, row: Row, *, is_saved: bool) -> None:
        """Add a row of format 1. Its number serves as id and as position."""
        kind = _CALL_OF_ROW[row.kind]
        identity = kind, row.name, row.key, is_saved
        record = self._open_by_key.get(identity)
        if record is None:
            began = Began(
                id=row.number,
                kind=kind,
                name=row.name,
                key=row.key,
                place=row.place,
                after=row.number - 1,
            )
            record = Record(began, is_by_name=True, is_saved=is_saved)
            self.records[row.number] = self._open_by_key[identity] = record
        record.rows.append(row)
        self.last = max(self.last, row.number)
        is_error = row.ref == LAST_TRY if row.kind == FAILURE else bool(row.error)
        is_success = not is_error and row.kind not in (FAILURE, WAIT, SLEEP)
        is_valid_error = is_error and row.number > self._retried_at  # A retry voids earlier ones.
        if is_success or is_valid_error:
            record.ended = Ended(record.began.id, row.number, error=is_error, final=is_error)
            del self._open_by_key[identity]


def _retire_replaced(record: Record, new: Began) -> None:
    """Retire a record in whose place an operator has let a call run. No outcome waits for it."""
    old = record.began
    record.is_retired, record.is_required = True, False
    is_equal = (old.name, old.cause, record.input) == (new.name, new.cause, new.key.split(".")[0])
    record.is_superseded = is_equal and record.captured == (new.captured or new.hint)
