"""The terms with which an operator repairs a task: decisions, waivers, and a new input."""

from enum import StrEnum
from typing import Final, Literal

Decision = Literal["accept", "run"]
ACCEPT: Final = "accept"  # the paused call gets the recorded outcome
RUN: Final = "run"  # the paused call runs as a new one
DECISIONS: Final[tuple[Decision, ...]] = (ACCEPT, RUN)

# TASK.DECIDE also takes `waive`: an ended task may start over without its compensation.
OperatorDecision = Literal["accept", "run", "waive"]


class Compensation(StrEnum):
    """How far the compensation of an ended task is. The values are in replies and on disk."""

    NONE = ""  # the task needs none
    OPEN = "open"
    FAILED = "failed"
    CANCELED = "canceled"
    LOST = "lost"  # its task does not exist, and no success is recorded
    COMPLETED = "completed"
    WAIVED = "waived"


# These end only when an operator acts.
GIVEN_UP: Final = frozenset((Compensation.FAILED, Compensation.CANCELED, Compensation.LOST))
# These forbid a retry that repeats the work.
UNSETTLED: Final = GIVEN_UP | {Compensation.OPEN}

# The kind of the journal row that stores a decision. Only the broker writes it.
REPAIR: Final = "repair"

# The payload of TASK.CORRECT is the new input, so its arguments are JSON in this header.
RETRY_HEADER: Final = "mq9-retry"
