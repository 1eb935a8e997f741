"""Decides which errors and cancellations run again after an attempt has failed. No I/O.

A recorded error normally replays, so that `except` takes the same path in each run. An error that
has ended the attempt must not, or each retry would fail in the same way. So an error is *final*
only if a later call has succeeded: the function may have refunded the order. All others are *void*.
`RetryLater` also voids the errors that it names, and no others: repeating those could pay by card
after a fallback has paid by wallet.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from mq9.client.replay.calls import Call, record_of
from mq9.client.replay.journal import CLEANUP, RESULT, SLEEP, STEP, SUBTASK, Journal, Record


def has_error(call: Call) -> bool:
    """Whether the outcome of a call is an error, and the function has not canceled the call."""
    record = call.record
    if record is None or record.dropped is not None:
        return False
    return record.ended is not None and record.ended.error


def is_backoff(call: Call) -> bool:
    """Whether a call before `RetryLater` only waits or records something, and so is no fallback."""
    return call.kind in (SLEEP, CLEANUP) or call.is_value


def deferred_failures(
    failures: Iterable[Call], causes: Collection[Call], unnamed: Collection[Call]
) -> list[Call]:
    """Return the calls that `RetryLater` repeats, whatever has followed them."""
    return [each for each in failures if each in causes and each not in unnamed]


def unhandled_failures(
    failures: Mapping[Call, int],
    calls: Sequence[Call],
    delivered: Collection[Call],
    causes: Collection[Call],
) -> list[Call]:
    """Return the failed and canceled calls after which nothing has succeeded.

    `failures` has each such call with the number of `calls` before its failure. `causes` are those
    whose errors are in the chain of the exception that has ended the attempt.
    """
    successes = _successes(failures, calls, delivered)
    handled, last_join = _handled_calls(calls, successes, causes)
    last_success = max(successes, default=-1)
    last_orphan = max((each for each in successes if _is_orphan(calls[each])), default=-1)

    def is_handled(call: Call, calls_before: int) -> bool:
        if call not in causes and not has_error(call):
            return calls_before < len(calls)  # The function has continued after a cancellation.
        if call in handled:
            return True
        if causes and call not in causes:
            return calls_before <= last_success
        # A thread can hide which call it follows, and still be a fallback of the function.
        has_hidden_fallback = call.main and not causes and calls_before <= last_orphan
        return calls_before <= last_join or has_hidden_fallback

    return [call for call, count in failures.items() if not is_handled(call, count)]


def _successes(
    failures: Iterable[Call], calls: Sequence[Call], delivered: Collection[Call]
) -> set[int]:
    """Return the indexes of the calls whose results the function has received."""
    # A fallback that submits a subtask has failed if the subtask has.
    failed_subtasks = {each.name for each in failures if each.kind == RESULT and has_error(each)}

    def has_succeeded(call: Call) -> bool:
        is_in_vain = call.kind == SUBTASK and call.name in failed_subtasks
        return call in delivered and not (has_error(call) or is_in_vain)

    return {number for number, call in enumerate(calls) if has_succeeded(call)}


def _handled_calls(
    calls: Sequence[Call], successes: Collection[int], causes: Collection[Call]
) -> tuple[set[Call], int]:
    """Return the calls that a success follows, directly or through other calls.

    The number is the index of the last reaction to other branches that has led to a success, or -1.
    """
    handled: set[Call] = set()
    last_join = -1
    for number in reversed(range(len(calls))):
        call = calls[number]
        if number in successes or call in handled:
            handled.update(preceding(call))
            if call.joins:
                last_join = max(last_join, number)
        elif _has_acted(call):
            # Another branch has ended the attempt before this fallback got its outcome.
            handled.update(each for each in preceding(call) if each not in causes)
    return handled, last_join


def _is_orphan(call: Call) -> bool:
    """Whether a branch of the program makes this call, and is not known to follow another one."""
    return not (call.follows or call.main or call.is_decision)


def preceding(call: Call) -> Collection[Call]:
    """Return the calls whose outcomes a call directly reacts to."""
    return call.joined if call.follows is None else {*call.joined, call.follows}


def _has_acted(call: Call) -> bool:
    """Whether a step has a result or a subtask runs, even if the function has received nothing."""
    ended = call.record.ended if call.record else None
    if call.kind == RESULT:
        return not has_error(call)
    return call.kind == STEP and not call.is_decision and ended is not None and not ended.error


def canceled_siblings(failures: Iterable[Call], void: Iterable[Call]) -> list[Call]:
    """Return the calls that were canceled at or after the first void error.

    An error cancels the other branches of its group. If its call runs again, so must they.
    """
    errors = (record_of(each).ended for each in void if has_error(each))
    positions = [ended.at for ended in errors if ended is not None]
    if not positions:
        return []
    first = min(positions)
    drops = ((each, record_of(each).dropped) for each in failures)
    return [call for call, dropped in drops if dropped is not None and dropped.after >= first]


class SuccessfulRetries:
    """Finds the outcomes that are older than the successful retry of an earlier call.

    Such an outcome can belong to a fallback that no run enters again. A newer one cannot, even if
    its call has taken the record of a failed fallback. A retry counts in its scope, and in scope 0.
    """

    def __init__(self, journal: Journal) -> None:
        self._last_recorded = journal.last
        self._outdated: set[Record] = set()  # By the retries of earlier runs.
        self._first_ids: dict[int, int] = {}  # For each scope, among the retries of this run.
        latest_ends: dict[int, int] = {}
        for record in journal.records.values():
            if record.ended is None:
                continue
            if record.ended.at < latest_ends.get(record.scope, 0):
                self._outdated.add(record)
            if record.was_voided and record.has_succeeded:
                # A canceled call can have an outcome from before its void.
                end = max(record.ended.at, record.voided_at)
                for scope in (record.scope, 0):
                    latest_ends[scope] = max(latest_ends.get(scope, 0), end)

    def on_succeeded(self, record: Record) -> None:
        """Note a success of this run. One of an earlier run changes nothing."""
        if not record.was_voided or record.ended is None or record.ended.at <= self._last_recorded:
            return
        for scope in (record.scope, 0):
            known_id = self._first_ids.get(scope, record.began.id)
            self._first_ids[scope] = min(known_id, record.began.id)

    def has_ended_before_retry(self, record: Record) -> bool:
        """Whether an earlier call's retry succeeded after this unclaimed record's outcome."""
        first_id = self._first_ids.get(record.scope, record.began.id)
        return record in self._outdated or (record.ended is not None and first_id < record.began.id)
