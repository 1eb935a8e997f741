"""Finds the calls that a function has dropped without `await`. No I/O.

A coroutine is true, so `if task.approve(...):` approves without asking. Such a question stops the
run at its next call. A question that the function still holds then can be awaited later, or be left
behind by an exception. So it gets only a notice if it is dropped, like any other call.
"""

import inspect
import weakref
from collections.abc import Coroutine
from typing import Any, Final

_QUESTIONS: Final = ("ask", "approve")
_PRUNE_AT_MIN: Final = 64

_Made = tuple[str, Coroutine[Any, Any, Any]]  # The name of a method, and what it has returned.


class UnawaitedCalls:
    """The coroutines that the methods of a running task have returned.

    It holds them, because a freed coroutine cannot tell whether it was started, canceled or closed.
    """

    def __init__(self) -> None:
        self._new_questions: list[_Made] = []
        self._others: list[_Made] = []
        self._prune_at = _PRUNE_AT_MIN
        self._dropped_question = ""

    def add(self, method: str, coroutine: Coroutine[Any, Any, Any]) -> None:
        calls = self._new_questions if method in _QUESTIONS else self._others
        calls.append((method, coroutine))
        if len(self._others) >= self._prune_at:  # A run can make calls for ever.
            self._others = [each for each in self._others if _is_unstarted(each[1])]
            self._prune_at = max(_PRUNE_AT_MIN, 2 * len(self._others))

    def dropped_question(self) -> str:
        """Judge the new questions. Return the method of a dropped one, or "" if there is none."""
        if self._new_questions and (dropped := self._sort_out(self._new_questions)):
            self._dropped_question = dropped[0]
        return self._dropped_question

    def take_dropped(self) -> list[str]:
        """Return the methods of the other calls that were dropped since the last look."""
        calls, self._others = self._others, []
        return self._sort_out(calls)

    def clear(self) -> None:
        """Forget all calls, because their function has ended."""
        self._new_questions, self._others, self._dropped_question = [], [], ""

    def _sort_out(self, calls: list[_Made]) -> list[str]:
        """Empty the list, keep the calls that the function holds, and name the dropped ones."""
        dropped = []
        while calls:
            method, coroutine = calls.pop()
            if not _is_unstarted(coroutine):
                continue
            reference = weakref.ref(coroutine)
            del coroutine  # This frees it, unless the function holds it too.
            if (held := reference()) is None:
                dropped.append(method)
            else:
                self._others.append((method, held))
        return dropped


def _is_unstarted(coroutine: Coroutine[Any, Any, Any]) -> bool:
    return inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
