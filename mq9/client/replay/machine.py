"""The state machine of one run. It has no I/O and no clock.

The client reports what the function does (`call`, `drop`) and what the work of a call yields
(`end`, `stored`). In return, it asks which calls may begin their work (`to_execute`), and which
call gets its outcome next (`to_deliver`). What a later run must know leaves as events
(`take_events`).

One counter numbers both calls and outcomes: a call gets its *id* from it, and an outcome its
*position*. Each record notes in `after` the highest position that the function had received when it
made the call. Three invariants make a replay take the path of the first run:

    1. Outcomes are delivered in the order of their positions, and only when they are stored. So the
       function never acts on an outcome that a crash could lose.
    2. An outcome waits for the recorded calls and cancellations that preceded it.
    3. No work begins until the journal is used up.

If an expected call does not come, the client reports a *stall*. Only then does the machine use the
less certain rules of matching.py, or *skip* the record, which means that it stops waiting for that
call. The client owns the timer. It stalls after `patience_ms`, or earlier if it sees that no branch
can make the call.

In the rule "by position", the word has another meaning: the rank of a call among those with its
name. A `place` is a stored count of such calls, by which journals of format 1 are matched.

Each method can raise Mismatch, which pauses the task. sdk/conformance/vectors/replay.json has the
scenarios that all clients share.
"""

import heapq
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from mq9.client.replay.calls import (
    ADDED,
    AMBIGUOUS,
    CANCELED,
    CHANGED,
    MISSING,
    PATCH,
    TAKEN,
    Call,
    Mismatch,
    differing_arguments,
    record_of,
)
from mq9.client.replay.index import Key
from mq9.client.replay.journal import (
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
from mq9.client.replay.matching import Matcher, Pair, Stall
from mq9.client.replay.notices import (
    Notice,
    is_long_idle,
    kept_agent_notice,
    kept_error_notice,
    reaction_notice,
)
from mq9.client.replay.repairs import Decisions, token_for
from mq9.client.replay.retries import (
    canceled_siblings,
    deferred_failures,
    has_error,
    is_backoff,
    unhandled_failures,
)
from mq9.protocol.repairs import ACCEPT, RUN

__all__ = ["Replay", "record_of"]

# Code outside steps that was quick in the first run gets this long to make the expected call.
FIRST_STALL_MS: Final = 1000
NEXT_STALL_MS: Final = 20  # After a stall, the order is lost, so long waits gain nothing.


class Replay:
    """One run against one journal. With `is_strict`, each warning is raised.

    A call is *held* until it has a record. It takes an equal record at once, the record at its
    position when the function has settled, and any other record only at a stall. If no record can
    be its own, it *passes the gate* and gets a new one. A call is *open* until the function has
    received its outcome, or has canceled it.
    """

    def __init__(self, journal: Journal, *, is_strict: bool = False, version: str = "") -> None:
        self.journal = journal
        self.matcher = Matcher(journal)
        self.warnings: list[Mismatch] = []  # The client takes and reports them.
        self.position = 0  # The highest position that the function has received.
        self.open: dict[Call, None] = {}
        # The held calls whose position is not tried yet. The client can still mark them `shuffled`.
        self.unplaced: dict[Call, None] = {}
        self._is_strict = is_strict
        self._version = version
        self._decisions = Decisions(journal.repairs)
        self._events = list(journal.unwritten)  # The events for the next row.
        if version != journal.version:
            self._events.append(Marked(journal.last, version))
        self._last = journal.last  # The counter of ids and positions.
        self._held: dict[Call, None] = {}
        self._call_count = 0
        # The calls that were canceled while held, in a heap by number for each `_topic_of`.
        self._canceled: defaultdict[Key, list[tuple[int, Call]]] = defaultdict(list)
        # The finished records whose equal calls were canceled while they were held.
        self._withheld: list[Record] = []
        self._unstarted: dict[Call, None] = {}  # These have a record, and their work is due.
        self._outcomes: list[tuple[int, Call]] = []  # The undelivered ones, a heap by position.
        self._unstored: set[Call] = set()
        self._has_stalled = False
        self._patches: dict[str, bool] = {}
        self.calls: list[Call] = []  # All calls since the last snapshot, in their order.
        self._delivered: set[Call] = set()
        # The failed and the canceled calls, each with the number of calls before its failure.
        self._failures: dict[Call, int] = {}
        records = journal.records.values()
        # The records whose calls the function must still make, in the order in which they are due.
        required = (each for each in records if each.is_required)
        self._expected = deque(sorted(required, key=lambda each: each.began.after))
        # The calls that the first run has canceled, and that this run must still cancel.
        self._undropped: dict[Call, Dropped] = {}
        # The first run has certainly received the outcomes up to this position.
        self._last_after = max((each.began.after for each in records), default=0)
        # The lowest id of a record in whose place an operator has let a call run.
        replaced_ids = filter(None, (each.began.replaces for each in records))
        self._first_replaced_id = min(replaced_ids, default=journal.last + 1)

    # --- From the function ------------------------------------------------------------------------

    def call(self, call: Call) -> None:
        """Register a new call of the function, and give it its equal record, if there is one."""
        call.number = self._call_count = self._call_count + 1
        self.matcher.on_call(call)
        self.open[call] = self._held[call] = None
        self.calls.append(call)
        if (record := self.matcher.equal(call)) is not None:
            self._take_equal(call, record)
            return

        self._check_not_taken(self.matcher.usurper(call))
        if self._take_displaced(call):
            return
        if self.matcher.index.unclaimed_count:
            self.unplaced[call] = None
        # Neither order nor arguments tell such twins apart, so a replay of this run would pause.
        is_ambiguous = call.twin and call.timed and not call.args
        if is_ambiguous and not self.journal.records:
            self._warn(Mismatch(AMBIGUOUS, None, call))

    def on_timing(self) -> None:
        """End lockstep, because a thread, I/O or a timer has woken one of several branches."""
        self.matcher.lockstep.leave()

    def drop(self, call: Call, late_ms: int = 0) -> None:
        """Record that the function has canceled an open call.

        `late_ms` is the age of the run if no outcome has caused the cancellation, and otherwise 0.
        """
        del self.open[call]
        self._held.pop(call, None)
        self.unplaced.pop(call, None)
        self._unstarted.pop(call, None)
        self._undropped.pop(call, None)
        if (record := call.record) is None:
            equal = self.matcher.index.identical(call)
            if equal is not None and equal.ended and not equal.dropped:
                self._withheld.append(equal)
            if not call.keyed:
                heapq.heappush(self._canceled[_topic_of(call)], (call.number, call))
            return
        self._failures[call] = len(self.calls)
        if record.dropped is None:
            was_received = record.ended is not None and record.ended.at <= self._last_after
            recurs = self.journal.repeats_void_drop(record, self.position)
            if record.is_required and was_received and not recurs:
                raise Mismatch(CANCELED, record, call)
            record.dropped = Dropped(record.began.id, self.position, late_ms)
            self._events.append(record.dropped)

    def patched(self, name: str) -> bool:
        """Return False if the task has passed this point without the marker, and else True."""
        if name not in self._patches:
            is_recorded = name in self.journal.patches
            self._patches[name] = is_recorded or not self.is_behind()
            if self._patches[name] and not is_recorded:
                self._events.append(Patched(name, self.position))
        return self._patches[name]

    def is_behind(self) -> bool:
        """Return whether an earlier run has come further than this one."""
        if self.position > self.journal.last:
            return False
        for record in reversed(self.journal.records.values()):
            if record.is_claimed or record.began.after < self.position:
                continue
            is_skipped = record.is_saved and self.matcher.has_read_snapshot
            if not is_skipped:
                return True
        return False

    def ignore_order(self) -> None:
        """Stop expecting calls, because a framework continues from a checkpoint of its own."""
        self.matcher.index.ignore_order()

    # --- From the work of a call ------------------------------------------------------------------

    def wrote(self, call: Call) -> None:
        """Record that the next row belongs to this call."""
        self._events.append(Wrote(record_of(call).began.id))

    def end(self, call: Call, *, error: bool = False, final: bool = False) -> None:
        """Give a call its outcome. Neither it nor a later one is delivered before `stored`."""
        record = record_of(call)
        self._last += 1
        record.ended = Ended(record.began.id, self._last, error=error, final=final)
        self._events.append(record.ended)
        self._unstored.add(call)
        heapq.heappush(self._outcomes, (self._last, call))
        if not error:
            self.matcher.on_succeeded(record)

    def stored(self, call: Call) -> None:
        """Allow the delivery of this call's outcome, because the broker has it."""
        self._unstored.discard(call)

    @property
    def has_events(self) -> bool:
        return bool(self._events)

    def take_events(self) -> list[Event]:
        """Return the field `order` of the next row. Rows must be stored in the order of calling."""
        events, self._events = self._events, []
        return events

    # --- Decisions --------------------------------------------------------------------------------

    def to_execute(self) -> list[Call]:
        """Return the calls whose work begins now. None begins before the journal is used up."""
        if not (self._held or self._unstarted):
            return []
        next_outcome = self._next_outcome()
        is_replaying = next_outcome is not None and next_outcome <= self.journal.last
        if is_replaying or self.missing() is not None or self._undropped:
            return []
        for call in list(self._held):
            awaits_position = call in self.unplaced and self.matcher.index.has_name(call)
            if not awaits_position and self.matcher.is_new(call):
                self._begin(call)
        calls, self._unstarted = list(self._unstarted), {}
        return calls

    def to_deliver(self) -> Call | None:
        """Return the call that gets its outcome now, if any.

        The function must have reacted to the previous outcome.
        """
        if self.unplaced:
            self._take_positions()
        position = self._next_outcome()
        if position is None or self._is_blocked(position):
            return None
        _, call = self._outcomes[0]
        if call in self._unstored:
            return None
        heapq.heappop(self._outcomes)
        self.position = max(self.position, position)
        del self.open[call]
        self._delivered.add(call)
        self.matcher.on_delivered(call, position)
        if has_error(call):
            self._failures[call] = len(self.calls)
        return call

    def patience_ms(self) -> int | None:
        """Return the silence after which the client calls `stall`, or None if nothing is stuck.

        This applies when there is nothing to execute or deliver. The client can stall earlier if
        all branches are visibly blocked, and later while one of them still works.
        """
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
        """Return how long the first run needed for the calls and cancellations that are due."""
        times_ms = [
            each.late_ms for each in self._undropped.values() if each.after <= self.position
        ]
        for record in self._expected:
            if record.began.after > self.position:
                break
            if record.is_required and not record.is_claimed:
                times_ms.append(record.began.late_ms)
        return max(times_ms, default=0)

    def stall(self, *, queued: bool = False) -> None:
        """Take the least doubtful way forward, or pause, because the expected call does not come.

        `queued` says that a branch waits for a semaphore, a lock or a thread, or that the client
        cannot tell.
        """
        self._has_stalled = True
        self.matcher.lockstep.has_limiter |= queued
        self.unplaced.clear()
        for name, patch in self.journal.patches.items():
            if name not in self._patches and patch.after == self.position:
                raise Mismatch(PATCH, self.missing(), next(iter(self._held), None), name)

        position = self._next_outcome()
        if self._take_at_stall(position, queued=queued):
            return
        has_skipped = self._skip_expected(position or self._last + 1, queued=queued)
        # The skip can have made a record a blocker, about which an operator has decided.
        if position is None and not self._obey_decisions(queued=queued):
            self._pass_gate(queued=queued)
        if self._undropped and not has_skipped:
            raise Mismatch(CANCELED, next(iter(self._undropped)).record)

    def missing(self) -> Record | None:
        """Return the record of the first call that the function must still make, if any.

        That call is *due* only once the function has received the position in its `after`.
        """
        while self._expected:
            record = self._expected[0]
            if record.is_required and not record.is_claimed:
                return record
            self._expected.popleft()
        return None

    def _next_outcome(self) -> int | None:
        """Return the lowest position among the outcomes of open calls, if any has one."""
        while self._outcomes:
            position, call = self._outcomes[0]
            if call in self.open:
                return position
            heapq.heappop(self._outcomes)
        return None

    def _is_blocked(self, position: int) -> bool:
        """Return whether a call or a cancellation that preceded this outcome is still missing."""
        if position <= self.journal.last_saved:
            return False
        missing = self.missing()
        if missing is not None and missing.began.after < position:
            return True
        for dropped in self._undropped.values():  # noqa: SIM110  # A generator costs each outcome.
            if dropped.after < position:
                return True
        return False

    # --- Matching ---------------------------------------------------------------------------------

    def _take_positions(self) -> None:
        """Give the unplaced calls the records at their places or positions, where that is safe."""
        calls, self.unplaced = list(self.unplaced), {}
        for call in calls:
            if call.main and (record := self.matcher.index.at_place(call)) is not None:
                self._take(call, record)
        held = (each for each in calls if each in self._held)
        self._take_pairs(self.matcher.by_position(held, self.position))

    def _take_at_stall(self, position: int | None, *, queued: bool) -> bool:
        """Give records to held calls, by the first rule that finds any. Return whether one has."""
        matcher, stall = self.matcher, Stall.QUEUED if queued else Stall.FREE
        has_taken = (
            self._take_each(matcher.equal_with_cause)
            or self._take_each(matcher.index.at_place)
            or self._take_pairs(matcher.by_position(self._held, self.position, stall))
            or self._obey_decisions(queued=queued)
        )
        if has_taken:
            return True

        # Out of lockstep, the other branches first get their outcomes, and claim their own records.
        if position is not None and self._is_blocked(position) and matcher.lockstep.is_timed:
            return False
        contested = matcher.contested(self._held)
        in_order = matcher.claimed_in_order(self._held)
        waits = matcher.newest_waits(self.open)
        return self._take_each(
            lambda call: matcher.equal_elsewhere(
                call, in_order, waits, queued=queued, is_contested=call in contested
            )
        )

    def _take_each(self, find: Callable[[Call], Record | None]) -> bool:
        """Give each held call the record that `find` returns. Return whether any has got one."""
        found = ((call, find(call)) for call in list(self._held))
        return self._take_pairs((call, record) for call, record in found if record is not None)

    def _take_pairs(self, pairs: Iterable[Pair]) -> bool:
        """Give the calls their records, unless claimed. Return whether any call has got one."""
        count = len(self._held)
        for call, record in pairs:
            if not record.is_claimed:
                self._take(call, record)
        return len(self._held) < count

    def _take_equal(self, call: Call, record: Record) -> None:
        """Give a call its equal record, unless an operator has decided that this twin runs."""
        is_twin_to_run = (
            bool(call.unseen) and not call.keyed and self._decisions.find(call, record) == RUN
        )
        if is_twin_to_run:
            self._run_instead(call, record)
        else:
            self._claim(call, record)

    def _take(self, call: Call, record: Record) -> None:
        """Give a call a record that differs from it, and warn if their arguments differ."""
        decision = self._decisions.find(call, record)
        if decision == RUN:
            self._run_instead(call, record)
            return
        has_other_input = record.input != call.input and not (call.keyed and record.is_keyed)
        if has_other_input and decision != ACCEPT and differing_arguments(call, record):
            self._warn(Mismatch(CHANGED, record, call, token=token_for(call, record)))
        self._claim(call, record)

    def _take_displaced(self, call: Call) -> bool:
        """Pause for a call that can own a displaced record. Return whether it has got that record.

        `run` has said that another call does not own the record, and not that nobody does. A call
        is checked again before it begins, because a sibling can displace its record meanwhile.
        """
        self._check_not_taken(self.matcher.worse_borrower(call))
        record = self.matcher.retired_for_another(call)
        if record is None:
            return False
        decision = self._decisions.find(call, record)
        if not decision:
            raise self.matcher.mismatch(call, record)
        if decision == ACCEPT:
            self._claim(call, record)
        return decision == ACCEPT

    def _check_not_taken(self, usurper: Call | None) -> None:
        """Pause for a call that has a foreign record, unless an operator has accepted that."""
        if usurper is None:
            return
        record = record_of(usurper)
        if self._decisions.find(usurper, record) != ACCEPT:
            raise Mismatch(TAKEN, record, usurper, token=token_for(usurper, record))

    def _obey_decisions(self, *, queued: bool) -> bool:
        """Apply the decisions of operators to the blocked calls. Return whether any applied."""
        if not self._decisions:
            return False
        count = len(self._held)
        for call in list(self._held):
            if (record := self.matcher.blocker(call)) is None:
                continue
            is_certain = self._is_only_claimant(call, record, queued=queued)
            decision = self._decisions.find(call, record, is_certain=is_certain)
            if decision == ACCEPT:
                self._claim(call, record)
            elif decision == RUN:
                self._run_instead(call, record)
        return len(self._held) < count

    def _is_only_claimant(self, call: Call, record: Record, *, queued: bool) -> bool:
        """Whether nothing suggests that the blocker of a call belongs to a queued branch."""
        is_singled_out = record in self.matcher.index.peers(call).singled_out(call)
        return call.in_sequence or is_singled_out or not queued

    def _skip_expected(self, position: int, *, queued: bool) -> bool:
        """Stop waiting for the calls before this position, and return whether there were any.

        Their records stay available, in case the calls come later.
        """
        first = self.missing()
        if first is None or first.began.after >= position:
            return False
        self._check_withheld()
        blocked = self._blocked()
        overtakes = any(self._would_overtake(*each, position, queued=queued) for each in blocked)
        if blocked and (self._is_strict or overtakes):
            raise self.matcher.mismatch(*blocked[0])  # An operator can decide this mismatch.
        # A call that has run in place of a record cannot give its outcome in the recorded order.
        if first.began.after < self._first_replaced_id:
            actual = next(iter(self._held or self.open), None)
            self._warn(Mismatch(ADDED if self._held else MISSING, first, actual))
        self.matcher.lockstep.on_diverged()
        self.matcher.has_abandoned_records |= not queued
        if queued and not first.began.main:
            self.matcher.lockstep.leave()
        while (record := self.missing()) is not None and record.began.after < position:
            self._check_not_taken(self.matcher.misplaced_twin(record))
            record.is_required, record.is_skipped = False, True
        return True

    def _check_withheld(self) -> None:
        """Pause if the function goes on without an outcome that this replay has withheld.

        The wait for a twin has let a timeout win, whose fallback would follow a finished step.
        The cancellation alone is no reason to pause: an error of a sibling causes one too.
        """
        for record in self._withheld:
            if record.is_required and not record.is_claimed:
                raise Mismatch(CANCELED, record)

    def _would_overtake(self, call: Call, record: Record, position: int, *, queued: bool) -> bool:
        """Whether a skip would pass over the outcome of this call, which a release has changed.

        Later outcomes would then win the races that this call has won in the first run. The record
        of a renamed step could also go to a later call that still has the old name.
        """
        if record.ended is None or record.is_after_void or record.began.after >= position:
            return False
        is_only_claimant = self._is_only_claimant(call, record, queued=queued)
        if record.began.name != call.name:
            # Out of lockstep, a semaphore can have admitted another item with a name of its own.
            return is_only_claimant or self.matcher.lockstep.holds_for(call, record)
        return is_only_claimant and bool(differing_arguments(call, record))

    def _blocked(self) -> list[Pair]:
        """Return the held calls that an unclaimed record blocks, each with that record."""
        blockers = ((call, self.matcher.blocker(call)) for call in self._held)
        return [(call, record) for call, record in blockers if record is not None]

    def _pass_gate(self, *, queued: bool) -> None:
        """Begin the new calls, or pause, when no outcome is left to deliver.

        The owner of a blocking record may wait for a step that holds a semaphore, or runs again.
        Then the other calls go first, and the task pauses only if that does not help.
        """
        blocked = self._blocked()
        if not blocked:
            self._begin_unblocked(blocked)
            return
        call, record = blocked[0]
        owner_may_wait = queued or record.is_after_void
        if owner_may_wait:
            self._begin_unblocked(blocked)
            if self._unstarted or any(map(_is_running_step, self.open)):
                return
        raise self.matcher.mismatch(call, record)

    def _begin_unblocked(self, blocked: Iterable[Pair]) -> None:
        """Begin all held calls except the blocked ones."""
        blocked_calls = {call for call, _ in blocked}
        for call in list(self._held):
            if call not in blocked_calls:
                self._begin(call)

    def _claim(self, call: Call, record: Record) -> None:
        """Give a call a record, and expect its cancellation, its outcome or else its work."""
        self.matcher.on_claimed(call, record)
        self._release(call, record)
        if record.dropped is not None and not (record.is_by_name or record.began.optional):
            self._undropped[call] = record.dropped
        elif record.ended is not None:
            heapq.heappush(self._outcomes, (record.ended.at, call))
        else:
            self._unstarted[call] = None

    def _run_instead(self, call: Call, record: Record) -> None:
        """Let a call run as a new one in place of a record, as an operator has decided."""
        if self._take_displaced(call):
            return
        self.matcher.on_replaced(call, record)
        self._first_replaced_id = min(self._first_replaced_id, record.began.id)
        self._begin(call, replaced=record)

    def _begin(self, call: Call, *, replaced: Record | None = None) -> None:
        """Give a new call a record of its own, so that its work can begin."""
        if replaced is None and self._take_displaced(call):
            return
        self._record_canceled_before(call)
        began = self._announce(call)
        if replaced is not None:
            began.replaces, began.repair = replaced.began.id, token_for(call, replaced)
        self._release(call, Record(began, is_claimed=True))
        self._unstarted[call] = None

    def _record_canceled_before(self, call: Call) -> None:
        """Give records to the earlier calls with this name that were canceled without one.

        A replay makes them again, and they would take the record of this call. Their own records
        are optional, because no stored outcome has depended on them.
        """
        canceled = self._canceled.get(_topic_of(call))
        while canceled and canceled[0][0] < call.number:
            _, earlier = heapq.heappop(canceled)
            if self.matcher.is_new(earlier):
                self._announce(earlier).optional = True

    def _announce(self, call: Call) -> Began:
        """Add the event of a new call to the next row, and return that event."""
        self.matcher.keys.make_unique(call)
        self._last += 1
        handled = call.follows.record if call.handles and call.follows else None
        began = Began(
            id=self._last,
            kind=call.kind,
            name=call.name,
            key=call.key,
            place=call.place,
            after=self.position,
            cause=call.cause,
            shape=call.shape,
            hint="" if call.scope else call.captured,
            late_ms=call.late_ms,
            main=call.main,
            optional=call.optional,
            work=call.work,
            args=call.args,
            captured=call.captured if call.scope else "",
            scope=call.scope,
            ordered=call.ordered,
            timed=call.timed or (self.matcher.lockstep.is_timed and not call.main),
            twin=call.twin,
            child=call.child,
            handles=handled.began.id if handled else 0,
        )
        self._events.append(began)
        return began

    def _release(self, call: Call, record: Record) -> None:
        """Attach a record to a held call, which is then no longer held."""
        call.record = record
        del self._held[call]
        self.unplaced.pop(call, None)

    def _warn(self, mismatch: Mismatch) -> None:
        if self._is_strict:
            raise mismatch
        self.warnings.append(mismatch)

    # --- Snapshots, and the end of the function ---------------------------------------------------

    def mark(self) -> None:
        """Before a snapshot, add to the next row what must outlast the earlier rows."""
        self._events.append(Marked(self._last, self._version))
        self._events += [Patched(name) for name, is_new in self._patches.items() if is_new]

    def saved(self) -> None:
        """Continue like a run that starts from the snapshot. Call this right after `mark`'s row."""
        # After an added step, a function that ignores its snapshot has not passed all recorded
        # calls yet. It can still claim their records.
        ahead = [
            each
            for each in self.journal.records.values()
            if not (each.is_claimed or self.matcher.has_read_snapshot)
        ]
        self.journal = Journal([])
        for record in ahead:
            record.is_saved, record.is_required, record.cause = True, False, 0
            self.journal.records[record.began.id] = record
        self.journal.last_saved = self._last
        self.matcher = Matcher(self.journal)
        self._patches = {name: True for name, is_new in self._patches.items() if is_new}
        for each in (self._expected, self.calls, self._delivered, self._failures, self._canceled):
            each.clear()
        for call in self.open:
            self.calls.append(call)
            if call.record is not None:
                self.matcher.keys.reserve(call.record.began)
                self._events.append(replace(call.record.began, after=0, cause=0, optional=True))

    def complete(self) -> None:
        """Warn if the function has returned without making a recorded call."""
        self._check_withheld()
        if (missing := self.missing() or self._lost_reaction()) is not None:
            self._warn(Mismatch(MISSING, missing))

    def _lost_reaction(self) -> Record | None:
        """Return a finished step that followed an error, and that this run has not reached.

        An example is a refund after a failed call, which has since run again.
        """
        for record in self.journal.records.values():
            if not record.is_after_void or record.is_claimed or record.is_saved:
                continue
            is_finished_step = record.began.kind == STEP and record.ended is not None
            if is_finished_step and not record.began.optional:
                return record
        return None

    def fail(
        self,
        causes: Collection[Call],
        *,
        defers: bool = False,
        unnamed: Collection[Call] = (),
        agents: Collection[Call] = (),
    ) -> list[Call]:
        """Void the errors that have ended this attempt, and return the calls that run again.

        `causes` are the calls whose errors are in the exception chain. `defers` says that the
        function itself has raised `RetryLater`, which names all causes except the `unnamed` ones.
        The errors of `agents` are void in any case. retries.py has the rules.
        """
        if self.missing() is not None:
            return []  # The function has failed before it had replayed the whole journal.

        causes = set(causes)
        received = {each for each in self._delivered if not (defers and is_backoff(each))}
        void = unhandled_failures(self._failures, self.calls, received, causes)
        if defers:
            void += deferred_failures(self._failures, causes, unnamed)
        void += agents
        void += canceled_siblings(self._failures, void)
        void += filter(has_error, self.open)  # The function has not received these.

        again = list(dict.fromkeys(void))
        for record in map(record_of, again):
            is_final = record.dropped is None and record.ended is not None and record.ended.final
            self._events.append(Voided(record.began.id, final=is_final))
        return again

    def retry_notice(
        self, again: Collection[Call], *, defers: bool, attempt: int, agents: Sequence[Call]
    ) -> Notice | None:
        """Return the notice about the result of `fail`, if there is one.

        There is at most one, because its row carries the voids, and an operator's retry finds the
        final ones only in the last row. `agents` have raised the errors of frameworks.
        """
        notice = reaction_notice(self.calls, again)
        if notice is not None or self.missing() is not None:
            return notice
        is_idle = is_long_idle(self.calls, self.journal.last, attempt)
        if is_idle and agents and not again:
            return kept_agent_notice(agents[-1])
        if defers:
            return kept_error_notice(self.calls, set(again), self.journal.last, is_idle=is_idle)
        return None


def _topic_of(call: Call) -> Key:
    """Return what the calls have in common that can take each other's records."""
    return call.kind, call.name, call.scope


def _is_running_step(call: Call) -> bool:
    """Return whether the call is a step whose work goes on, and can end by itself.

    A decision does not count, because it may wait for the very call that is blocked.
    """
    record = call.record
    is_running = record is not None and not (record.ended or record.dropped)
    return is_running and call.kind == STEP and not call.is_decision
