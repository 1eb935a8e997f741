"""`ctx.cancel()` and `ctx.request_compaction()` inside a step.

Pydantic AI refuses both there: a replay would lose them.
"""

from typing import Any

from pydantic_ai._compaction_requests import RequestedCompaction
from pydantic_ai.tools import RunContext

from mq9 import TaskFailed


class Controls:
    """Records the cancellation and the compactions that a step requests, in `recorded`.

    It replaces the framework's guards in `guarded`, the step's copy of `ctx`.
    """

    def __init__(self, ctx: RunContext[Any], guarded: RunContext[Any]) -> None:
        self.recorded: dict[str, Any] = {}
        self._ctx = ctx
        vars(guarded)["_cancellation"].cancel = self._cancel
        vars(guarded)["_compaction_requests"].request = self._request

    def _cancel(self) -> None:
        self.recorded["cancels"] = True
        self._ctx.cancel()

    def _request(self, requested: RequestedCompaction) -> None:
        fields: dict[str, Any] = {
            "reason": requested.reason,
            "focus": requested.focus,
            "fallback": requested.fallback,
        }
        for capability in requested.capabilities or ():  # a single request has at most one
            known = enumerate(self._ctx.capabilities.values())  # generated ids differ between runs
            fields["capability"] = next(
                (position for position, each in known if each is capability), None
            )
            if fields["capability"] is None:
                raise TaskFailed(
                    "`request_compaction` needs one of `ctx.capabilities`, or a tool with durable=False"
                )
        self.recorded.setdefault("compactions", []).append(fields)


def apply_controls(ctx: RunContext[Any], outcome: dict[str, Any]) -> None:
    """Apply the compactions and the cancellation that a step has recorded, also in a replay."""
    for fields in outcome.get("compactions", ()):
        capability = (
            list(ctx.capabilities.values())[fields["capability"]]
            if "capability" in fields
            else None
        )
        ctx.request_compaction(**fields | {"capability": capability})
    if outcome.get("cancels"):
        ctx.cancel()
