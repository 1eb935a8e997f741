"""The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, and no clock.

Each method can raise Mismatch, which pauses the task. sdk/conformance/vectors/replay.json has the scenarios of all clients.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from mq9.client.replay.journal import (
    SLEEP,
    STEP,
    Began,
    Dropped,
    Ended,
    Event,
    Journal,
    Marked,
    Patched,
    Record,
    Voided,
    Wrote,
)
from mq9.client.replay.matching import (
    ADDED,
    AMBIGUOUS,
    CANCELED,
    CHANGED,
    MISSING,
    PATCH,
    SHUFFLED,
    Call,
    Matcher,
    Mismatch,
)

FIRST_STALL_MS: Final = 1000  # for code outside steps that was quick in the first run
NEXT_STALL_MS: Final = 20  # the order is lost already


class Replay:
    """With `is_strict`, each warning is raised."""

    def __init__(self, journal: Journal, *, is_strict: bool = False, version: str = "") -> None:
        self.journal = journal
        self.matcher = Matcher(journal)
        self.warnings: list[Mismatch] = []  # the client takes them
        self.position = 0  # the highest one that the function has received
        self.open: dict[Call, None] = {}  # neither delivered nor dropped
        # code outside steps can have given a race another winner; the client sets it
        self.may_have_raced = False
        self._is_strict = is_strict
        self._version = version
        self._events = journal.unwritten + (
            [Marked(journal.last, version)] if version != journal.version else []
        )
        self._last = journal.last
        self._held: dict[Call, None] = {}  # without a record
        self._unstarted: dict[Call, None] = {}  # with a record, but without an outcome
        self._outcomes: list[tuple[int, Call]] = []  # a heap, by position
        self._unstored: set[Call] = set()
        self._has_stalled = False
        self._blind: dict[tuple[str | int, ...], Call] = {}
        self._patches: dict[str, bool] = {}
        self._calls: list[Call] = []  # all, in their order
        self._delivered: set[Call] = set()
        # errors and cancellations, each with the number of calls before it
        self._errors: dict[Call, int] = {}
        records = journal.records.values()
        self._expected = deque(
            sorted(
                (each for each in records if each.is_required), key=lambda each: each.began.after
            )
        )
        self._undropped: dict[Call, Dropped] = {}  # the first run has canceled them
        self._last_after = max((each.began.after for each in records), default=0)

    # --- From the function ------------------------------------------------------------------------------------

    def call(self, call: Call) -> None:
        """The function makes a call."""
        self.matcher.count(call)
        self.open[call] = self._held[call] = None
        self._calls.append(call)
        if (record := self.matcher.exact(call)) is not None:
            self._claim(call, record)
        if call.blind and call.kind != SLEEP:
            twin = self._blind.setdefault(self.matcher.identity(call), call)
            if twin is not call and call.late_ms and not call.main:
                self._on_twins(twin, call)

    def _on_twins(self, first: Call, second: Call) -> None:
        record = first.record
        if record is not None and record.began.id <= self.journal.last and not record.is_by_name:
            raise Mismatch(AMBIGUOUS, record, second)
        self._warn(Mismatch(AMBIGUOUS, None, second))

    def drop(self, call: Call, late_ms: int = 0) -> None:
        """The function cancels an open call. `late_ms` is not 0 if no outcome has caused this: the age of the run."""
        del self.open[call]
        self._held.pop(call, None)
        self._unstarted.pop(call, None)
        self._undropped.pop(call, None)
        if (record := call.record) is None:
            return
        self._errors[call] = len(self._calls)
        if record.dropped is None:
            if (
                record.is_required
                and record.ended is not None
                and record.ended.at <= self._last_after
            ):
                raise Mismatch(CANCELED, record, call)
            record.dropped = Dropped(record.began.id, self.position, late_ms)
            self._events.append(record.dropped)

    def patched(self, name: str) -> bool:
        """False if the task has passed this point without the marker."""
        if name not in self._patches:
            self._patches[name] = name in self.journal.patches or not self.is_behind()
            if self._patches[name] and name not in self.journal.patches:
                self._events.append(Patched(name, self.position))
        return self._patches[name]

    def is_behind(self) -> bool:
        """Whether an earlier run has come further."""
        if self.position > self.journal.last:
            return False
        ahead = (
            each
            for each in reversed(self.journal.records.values())
            if each.began.after >= self.position
        )
        return any(
            not each.is_claimed and not (each.is_saved and self.matcher.has_read_snapshot)
            for each in ahead
        )

    def ignore_order(self) -> None:
        """A framework continues from its own checkpoint, and skips calls."""
        for record in self.journal.records.values():
            record.is_required = False
            if not (record.is_claimed or record.is_saved):
                self.matcher.find_by_name(record)

    # --- From the work of a call ------------------------------------------------------------------------------

    def wrote(self, call: Call) -> None:
        """The next row belongs to this call."""
        self._events.append(Wrote(record_of(call).began.id))

    def end(self, call: Call, *, error: bool = False, final: bool = False) -> None:
        """A call has its outcome. This one and all later ones wait for `stored`."""
        record = record_of(call)
        self._last += 1
        record.ended = Ended(record.began.id, self._last, error=error, final=final)
        self._events.append(record.ended)
        self._unstored.add(call)
        heapq.heappush(self._outcomes, (self._last, call))

    def stored(self, call: Call) -> None:
        self._unstored.discard(call)

    @property
    def has_events(self) -> bool:
        return bool(self._events)

    def take_events(self) -> list[Event]:
        """The field `order` of the next row. The client stores rows in the order of these calls."""
        events, self._events = self._events, []
        return events

    # --- Decisions --------------------------------------------------------------------------------------------

    def to_execute(self) -> list[Call]:
        """The calls whose work begins now. Nothing begins before the journal is used up."""
        if not (self._held or self._unstarted):
            return []
        next_outcome = self._next_outcome()
        is_replaying = next_outcome is not None and next_outcome <= self.journal.last
        if is_replaying or self.missing() is not None or self._undropped:
            return []
        for call in [each for each in self._held if not self.matcher.has_rivals(each)]:
            self._begin(call)
        calls, self._unstarted = list(self._unstarted), {}
        return calls

    def to_deliver(self) -> Call | None:
        """The call that gets its outcome now. The function must have reacted to the previous one."""
        for call in [each for each in self._held if each.main]:
            if (record := self.matcher.in_sequence(call)) is not None:
                self._claim(call, record)
        position = self._next_outcome()
        if position is None or self._is_blocked(position) or self._outcomes[0][1] in self._unstored:
            return None
        _, call = heapq.heappop(self._outcomes)
        self.position = max(self.position, position)
        del self.open[call]
        self._delivered.add(call)
        if _has_error(call):
            self._errors[call] = len(self._calls)
        return call

    def patience_ms(self) -> int | None:
        """If there is nothing to execute or deliver: the silence after which the client calls `stall`. None: never."""
        is_stuck = (
            self._held
            or self._unstarted
            or self._undropped
            or (self._next_outcome() and self.missing())
        )
        if not is_stuck:
            return None
        return (NEXT_STALL_MS if self._has_stalled else FIRST_STALL_MS) + 2 * self.late_ms()

    def late_ms(self) -> int:
        """How long the first run has needed for the calls and cancellations that are due."""
        times_ms = [
            each.late_ms for each in self._undropped.values() if each.after <= self.position
        ]
        for record in self._expected:
            if record.began.after > self.position:
                break
            if record.is_required and not record.is_claimed:
                times_ms.append(record.began.late_ms)
        return max(times_ms, default=0)

    def stall(self, *, hidden: bool | None = None) -> None:
        """The expected call does not come. `hidden`: whether a branch waits for a lock or a queue; None if that is unknown."""
        self._has_stalled = True
        for name, patch in self.journal.patches.items():
            if name not in self._patches and patch.after == self.position:
                raise Mismatch(PATCH, self.missing(), next(iter(self._held), None), name)
        position = self._next_outcome()
        # Where timing counts, the other branches first get their outcomes, and claim their own records.
        is_others_turn = (
            position is not None and self.journal.is_timed and self._is_blocked(position)
        )
        if not is_others_turn and self._claim_similar(hidden=hidden):
            return
        has_skipped = self._skip_expected(position or self._last + 1)
        if position is None:
            for call in list(self._held):
                self.matcher.on_new(call)
                self._begin(call)
        if self._undropped and not has_skipped:
            raise Mismatch(CANCELED, next(iter(self._undropped)).record)

    def missing(self) -> Record | None:
        """The first call that the function must still make."""
        while self._expected and (
            self._expected[0].is_claimed or not self._expected[0].is_required
        ):
            self._expected.popleft()
        return self._expected[0] if self._expected else None

    def _next_outcome(self) -> int | None:
        while self._outcomes and self._outcomes[0][1] not in self.open:
            heapq.heappop(self._outcomes)
        return self._outcomes[0][0] if self._outcomes else None

    def _is_blocked(self, position: int) -> bool:
        """Whether a call or a cancellation that has preceded this outcome is missing."""
        if position <= self.journal.last_saved:
            return False
        missing = self.missing()
        lacks_call = missing is not None and missing.began.after < position
        return lacks_call or any(each.after < position for each in self._undropped.values())

    def _claim_similar(self, *, hidden: bool | None) -> bool:
        count = len(self._held)
        for call in list(self._held):
            if (record := self.matcher.same_input(call, hidden=hidden)) is not None:
                self._claim(call, record)
        for call in list(self._held) if len(self._held) == count else ():
            if (
                record := self.matcher.similar(call, self._held, self.position, hidden=hidden)
            ) is not None:
                self._claim(call, record)
        return len(self._held) < count

    def _skip_expected(self, position: int) -> bool:
        first = self.missing()
        if first is None or first.began.after >= position:
            return False
        actual = next(iter(self._held or self.open), None)
        self._warn(Mismatch(ADDED if self._held else MISSING, first, actual))
        while (record := self.missing()) is not None and record.began.after < position:
            record.is_required = False
            self.matcher.on_skipped(record)
        return True

    def _claim(self, call: Call, record: Record) -> None:
        if record.input != call.input and not call.keyed:
            may_be_other_item = record.began.shape == call.shape and not record.is_by_name
            if may_be_other_item and (self.may_have_raced or call.shuffled):
                raise Mismatch(SHUFFLED if call.shuffled else CHANGED, record, call)
            self._warn(Mismatch(CHANGED, record, call))
            self.matcher.on_changed(record)
        self.matcher.remove(record)
        del self._held[call]
        call.record, record.is_claimed = record, True
        if record.dropped is not None and not (record.is_by_name or record.began.optional):
            self._undropped[call] = record.dropped
        elif record.ended is not None:
            heapq.heappush(self._outcomes, (record.ended.at, call))
        else:
            self._unstarted[call] = None

    def _begin(self, call: Call) -> None:
        self.matcher.check_new(call)
        self.matcher.make_unique(call)
        self._last += 1
        began = Began(
            id=self._last,
            kind=call.kind,
            name=call.name,
            key=call.key,
            place=call.place,
            after=self.position,
            cause=call.cause,
            shape=call.shape,
            hint=call.hint,
            late_ms=call.late_ms,
            main=call.main,
            optional=call.optional,
            work=call.work,
        )
        call.record = Record(began, is_claimed=True)
        self._events.append(began)
        del self._held[call]
        self._unstarted[call] = None

    def _warn(self, mismatch: Mismatch) -> None:
        if self._is_strict:
            raise mismatch
        self.warnings.append(mismatch)

    # --- Snapshots, and the end of the function ---------------------------------------------------------------

    def mark(self) -> None:
        """Before a snapshot: the next row has what must outlast the earlier ones."""
        self._events.append(Marked(self._last, self._version))
        self._events += [Patched(name) for name, is_new in self._patches.items() if is_new]

    def saved(self) -> None:
        """Directly after that row is made: continue like a run that starts from the snapshot."""
        # After an added step, a function that ignores its snapshot has not passed all recorded calls yet.
        ahead = [
            each
            for each in self.journal.records.values()
            if not (each.is_claimed or self.matcher.has_read_snapshot)
        ]
        self.journal = Journal([])
        for record in ahead:
            record.is_saved, record.is_required = True, False
            self.journal.records[record.began.id] = record
        self.journal.last_saved = self._last
        self.matcher = Matcher(self.journal)
        self._patches = {name: True for name, is_new in self._patches.items() if is_new}
        for each in (self._expected, self._blind, self._calls, self._delivered, self._errors):
            each.clear()
        for call in self.open:
            self._calls.append(call)
            if call.record is not None:
                self.matcher.reserve(call.record)
                self._events.append(replace(call.record.began, after=0, cause=0, optional=True))

    def complete(self) -> None:
        """The function has returned."""
        for record in self.matcher.passed_over:
            if not record.is_claimed and record.ended is not None:
                raise Mismatch(AMBIGUOUS, record)
        if (missing := self.missing() or self._lost_reaction()) is not None:
            self._warn(Mismatch(MISSING, missing))

    def _lost_reaction(self) -> Record | None:
        """A step that only an error has caused, such as a refund, although the failed call has run again."""
        lost = (
            each
            for each in self.journal.records.values()
            if each.is_after_void and not (each.is_claimed or each.is_saved)
        )
        return next(
            (
                each
                for each in lost
                if each.began.kind == STEP and each.ended and not each.began.optional
            ),
            None,
        )

    def fail(self, causes: Collection[Call]) -> list[Call]:
        """The function has raised an exception, which comes from the errors of `causes`. Returns the calls that run again."""
        if self.missing() is not None:
            return []
        again = [
            call
            for call, count in self._errors.items()
            if not self._is_handled(call, count, causes)
        ]
        # An error cancels the other branches of its group. If it runs again, so do they.
        first = min(
            (ended.at for call in again if _has_error(call) and (ended := record_of(call).ended)),
            default=self._last + 1,
        )
        again += [
            call
            for call in self._errors
            if (dropped := record_of(call).dropped) and dropped.after >= first
        ]
        again = list(dict.fromkeys([*again, *filter(_has_error, self.open)]))
        for record in map(record_of, again):
            is_final = record.dropped is None and record.ended is not None and record.ended.final
            self._events.append(Voided(record.began.id, final=is_final))
        return again

    def _is_handled(self, call: Call, calls_before: int, causes: Collection[Call]) -> bool:
        later = (self._calls[index] for index in range(calls_before, len(self._calls)))
        if causes and call not in causes:
            return any(later)
        reactions = (
            each for each in later if each.joins or each.follows is call or call in each.joined
        )
        return any(each in self._delivered or not causes for each in reactions)


def record_of(call: Call) -> Record:
    """Of a call that the machine has released."""
    assert call.record is not None
    return call.record


def _has_error(call: Call) -> bool:
    record = call.record
    return (
        record is not None
        and record.dropped is None
        and record.ended is not None
        and record.ended.error
    )
