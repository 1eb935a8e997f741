"""The steps and signals of a task as lines for people, for `mq9 task show` and `mq9 task watch`."""

from __future__ import annotations

from collections import Counter
from heapq import merge
from typing import TYPE_CHECKING, Any, Final

from mq9.cli import output
from mq9.cli.task_values import one_line
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from mq9 import Client, Step, Task, TaskEvent, Usage

RESULT_CHARS: Final = 200  # of a result, unless the person asks for all
# the kind for a signal that the broker has stored. The function may take it later, or never
ARRIVAL: Final = "arrival"
_WORDS: Final = {
    ARRIVAL: "signal",
    "signal": "has finished waiting for the signal",  # also after its deadline
    "failure": "step",
    "wait": "waits for the signal",
    "result": "result of the subtask",
    "send": "message to",
    "cleanup": "prepares the clean-up",
    "repair": "decision of an operator:",
}


class StepReader:
    """Reads the new steps and signals of a task. Those of a sealed task have only kinds and times."""

    def __init__(self, client: Client, task: Task, details: dict[str, Any]) -> None:
        """Create the reader. `details` is the reply to a TASK.GET with the field `details`."""
        self._client, self._task = client, task
        self._is_sealed = any(
            name.lower() == "mq9-sealed" for name in details.get("input", {}).get("headers") or ()
        )
        self._last_step = self._last_signal = 0
        self._is_evicted = False

    async def read(self) -> list[Step]:
        """Return the new steps and signals in time order. An older broker returns none."""
        from msgspec.structs import replace  # noqa: PLC0415  # --help does not need it

        try:
            steps, signals = await self._task.steps(after=self._last_step), await self._signals()
        except Mq9Error as failure:
            if failure.code == "TASK_EVICTED" and not self._is_evicted:
                self._is_evicted = True
                output.note("the broker has evicted the steps and signals of this task")
            if failure.code in ("UNKNOWN_COMMAND", "UNAVAILABLE", "TASK_EVICTED"):
                return []
            raise
        self._last_step = steps[-1].number if steps else self._last_step
        self._last_signal = signals[-1].number if signals else self._last_signal
        # only for the replay
        steps = [each for each in steps if each.kind not in ("checkpoint", "calls")]
        found = list(merge(signals, steps, key=place_of_step))
        return (
            [replace(each, name="", error="", result=None) for each in found]
            if self._is_sealed
            else found
        )

    async def _signals(self) -> list[Step]:
        from mq9 import Step  # noqa: PLC0415  # --help does not need it

        # only workers read signals with the client
        address, task = self._task.reader.address, self._task.reader.name
        signals: list[Step] = []
        reply: dict[str, Any] = {"next": self._last_signal, "more": True}
        while reply.get("more"):
            reply = await self._client.command(
                "TASK.SIGNALS", address, task, fields={"after": reply["next"]}
            )
            signals += [
                Step(
                    each["number"],
                    ARRIVAL,
                    each["name"],
                    time_ms=each["time_ms"],
                    result=each.get("value"),
                )
                for each in reply["signals"]
            ]
        return signals


def signal_fields(signal: Step) -> dict[str, object]:
    """A step of the kind ARRIVAL, as TASK.SIGNALS has it."""
    return {
        "number": signal.number,
        "name": signal.name,
        "time_ms": signal.time_ms,
        "value": signal.result,
    }


def place_of_step(step: Step) -> tuple[int, int]:
    """Return the sort key of a step in the timeline.

    Within one millisecond, a step follows the event that begins a run, and precedes the event that
    ends it.

    A signal is before the event that it causes.
    """
    return step.time_ms, -1 if step.kind == ARRIVAL else 1


def place_of_event(event: TaskEvent) -> tuple[int, int]:
    """Return the sort key of an event in the timeline; see `place_of_step`."""
    begins_run = event.state in ("submitted", "working") and not event.reason
    return event.time_ms, 0 if begins_run else 2


class StepLines:
    """Formats the steps of a task. It needs all of them in order, because it counts attempts."""

    def __init__(self, *, is_complete: bool = False) -> None:
        """Create the formatter. With `is_complete`, long results are not shortened."""
        self.has_shortened = False
        self._names: set[str] = set()
        self._is_complete = is_complete
        self._failures: Counter[str] = Counter()  # by name, of the steps that have no result yet

    def line(self, step: Step) -> str:
        """Format a step as exactly one line, so that its text cannot imitate another step."""
        title = f"{_WORDS.get(step.kind, step.kind)} {one_line(step.name) or '(sealed)'}"
        if step.kind == "step":
            # a retry finds only the first one by its name
            title += f" #{step.number}" if step.name in self._names else ""
            self._names.add(step.name)
        result = "" if step.result is None else f"= {self._result_text(step.result)}"
        usage = f"{one_line(step.model)} ({usage_text(step.usage)})".strip() if step.usage else ""
        text = "  ".join(
            filter(
                None,
                (output.time_text(step.time_ms / 1000), title, self._outcome(step), usage, result),
            )
        )
        return output.Problem(text) if step.kind == "failure" else text

    def _outcome(self, step: Step) -> str:
        took, due = (
            span_text(step.duration_ms),
            step.due_ms and output.time_text(step.due_ms / 1000),
        )
        if step.kind == "step":
            attempts = self._failures.pop(step.name, 0) + 1
            return f"{took}, {attempts} attempts" if attempts > 1 else took
        if step.kind == "warning":
            return one_line(step.error)
        if step.kind == "failure":
            self._failures[step.name] += 1
            failed = f"attempt {self._failures[step.name]} has failed after {took}"
            return (
                failed
                + (f": {one_line(step.error)}" if step.error else "")
                + (f"; next attempt at {due}" if due else "")
            )
        return f"until {due}" if due else ""

    def _result_text(self, result: object) -> str:
        if isinstance(result, dict) and result.keys() == {"$object"}:
            return "(large: it is stored as an object)"
        text = one_line(result)
        if self._is_complete or len(text) <= RESULT_CHARS:
            return text
        self.has_shortened = True
        return f"{text[:RESULT_CHARS]}... ({len(text)} characters)"


def span_text(milliseconds: float) -> str:
    """Format a duration, with hundredths of a second if it is below a minute."""
    seconds = max(0, milliseconds) / 1000
    return f"{seconds:.2f}s" if seconds < 60 else output.duration_text(seconds)


def usage_text(usage: Usage) -> str:
    """Format the model calls and tokens of a step or a task."""
    calls = f"{usage.model_calls} model call{'' if usage.model_calls == 1 else 's'}"
    return f"{calls}, {usage.input_tokens} tokens in, {usage.output_tokens} out"
