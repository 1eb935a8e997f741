"""Decides which failed agents of a framework the next attempt continues. No I/O.

The error of an agent is the error of a step, and so is final once a later call has succeeded. That
rule has two exceptions, because an agent has no `attempts`, and its first step does no work:

- The function has raised the error again, or its own in its place, without starting another agent.
- The function has started other agents, but nothing has succeeded except their first steps.
"""

from collections.abc import Collection, Iterator, Sequence

from mq9.client.replay.calls import Call, record_of
from mq9.client.replay.journal import CALLS, FAILURE, WARNING, Row


class FailedAgents:
    """The calls that have raised the errors of agents in one run."""

    def __init__(self) -> None:
        # Each call, with the stored names of the first steps of the agents that began after it.
        self._backups: dict[Call, set[str]] = {}
        self._errors: dict[Call, Exception] = {}

    def on_failed(self, call: Call, error: Exception) -> None:
        self._errors[call] = error
        self._backups[call] = set()

    def on_begun(self, first_step: str) -> None:
        for names in self._backups.values():
            names.add(first_step)

    def replaced_by(self, failure: Exception) -> list[Call]:
        """Return the calls in place of whose errors the function has raised this one of its own."""
        return [call for call, error in self._errors.items() if _replaces(failure, error)]

    def __iter__(self) -> Iterator[Call]:
        return iter(self._errors)

    def to_repeat(self, uncaught: Collection[Call], rows: Sequence[Row]) -> list[Call]:
        """Return the calls to void. The errors of the `uncaught` ones have ended the attempt."""
        return [
            call
            for call, backups in self._backups.items()
            if (_have_only_begun(backups, call, rows) if backups else call in uncaught)
        ]


def _replaces(failure: Exception, error: Exception) -> bool:
    """Whether an exception from the handler of an error quotes it, or hides it with `from None`.

    The handler alone shows nothing, because it can fail by accident after its fallback has paid.
    """
    if failure.__context__ is not error:
        return False
    if failure.__suppress_context__ and failure.__cause__ is None:
        return True
    # Two outages can have the same words, such as "timed out".
    if isinstance(failure, OSError) or repr(failure) == repr(error):
        return False
    return any(quote and quote in str(failure) for quote in (str(error), repr(error)))


def _have_only_begun(backups: Collection[str], failed: Call, rows: Sequence[Row]) -> bool:
    failed_at = record_of(failed).rows[-1].number
    later = [row for row in rows if row.number > failed_at]
    return all(row.name in backups or row.kind in (FAILURE, WARNING, CALLS) for row in later)
