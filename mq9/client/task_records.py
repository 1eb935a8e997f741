"""The records that explain a task: its open questions, its subtasks and its attempts. Times are in milliseconds since 1970."""

from __future__ import annotations

from typing import Any

import msgspec


class Question(msgspec.Struct, frozen=True):
    """An open question of a task or of one of its subtasks. `value` is what `agent` asks, and `id` is for `Task.answer`.

    The answer must be one of `choices`, if there are any, and have the JSON type `type`, if it is not empty.
    """

    id: str
    value: Any = None
    agent: str = ""
    choices: list[Any] = []
    type: str = ""
    default: Any = None
    deadline_ms: int = 0


class TaskNode(msgspec.Struct, frozen=True):
    """One task of a tree. `parent` is the `node` of its parent. `id` is empty if the reader may not open this task."""

    node: str
    mail_address: str
    state: str
    parent: str | None = None
    agent: str = ""
    id: str = ""
    reason: str = ""
    attempt: int = 0
    created_ms: int = 0
    updated_ms: int = 0
    question: Question | None = None


class Attempt(msgspec.Struct, frozen=True):
    """One run of a function. Only who may receive from the mailbox gets `worker` and `traceback`."""

    attempt: int
    worker: str = ""
    started_ms: int = 0
    ended_ms: int = 0
    outcome: str = ""
    reason: str = ""
    traceback: str = ""
