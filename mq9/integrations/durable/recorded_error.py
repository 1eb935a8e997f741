"""Records the error with which a run of an agent ends, and raises it again in a replay.

A failed call of a model or a tool has no outcome, because the framework may repeat it. But once the
error leaves the run, the task's function can react to it, for example with a backup agent. So the
error becomes the outcome of one more step. See docs/design/frameworks.md#errors.

If each failed call had an outcome, a replay would wait through the framework's retries, and the
numbers of stored responses would shift.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final

from mq9.adapters import KeyedSteps, chain_of
from mq9.integrations.durable.failures import retry_after_s

_STEP: Final = "agent error"


class RecordedError:
    """The step for the error of one run. `Framework` explains the arguments.

    A replay still runs the failed agent up to its first call without an outcome. That restores the
    context, the clean-ups of its tools, and what the framework attaches to an exception, such as
    its conversation. A graph restores its context from rows, and does not run.

    An error that stored responses cause is not recorded, because the framework raises it again. A
    graph skips finished nodes, so each of its errors is recorded.
    """

    def __init__(
        self, steps: KeyedSteps, stop: type[Exception], live_fields: Collection[str]
    ) -> None:
        self.exists = False  # An earlier run has stored an error, and no retry has taken it back.
        self._steps = steps
        self._stop = stop
        self._live_fields = live_fields
        self._scope = ""
        self._unstored: list[BaseException] = []  # These have left their calls without an outcome.

    def open(self, scope: str) -> None:
        """Look for the error of the run with this scope."""
        self._scope = scope
        self.exists = self._steps.has_step(_STEP, scope)

    def on_unstored(self, failure: BaseException) -> None:
        """Note an error or a cancellation that has left its call without an outcome."""
        self._unstored.append(failure)

    def has_unstored_cause(self, failure: Exception) -> bool:
        """Return whether the exception comes from a call that a replay would make again."""
        return any(each in self._unstored for each in chain_of(failure, with_context=True))

    async def before_step(self, name: str, key: str, position: str = "", series: str = "") -> None:
        """Stop the framework if the step would do new work for a run that has failed."""
        if self.exists and not self._steps.has_step(name, key, position, series):
            # The framework cancels the parallel tools, which must first restore their context.
            await self._steps.settled()
            self.check()

    def check(self) -> None:
        """Stop the framework if this run has failed before."""
        if self.exists:
            # The provider's own exception would make the framework wait and retry.
            raise self._stop("this agent has failed in an earlier run")

    async def record(self, failure: Exception) -> None:
        """Store the error, and raise it."""
        with _without_fields(failure, self._live_fields):
            await self._steps.fail_agent(_STEP, self._scope, failure)

    async def replay(self, stopped: Exception) -> None:
        """Raise the stored error, with the live fields that the framework has given `stopped`."""
        try:
            await self._steps.fail_agent(_STEP, self._scope, stopped)
        except Exception as failure:  # It is completed, and raised again.
            for name in vars(failure).keys() & self._live_fields:
                vars(failure)[name] = getattr(stopped, name, None)
            if pause_s := retry_after_s(failure):
                self._steps.retry_after(failure, pause_s)
            raise


@contextmanager
def _without_fields(failure: Exception, names: Collection[str]) -> Iterator[None]:
    """Set these attributes to None during the block, in the whole chain of the exception."""
    hidden = [
        (vars(each), name, value)
        for each in chain_of(failure, with_context=True)
        for name, value in vars(each).items()
        if name in names
    ]
    for fields, name, _ in hidden:
        fields[name] = None
    try:
        yield
    finally:
        for fields, name, value in hidden:
            fields[name] = value
