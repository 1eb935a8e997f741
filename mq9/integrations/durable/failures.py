"""Decides what an exception of a framework means for its task. No IO.

the exception comes from                               the task
mq9, such as TaskFailed or RetryLater in a tool        gets this exception, also if the framework
                                                       has hidden it
a model that refuses the request itself                fails at once
another real call of a model or a tool                 gets another attempt, for only this call
the framework, because of stored responses             fails at once: another attempt would get the
                                                       same responses
other code                                             gets another attempt
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Final

from mq9 import RetryLater, TaskFailed
from mq9.errors import Mq9Error

# of HTTP: the request is too long or not valid, or the model does not exist
REFUSED_STATUSES: Final = (400, 404, 413, 422)
_RETRY_AFTER_S_MAX: Final = 86_400  # daily quotas are the longest usual ones


class Truncated(ConnectionError):
    """The stream of a model has ended without its end marker."""

    def __init__(
        self, reason: str = "the stream of the model has ended before its response was complete"
    ) -> None:
        super().__init__(reason)


class Failures:
    """Tracks the exceptions of one run of an agent.

    `final` are the exception types with which the framework gives up.
    """

    def __init__(self, final: tuple[type[Exception], ...]) -> None:
        self._final = final
        self._deciding: Exception | None = None
        self._of_calls: list[Exception] = []

    def on_call_failed(self, failure: Exception) -> None:
        """Record an exception that a model call or a tool call has raised."""
        self._of_calls.append(failure)

    def on_step_failed(self, failure: Exception) -> None:
        """Record an exception of a step, a question or a subtask, if it decides the task's outcome.

        Frameworks hide such exceptions by turning them into a text for the model.
        """
        is_of_client = isinstance(failure, Mq9Error) and failure not in self._of_calls
        if is_of_client or isinstance(failure, TaskFailed | RetryLater):
            self._deciding = self._deciding or failure

    def is_of_call(self, failure: BaseException) -> bool:
        """Return whether a real call of a model or a tool has caused the exception."""
        return any(each in self._of_calls for each in _with_causes(failure))

    def check(self) -> None:
        """Raise an exception that the framework has hidden."""
        if self._deciding is not None:
            raise self._deciding

    def is_final(self, failure: Exception) -> bool:
        """Whether another attempt would end in the same way."""
        of_calls = [each for each in _with_causes(failure) if each in self._of_calls]
        if of_calls:
            return all(getattr(each, "status_code", None) in REFUSED_STATUSES for each in of_calls)
        return isinstance(failure, self._final)


def refuses_stream_options(failure: Exception) -> bool:
    """Whether a server does not know the field with which a request asks for a stream's usage."""
    is_refusal = getattr(failure, "status_code", None) in REFUSED_STATUSES
    return is_refusal and any(each in str(failure) for each in ("stream_options", "include_usage"))


def retry_after_s(failure: BaseException) -> float:
    """How long the provider wants to be left alone; 0 if it has not said so.

    Of several fallback models, the shortest time.
    """
    sources = [
        source
        for each in _with_causes(failure)
        for source in (each, getattr(each, "response", None))
    ]
    pauses_s = [
        _pause_s(headers)
        for source in sources
        if isinstance(headers := getattr(source, "headers", None), Mapping)
    ]
    return min((min(each, _RETRY_AFTER_S_MAX) for each in pauses_s if each > 0), default=0)


def _pause_s(headers: Mapping[str, str]) -> float:
    values = {str(name).lower(): str(value) for name, value in headers.items()}
    for name, unit_s in (("retry-after-ms", 0.001), ("retry-after", 1)):
        with suppress(ValueError):
            return float(values.get(name, "")) * unit_s
    with suppress(ValueError):
        return parsedate_to_datetime(values.get("retry-after", "")).timestamp() - time.time()
    return 0


def _with_causes(failure: BaseException | None) -> Iterator[BaseException]:
    if failure is None:
        return
    yield failure
    for member in failure.exceptions if isinstance(failure, BaseExceptionGroup) else ():
        yield from _with_causes(member)
    yield from _with_causes(failure.__cause__)
