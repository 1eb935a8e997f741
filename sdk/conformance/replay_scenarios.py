"""Runs a scenario of vectors/replay.json on the state machine of the Python client.

Each client has such a runner. A scenario has `runs`, which share a journal that begins with `rows`.
A run can have `strict`, `version`, `retried` (the task was retried before it), `corrected` (that
retry had a new input) and `decided` (before it, an operator has answered the latest pause with
`accept` or `run`). Its rows have its number, from 1, as their `attempt`.

The `script` of a run has operations, and `then` of each lists what must follow it, in this order:
"execute LABEL", "deliver LABEL=VALUE" and the like, then "warn CODE". "pause CODE" ends the run. If
an operator can decide the pause, "decide" follows, with the names of the arguments that differ.
"""

import sys
from typing import Any

import msgspec

from mq9.client.replay.calls import Call, Mismatch, differing_arguments
from mq9.client.replay.journal import CALLS, Journal, Row
from mq9.client.replay.machine import Replay, record_of
from mq9.protocol.repairs import REPAIR


def replay_scenario(scenario: dict[str, Any]) -> list[list[list[str]]]:
    """For each run and each of its operations, what has followed."""
    task = _Task(msgspec.convert(scenario.get("rows", []), list[Row]))
    return [task.run(each) for each in scenario["runs"]]


class _Task:
    def __init__(self, rows: list[Row]) -> None:
        self._rows = rows
        self._floor = self._retried_at = self._corrected_at = self._attempt = 0
        self._token = ""  # of the latest pause
        self._calls: dict[str, Call] = {}
        self._replay = Replay(Journal([]))

    def run(self, run: dict[str, Any]) -> list[list[str]]:
        self._attempt += 1
        if "decided" in run:
            self._rows.append(Row(REPAIR, run["decided"], self._token, number=len(self._rows) + 1))
        if run.get("retried"):
            self._retried_at = len(self._rows)
        if run.get("corrected"):
            self._corrected_at = len(self._rows)
        rows = msgspec.json.decode(msgspec.json.encode(self._rows), type=list[Row])
        journal = Journal(rows, self._floor, self._retried_at, self._corrected_at)
        self._replay = Replay(
            journal, is_strict=run.get("strict", False), version=run.get("version", "")
        )
        self._calls = {}
        return [self._follow(each) for each in run["script"]]

    def _follow(self, operation: dict[str, Any]) -> list[str]:
        try:
            seen = getattr(self, f"_on_{operation['do']}")(operation) or []
        except Mismatch as mismatch:
            return self._pause(mismatch)
        warnings, self._replay.warnings = self._replay.warnings, []
        return seen + [f"warn {each.code}" for each in warnings]

    def _pause(self, mismatch: Mismatch) -> list[str]:
        self._token = mismatch.token
        if not mismatch.token:
            return [f"pause {mismatch.code}"]
        assert mismatch.actual is not None
        assert mismatch.expected is not None
        names = differing_arguments(mismatch.actual, mismatch.expected)
        return [f"pause {mismatch.code}", " ".join(["decide", *names])]

    def _label(self, call: Call) -> str:
        return next(label for label, each in self._calls.items() if each is call)

    def _write(self, kind: str = CALLS, value: Any = None) -> Row:
        self._rows.append(
            Row(
                kind,
                kind,
                value=value,
                order=self._replay.take_events(),
                number=len(self._rows) + 1,
                attempt=self._attempt,
            )
        )
        return self._rows[-1]

    def _on_call(self, operation: dict[str, Any]) -> None:
        """`with` has fields of the call. Calls with the same text in `unseen` use the same objects.

        `follows` also gives a call without a scope the id of that call as its cause.
        """
        fields = dict(operation["with"])
        if "unseen" in fields:
            fields["unseen"] = (sys.intern(fields["unseen"]),)
        call = self._calls[operation["call"]] = Call(**fields)
        if "follows" in operation:
            call.follows = self._calls[operation["follows"]]
            call.cause = call.cause or record_of(call.follows).began.id
        self._replay.call(call)

    def _on_timing(self, _: object) -> None:
        self._replay.on_timing()

    def _on_next(self, _: object) -> list[str]:
        """The function has settled: one delivery, or else all executions, or else the patience."""
        if (call := self._replay.to_deliver()) is not None:
            return [f"deliver {self._label(call)}={record_of(call).rows[-1].value}"]
        if calls := self._replay.to_execute():
            return [f"execute {self._label(each)}" for each in calls]
        patience_ms = self._replay.patience_ms()
        return [] if patience_ms is None else [f"wait {patience_ms}"]

    def _on_end(self, operation: dict[str, Any]) -> None:
        call = self._calls[operation["call"]]
        self._replay.wrote(call)
        self._replay.end(
            call, error=operation.get("error", False), final=operation.get("final", False)
        )
        record_of(call).rows.append(self._write(call.kind, operation["value"]))
        if not operation.get("unstored"):
            self._replay.stored(call)

    def _on_stored(self, operation: dict[str, Any]) -> None:
        self._replay.stored(self._calls[operation["call"]])

    def _on_drop(self, operation: dict[str, Any]) -> None:
        self._replay.drop(self._calls[operation["call"]], operation.get("late_ms", 0))

    def _on_stall(self, operation: dict[str, Any]) -> None:
        self._replay.stall(queued=operation.get("queued", False))

    def _on_key(self, operation: dict[str, Any]) -> list[str]:
        began = record_of(self._calls[operation["call"]]).began
        return [f"key {began.key} {began.place}"]

    def _on_patched(self, operation: dict[str, Any]) -> list[str]:
        return ["new" if self._replay.patched(operation["name"]) else "old"]

    def _on_flush(self, _: object) -> None:
        self._write()

    def _on_save(self, _: object) -> None:
        self._replay.mark()
        self._floor = self._write().number
        self._replay.saved()

    def _on_read_snapshot(self, _: object) -> None:
        self._replay.matcher.has_read_snapshot = True

    def _on_ignore_order(self, _: object) -> None:
        self._replay.ignore_order()

    def _on_complete(self, _: object) -> None:
        self._replay.complete()

    def _on_fail(self, operation: dict[str, Any]) -> list[str]:
        causes = [self._calls[each] for each in operation["causes"]]
        again = self._replay.fail(causes, defers=operation.get("defers", False))
        self._write()
        return [f"again {self._label(each)}" for each in again]
