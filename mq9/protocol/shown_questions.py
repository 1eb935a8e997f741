"""Which questions a gateway has shown to callers whose protocol has no ids for questions.

An answer gets the id of the open question only if its caller can have read that question
(docs/design/approvals.md). A gateway that has forgotten this refuses an approval, until the caller
reads the task again.

It also remembers the messages that it has passed on. Otherwise one that comes again after the
broker's window for repetitions would answer the question that the first reply has shown.
"""

import re
from typing import Final

_ENTRIES_MAX: Final = 100_000  # They need about 20 MB, for questions and for messages.
_match_id: Final = re.compile(r"([0-9a-f]{16})?\.([0-9]{1,16})").fullmatch


class ShownQuestions:
    """The latest shown question of each task, and of each of its subtasks."""

    def __init__(self) -> None:
        self._generations: dict[tuple[str, int], int] = {}  # by task and node, the oldest first
        self._messages: dict[str, None] = {}  # their idempotency ids, the oldest first

    def add(self, task: str, question_id: str) -> None:
        """Remember a question. A text that is no id of a question has no effect."""
        node, generation = _parse(question_id)
        if not generation:
            return
        self._generations[task, node] = max(generation, self._generations.pop((task, node), 0))
        if len(self._generations) > _ENTRIES_MAX:
            del self._generations[next(iter(self._generations))]

    def has(self, task: str, question_id: str) -> bool:
        """Whether this open question was shown, perhaps in a later event that has repeated it."""
        node, generation = _parse(question_id)
        return 0 < generation <= self._generations.get((task, node), 0)

    def add_message(self, idempotency_id: str) -> None:
        """Remember that the broker has stored this message to a task."""
        self._messages[idempotency_id] = None
        if len(self._messages) > _ENTRIES_MAX:
            del self._messages[next(iter(self._messages))]

    def has_message(self, idempotency_id: str) -> bool:
        """Whether a message with this id is a repetition."""
        return idempotency_id in self._messages


def _parse(question_id: str) -> tuple[int, int]:
    found = _match_id(question_id)
    return (int(found[1] or "0", 16), int(found[2])) if found else (0, 0)
