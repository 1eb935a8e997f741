"""Describes for people how a replay differs from its journal."""

from typing import Final

from mq9.client.replay.calls import (
    ADDED,
    ALL_CAPTURED,
    AMBIGUOUS,
    CANCELED,
    CHANGED,
    MISSING,
    PATCH,
    RENAMED,
    SHUFFLED,
    TAKEN,
    WHOLE_INPUT,
    Mismatch,
    differing_arguments,
)
from mq9.client.replay.journal import ANSWER, STEP
from mq9.protocol.reason import short_reason

# The differences that only the client sees.
TYPE: Final = "type"
RAISED: Final = "raised"
ITEMS: Final = "items"
NATIVE_TIMEOUT: Final = "native timeout"
UNAWAITED: Final = "unawaited"
UNDONE: Final = "undone"
UNUSED: Final = "unused"

UNAWAITED_REASON: Final = (
    "a question lacks `await`, so nobody is asked: write `await task.approve(...)` or "
    "`await task.ask(...)`"
)

_REASONS: Final = {
    ADDED: "the function makes another call than the journal has next",
    MISSING: "the function does not make a recorded call",
    CHANGED: "the input of a call has changed",
    AMBIGUOUS: "calls with one name cannot be told apart: give each a `key` or a `task.branch`",
    TAKEN: "a call has got an outcome that fits a later call better: their order has changed",
    SHUFFLED: "a set, `wait` or `as_completed` has changed the order of items: "
    "use a list, or `gather`",
    RENAMED: "a recorded step would run again under another name: restore its name",
    CANCELED: "the function does not cancel the same calls as its first run",
    PATCH: "the code lacks a patch marker that the task has passed",
    TYPE: "a stored value does not fit its type",
    RAISED: "the function raises an exception where an earlier run has continued",
    ITEMS: "the items of a fan-out have changed: get them from a step, or give them a stable `key`",
    NATIVE_TIMEOUT: "a native timeout around a wait is over, but cannot fire in a suspended task: "
    "use `task.timeout`, or resume the task to wait without a limit",
    UNAWAITED: UNAWAITED_REASON,
    UNDONE: "the code can no longer do what the task has asked to approve: roll back the change "
    "and resume the task, or cancel it",
    UNUSED: "the agent has left its recorded path, and could repeat a finished tool or lose an "
    "answer: roll back the change and resume the task, or cancel it",
}

# Both decisions are irreversible, and only a person can know which one is right.
_ADVICE: Final = (
    ". Roll back the change, or decide: `accept` the recorded outcome if this is the same call, and"
    " `run` the call only if it is another one. A decision also holds for the items of the same"
    " fan-out that differ in the same arguments"
)
_ADVICE_FOR_CHANGE: Final = {
    STEP: ". If a token or an id is new in each run, give the step a `key`",
    ANSWER: ". If the text differs in each run, make it in a step",
}
_OLD_ARGUMENTS: Final = {WHOLE_INPUT: "input", ALL_CAPTURED: "captured variables"}


def pause_fields(mismatch: Mismatch, *, is_sealed: bool) -> dict[str, str]:
    """Return the field `pause` of a TASK.UPDATE.

    Only `actual` can contain values of the program, and callers do not get that field.
    """
    fields = _texts(mismatch, is_sealed=is_sealed)
    if mismatch.token:
        fields["reason"] += _ADVICE
        if mismatch.actual is not None and mismatch.code == CHANGED:
            fields["reason"] += _ADVICE_FOR_CHANGE.get(mismatch.actual.kind, "")
        fields["call"] = mismatch.token
    return fields


def summary(mismatch: Mismatch, *, is_sealed: bool) -> str:
    """Return a mismatch as one line, for logs and warnings."""
    texts = _texts(mismatch, is_sealed=is_sealed)
    return "{reason}; expected {expected}, got {actual}".format_map(texts)


def _texts(mismatch: Mismatch, *, is_sealed: bool) -> dict[str, str]:
    record = mismatch.expected
    actual = [_actual_call(mismatch), "" if is_sealed else mismatch.detail]
    return {
        "reason": _REASONS[mismatch.code],
        "expected": f"{record.began.kind} {record.began.name!r}" if record else "no call",
        "actual": short_reason(": ".join(filter(None, actual))) or "no call",
    }


def _actual_call(mismatch: Mismatch) -> str:
    """Describe the call, as in: step 'pay' at shop.py:12, which differs in `api.token`."""
    call, record = mismatch.actual, mismatch.expected
    if call is None:
        return ""
    text = f"{call.kind} {call.name!r}"
    if call.site:
        text += f" at {call.site}"
    if record is None or not mismatch.token:
        return text
    if names := differing_arguments(call, record):
        shown = (_OLD_ARGUMENTS.get(name, f"`{name}`") for name in names)
        text += f", which differs in {', '.join(shown)}"
    return text
