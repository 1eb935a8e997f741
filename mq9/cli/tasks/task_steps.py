"""The steps and signals of a task as lines for people, for `mq9 task show` and `mq9 task watch`.

The broker has three lists for a task: events, steps and signals. `StepReader` merges the last two,
and represents a signal as a step of the kind ARRIVAL. The commands put these steps between the
events with `place_of_step` and `place_of_event`, and `StepLines` formats them.
"""

from collections import Counter
from enum import IntEnum, auto
from heapq import merge
from typing import TYPE_CHECKING, Any, Final

from mq9.cli.common import output
from mq9.cli.tasks.task_values import one_line
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from mq9 import Answered, Client, Step, Task, TaskEvent, Usage

RESULT_CHARS: Final = 200  # Longer results are shortened, unless the user asks for all.
# The kind for a signal that the broker has stored. The function may take it later, or never.
ARRIVAL: Final = "arrival"
_ONLY_FOR_REPLAY: Final = ("checkpoint", "calls")  # These kinds are not shown.
# The words before the name of a step, by its kind. Other kinds stand for themselves.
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


class _Rank(IntEnum):
    """The order of the timeline within one millisecond."""

    SIGNAL = auto()  # It precedes the event that it causes.
    START_OF_RUN = auto()
    STEP = auto()
    OTHER_EVENT = auto()  # such as the end of the run


class StepReader:
    """Reads the new steps and signals of a task. For a sealed task, they have no content."""

    def __init__(self, client: Client, task: Task, details: dict[str, Any]) -> None:
        """Create the reader. `details` is the reply to a TASK.GET with the field `details`."""
        self._client = client
        self._task = task
        headers = details.get("input", {}).get("headers") or ()
        self._is_sealed = any(name.lower() == "mq9-sealed" for name in headers)
        # The numbers of the last step and of the last signal that have been read.
        self._last_step = 0
        self._last_signal = 0
        self._is_evicted = False
        self.is_partial = False  # The last read has not got the steps that the task may have.

    async def read(self) -> list[Step]:
        """Return the new steps and signals in time order."""
        from msgspec.structs import replace  # noqa: PLC0415  # --help does not need it

        try:
            steps = await self._task.steps(after=self._last_step)
            signals = await self._read_signals()
        except Mq9Error as failure:
            if failure.code == "TASK_EVICTED" and not self._is_evicted:
                self._is_evicted = True
                output.note("the broker has evicted the steps and signals of this task")
            self.is_partial = True
            if failure.code in ("UNAVAILABLE", "TASK_EVICTED"):
                return []
            raise
        self.is_partial = False
        if steps:
            self._last_step = steps[-1].number
        if signals:
            self._last_signal = signals[-1].number
        shown_steps = [each for each in steps if each.kind not in _ONLY_FOR_REPLAY]
        merged = merge(signals, shown_steps, key=place_of_step)
        if self._is_sealed:
            return [replace(each, name="", error="", result=None) for each in merged]
        return list(merged)

    async def _read_signals(self) -> list[Step]:
        from mq9 import Step  # noqa: PLC0415  # --help does not need it

        # The client has a method for this request only in workers.
        reader = self._task.reader
        signals: list[Step] = []
        reply: dict[str, Any] = {"next": self._last_signal, "more": True}
        while reply.get("more"):
            reply = await self._client.command(
                "TASK.SIGNALS", reader.address, reader.name, fields={"after": reply["next"]}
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
    """Return a step of the kind ARRIVAL in the form of TASK.SIGNALS."""
    return {
        "number": signal.number,
        "name": signal.name,
        "time_ms": signal.time_ms,
        "value": signal.result,
    }


def place_of_step(step: Step) -> tuple[int, int]:
    """Return the sort key of a step in the timeline."""
    return step.time_ms, (_Rank.SIGNAL if step.kind == ARRIVAL else _Rank.STEP)


def place_of_event(event: TaskEvent) -> tuple[int, int]:
    """Return the sort key of an event in the timeline."""
    begins_run = event.state in ("submitted", "working") and not event.reason
    return event.time_ms, (_Rank.START_OF_RUN if begins_run else _Rank.OTHER_EVENT)


class StepLines:
    """Formats the steps of a task. It needs all of them in order, because it counts attempts."""

    def __init__(self, *, is_complete: bool = False) -> None:
        """Create the formatter. With `is_complete`, long results are not shortened."""
        self.has_shortened = False
        self._seen_names: set[str] = set()
        self._is_complete = is_complete
        self._failures: Counter[str] = Counter()  # by name, of the steps that have no result yet

    def line(self, step: Step) -> str:
        """Format a step as exactly one line, so that its text cannot imitate another step."""
        title = f"{_WORDS.get(step.kind, step.kind)} {one_line(step.name) or '(sealed)'}"
        if step.kind == "step":
            # A retry finds only the first step of each name, so the others need their numbers.
            if step.name in self._seen_names:
                title += f" #{step.number}"
            self._seen_names.add(step.name)
        result = "" if step.result is None else f"= {self._result_text(step.result)}"
        usage = f"{one_line(step.model)} ({usage_text(step.usage)})".strip() if step.usage else ""
        columns = (output.time_text(step.time_ms / 1000), title, self._outcome(step), usage, result)
        text = "  ".join(filter(None, columns))
        return output.Problem(text) if step.kind == "failure" else text

    def _outcome(self, step: Step) -> str:
        """Describe how a step has ended or until when it waits, and count its failed attempts."""
        took = span_text(step.duration_ms)
        due = output.time_text(step.due_ms / 1000) if step.due_ms else ""
        if step.kind == "step":
            attempts = self._failures.pop(step.name, 0) + 1
            return f"{took}, {attempts} attempts" if attempts > 1 else took
        if step.answered is not None:
            return answered_text(step.answered)
        if step.kind == "warning":
            return one_line(step.error)
        if step.kind == "failure":
            self._failures[step.name] += 1
            text = f"attempt {self._failures[step.name]} has failed after {took}"
            if step.error:
                text += f": {one_line(step.error)}"
            if due:
                text += f"; next attempt at {due}"
            return text
        return f"until {due}" if due else ""

    def _result_text(self, result: object) -> str:
        if isinstance(result, dict) and result.keys() == {"$object"}:
            return "(large: it is stored as an object)"
        text = one_line(result)
        if self._is_complete or len(text) <= RESULT_CHARS:
            return text
        self.has_shortened = True
        return f"{text[:RESULT_CHARS]}... ({len(text)} characters)"


def answered_text(answered: Answered) -> str:
    """Say who has answered a question."""
    if answered.is_default:
        return "by default, at the deadline"
    text = f"by {one_line(answered.user) or 'an unknown user'}"
    if answered.on_behalf_of:
        text += f", who claims to answer for {one_line(answered.on_behalf_of)}"
    return text


def span_text(milliseconds: float) -> str:
    """Format a duration, with hundredths of a second if it is below a minute."""
    seconds = max(0, milliseconds) / 1000
    return f"{seconds:.2f}s" if seconds < 60 else output.duration_text(seconds)


def usage_text(usage: Usage) -> str:
    """Format the model calls and tokens of a step or a task."""
    calls = f"{usage.model_calls} model call{'' if usage.model_calls == 1 else 's'}"
    return f"{calls}, {usage.input_tokens} tokens in, {usage.output_tokens} out"
