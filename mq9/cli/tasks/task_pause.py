"""Describes a paused task for an operator: how its replay differs, and what repairs it.

A task pauses if the code of a worker makes another call than the one that its journal has recorded.
It continues with matching code, or after a decision about this call.
"""

import shlex
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from mq9.cli.tasks.task_values import one_line
from mq9.protocol.repairs import ACCEPT, RUN

if TYPE_CHECKING:
    from mq9 import TaskStatus

PAUSED: Final = "paused"  # the waiting code
EFFECTS: Final = {
    ACCEPT: "the call gets the recorded outcome, and does not run",
    RUN: "the call runs as a new one, which repeats whatever the recorded call has done",
}
_FOR_READERS: Final = (
    "Only readers of the mailbox see the calls that differ, and the possible decisions: "
    "use a `receive` grant, --agent, or the address with its owner token."
)


def waiting_text(status: TaskStatus) -> str:
    """Say in one line why a task waits. A pause names both calls, if the user may see them."""
    pause = status.pause
    if pause is None or not (pause.expected or pause.actual):
        return status.waiting
    return one_line(f"{status.waiting}; expected {pause.expected}, got {pause.actual}")


def repair_lines(status: TaskStatus) -> list[str]:
    """Return the ways to continue a paused task, with their effects. Other tasks have none."""
    if status.waiting_code != PAUSED:
        return []
    # As the user has written it: with an owner token, and without the escapes of `task_of`.
    task = shlex.quote(unquote(status.id))
    lines = [
        "To continue, start a worker whose code matches the journal; no finished step repeats.",
        "If that worker has the version that paused the task, also run:",
        f"  mq9 task resume {task}",
    ]
    if status.pause is None:
        return [*lines, _FOR_READERS]
    for decision in status.pause.decisions:
        lines += [
            f"Or decide that {EFFECTS[decision]}:",
            f"  mq9 task decide {task} --{decision} --generation {status.generation}",
        ]
    return lines
