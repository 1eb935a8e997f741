"""A task for programs and functions without `async`."""

import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Protocol, overload

from msgspec import UNSET, UnsetType

from mq9.client.data.content import Content
from mq9.client.data.times import Duration, Moment
from mq9.client.data.wire import Payload
from mq9.client.tasks.task import Task, TaskEvent, TaskStatus
from mq9.client.tasks.task_records import Attempt, Part, Question, Step, TaskNode
from mq9.common.config.limits import TOKEN_TTL_S
from mq9.protocol.repairs import Decision


class Wait(Protocol):
    """Runs a coroutine on an event loop of another thread, and returns its result."""

    def __call__[Result](self, work: Coroutine[Any, Any, Result]) -> Result: ...


class Runner(Protocol):
    """What a task needs of a `SyncClient`."""

    def run[Result](self, call: Callable[[Any], Coroutine[Any, Any, Result]]) -> Result: ...


class SyncTask:
    """A task; see `Task`."""

    def __init__(self, client: Runner | Wait, task: Task) -> None:
        self.id = task.id
        self.index = task.index
        self.question = task.question
        self._wait: Wait = client if callable(client) else lambda work: client.run(lambda _: work)
        self._task = task

    def run[Result](self, call: Callable[[Task], Coroutine[Any, Any, Result]]) -> Result:
        """Run `call(task)` on the event loop of the client, and return its result."""
        return self._wait(call(self._task))

    def status(self) -> TaskStatus:
        """Return the current state of the task; see `Task.status`."""
        return self._wait(self._task.status())

    @overload
    def result[Result](self, *, timeout_s: float | None = None, type: type[Result]) -> Result: ...
    @overload
    def result(self, *, timeout_s: float | None = None, type: Any = None) -> Any: ...
    def result(
        self,
        *,
        timeout_s: float | None = None,
        type: Any = None,  # noqa: A002
    ) -> Any:
        """Wait until the task has ended, and return its result; see `Task.result`."""
        return self._wait(self._task.result(timeout_s=timeout_s, type=type))

    def open_result(self, *, timeout_s: float | None = None) -> Content:
        """Return the result as a binary file; see `Task.open_result`."""
        return self._wait(self._task.open_result(timeout_s=timeout_s))

    def save_result(self, path: str | os.PathLike[str], *, timeout_s: float | None = None) -> None:
        """Write the result to a file; see `Task.save_result`."""
        self._wait(self._task.save_result(path, timeout_s=timeout_s))

    def events(self, *, after: int = 0, follow: bool = True) -> Iterator[TaskEvent]:
        """Yield the past events of the task, and then new ones; see `Task.events`."""
        return iterate(self._wait, self._task.events(after=after, follow=follow))

    def stream(
        self, *, after: str | None = None, questions: bool = False, typed: bool = False
    ) -> Iterator[Part]:
        """Yield the live output of the function, and at last the result; see `Task.stream`."""
        return iterate(self._wait, self._task.stream(after=after, questions=questions, typed=typed))

    def move(self, *, delay_s: Duration | None = None, at: Moment | None = None) -> int:
        """Change when a delayed task is due; see `Task.move`."""
        return self._wait(self._task.move(delay_s=delay_s, at=at))

    def answer(
        self, payload: Payload, *, question: Question | str | None = None, on_behalf_of: str = ""
    ) -> bool:
        """Answer the question of the worker; see `Task.answer`."""
        return self._wait(self._task.answer(payload, question=question, on_behalf_of=on_behalf_of))

    def input(self) -> Any:
        """Return what the caller has submitted; see `Task.input`."""
        return self._wait(self._task.input())

    def attempts(self) -> list[Attempt]:
        """Return the latest runs of the function; see `Task.attempts`."""
        return self._wait(self._task.attempts())

    def tree(self) -> list[TaskNode]:
        """Return this task and its subtasks; see `Task.tree`."""
        return self._wait(self._task.tree())

    def steps(self, *, after: int = 0) -> list[Step]:
        """Return what the function has stored; see `Task.steps`."""
        return self._wait(self._task.steps(after=after))

    def signal(self, name: str, value: Any = True, *, msg_id: str | None = None) -> bool:
        """Send a named value to the function; see `Task.signal`."""
        return self._wait(self._task.signal(name, value, msg_id=msg_id))

    def retry(
        self,
        *,
        from_step: str | int | None = None,
        input: Payload | UnsetType = UNSET,  # noqa: A002  # as in `SyncTask.input`
        keep_steps: bool = False,
    ) -> None:
        """Run a failed task again, also with a corrected input; see `Task.retry`."""
        self._wait(self._task.retry(from_step=from_step, input=input, keep_steps=keep_steps))

    def decide(self, decision: Decision, *, generation: int) -> None:
        """Let a paused call get the recorded outcome, or run as a new one; see `Task.decide`."""
        self._wait(self._task.decide(decision, generation=generation))

    def resume(self) -> bool:
        """Let all worker versions try a paused task again; see `Task.resume`."""
        return self._wait(self._task.resume())

    def token(
        self, *, ttl_s: Duration = TOKEN_TTL_S, may_answer: bool = False, typed: bool = False
    ) -> str:
        """Return a token with which a web page can read this task; see `Task.token`."""
        return self._wait(self._task.token(ttl_s=ttl_s, may_answer=may_answer, typed=typed))

    def delete(self) -> None:
        """Delete the task and all its data; see `Task.delete`."""
        self._wait(self._task.delete())

    def cancel(self, reason: str = "") -> None:
        """Cancel the task; see `Task.cancel`."""
        self._wait(self._task.cancel(reason))


def iterate[Result](wait: Wait, items: AsyncIterator[Result]) -> Iterator[Result]:
    """Yield the items of an asynchronous iterator, and block for each."""
    while (item := wait(_next_item(items))) is not None:
        yield item


async def _next_item[Result](items: AsyncIterator[Result]) -> Result | None:
    """Return the next item, or None at the end: a future cannot carry StopAsyncIteration."""
    return await anext(items, None)
