"""Compares what the runs of one task observe.

The first run that reaches a point is the oracle for all later ones.
"""

from typing import Any, NamedTuple

from mq9.client.replay.journal import SLEEP
from mq9.client.replay.machine import record_of
from mq9.client.replay.matching import Call
from mq9.client.runs.history import input_json


class _ObservedOutcome(NamedTuple):
    """An outcome, when the function first received it."""

    rank: int
    captured: str  # of the call that has received it


class ReplayOracle:
    """Compares each replay with what earlier runs observed, and lists the `differences`.

    The journal itself reports changed, added and missing calls.
    """

    def __init__(self) -> None:
        self.differences: list[str] = []
        # by the id of the call and the position of the outcome
        self._seen: dict[tuple[int, int], _ObservedOutcome] = {}
        self._rank = -1  # of the latest outcome in this run
        self._result: bytes | None = None

    def on_run(self, *, has_journal: bool) -> None:
        """Begin a run. Without a journal, forget earlier calls, whose ids no longer apply."""
        self._rank = -1
        if not has_journal:
            self._seen.clear()

    def on_outcome(self, call: Call) -> None:
        record = record_of(call)
        if record.ended is None or record.is_by_name or record.is_saved or call.optional:
            return
        first = self._seen.setdefault(
            (record.began.id, record.ended.at), _ObservedOutcome(len(self._seen), call.captured)
        )
        if first.captured != call.captured and not call.scope and call.kind != SLEEP:
            self.differences.append(
                f"the outcome of {call.kind} {call.name!r} has gone to a call with other variables"
            )
        if first.rank < self._rank:
            self.differences.append(
                f"the outcome of {call.kind} {call.name!r} has arrived in another order"
            )
        self._rank = first.rank

    def on_result(self, result: Any) -> None:
        json = input_json([result])
        if self._result not in (None, json):
            self.differences.append("the replay has returned another result than the first run")
        self._result = json
