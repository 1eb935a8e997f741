"""The calls of models, tools and agents inside the step of a tool or a guardrail.

They have rows of their own, so a step that runs again does not repeat them. But a step that raises
an exception may have failed to parse a response. So its next try gets new responses, except those
that a finished tool or a question has followed.

The rows are optional, because a replay skips them with the finished tool, and their keys derive
from its step. Their errors are never outcomes, because a retry of the tool must really send.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from mq9 import RetryLater
from mq9.adapters import chain_of
from mq9.errors import Mq9Error

DISCARDED: Final = 6  # `ref` of the rows with the positions of the responses that a try has spoilt


@dataclass(eq=False)
class OuterStep:
    """A running try of a step that can have inner calls. `scope` is the same in each try."""

    scope: str
    discarded: Counter[str]  # By position: how many of its responses are void.
    outer: OuterStep | None
    agents: Counter[str] = field(default_factory=Counter)  # The runs that have begun in it.
    _renewable: list[str] = field(default_factory=list)  # The positions of responses.
    _failures: list[Exception] = field(default_factory=list)  # Those of inner calls.

    def on_response(self, position: str) -> None:
        for each in self._with_outer_steps():
            each._renewable.append(position)  # noqa: SLF001  # an object of this class

    def on_tool_finished(self) -> None:
        """New responses could call this tool again, so the earlier ones stay."""
        for each in self._with_outer_steps():
            each._renewable.clear()  # noqa: SLF001  # an object of this class

    def on_call_failed(self, failure: Exception) -> None:
        self._failures.append(failure)

    def discard_for(self, failure: Exception) -> list[str]:
        """Void the responses that can have caused the step's error, and return their positions.

        A row with `ref` 6 records this.
        """
        causes = chain_of(failure, with_context=False)
        if any(
            isinstance(each, RetryLater | Mq9Error) or each in self._failures for each in causes
        ):
            return []
        self.discarded.update(self._renewable)
        return self._renewable

    def _with_outer_steps(self) -> Iterator[OuterStep]:
        step: OuterStep | None = self
        while step is not None:
            yield step
            step = step.outer


outer_step: Final[ContextVar[OuterStep | None]] = ContextVar("outer_step", default=None)
