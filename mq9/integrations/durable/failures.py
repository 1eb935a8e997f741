"""Decides what an exception of a framework means for its task. No IO.

the exception comes from                               the task
mq9, such as TaskFailed or RetryLater in a tool        gets this exception, also if the framework has hidden it
a model that refuses the request itself                fails at once
another real call of a model or a tool                 gets another attempt, which repeats only this call
the framework, because of stored responses             fails at once: another attempt would get the same responses
other code                                             gets another attempt
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from mq9 import RetryLater, TaskFailed
from mq9.errors import Mq9Error

_REFUSED_STATUSES: Final = (400, 404, 413, 422)  # of HTTP: the request is too long or not valid, or the model does not exist


class Failures:
    """Those of one run of an agent. `final` are the exceptions with which its framework gives up."""

    def __init__(self, final: tuple[type[Exception], ...]) -> None:
        self._final = final
        self._deciding: Exception | None = None
        self._of_calls: list[Exception] = []

    def on_call_failed(self, failure: Exception) -> None:
        """The function of a model or of a tool has raised this."""
        self._of_calls.append(failure)

    def on_step_failed(self, failure: Exception) -> None:
        """A step, a question or a subtask has raised this. Frameworks turn such exceptions into a text for the model."""
        is_of_client = isinstance(failure, Mq9Error) and failure not in self._of_calls
        if is_of_client or isinstance(failure, TaskFailed | RetryLater):
            self._deciding = self._deciding or failure

    def is_of_call(self, failure: BaseException) -> bool:
        """Whether a real call of a model or a tool has caused it."""
        return any(each in self._of_calls for each in _with_causes(failure))

    def check(self) -> None:
        """Raise an exception that the framework has hidden."""
        if self._deciding is not None:
            raise self._deciding

    def is_final(self, failure: Exception) -> bool:
        """Whether another attempt would end in the same way."""
        of_calls = [each for each in _with_causes(failure) if each in self._of_calls]
        if of_calls:
            return all(getattr(each, "status_code", None) in _REFUSED_STATUSES for each in of_calls)
        return isinstance(failure, self._final)


def _with_causes(failure: BaseException | None) -> Iterator[BaseException]:
    if failure is None:
        return
    yield failure
    for member in failure.exceptions if isinstance(failure, BaseExceptionGroup) else ():
        yield from _with_causes(member)
    yield from _with_causes(failure.__cause__)
