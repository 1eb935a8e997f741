"""Which rows of a journal a retry must keep while a clean-up is not settled. No IO."""

from typing import Final

import msgspec

from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.tasks.steps import Step

_WORK_KINDS: Final = ("step", "subtask", "send")
_SUBTASK_KINDS: Final = ("subtask", "result")
_decode: Final = msgspec.json.Decoder(Step).decode


class UndoneSteps:
    """Finds the last row that the task's own clean-up is for, and the last row of a subtask.

    A function registers a compensation before the work that it undoes. So each row of the kind
    `cleanup` is for the next work that no earlier one is for. Until that work is recorded, all rows
    count, because a step may have taken effect without a result. The first row always counts.
    """

    def __init__(self, first_cleanup: int = 0) -> None:
        self.last_step = max(first_cleanup, 1)
        self.last_subtask = 1
        self._unmatched = 0

    @classmethod
    def of(cls, record: TaskRecord) -> UndoneSteps | None:
        """Return a new search, or None if the task has neither a clean-up nor subtasks."""
        first_cleanup = 0 if record.log is None else record.log.cleanup
        has_subtasks = record.family is not None and record.family.descendants
        return cls(first_cleanup) if first_cleanup or has_subtasks else None

    def add(self, rows: list[bytes]) -> None:
        """Examine the next rows from `read_steps`."""
        for step in map(_decode, rows):
            if step.kind in _SUBTASK_KINDS:
                self.last_subtask = step.number
            if step.kind == "cleanup":
                self._unmatched += 1
            if self._unmatched:
                self.last_step = step.number
                if step.kind in _WORK_KINDS:
                    self._unmatched -= 1
