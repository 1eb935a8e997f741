"""Finds the places where a function has left the contract of replay. No I/O.

A *notice* is a `warning` row that names a call and its safe form. Unlike a mismatch, it changes no
outcome and pauses no worker, not even a strict one. `Run.notify` stores it.
"""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from mq9.client.replay.calls import Call, record_of
from mq9.client.replay.journal import RESULT, SLEEP, STEP
from mq9.client.replay.retries import has_error, preceding

# The code of a notice is the `key` of its row.
REACTION: Final = "reaction"
KEPT_ERROR: Final = "kept error"
REUSED_KEY: Final = "reused key"
UNTYPED_ANSWER: Final = "untyped answer"
DROPPED_CALL: Final = "dropped call"
NOTICE_CODES: Final = frozenset({REACTION, KEPT_ERROR, REUSED_KEY, UNTYPED_ANSWER, DROPPED_CALL})

# A function may catch a final error and go on, so only this many runs without a call report it.
_IDLE_RUNS: Final = 5


class Notice(NamedTuple):
    """A notice about the call with this stored name. The text has no value of the program."""

    name: str
    code: str
    text: str


def reaction_notice(calls: Sequence[Call], again: Collection[Call]) -> Notice | None:
    """Report the first call that has followed an error or a cancellation which runs `again`."""
    # The end of a sleep stays in the journal, so a timeout cancels its block in the next run too.
    expiries = {_position(each) for each in calls if each.kind == SLEEP} - {0}

    def is_taken_back(call: Call) -> bool:
        dropped = record_of(call).dropped
        if dropped is None:
            return _has_repeatable_error(call)
        return not call.is_decision and dropped.after not in expiries

    taken_back = set(filter(is_taken_back, again))
    for call in filter(_is_of_program, calls):
        if failed := next((each for each in preceding(call) if each in taken_back), None):
            text = (
                f"{call.kind} {call.name!r} has followed an error or a cancellation of "
                f"{failed.name!r}, which a retry takes back: give the failing step `attempts`, "
                "or clean up with `on_abort`"
            )
            return Notice(call.name, REACTION, text)
    return None


def kept_error_notice(
    calls: Sequence[Call], again: Collection[Call], last_recorded: int, *, is_idle: bool
) -> Notice | None:
    """Report the last error that `RetryLater` does not repeat, if the run has only replayed.

    If that error is the reason for the delay, each further run ends in the same way.
    """
    own_calls = list(filter(_is_of_program, calls))
    if any(_position(each) > last_recorded for each in own_calls):
        return None
    if any(map(_has_repeatable_error, again)):
        return None  # The next run repeats a call, so it can end in another way.
    for call in reversed(own_calls):
        if _has_repeatable_error(call):
            text = (
                f"RetryLater does not repeat {call.kind} {call.name!r}, because a later call has "
                "succeeded: unless that was its fallback, write `raise RetryLater(...) from error` "
                "with the error of this call"
            )
            return Notice(call.name, KEPT_ERROR, text)
    failed = list(filter(has_error, own_calls))
    notice = _final_error_notice([each for each in failed if each in again])
    if notice is None and is_idle:
        return _idle_notice(failed)
    return notice


def is_long_idle(calls: Sequence[Call], last_recorded: int, attempt: int) -> bool:
    """Whether this run has only replayed, and several before it have made no new call."""
    if any(_position(each) > last_recorded for each in calls):
        return False
    return all(attempt - each.record.attempt >= _IDLE_RUNS for each in calls if each.record)


def kept_agent_notice(agent: Call) -> Notice:
    """Report the error of a framework's agent that each further run replays."""
    text = (
        "the failed agent does not run again, because a later call has succeeded: unless that was "
        "its fallback, write `raise ... from error` with the agent's error"
    )
    return Notice(agent.name, KEPT_ERROR, text)


def _idle_notice(failed: Sequence[Call]) -> Notice | None:
    """Report the last final error of a step or a subtask, whatever has followed it."""
    for call in reversed(failed):
        if call.kind in (STEP, RESULT) and not call.is_decision:
            text = (
                f"RetryLater does not repeat {call.name!r}, because its failure is final: to try "
                "again, call it in a loop"
            )
            return Notice(call.name, KEPT_ERROR, text)
    return None


def _final_error_notice(failed: Sequence[Call]) -> Notice | None:
    """Report the last step that `RetryLater` asks for in vain. All these errors are final."""
    steps = [each for each in failed if each.kind == STEP and not each.is_decision]
    if not steps:
        return None
    name = steps[-1].name
    text = (
        f"RetryLater does not repeat step {name!r}, because its TaskFailed is final: to repeat "
        "it, raise RetryLater inside the step, or give it more `attempts`"
    )
    return Notice(name, KEPT_ERROR, text)


def refusal_notice(name: str, *, is_false: bool, remedy: str) -> Notice:
    """Report that the client has guessed whether an answer that means no is an approval."""
    form = "a false text, which looks like no answer" if is_false else "a text, which is true"
    text = f"the answer to {name!r} has no type and means no, so the code gets {form}: {remedy}"
    return Notice(name, UNTYPED_ANSWER, text)


def dropped_call_notice(method: str) -> Notice:
    """Report that the function has dropped the coroutine of this method."""
    text = f"a call of `{method}` was never awaited, so it has done nothing: add `await`"
    return Notice(method, DROPPED_CALL, text)


class UsedKeys:
    """Remembers the arguments with which each explicit key has succeeded in this run."""

    def __init__(self) -> None:
        self._arguments: dict[str, list[str]] = {}  # Their sorted digests, by `step_key`.

    def on_outcome(self, call: Call, step_key: str) -> Notice | None:
        """Report a step that shares its key with a successful one, but has other arguments."""
        record = record_of(call)
        if call.kind != STEP or record.is_saved or not _is_of_program(call):
            return None
        arguments = sorted(call.args.values())
        if record.has_succeeded:
            self._arguments.setdefault(step_key, arguments)
        if self._arguments.get(step_key, arguments) == arguments:
            return None
        text = (
            f"step {call.name!r} reuses a `key` with other arguments, so both calls have one "
            "`step_key`: give each call its own key, or none"
        )
        return Notice(call.name, REUSED_KEY, text)


def _is_of_program(call: Call) -> bool:
    """Whether a call has a record, and is from neither an adapter nor a fan-out coordinator."""
    is_of_coordinator = call.is_decision and call.keyed
    return call.record is not None and not (call.optional or is_of_coordinator)


def _has_repeatable_error(call: Call) -> bool:
    """Whether a call has an error that a further attempt can take back, without an operator."""
    ended = record_of(call).ended
    return ended is not None and has_error(call) and not (ended.final or call.is_decision)


def _position(call: Call) -> int:
    """Return the position of a call's outcome, or 0."""
    return call.record.ended.at if call.record and call.record.ended else 0
