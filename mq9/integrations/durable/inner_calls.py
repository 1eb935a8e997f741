"""The calls of models, tools and agents inside the step of a tool or a guardrail.

They have rows of their own, so a step that runs again does not repeat them. But a step that raises
an exception may have failed to parse a response. So its next try gets new responses, except those
that a finished tool or a question has followed.

The step may also have failed after a payment, or may be polling. So its first retry gets the stored
results of tools. Each further failure of its own code, including `RetryLater`, voids all calls that
no question follows. A crash, a question, an outage or a failed call voids nothing. The nodes of a
graph have the same rule; see langgraph/direct_tools.py.

The rows are optional, because a replay skips them with the finished tool, and their keys derive
from its step. Their errors are never outcomes, because a retry of the tool must really send.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from mq9 import RetryLater
from mq9.adapters import chain_of
from mq9.errors import Mq9Error

DISCARDED: Final = 6  # `ref` of the rows with the calls that a failed try has voided
RENEWED: Final = (
    "{name} has failed twice, so the calls inside it run again, as a poll must. If one must act "
    "only once, pass `task.step_key` as its idempotency key"
)


@dataclass(eq=False)
class OuterStep:
    """A running try of a step that can have inner calls. `scope` is the same in each try."""

    scope: str
    # By the position of a response or the key of a tool: how many of its outcomes are void. It
    # also counts the failures of each step.
    discarded: Counter[str]
    outer: OuterStep | None
    can_ask: bool  # A question can interrupt it, and can show what its calls have returned.
    calls: set[str] = field(default_factory=set)  # The finished ones that no question follows.
    equal_calls: Counter[str] = field(default_factory=Counter)  # For their idempotency keys.
    agents: Counter[str] = field(default_factory=Counter)  # The runs that have begun in it.
    _renewable: list[str] = field(default_factory=list)  # The positions of responses.
    _failures: list[Exception] = field(default_factory=list)  # Those of inner calls.

    def on_response(self, position: str) -> None:
        self.calls.add(position)
        for each in self._with_outer_steps():
            each._renewable.append(position)  # noqa: SLF001  # an object of this class

    def on_tool_finished(self) -> None:
        """New responses could call this tool again, so the earlier ones stay."""
        for each in self._with_outer_steps():
            each._renewable.clear()  # noqa: SLF001  # an object of this class

    def on_call_failed(self, failure: Exception) -> None:
        self._failures.append(failure)

    def discard_for(self, failure: Exception, last_question: int) -> list[str]:
        """Void the calls that can have caused the step's error. Returns the value for the row."""
        void = set(self._renewable if self._blames_responses(failure) else ())
        if self.calls and self._is_own(failure):
            failures = self._failures_key(last_question)
            void |= {failures, *(self.calls if self.discarded[failures] else ())}
        self.discarded.update(void)
        return sorted(void)

    def has_failed_twice(self, last_question: int) -> bool:
        return self.discarded[self._failures_key(last_question)] > 1

    def _failures_key(self, last_question: int) -> str:
        return f"failures of {self.scope} {last_question if self.can_ask else 0}"

    def _blames_responses(self, failure: Exception) -> bool:
        return not any(
            isinstance(each, RetryLater | Mq9Error) or each in self._failures
            for each in chain_of(failure, with_context=False)
        )

    def _is_own(self, failure: Exception) -> bool:
        """Whether neither a failed call, an outage nor a timeout has led to the exception."""
        return not any(
            isinstance(each, Mq9Error | asyncio.CancelledError) or each in self._failures
            for each in chain_of(failure, with_context=True)
        )

    def _with_outer_steps(self) -> Iterator[OuterStep]:
        step: OuterStep | None = self
        while step is not None:
            yield step
            step = step.outer


def renewed(key: str) -> str:
    """Return the key that an inner call has after its earlier outcomes have become void."""
    outer = outer_step.get()
    generation = outer.discarded[key] if outer is not None else 0
    return f"{key}/{generation}" if generation else key


outer_step: Final[ContextVar[OuterStep | None]] = ContextVar("outer_step", default=None)
