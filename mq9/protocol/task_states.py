"""The states of a task, and the groups of states that brokers and clients test for."""

from enum import StrEnum
from typing import Final


class TaskState(StrEnum):
    """The states of a task, with the names of the A2A protocol in lower case.

    A member is equal to its name on the wire.
    """

    SUBMITTED = "submitted"
    WORKING = "working"
    INPUT_REQUIRED = "input-required"
    AUTH_REQUIRED = "auth-required"
    COMPLETED = "completed"
    FAILED = "failed"
    REJECTED = "rejected"
    CANCELED = "canceled"


# The final states, in the order in which reports list them.
OUTCOMES: Final = (TaskState.COMPLETED, TaskState.FAILED, TaskState.REJECTED, TaskState.CANCELED)
ENDED: Final = frozenset(OUTCOMES)
# The task has ended without a result.
ENDED_WITHOUT_RESULT: Final = ENDED - {TaskState.COMPLETED}
# The task waits for an answer.
ASKING: Final = frozenset({TaskState.INPUT_REQUIRED, TaskState.AUTH_REQUIRED})
# A worker can report these states.
WORKER_STATES: Final = frozenset(TaskState) - {TaskState.SUBMITTED}
