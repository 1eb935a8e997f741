"""Decides which errors and cancellations run again after an attempt has failed. No I/O.

A recorded error normally replays, so that `except` takes the same path in each run. An error that
has ended the attempt must not, or each retry would fail in the same way. So an error is *final*
only if a later call has succeeded: the function may have refunded the order. All others are *void*.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from mq9.client.replay.calls import Call, record_of
from mq9.client.replay.journal import RESULT, SUBTASK


def has_error(call: Call) -> bool:
    """Whether the outcome of a call is an error, and the function has not canceled the call."""
    record = call.record
    if record is None or record.dropped is not None:
        return False
    return record.ended is not None and record.ended.error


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
    # A fallback that submits a subtask has failed if the subtask has.
    failed_subtasks = {each.name for each in failures if each.kind == RESULT and has_error(each)}
    # The indexes in `calls` of the last success, and of the last reaction to other branches that
    # has led to a success; -1 if there is none.
    last_success = last_join = -1
    # The calls that a success follows, directly or through other calls. So the loop runs backwards.
    handled: set[Call] = set()
    for number in reversed(range(len(calls))):
        call = calls[number]
        is_in_vain = call.kind == SUBTASK and call.name in failed_subtasks
        has_succeeded = call in delivered and not (has_error(call) or is_in_vain)
        if has_succeeded:
            last_success = max(last_success, number)
        if has_succeeded or call in handled:
            handled.update(_preceding(call))
            if call.joins:
                last_join = max(last_join, number)

    def is_handled(call: Call, calls_before: int) -> bool:
        if call not in causes and not has_error(call):
            return calls_before < len(calls)  # The function has continued after a cancellation.
        if causes and call not in causes:
            return calls_before <= last_success
        return call in handled or calls_before <= last_join

    return [call for call, count in failures.items() if not is_handled(call, count)]


def _preceding(call: Call) -> Collection[Call]:
    """Return the calls whose outcomes a call directly reacts to."""
    return call.joined if call.follows is None else {*call.joined, call.follows}


def deferred_failures(failures: Iterable[Call], causes: Collection[Call]) -> list[Call]:
    """Return the calls that `RetryLater` repeats, whatever the function has done after them.

    If the exception chain names errors, these are the reason for the delay. Repeating the others
    could pay by card after a fallback has paid by debit. Without a chain, each can be the reason.
    """
    if causes:
        return [each for each in failures if each in causes]
    return [each for each in failures if has_error(each)]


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
