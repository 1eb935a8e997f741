"""Runs a function repeatedly, with a crash after another step each time.

The report says what the function repeats or observes differently.
"""

import sys
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Unpack

from mq9.client.data.wire import Payload
from mq9.client.durable.forms.decisions import DONE, START
from mq9.client.replay.journal import CALLS, WARNING
from mq9.client.replay.notices import NOTICE_CODES
from mq9.testing.outcome import Outcome, StepRecord
from mq9.testing.outside_calls import OutsideCalls
from mq9.testing.script import Paused, ScriptError, ScriptOptions
from mq9.testing.simulation import Simulation, run_to_end
from mq9.testing.stand_in_client import SimulatedRun

Effects = Mapping[str, Callable[[], int]]

# The row count for a crash after the last line. It is not derived from the calm run, because a
# fan-out can have more rows in one simulation than in another.
_AFTER_ALL_ROWS: Final = sys.maxsize


class Repeat(NamedTuple):
    """An action that a crash has repeated.

    With a crash `after` a step, `what` happened `times` times. Without one, `expected` times.
    """

    what: str
    after: str
    times: int
    expected: int


@dataclass(frozen=True)
class CrashReport:
    """The result of `simulate_crashes`. A correct function has no `repeats`.

    `outcome` is the outcome without a crash, and `crashes` names the crash points.

    `differences` says where a replay has observed or returned something else than the first run.
    `calls` are the calls outside of steps that a crash repeats, each with its file and line. They
    are harmless if they have no effect, cost little, and always return the same.
    `notices` name the calls that are risky even without a crash, each with its safe form.
    """

    outcome: Outcome
    crashes: list[str]
    repeats: list[Repeat]
    calls: list[str]
    differences: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        lines = [f"{len(self.crashes)} crashes, {len(self.repeats)} repeats"]
        lines[0] += f", {len(self.differences)} differences" if self.differences else ""
        lines += self.differences
        lines += [
            f"{each.what}: {each.times} and not {each.expected}, with a crash after {each.after}"
            for each in self.repeats
        ]
        lines += [f"notice: {text}" for text in self.notices]
        return "\n".join(lines + [f"outside of a step: {call}" for call in self.calls])


class _CrashingSimulation(Simulation):
    """A simulation that crashes the task once: at `row_count` rows, or else on return.

    With a `row_count` of 0, it does not crash.
    """

    def __init__(
        self, function: Callable[..., Any], options: ScriptOptions, row_count: int
    ) -> None:
        super().__init__(function, options)
        self.point = ""
        self.calls = OutsideCalls()
        self._row_count = row_count

    async def perform(self, run: SimulatedRun) -> None:
        if run.task is self.stand_in.root:
            self.calls.include_current_task()
        await super().perform(run)

    def crash_rows(self) -> list[dict[str, Any]]:
        """Return the journal rows after which a crash would leave new work behind."""
        rows = self.stand_in.root.rows
        return [
            row
            for row in rows
            if row["kind"] not in (CALLS, WARNING)
            or any(each["is"] == "end" for each in row.get("order", ()))
        ]

    def differences(self) -> list[str]:
        texts = [row["error"] for row in self._warnings() if row["key"] not in NOTICE_CODES]
        return texts + self.oracle.differences

    def notices(self) -> list[str]:
        return [row["error"] for row in self._warnings() if row["key"] in NOTICE_CODES]

    def _warnings(self) -> list[dict[str, Any]]:
        return [row for row in self.stand_in.root.rows if row["kind"] == WARNING]

    def on_change(self) -> None:
        root = self.stand_in.root
        if root in self.runs and 0 < self._row_count <= len(rows := self.crash_rows()):
            row = rows[self._row_count - 1]
            self._crash(self.runs[root], f"{row['kind']} {row['name']!r} (row {row['number']})")
        super().on_change()

    def on_returned(self, run: SimulatedRun) -> None:
        if run.task is self.stand_in.root and self._row_count:
            self._crash(run, "the last line")

    def _crash(self, run: SimulatedRun, point: str) -> None:
        self._row_count = 0
        if run.has_message:  # otherwise the run has ended with this row
            self.point = point
            run.crash()

    async def count(self, payload: Payload, effects: Effects) -> tuple[Outcome, Counter[str]]:
        """Run the task, and count what has happened."""
        before = {name: count() for name, count in effects.items()}
        try:
            with self.calls.recording():
                outcome = await self.run(payload)
        except ScriptError as failure:
            if self.point:
                failure.add_note(f"This has happened only with a crash after {self.point}.")
            raise
        counts = Counter({name: count() - before[name] for name, count in effects.items()})
        steps = _countable_steps([*outcome.steps, *outcome.cleanup])
        counts.update(f"the step {step.name!r}" for step in steps)
        counts.update(f"subtasks for {subtask.address}" for subtask in outcome.subtasks)
        counts.update(
            f"the question {asked.name!r}" if asked.name else "questions"
            for asked in outcome.questions
        )
        counts.update(f"messages to {message.address}" for message in outcome.sent)
        counts[f"the state {outcome.state}"] += 1
        return outcome, counts


def _countable_steps(steps: list[StepRecord]) -> list[StepRecord]:
    """Return the successful steps, without the rows `NAME:done` of fan-outs.

    Items that complete together share such a row, so the number of these rows depends on timing.
    """
    done_rows = {step.name.removesuffix(START) + DONE for step in steps if _starts_fan_out(step)}
    return [step for step in steps if not step.error and step.name not in done_rows]


def _starts_fan_out(step: StepRecord) -> bool:
    """The name of a timeout's row, or of a step of the program, can end in `:start` too."""
    has_plan = isinstance(step.result, dict) and "limit" in step.result and "keys" in step.result
    return step.name.endswith(START) and has_plan


async def simulate_crashes(
    function: Callable[..., Any],
    payload: Payload = None,
    *,
    effects: Effects | None = None,
    **script: Unpack[ScriptOptions],
) -> CrashReport:
    """Simulate the task without a crash, and then once for each step, with a crash after it.

    Each of `effects` returns a count that the report compares, as in
    `effects={"e-mails": lambda: len(outbox)}`. The other arguments are those of `simulate`.
    """
    effects = effects or {}
    if not hasattr(effects, "values") or not all(map(callable, effects.values())):
        raise TypeError(
            'each effect needs a function that returns a count: effects={"e-mails": lambda: len(outbox)}'
        )
    calm = _CrashingSimulation(function, script, 0)
    outcome, expected = await calm.count(payload, effects)
    # otherwise a function with a bug would repeat nothing
    if outcome.error is not None and not script.get("cancel_at"):
        raise ScriptError(
            f"the task is {outcome.state} without any crash: {outcome.reason}"
        ) from outcome.error
    crashes, repeats, calls = [], [], set[str]()
    # each with its first occasion
    differences = dict.fromkeys(calm.differences(), "without a crash")
    notices = calm.notices()
    for row_count in (*range(1, len(calm.crash_rows()) + 1), _AFTER_ALL_ROWS):
        crashing = _CrashingSimulation(function, script, row_count)
        try:
            _, counts = await crashing.count(payload, effects)
        except Paused as pause:
            counts = Counter({"the state paused": 1})
            crashing.oracle.differences.append(str(pause))
        for text in crashing.differences():
            differences.setdefault(
                text,
                f"with a crash after {crashing.point}" if crashing.point else "without a crash",
            )
        notices += [text for text in crashing.notices() if text not in notices]
        if crashing.point:
            crashes.append(crashing.point)
            repeats += [
                Repeat(what, crashing.point, counts[what], expected[what])
                for what in counts - expected
            ]
            calls.update(crashing.calls.counts() - calm.calls.counts())
    texts = [f"{text} ({occasion})" for text, occasion in differences.items()]
    return CrashReport(
        outcome=outcome,
        crashes=crashes,
        repeats=repeats,
        calls=sorted(calls),
        differences=texts,
        notices=notices,
    )


def simulate_crashes_sync(
    function: Callable[..., Any],
    payload: Payload = None,
    *,
    effects: Effects | None = None,
    **script: Unpack[ScriptOptions],
) -> CrashReport:
    """Run `simulate_crashes` in a test without `async`."""
    return run_to_end(simulate_crashes(function, payload, effects=effects, **script))
