"""The records that explain a task: its questions, subtasks, attempts and steps. Times are in milliseconds since 1970."""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import Any, Final

import msgspec

from mq9.protocol.usage import Usage

_VALUE_FIELDS: Final = frozenset({"result", "bytes", "parts", "default", "id", "reason", "state", "$sealed"})  # see decision 0094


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
    usage: Usage = Usage()  # of its own steps


class Attempt(msgspec.Struct, frozen=True):
    """One run of a function. Only who may receive from the mailbox gets `worker` and `traceback`."""

    attempt: int
    worker: str = ""
    started_ms: int = 0
    ended_ms: int = 0
    outcome: str = ""
    reason: str = ""
    traceback: str = ""


class Step(msgspec.Struct, frozen=True):
    """What a function has stored. Only who may receive from the mailbox gets `result`; a large one is a reference.

    `kind` is `step`, `failure` (of one try), `sleep`, `wait` (for a signal), `signal`, `answer`, `subtask`, `result` (of a
    subtask), `send`, `cleanup` or `checkpoint` (of a framework). Of a sealed task, `name` is a hash, and there is no result.
    """

    number: int
    kind: str
    name: str
    time_ms: int = 0
    attempt: int = 0
    duration_ms: int = 0
    due_ms: int = 0
    error: str = ""
    result: Any = None
    model: str = ""
    usage: Usage = Usage()


def step_from(fields: dict[str, Any]) -> Step:
    """One row in the reply to TASK.STEPS. A worker without an mq9 client can store a value of any form."""
    value = fields.get("value")
    result = value
    if isinstance(value, dict) and value.keys() <= _VALUE_FIELDS:
        with suppress(KeyError, TypeError, ValueError):
            result = result_in(value)
    return msgspec.convert({**fields, "result": result}, Step)


def result_in(value: dict[str, Any]) -> Any:
    """The result in the value of a row."""
    return base64.b64decode(value["result"]) if value.get("bytes") else value.get("result")
