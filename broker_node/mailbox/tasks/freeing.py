"""Parses `free` of TASK.UPDATE.

With `free`, a snapshot replaces steps, signals and subtasks, so that a task can live indefinitely.
"""

from typing import NamedTuple

from broker_node.mailbox.state.wait_terms import parse_nodes
from broker_node.mailbox.tasks.step_log import NUMBER_MAX
from mq9.common.config.limits import FREED_RANGES_MAX, TASK_SIGNALS_MAX
from mq9.errors import error
from mq9.protocol.requests import FreeRequest


class Freed(NamedTuple):
    """What a snapshot replaces."""

    steps: list[tuple[int, int]]  # The first and last number of each range, ascending.
    signals: list[int]
    children: list[int]  # The node ids of the children.


def parse_free(body: FreeRequest) -> Freed:
    """Check `free` of a request, and sort its ranges. Raises INVALID_REQUEST."""
    steps, signals = body.steps or [], body.signals or []
    if len(steps) > FREED_RANGES_MAX or not all(0 < first <= last for first, last in steps):
        reason = f"steps in free has up to {FREED_RANGES_MAX} ranges [first, last] of step numbers"
        raise error("INVALID_REQUEST", reason=reason)
    if len(signals) > TASK_SIGNALS_MAX or not all(0 < number <= NUMBER_MAX for number in signals):
        raise error(
            "INVALID_REQUEST", reason=f"signals in free has up to {TASK_SIGNALS_MAX} signal numbers"
        )
    return Freed(sorted(steps), signals, parse_nodes(body.children or [], "children in free"))
