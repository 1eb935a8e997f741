"""The four rules that decide which record belongs to a call. No IO.

1. `equal`         a call takes the record with its key, or with its name, arguments and cause
2. `by_position`   a call with other arguments takes the record at its position, if that is certain
3. `blocker`       no call runs as a new one while an unclaimed record could be its own
4. `mismatch`      otherwise the task pauses

A call's *cause* is the last outcome that its branch has received, or its scope if it has one. A
*sequence* is the calls of the function itself, or of the branch that has entered a scope. A call's
position is its rank among the calls with its name in its sequence, or else with its cause.

Together the rules keep one invariant: a record goes only to the call that has made it, and that
call never runs again. docs/design/replay.md#matching has the reasons, and the limits.
"""

import sys
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping
from enum import Enum, auto
from itertools import islice
from typing import Final

from mq9.client.replay.calls import (
    AMBIGUOUS,
    CHANGED,
    RENAMED,
    SHUFFLED,
    Call,
    CallKeys,
    Mismatch,
    differing_arguments,
)
from mq9.client.replay.displaced import DisplacedRecords
from mq9.client.replay.index import Key, RecordIndex, identity_of, recorded_identity
from mq9.client.replay.journal import (
    ANSWER,
    CLEANUP,
    RESULT,
    SIGNAL,
    SLEEP,
    STEP,
    SUBTASK,
    Journal,
    Record,
)
from mq9.client.replay.lockstep import Lockstep
from mq9.client.replay.peers import Peers
from mq9.client.replay.repairs import token_for
from mq9.client.replay.retries import SuccessfulRetries

__all__ = ["Call", "Matcher", "Mismatch", "Pair", "Stall"]

Pair = tuple[Call, Record]

_WAITS: Final = (SLEEP, SIGNAL, ANSWER, RESULT)
_THIS_ATTEMPT: Final = sys.maxsize  # It is later than the attempt of each record.


class Stall(Enum):
    """The kind of a stall: the function can make no further call without a further outcome."""

    FREE = auto()  # No branch is queued.
    QUEUED = auto()  # A branch waits for a semaphore, a lock or a thread.


class Matcher:
    """Applies the rules to the calls of one run. Only the `on_` methods change its answers."""

    def __init__(self, journal: Journal) -> None:
        self.index = RecordIndex(journal)
        self.lockstep = Lockstep(journal)
        self.keys = CallKeys()
        # The replay has skipped records although no branch was queued, so the code has changed.
        self.has_abandoned_records = False
        self._journal = journal
        # The highest claimed id for each kind, name and scope.
        self._highest_claimed: dict[Key, int] = {}
        # The kinds and names of which a call has had the recorded arguments.
        self._stable_names: set[Key] = set()
        # The arguments in which a call has differed from its record, with its kind and name.
        self._varying_arguments: set[Key] = set()
        # The next three collections use `_twin_key`.
        self._first_equal: dict[Key, Call] = {}  # The first call that could have twins.
        self._twins: set[Key] = set()  # The keys that have twins.
        self._timed: set[Key] = set()  # The keys with a call or record out of lockstep.
        # For each scope, its latest twin, and the highest position that its calls have received.
        self._scope_twins: dict[int, Call] = {}
        self._scope_positions: dict[int, int] = {}
        # The calls that have taken a record that is not equal, by the identity of that record.
        self._borrowers: dict[Key, Call] = {}
        self._displaced = DisplacedRecords()
        self._retries = SuccessfulRetries(journal)
        # The causes whose branches have matched by position.
        self._settled_forks: set[int] = set()
        # How many results each kind, name and scope has from before a corrected input.
        self._old_input_counts: Counter[Key] = Counter()
        self._last_phase = 0
        for record in journal.records.values():
            self._last_phase = record.phase
            if not record.is_saved:
                self.keys.reserve(record.began)
            if record.began.timed:
                self._timed.add(_recorded_twin_key(record))
            if record.began.twin:
                self._twins.add(_recorded_twin_key(record))
            if record.has_succeeded:
                self.on_succeeded(record)
            if journal.has_result_for_old_input(record):
                self._old_input_counts[record.began.kind, record.began.name, record.scope] += 1

    # --- Rule 1: equal ----------------------------------------------------------------------------

    def equal(self, call: Call) -> Record | None:
        """Return the record with the key of a call, or with its name, arguments and cause."""
        index = self.index
        if not index.unclaimed_count:
            return None
        by_key = (
            index.saved(call)
            or index.with_key(call.kind, call.name, call.key)
            or index.with_key(call.kind, call.name, f"{call.input}.0")  # A question of release 0.6.
        )
        if by_key is not None:
            return by_key
        record = index.identical(call)
        if record is None and call.in_sequence:
            record = index.identical_in_sequence(call)
        if record is None or index.has_older_form(call, record) or self._may_be_of_branch(call):
            return None
        if call.in_sequence:
            return record
        must_wait = self._is_ambiguous(call, record) or self._may_get_twin(call, record)
        return None if must_wait else record

    def _may_be_of_branch(self, call: Call) -> bool:
        """Whether a call of the function, without arguments, also fits an older record of a branch.

        In some clients, a branch that is alone counts as the function itself. So if a release has
        changed the cause of the call, the record of the branch and a later one fit equally well.
        """
        if call.args or not call.main or self.index.identical(call) is not None:
            return False
        own = self.index.identical_in_sequence(call)
        if own is None:
            return False
        oldest = next(self.index.with_arguments(call), own)
        return oldest.began.id < own.began.id and not (oldest.in_sequence or oldest.scope)

    def _is_ambiguous(self, call: Call, record: Record) -> bool:
        """Whether the record can belong to a twin of the call.

        *Twins* are equal calls that do different work. Only lockstep tells them apart. It is enough
        that both runs have made all of them before lockstep ended, because later I/O cannot change
        their order. If a further twin comes, `usurper` finds it.
        """
        key = self._twin_key(call)
        if key not in self._twins or self.lockstep.holds_for(call, record):
            return False
        has_timed_twin = key in self._timed or _recorded_twin_key(record) in self._timed
        return has_timed_twin or record.cause != self.index.cause_of(call)

    def _is_delayed_twin(self, call: Call) -> bool:
        """Whether a twin in a scope comes behind a call that a release has added to that scope.

        All calls in a scope have the scope as their cause, so its twins have only their order. If
        each of them waits for its own added call, the ends of those calls decide that order.
        """
        position = self._scope_positions.get(call.scope)
        if position is None or not self._twins or self._twin_key(call) not in self._twins:
            return False
        record = self.index.identical(call)
        return record is not None and record.is_skipped and record.began.after < position

    def _may_get_twin(self, call: Call, record: Record) -> bool:
        """Whether the first run can have ended before a twin of this record was stored.

        The call then waits for the stall. By that time, each branch has made its call.
        """
        is_bare = bool(call.unseen) and not call.args
        is_at_end = record.ended is not None and record.phase == self._last_phase
        return is_bare and call.forked and is_at_end and not self.lockstep.holds_for(call, record)

    def equal_with_cause(self, call: Call) -> Record | None:
        """At a stall, return the equal record that a call has not taken at once.

        The call has waited for a twin, a release has renamed its function, or release 0.7 has
        recorded other captured variables. A sleep is also equal with another duration.
        """
        records = list(islice(self.index.with_input_and_cause(call), 2))
        if not records or self._is_ambiguous(call, records[0]):
            return None
        record = records[0]
        if not self.index.has_function_of(call, record) or self.index.has_older_form(call, record):
            return None
        if record.captured == call.captured:
            return record
        is_old = record.began.args is None and not (call.captured and record.captured)
        can_be_equal = call.kind == SLEEP or is_old
        is_certain = len(records) == 1 or self.lockstep.holds_for(call, record)
        return record if can_be_equal and is_certain and not call.shuffled else None

    def claimed_in_order(self, held: Iterable[Call]) -> set[Record]:
        """Return the records that the order of the held calls can assign, whatever their cause.

        Equal calls start in their recorded order only if one outcome has caused all of them, and
        none is missing. If each branch waits for its own added step, those steps decide the order.
        """
        in_order: set[Record] = set()
        for first, calls in self._claimants(held).items():
            causes = {each.cause for each in calls if not each.scope}
            records = list(islice(self.index.with_arguments(calls[0]), len(calls) + 1))
            lacks_call = len(records) > len(calls) and records[-1].began.after == first.began.after
            if len(causes) <= 1 and not lacks_call:
                in_order.update(records[: len(calls)])
        return in_order

    def contested(self, held: Iterable[Call]) -> set[Call]:
        """Return the held calls that compete with another one for a record, in any scope."""
        groups = self._claimants(held).values()
        return {call for calls in groups if len(calls) > 1 for call in calls}

    def _claimants(self, held: Iterable[Call]) -> dict[Record, list[Call]]:
        """Group the held calls by the first record that has their name and arguments."""
        claimants: defaultdict[Record, list[Call]] = defaultdict(list)
        for call in held:
            if (first := next(self.index.with_arguments(call), None)) is not None:
                claimants[first].append(call)
        return claimants

    def newest_waits(self, open_calls: Iterable[Call]) -> dict[int, int]:
        """For each scope, return the latest attempt that has begun a wait which is still open."""
        attempts: dict[int, int] = {}
        for call in open_calls:
            if call.kind not in _WAITS or (call.record is None and not self.is_new(call)):
                continue
            attempt = _THIS_ATTEMPT
            if call.record is not None and call.record.began.id <= self._journal.last:
                attempt = call.record.attempt
            attempts[call.scope] = max(attempts.get(call.scope, 0), attempt)
        return attempts

    def equal_elsewhere(
        self,
        call: Call,
        in_order: Container[Record],
        waits: Mapping[int, int],
        *,
        queued: bool,
        is_contested: bool,
    ) -> Record | None:
        """At a stall, return the record that differs only in its cause, its scope or its key.

        A release has changed the code around the call, or a pool has given its item to another
        worker. `in_order` is the result of `claimed_in_order`, and `waits` that of `newest_waits`.
        `is_contested` says that another held call competes for the same record.
        """
        records = list(islice(self.index.with_arguments(call), 2))
        if not records or self._may_be_of_branch(call):
            return None
        record = records[0]
        second = records[1] if len(records) > 1 else None
        if self._is_ambiguous(call, record) or self._has_equal_twin(record):
            return None

        shows_its_item = bool(call.args) and call.kind != SLEEP
        may_hide_its_item = bool(call.unseen) and second is not None
        if shows_its_item and not may_hide_its_item:
            return record
        if self._owner_may_be_waiting(call, record, waits):
            return None
        is_own = self._order_shows_owner(
            call, record, second, is_in_order=record in in_order, has_rival=queued or is_contested
        )
        return record if is_own else None

    def _owner_may_be_waiting(self, call: Call, record: Record, waits: Mapping[int, int]) -> bool:
        """Whether a release may have put an open wait before the call that has made this record.

        A stall comes after the running steps, but not after waits, which can take days. Only a
        skip in lockstep shows a release: out of lockstep, unchanged code skips records too.
        """
        has_newer_wait = waits.get(record.scope, 0) > record.attempt
        return (
            has_newer_wait and self.has_abandoned_records and self.lockstep.holds_for(call, record)
        )

    def _order_shows_owner(
        self,
        call: Call,
        record: Record,
        second: Record | None,
        *,
        is_in_order: bool,
        has_rival: bool,
    ) -> bool:
        """Whether no other branch can own the record of a call that has no arguments.

        `second` is the next equal record. `has_rival` says that another branch is queued, or
        contests the record.
        """
        is_in_lockstep = self.lockstep.holds_for(call, record)
        starts_in_order = (
            is_in_order and call.forked and not (call.shuffled or record.is_after_void)
        )
        if starts_in_order and is_in_lockstep:
            return second is None or second.cause == record.cause

        owner_may_be_late = call.main and not (record.in_sequence or is_in_lockstep)
        had_rival = second is not None and _overlap(record, second)
        return not (has_rival or had_rival or owner_may_be_late)

    def _has_equal_twin(self, record: Record) -> bool:
        """Whether a twin of this record has come unchanged, so that the others lost their order."""
        key = _recorded_twin_key(record)
        return key in self._twins and key in self._first_equal

    # --- Rule 2: position -------------------------------------------------------------------------

    def by_position(
        self, calls: Iterable[Call], position: int, stall: Stall | None = None
    ) -> list[Pair]:
        """Pair calls that have no equal record with the records at their positions.

        The calls of a sequence take its records with their name in order. So do the calls that one
        outcome has caused in branches, but only if all of them fit. `position` is the highest one
        that the function has received.
        """
        groups: defaultdict[Key, list[Call]] = defaultdict(list)
        for call in calls:
            if not call.exact:
                groups[self.index.order_key(call)].append(call)
        pairings = [
            (group, list(zip(group, self.index.next_in_order(group[0]), strict=False)))
            for group in groups.values()
        ]
        # In lockstep, the calls that one outcome causes are recorded together, or not at all.
        crowded = {group[0].cause for group, in_order in pairings if len(in_order) < len(group)}

        pairs: list[Pair] = []
        for group, in_order in pairings:
            is_crowded = group[0].cause in crowded
            all_fit = all(self._fits(*each, stall, is_crowded=is_crowded) for each in in_order)
            if in_order and all_fit and not self._may_fit_by_chance(group, in_order, position):
                pairs += in_order
            else:
                pairs += filter(None, map(self._moved, group))
        return pairs

    def _may_fit_by_chance(self, group: list[Call], pairs: list[Pair], position: int) -> bool:
        """Whether the pairs can be wrong although each one fits.

        An argument that varies only sometimes can single out a foreign record.
        """
        return self._rests_on_varying(pairs) or self._may_have_shifted(group, pairs, position)

    def _rests_on_varying(self, pairs: list[Pair]) -> bool:
        """Whether only arguments that differ in other pairs single out the record of a branch."""
        first_call = pairs[0][0]
        if first_call.in_sequence:
            return False
        peers = self.index.peers(first_call)
        varying = {name for pair in pairs for name in differing_arguments(*pair)}
        return any(
            record in peers.singled_out(call) and record not in peers.singled_out(call, varying)
            for call, record in pairs
        )

    def _may_have_shifted(self, group: list[Call], pairs: list[Pair], position: int) -> bool:
        """Whether these calls can stand at the positions of others, which a release has removed.

        If the arguments of a call single out two records, its position chooses between them only
        if no call is missing.
        """
        left_over = next(islice(self.index.next_in_order(group[0]), len(group), None), None)
        if left_over is None or left_over.began.after > position or left_over.is_after_void:
            return False
        peers = self.index.peers(group[0])
        return any(
            other is not record and other in peers.unclaimed
            for call, record in pairs
            for other in peers.singled_out(call)
        )

    def _fits(self, call: Call, record: Record, stall: Stall | None, *, is_crowded: bool) -> bool:
        """Whether a call may take the record at its position.

        `is_crowded` says that the outcome which has caused the call has caused more calls than
        records.
        """
        if call.optional:  # An adapter gives each call its own name.
            return True
        peers = self.index.peers(call)
        singled_out = peers.singled_out(call)
        is_confirmed = record in singled_out
        is_refuted = not is_confirmed and peers.unclaimed_singled_out(call) is not None
        if is_refuted or self.index.has_older_form(call, record) or self._may_be_of_branch(call):
            return False
        if not self._has_certain_order(call, record):
            return False
        if self._may_be_corrected_item(call, record, peers):
            return False
        if call.in_sequence:
            is_passed = record.began.id < call.passed
            return not is_passed and (is_confirmed or not self._may_follow_old_error(record))
        if is_confirmed:
            return not self._may_share_by_chance(call, record)
        if self._may_be_overtaken(call, record) and self._may_be_new_item(call, record):
            return False
        if is_crowded and call.forked and peers.is_alone(record):
            return False
        return self._fits_in_branch(call, record, peers, stall)

    def _may_share_by_chance(self, call: Call, record: Record) -> bool:
        """Whether a new item can have come before the owner, and share a value with its record."""
        is_owner_late = (call.forked and record.is_skipped) or self._may_be_overtaken(call, record)
        return is_owner_late and self._is_stable(call) and self._may_be_new_item(call, record)

    def _has_certain_order(self, call: Call, record: Record) -> bool:
        """Whether nothing can have moved another call to the position of this record."""
        if call.shuffled:
            return False
        if call.kind == ANSWER and not self.lockstep.has_kept_order(record):
            return False  # Once the order is lost, only the identical question gets an answer.
        if call.in_sequence:
            is_changed = bool(differing_arguments(call, record))
            return not (is_changed and self.lockstep.may_have_other_winner(call, record))
        return self.lockstep.holds_for(call, record)

    def _may_be_corrected_item(self, call: Call, record: Record, peers: Peers) -> bool:
        """Whether a corrected input can have put another item at the position of this record."""
        if not self._journal.has_result_for_old_input(record):
            return False
        has_several_items = self._old_input_counts[call.kind, call.name, call.scope] > 1
        return has_several_items and peers.differs_in_item(call, record)

    def _may_follow_old_error(self, record: Record) -> bool:
        """Whether a finished call may belong to the path that an error has taken before a retry."""
        # A clean-up directly after the retried call is on both paths, and can get its result.
        cause = self._journal.records.get(record.cause)
        if record.began.kind == CLEANUP and cause is not None and cause.was_voided:
            return False
        return record.is_after_void and self._retries.has_ended_before_retry(record)

    def _may_be_overtaken(self, call: Call, record: Record) -> bool:
        """Whether a retry can have let this branch start before the owner of the record.

        The void error may have started that owner, as a fallback or by freeing a semaphore.
        """
        if not (call.forked and record.is_after_void):
            return False
        cause = self._journal.records.get(record.cause)
        return cause is None or cause.ended is None or cause.ended.at != record.began.after

    def _may_be_new_item(self, call: Call, record: Record) -> bool:
        """Whether the call differs in an argument that nothing shows to be a token."""
        differing = differing_arguments(call, record)
        return not all(self._is_token(call, record, argument) for argument in differing)

    def _is_token(self, call: Call, record: Record, argument: str) -> bool:
        """Whether an argument varies between runs, and so names no item."""
        if (call.kind, call.name, argument) in self._varying_arguments:
            return True
        # Several records have its value, and no call with this name was equal.
        return not self._is_stable(call) and self.index.peers(call).is_shared(record, argument)

    def _fits_in_branch(
        self, call: Call, record: Record, peers: Peers, stall: Stall | None
    ) -> bool:
        """Whether the position counts although no single argument confirms it.

        Branches can start in the order of a set, and a semaphore then admits other items than in
        the first run. Nothing but the arguments shows this.
        """
        if not self.index.has_function_of(call, record):
            return False
        lacks_captured = not (call.captured and record.captured)
        if record.input == call.input and (lacks_captured or call.kind == SLEEP):
            return True  # No argument contradicts the position.
        if peers.size > 1 and not peers.has_parameters_of(call, record):
            return False
        if peers.is_alone(record):
            return self._fits_only_record(call, record, peers, stall)

        # The payload of a subtask is often one text, so no agreeing argument can show its item.
        has_varying_payload = call.kind == SUBTASK and not self._is_stable(call)
        if has_varying_payload and stall is Stall.FREE:
            return True
        return peers.agrees_in_item(call, record)

    def _fits_only_record(
        self, call: Call, record: Record, peers: Peers, stall: Stall | None
    ) -> bool:
        """Whether a call in a branch takes the only record with its name, cause and parameters."""
        if self._is_stable(call) and peers.differs_in_item(call, record):
            return False
        if not call.forked or record.cause in self._settled_forks:
            return True

        # The owner of the record can still be on its way, or wait for a lock that has admitted only
        # one branch. A stall excludes the first, and records of other branches the second.
        return stall is Stall.FREE or (stall is Stall.QUEUED and self.index.has_siblings(record))

    def _moved(self, call: Call) -> Pair | None:
        """Return the record of a call in a branch that a retry has moved to another position.

        A failed call that runs again holds its semaphore longer, so its siblings change places.
        """
        if call.in_sequence or call.keyed:
            return None
        record = self.index.peers(call).unclaimed_singled_out(call)
        if record is None or not record.is_after_void or self._may_be_new_item(call, record):
            return None
        return (call, record) if self._has_certain_order(call, record) else None

    # --- Rule 3: the gate -------------------------------------------------------------------------

    def blocker(self, call: Call) -> Record | None:
        """Return an unclaimed record that could belong to the call, or None if the call is new."""
        if call.optional or not self.index.unclaimed_count:
            return None
        if self.index.has_name(call):
            for peers in self.index.rivals_by_name(call):
                if peers.unclaimed and not self._is_other_call(call, peers):
                    return self._nearest(call, peers)
        if self.index.has_function(call):
            for peers in self.index.rivals_by_function(call):
                if not peers.unclaimed or peers.differs_from_unclaimed(call):
                    continue
                record = self._nearest(call, peers)
                if record.began.name == call.name or self._is_other_path(call, peers):
                    continue
                if self.index.may_be_renamed(call, record):
                    return record
        return self._abandoned_in_other_scope(call)

    def _abandoned_in_other_scope(self, call: Call) -> Record | None:
        """Return a skipped record whose call a release may have moved to another scope or key.

        Two scopes or keys normally tell calls apart. But renaming a fan-out changes the scope of
        each item, and all of them would run again.
        """
        if not self.has_abandoned_records or call.kind not in (STEP, SUBTASK):
            return None
        for peers in self.index.rivals_in_any_scope(call):
            if peers.firm_count and not peers.differs_from_unclaimed(call):
                return self._nearest(call, peers)
        return None

    def _is_other_call(self, call: Call, peers: Peers) -> bool:
        """Whether the call may pass the gate although these records with its name are unclaimed.

        Each such exception needs a reason why their own calls have not come.
        """
        if call.kind == ANSWER and call.exact:
            # A release can reword a question. If that happens again, its text varies in each run.
            # A named approval that the task may have acted on needs a decision instead.
            is_used_approval = call.placed and next(iter(peers.unclaimed)).ended is not None
            return len(peers.unclaimed) == 1 and not is_used_approval
        return (
            self._is_other_item(call, peers)
            or self._is_other_branch(call, peers)
            or self._is_other_path(call, peers)
        )

    def _is_other_path(self, call: Call, peers: Peers) -> bool:
        """Whether these records are fallbacks that a retry can omit, and the call is another one.

        They have no outcomes, but a call that can be their owner must keep its idempotency key.
        They are in sequences, so their owners have a position, whatever their causes are.
        """
        if peers.fallback_count < len(peers.unclaimed):
            return False
        has_position = next(self.index.next_in_order(call), None) is not None
        if has_position or peers.unclaimed_singled_out(call) is not None:
            return False
        first = next(iter(peers.unclaimed))
        return first.began.work != call.work or bool(differing_arguments(call, first))

    def _is_other_item(self, call: Call, peers: Peers) -> bool:
        """Whether the call is for an item that the first run has not reached.

        Other arguments prove this only if they are known to be the same in each run. Otherwise a
        new token would look like a new item.
        """
        if self._may_own_overtaken(call, peers):
            return False
        is_after_all = next(reversed(peers.unclaimed)).began.id < call.passed
        has_passed_all = is_after_all and not self._repeats_branch(call, peers)
        is_reordered = call.shuffled and not self._may_correct_unclaimed(call, peers)
        has_other_order = is_reordered or has_passed_all or self._is_behind_limiter(call, peers)
        return has_other_order and self._is_stable(call) and peers.differs_from_unclaimed(call)

    def _may_own_overtaken(self, call: Call, peers: Peers) -> bool:
        """Whether only a retry keeps the call from the record at its position."""
        record = next(self.index.next_in_order(call), None)
        if record is None or record not in peers.unclaimed:
            return False
        return self._may_be_overtaken(call, record) and not peers.differs_in_item(call, record)

    def _may_correct_unclaimed(self, call: Call, peers: Peers) -> bool:
        """Whether the call can be one of these finished steps with a corrected value."""
        if (call.kind, call.name, call.scope) not in self._old_input_counts:
            return False
        return any(map(self._journal.has_result_for_old_input, peers.unclaimed))

    def _is_other_branch(self, call: Call, peers: Peers) -> bool:
        """Whether the call holds the semaphore for which the owners of these records wait.

        It may go first only if it cannot repeat their work: it merely sleeps, or all these records
        have followed an error whose call runs again.
        """
        may_own_a_record = (
            peers.has_unclaimed_cause(self.index.cause_of(call))
            or peers.unclaimed_singled_out(call) is not None
        )
        if may_own_a_record or not self._is_behind_limiter(call, peers):
            return False
        return call.kind == SLEEP or not peers.firm_count

    def _is_behind_limiter(self, call: Call, peers: Peers) -> bool:
        """Whether a semaphore can have admitted this branch before the owners of these records."""
        if call.in_sequence or not self.lockstep.has_limiter:
            return False
        return not self._repeats_branch(call, peers)

    def _repeats_branch(self, call: Call, peers: Peers) -> bool:
        """Whether this very branch has made another call here, after the same outcome."""
        if call.in_sequence or call.forked:
            return False
        return peers.has_unclaimed_cause(self.index.cause_of(call))

    def _is_stable(self, call: Call) -> bool:
        """Whether a call with this name has had the same arguments as in the first run."""
        return (call.kind, call.name) in self._stable_names

    def _nearest(self, call: Call, peers: Peers) -> Record:
        """Return the record that a pause shows, and that an operator's decision concerns."""
        in_order = next(self.index.next_in_order(call), None)
        if in_order is not None and in_order not in peers.unclaimed:
            in_order = None
        return peers.unclaimed_singled_out(call) or in_order or next(iter(peers.unclaimed))

    def is_new(self, call: Call) -> bool:
        """Whether a call can begin without a stall, because no rule can give it a record."""
        index = self.index
        if not index.unclaimed_count:
            return True
        if index.at_place(call) is not None:
            return False
        if index.has_name(call):
            if next(index.with_input_and_cause(call), None) is not None:
                return False
            if next(index.with_arguments(call), None) is not None:
                return False
        return self.blocker(call) is None

    # --- Rule 4: otherwise pause ------------------------------------------------------------------

    def mismatch(self, call: Call, record: Record) -> Mismatch:
        """Describe why a call can neither take this record nor run."""
        if record.began.name != call.name:
            code = RENAMED
        elif call.shuffled:
            code = SHUFFLED
        else:
            code = CHANGED if differing_arguments(call, record) else AMBIGUOUS
        return Mismatch(code, record, call, token=token_for(call, record))

    def usurper(self, call: Call) -> Call | None:
        """Return the earlier call that has taken the record of this one, which found no record."""
        if call.kind == SLEEP or not (self._borrowers or self._first_equal):
            return None
        twin_key = self._twin_key(call)
        if borrower := self._borrowers.get(identity_of(call)) or self._borrowers.get(twin_key):
            return borrower
        first = self._first_equal.get(twin_key)
        if first is None or first.record is None or not call.twin:
            return None
        is_replayed = first.record.began.id <= self._journal.last and not first.record.is_by_name
        return first if is_replayed and not self.lockstep.holds_for(call, first.record) else None

    def worse_borrower(self, call: Call) -> Call | None:
        """Return a call whose record fits this one better, and better than its own next record."""
        found = self._displaced.closer_to(call)
        if found is None or not found.record.is_claimed:
            return None
        own = next(self.index.next_in_order(call), None)
        distance = len(differing_arguments(call, found.record))
        has_own_record = own is not None and len(differing_arguments(call, own)) <= distance
        return None if has_own_record else found.call

    def retired_for_another(self, call: Call) -> Record | None:
        """Return a record that fits this call better than the one that has run in its place."""
        found = self._displaced.closer_to(call)
        return None if found is None or found.record.is_claimed else found.record

    def misplaced_twin(self, skipped: Record) -> Call | None:
        """Return a twin that may have the wrong record, because this call does not come.

        The missing call is another twin, or has preceded the twins of its scope, and so may have
        decided their order.
        """
        key = _recorded_twin_key(skipped)
        first = self._first_equal.get(key)
        if key in self._twins and first is not None and first.record:
            return first
        twin = self._scope_twins.get(skipped.scope)
        if twin is None or twin.record is None or skipped.ended is None:
            return None
        return twin if skipped.ended.at <= twin.record.began.after else None

    # --- Events -----------------------------------------------------------------------------------

    def on_call(self, call: Call) -> None:
        """Give a new call its key, and note whether it is timed or a twin."""
        self.keys.assign(call)
        if self._is_delayed_twin(call):
            self.lockstep.leave()
        self.lockstep.on_call(call)
        call.passed = self._highest_claimed.get((call.kind, call.name, call.scope), 0)
        if call.timed:
            self._timed.add(self._twin_key(call))
        if call.unseen and not (call.in_sequence or call.keyed or call.optional):
            key = self._twin_key(call)
            first = self._first_equal.setdefault(key, call)
            call.twin = list(map(id, first.unseen)) != list(map(id, call.unseen))
            if call.twin:
                self._twins.add(key)
            if call.twin and call.scope:
                self._scope_twins[call.scope] = call

    def on_delivered(self, call: Call, position: int) -> None:
        """Note that a call has received the outcome at this position."""
        if call.scope:
            highest = self._scope_positions.get(call.scope, 0)
            self._scope_positions[call.scope] = max(highest, position)

    def _twin_key(self, call: Call) -> Key:
        """Return what twins have in common: their identity and their cause."""
        return *identity_of(call), self.index.cause_of(call)

    def on_claimed(self, call: Call, record: Record) -> None:
        """Note that a call has taken a record, and what this shows about later calls."""
        self.index.claim(record)
        if not record.is_retired:
            topic = call.kind, call.name, call.scope
            self._highest_claimed[topic] = max(self._highest_claimed.get(topic, 0), record.began.id)
        identity = recorded_identity(record)
        is_equal = identity == identity_of(call)
        if call.forked and not is_equal:
            self._settled_forks.add(record.cause)
        differing = [] if is_equal else differing_arguments(call, record)
        self._varying_arguments.update((call.kind, call.name, name) for name in differing)
        if call.args and not differing:
            self._stable_names.add((call.kind, call.name))

        # If the call that fits this record better comes later, the task must pause.
        if (replaced := self._journal.records.get(record.began.replaces)) is not None:
            self._displaced.add(call, replaced)
        if record.is_by_name or record.is_keyed or record.is_saved:
            return
        lacks_captured = record.input == call.input and not record.captured
        has_other_work = record.began.work != call.work
        if not is_equal and (has_other_work or not lacks_captured):
            self._borrowers[identity] = call
            self._displaced.add(call, record)
        elif not (call.args or call.in_sequence) and record.cause != self.index.cause_of(call):
            self._borrowers[*identity, record.cause] = call

    def on_replaced(self, call: Call, record: Record) -> None:
        """Note that an operator has let a call run in place of a record."""
        self.index.retire(record)
        self.lockstep.on_diverged()
        self._displaced.add(call, record)

    def on_succeeded(self, record: Record) -> None:
        """Note that a call has succeeded. If it failed before, no run enters its handler again."""
        for handler in record.handlers:
            if not handler.is_claimed:
                self.index.retire(handler)
        self._retries.on_succeeded(record)

    # --- For the client ---------------------------------------------------------------------------

    @property
    def has_read_snapshot(self) -> bool:
        return self.index.availability.has_read_snapshot

    @has_read_snapshot.setter
    def has_read_snapshot(self, has_read: bool) -> None:
        self.index.availability.has_read_snapshot = has_read

    @property
    def uses_saved(self) -> bool:
        """Whether the function may still pass the calls before its snapshot."""
        return self.index.uses_saved

    def keyed(self, kind: str, name: str, key: str) -> Record | None:
        """Return the record that a call with this explicit key would get."""
        return self.index.saved_with_key(kind, name, key) or self.index.with_key(kind, name, key)


def _recorded_twin_key(record: Record) -> Key:
    return *recorded_identity(record), record.cause


def _overlap(first: Record, second: Record) -> bool:
    """Whether the second call began before the first had ended."""
    return first.ended is None or second.began.after < first.ended.at
