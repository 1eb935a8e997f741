"""The status and the events of a task, and the exceptions that stand for its outcomes. No IO."""

import time
from datetime import timedelta
from typing import Any, Final

import msgspec

from mq9.client.data.times import Duration, Moment, moment_s
from mq9.client.tasks.task_records import Answered
from mq9.common.config.limits import DELAY_S_MAX
from mq9.errors import Mq9Error, reduced
from mq9.protocol import task_states
from mq9.protocol.reason import describe
from mq9.protocol.routing import Routing
from mq9.protocol.usage import Usage

RETRY_LATER_S: Final = 60
# Programs import these as tuples of plain text.
ASKING: Final = tuple(state.value for state in task_states.TaskState if state in task_states.ASKING)
ENDED: Final = tuple(state.value for state in task_states.OUTCOMES)


class TaskFailed(Mq9Error):
    """A task has ended without a result.

    `state` is `failed`, `rejected` or `canceled`, and `reason` says why.

    A function of a worker can raise it too: the task then ends at once, and is not tried again.
    With the state `rejected`, another agent may get the task. Every caller gets a text that the
    function passes. If it passes an exception, only readers of the mailbox get its text.
    """

    # The reason has no text of an exception. An error in a journal of release 0.11 lacks the field.
    is_deliberate: bool = False

    def __init__(self, reason: object = "", *, state: str = "failed") -> None:
        text = str(reason)  # The reason is often an exception.
        super().__init__("TASK_FAILED", text or f"the task is {state}", status=409)
        self.reason = text
        self.state = state
        self.is_deliberate = _is_deliberate(reason)


def task_failure(reason: str, *, is_deliberate: bool, state: str = "failed") -> TaskFailed:
    """Return a failure that the client words. It is not deliberate if it quotes an exception."""
    failure = TaskFailed(reason, state=state)
    failure.is_deliberate = is_deliberate
    return failure


def _is_deliberate(reason: object) -> bool:
    """Whether a reason is the program's own text, or that of an error of mq9."""
    if isinstance(reason, TaskFailed | RetryLater):
        return reason.is_deliberate
    return isinstance(reason, Mq9Error) or not isinstance(reason, BaseException)


class RetryLater(Exception):
    """A function of a worker raises this if it cannot work now, for example because another service
    is not available.

    The group gets the message again after `delay_s` seconds, or `at` a time: a datetime with a time
    zone, or seconds since 1970. This does not count as an attempt, so it can last for days.
    """

    is_deliberate: bool = False  # As in `TaskFailed`.

    def __init__(
        self, delay_s: Duration = RETRY_LATER_S, reason: object = "", *, at: Moment | None = None
    ) -> None:
        self.at = None if at is None else moment_s("at", at)
        if self.at is not None:
            if delay_s != RETRY_LATER_S:
                raise ValueError(
                    "pass only one of `delay_s` and `at`; with `at`, the text is `reason=`"
                )
            delay_s = max(0.0, self.at - time.time())
        elif isinstance(delay_s, timedelta):
            delay_s = delay_s.total_seconds()
        if not hasattr(delay_s, "__float__") or not 0 <= delay_s <= DELAY_S_MAX:
            raise ValueError(
                f"delay_s must be 0 to {DELAY_S_MAX} seconds; `at=` is for a point in time within "
                "this range"
            )
        self.delay_s = delay_s
        self.is_deliberate = _is_deliberate(reason)
        self.reason = describe(reason) if isinstance(reason, BaseException) else str(reason)
        super().__init__(self.reason or f"again in {delay_s:g} s")

    @property
    def has_exception_text(self) -> bool:
        """Whether the reason is an exception, or quotes the one that has caused the deferral."""
        cause = self.__cause__ or self.__context__
        if cause is None or _is_deliberate(cause):
            return not self.is_deliberate
        text = describe(cause).partition(": ")[2]
        return not self.is_deliberate or (bool(text) and text in self.reason)

    def __reduce__(self) -> tuple[Any, ...]:
        return reduced(self)


class TaskEvent(msgspec.Struct, frozen=True):
    """Something that happened to a task.

    `state` is the state of the task afterwards. `value` is what the worker reported or asked, or
    what the caller sent. The events of a task have the numbers 1, 2, 3 ... in `generation`.
    """

    generation: int
    state: str
    time_ms: int
    value: Any = None
    reason: str = ""


class UnreadSignal(msgspec.Struct, frozen=True):
    """A signal that no `wait_for` has taken."""

    number: int
    name: str
    time_ms: int


class TaskPause(msgspec.Struct, frozen=True):
    """How the replay of a paused task differs from its journal. Only receivers get this.

    `expected` is the recorded call, and `actual` the call of the function in the worker `version`.
    `decisions` are those that `Task.decide` accepts for this pause; it can be empty.
    """

    expected: str = ""
    actual: str = ""
    version: str = ""
    decisions: tuple[str, ...] = ()


class TaskStatus(msgspec.Struct, frozen=True):
    """The state of a task, and its result if it is completed.

    Times are in milliseconds since 1970.

    - `due_ms` is when a delayed task becomes due.
    - With `result_object`, `result` is only a reference: see `Task.result`.
    - `waiting` says why the task waits, and `waiting_code` is the same for programs, for example
      `no_worker`.
    - `attempt` counts all runs, also those after a wait; `failed_attempts` counts the failures that
      were retried.
    - `unread_signals` are the signals that a finished task has accepted and never read.
    - `usage` counts the calls of language models, also those of its subtasks.
    - `routing` says why a task for a `Capability` has gone to its agent.
    - `answers` says who has answered its questions, the oldest first.
    - `compensation` is `open`, `failed`, `canceled`, `lost`, `completed` or `waived`, if the task
      has ended after an `on_abort`. Only the last two let it start over.
    """

    id: str
    state: str
    generation: int
    attempt: int
    created_ms: int
    updated_ms: int
    deadline_ms: int = 0
    reason: str = ""
    session: str = ""
    result: Any = None
    due_ms: int = 0
    result_object: bool = False
    waiting: str = ""
    waiting_code: str = ""
    usage: Usage = Usage()
    routing: Routing | None = None
    failed_attempts: int = 0
    unread_signals: tuple[UnreadSignal, ...] = ()
    msg_id: str = ""  # This is empty unless the caller has chosen one.
    tags: tuple[str, ...] = ()
    running: tuple[str, ...] = ()  # The steps that have been running for more than a second.
    input_preview: str = ""  # Only lists have this.
    pause: TaskPause | None = None
    warnings: int = 0  # The number of stored replay warnings; `Task.steps` has their texts.
    answers: list[Answered] = []
    compensation: str = ""

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED


class TaskPage(msgspec.Struct, frozen=True):
    """Tasks, the latest change first.

    Pass `next` as `after` to get the next page; it is None on the last page.
    """

    tasks: tuple[TaskStatus, ...]
    next: str | None = None


def task_status(id: str, fields: dict[str, Any]) -> TaskStatus:  # noqa: A002
    """Decode the status in a reply of the broker. This modifies `fields`."""
    fields["id"] = id
    if "waiting" in fields:
        waiting = fields["waiting"]
        if "expected" in waiting:
            fields["pause"] = waiting
        fields["waiting_code"] = waiting["code"]
        fields["waiting"] = waiting["text"]
    return msgspec.convert(fields, TaskStatus)
