"""Reads in the stacks of tasks and threads what they wait for.

The call graphs of asyncio lack the timeouts, queues and locks that a replay must know.
"""

import asyncio
import gc
import inspect
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import dropwhile, takewhile
from pathlib import PurePath
from types import AsyncGeneratorType, FrameType, MethodType
from typing import Any, Final
from weakref import WeakKeyDictionary

from mq9.client.inspection.source_blocks import may_have_cleanup

_OWN: Final = ("mq9.client.runs.", "mq9.client.durable.")
_RUN_MODULES: Final = ("mq9.client.runs.",)
# A task with a frame in one of these is inside a call. Only its outcome wakes the program there.
_CALL_MODULES: Final = (
    *_RUN_MODULES,
    *(f"mq9.client.durable.{each}" for each in ("steps", "subtasks", "task_signals", "asking")),
)
_LOCKS: Final = ("asyncio.locks", "asyncio.queues", "threading", "queue")
# These wait for the network with a lock or a queue.
_NETWORK: Final = frozenset(
    (
        "httpcore",
        "httpx",
        "aiohttp",
        "mcp",
        "psycopg",
        "psycopg_pool",
        "asyncpg",
        "redis",
        "websockets",
    )
)
_RUNTIME: Final = ("mq9", "asyncio", "threading", "concurrent", "contextlib", "queue")
_JOB_WAITS: Final = (
    "result",
    "exception",
    "wait",
    "as_completed",
    "result_iterator",
    "shutdown",
    "__exit__",
)
_SET_ITERATOR: Final = type(iter({0}))

# The job of a ThreadPoolExecutor that this thread runs.
_job: Final[ContextVar[Any]] = ContextVar("job", default=None)
_job_queue: Final[ContextVar[Any]] = ContextVar("job_queue", default=None)
# The arguments of each block of `passive_packages` that a task is in.
_declarations: Final[WeakKeyDictionary[asyncio.Task[Any], list[tuple[str, ...]]]] = (
    WeakKeyDictionary()
)


@contextmanager
def passive_packages(*packages: str) -> Iterator[None]:
    """Declare that these packages hold no resource while the current asyncio task waits here.

    A `with` or `finally` of theirs then does not keep a suspended run out of the worker's cache.
    A block without packages says that they do hold one, and overrules the other blocks of the run.
    """
    task = asyncio.current_task()
    assert task is not None, "only a task can wait"
    declared = _declarations.setdefault(task, [])
    declared.append(packages)
    try:
        yield
    finally:
        declared.pop()


class Survey:
    """What some tasks wait for, with the tasks that they await."""

    def __init__(self, opaque_modules: tuple[str, ...] = _RUN_MODULES) -> None:
        """A task that waits inside one of `opaque_modules` counts as blocked by the client."""
        self._opaque_modules = opaque_modules
        self.is_busy = False  # A task works, or waits for I/O.
        # A task waits for a lock, a queue or a thread, behind which anything can happen.
        self.is_queued = False
        # A task waits for a lock, a full queue or a pool, which may have admitted other branches.
        self.is_limited = False
        self.is_shuffled = False  # `as_completed` has started tasks in the order of a set.
        # A task waits for tasks that can outlive this wait, as with `wait` or `shield`.
        self.has_join = False
        self.has_timeout = False
        self.tasks_in_io: set[asyncio.Task[Any]] = set()
        self._frames: list[FrameType] = []
        self._declared: list[tuple[str, ...]] = []  # by `passive_packages`
        self._seen: set[asyncio.Future[Any]] = set()

    def add_tasks(self, tasks: Iterable[asyncio.Future[Any]]) -> None:
        pending = list(tasks)
        while pending:
            future = pending.pop()
            if future in self._seen or future.done():
                continue
            self._seen.add(future)
            if isinstance(future, asyncio.Task):
                pending += self._awaited_by(future)
            elif hasattr(future, "_children"):  # This is the future of `gather`.
                pending += getattr(future, "_children", ())
            else:
                self.is_queued = True

    def add_task_alone(self, task: asyncio.Task[Any]) -> None:
        """Add a task without those that it awaits."""
        if not task.done():
            self._awaited_by(task)

    def add_thread(self, thread: int) -> None:
        frame = sys._current_frames().get(thread)  # noqa: SLF001  # documented
        is_blocked = frame is None or _module(frame) in _LOCKS
        frames = []
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
        self._frames += frames
        own = [each.f_code.co_name for each in frames if _module(each).startswith(_OWN)]
        self.is_queued |= "first" in own or (is_blocked and not own)
        self.is_limited |= self.is_queued
        self.is_busy |= not (is_blocked or own)

    def _awaited_by(self, task: asyncio.Task[Any]) -> Iterable[asyncio.Future[Any]]:
        frames, waiter = list(_frames_of(task.get_coro())), getattr(task, "_fut_waiter", None)
        self._frames += frames
        self._declared += _declarations.get(task, ())
        if any(_module(each).startswith(self._opaque_modules) for each in frames):
            return ()
        if waiter is None or not frames:
            self.is_busy = True
            return ()
        if isinstance(waiter, asyncio.Task) or hasattr(waiter, "_children"):
            return [waiter]
        if joined := self._joined_in(frames[-1]) or _shielded_by(waiter):
            self.has_join = True
            return joined
        is_queued = _module(frames[-1]) in _LOCKS and _NETWORK.isdisjoint(map(_package, frames))
        self.is_queued |= is_queued
        self.is_limited |= is_queued and any(
            each.f_code.co_name in ("acquire", "put", "join") for each in frames[-2:]
        )
        self.is_busy |= not is_queued
        if not is_queued:
            self.tasks_in_io.add(task)
        self.is_shuffled |= any(each.f_code.co_name == "_wait_for_one" for each in frames)
        return ()

    def _joined_in(self, frame: FrameType) -> list[asyncio.Future[Any]]:
        """Return the tasks of `wait`, `wait_for` or a task group."""
        if _package(frame) not in ("asyncio", "anyio"):
            return []
        names = frame.f_locals
        self.has_timeout |= names.get("timeout") is not None
        if frame.f_code.co_name == "wait_for" and "fut" in names:
            return [names["fut"]]
        return list(names.get("fs") or getattr(names.get("self"), "_tasks", ()))

    def deadlines(self) -> list[float]:
        """When `asyncio.timeout` or `wait_for` cancels one of the tasks, in the time of the event
        loop.
        """
        held = (
            each for task in self._seen if isinstance(task, asyncio.Task) for each in _held_by(task)
        )
        times = [each.when() for each in active_timeouts(held)]
        return [each for each in times if each is not None]

    def holds_resources(self) -> bool:
        """Whether the program waits inside `with`, or before a `finally`.

        An adapter that knows that the blocks of its framework hold nothing says so with
        `passive_packages`.
        """
        passive: set[str] = set(_RUNTIME)
        if all(self._declared):
            passive.update(*self._declared)
        frames = (each for each in self._frames if _package(each) not in passive)
        return any(each.f_code.co_exceptiontable and may_have_cleanup(each) for each in frames)


def survey_outside_calls() -> Survey:
    """Return an empty survey that ignores what steps and other calls wait for."""
    return Survey(_CALL_MODULES)


def _shielded_by(future: asyncio.Future[Any]) -> list[asyncio.Future[Any]]:
    callbacks = (callback for callback, _ in getattr(future, "_callbacks", None) or ())
    shields = (
        each for each in callbacks if getattr(each, "__qualname__", "").startswith("shield.")
    )
    # The closure also has the task that has called `shield`, for which nobody waits here.
    return [inner for each in shields if (inner := _variables_of(each).get("inner")) is not None]


def _frames_of(awaitable: Any) -> Iterator[FrameType]:
    """Yield the frames in which an awaitable waits, the outermost one first."""
    while awaitable is not None:
        if frame := getattr(awaitable, "cr_frame", None):
            awaitable = awaitable.cr_await
        elif frame := getattr(awaitable, "ag_frame", None):
            awaitable = awaitable.ag_await
        elif frame := getattr(awaitable, "gi_frame", None):
            awaitable = awaitable.gi_yieldfrom
        else:  # The result of `anext` hides its generator.
            inner = gc.get_referents(awaitable)
            awaitable = next(
                (
                    each
                    for each in inner
                    if isinstance(each, AsyncGeneratorType) or asyncio.iscoroutine(each)
                ),
                None,
            )
            continue
        yield frame


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _package(frame: FrameType) -> str:
    return _module(frame).partition(".")[0]


def may_have_callbacks(
    loop: asyncio.AbstractEventLoop,
    variable: ContextVar[Any],
    value: object,
    *,
    if_unknown: bool = True,
) -> bool:
    """Return whether a callback is ready in whose context the variable has this value.

    Only the standard event loop shows this. For any other one, the result is `if_unknown`.
    """
    ready = getattr(loop, "_ready", None)
    if ready is None:
        return if_unknown
    handles = reversed(tuple(ready))  # a copy, because other threads add to the queue
    return any(each.get_context().get(variable) is value for each in handles)


def due_tasks(
    loop: asyncio.AbstractEventLoop, variable: ContextVar[Any], value: object
) -> list[asyncio.Task[Any]]:
    """Return the tasks that are about to continue, among the callbacks of `may_have_callbacks`."""
    owners = (
        getattr(each._callback, "__self__", None)  # noqa: SLF001  # asyncio has no getter
        for each in tuple(getattr(loop, "_ready", ()))
        if each.get_context().get(variable) is value
    )
    return [each for each in owners if isinstance(each, asyncio.Task)]


def is_raced(task: asyncio.Task[Any]) -> bool:
    """Return whether `wait` or `as_completed` waits for the task."""
    return bool(_completion_callbacks(task))


def can_win(task: asyncio.Task[Any]) -> bool:
    """Like `is_raced`, but a `wait` for all tasks has winners only if it has a timeout."""
    for variables in map(_variables_of, _completion_callbacks(task)):
        waits_for_all = variables.get("return_when") == asyncio.ALL_COMPLETED
        if not waits_for_all or variables.get("timeout_handle") is not None:
            return True
    return False


def _completion_callbacks(task: asyncio.Task[Any]) -> list[Any]:
    callbacks = getattr(task, "_callbacks", None) or ()
    return [each for each, _ in callbacks if getattr(each, "__name__", "").endswith("_completion")]


def awaiters_of(task: asyncio.Task[Any]) -> Iterator[asyncio.Task[Any]]:
    """Yield the task that waits for this one, the task that waits for that one, and so on."""
    future = _woken_by(task)
    while future is not None:
        if isinstance(future, asyncio.Task):
            yield future
        future = _woken_by(future)


class Waiters:
    """Finds the tasks that wait for a task, like `awaiters_of`, but also through `as_completed`.

    The reader of `as_completed` shows only while it waits for the next result. So this remembers it
    for the time that it spends in the body of its loop.
    """

    def __init__(self) -> None:
        self._readers: dict[asyncio.Queue[Any], asyncio.Future[Any]] = {}

    def of(self, task: asyncio.Task[Any]) -> list[asyncio.Task[Any]]:
        chain: dict[asyncio.Future[Any], None] = {}
        future: asyncio.Future[Any] | None = task
        while future is not None and future not in chain:
            chain[future] = None
            future = _woken_by(future) or self._reader_of(future)
        return [each for each in chain if isinstance(each, asyncio.Task) and each is not task]

    def _reader_of(self, future: asyncio.Future[Any]) -> asyncio.Future[Any] | None:
        for callback, _ in getattr(future, "_callbacks", None) or ():
            iterator = getattr(callback, "__self__", None)
            queue = getattr(iterator, "_done", None)  # the results of `as_completed`
            if not isinstance(queue, asyncio.Queue):
                continue
            for getter in getattr(queue, "_getters", ()):
                if (reader := _woken_by(getter)) is not None:
                    self._readers[queue] = reader
            return self._readers.get(queue)
        return None


def _woken_by(future: asyncio.Future[Any]) -> asyncio.Future[Any] | None:
    """Return the task or future that this one wakes, also through `gather`, `wait` or `shield`."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        variables = _variables_of(callback)
        candidates = [
            owner,
            getattr(owner, "_parent_task", None),
            variables.get("outer"),
            variables.get("waiter"),
        ]
        for each in (*candidates, *getattr(callback, "args", ())):
            if asyncio.isfuture(each) and each is not future:
                return each
    return None


def _variables_of(callback: Any) -> dict[str, Any]:
    """Return the variables in the closure of a function of asyncio."""
    is_of_asyncio = getattr(callback, "__module__", "") == "asyncio.tasks"
    if not is_of_asyncio or not getattr(callback, "__closure__", None):
        return {}
    cells = zip(callback.__code__.co_freevars, callback.__closure__, strict=True)
    return {name: cell.cell_contents for name, cell in cells}


def has_finished_rival(task: asyncio.Task[Any], waiter: asyncio.Task[Any]) -> bool:
    """Whether `waiter` is about to get this task from `wait`, in a set with others."""
    frames = (
        each
        for each in _frames_of(waiter.get_coro())
        if (_package(each), each.f_code.co_name) == ("asyncio", "_wait")
    )
    tasks: Any = next((each.f_locals["fs"] for each in frames), ())
    return task in tasks and any(each.done() for each in tasks if each is not task)


def iterates_set(task: asyncio.Task[Any]) -> bool:
    """Return whether the task waits inside a loop over a set."""
    return any(type(each) is _SET_ITERATOR for each in _held_by(task))


def _held_by(task: asyncio.Task[Any]) -> Iterator[object]:
    """Yield the variables, loop iterators and context managers of a waiting task."""
    for coroutine in coroutines_of(task):
        yield from gc.get_referents(coroutine)


def coroutines_of(task: asyncio.Task[Any]) -> Iterator[Any]:
    """Yield the coroutines in which a task waits, the outermost one first."""
    coroutine: Any = task.get_coro()
    while inspect.iscoroutine(coroutine):
        yield coroutine
        coroutine = coroutine.cr_await


def active_timeouts(held: Iterable[object]) -> list[asyncio.Timeout]:
    """Return the active timeouts among the objects to which coroutines refer."""
    # A coroutine can refer to a timeout through its bound `__aexit__`.
    blocks = [each.__self__ if type(each) is MethodType else each for each in held]
    return [each for each in blocks if type(each) is asyncio.Timeout and "[active]" in repr(each)]


def enter_job() -> bool:
    """Note the job that this thread runs, and return whether it is new since the last call.

    A thread of a pool keeps its context between jobs.
    """
    earlier = _job.get()
    job, queue = _job_in(inspect.currentframe())
    _job.set(job)
    _job_queue.set(queue)
    return job is not earlier


def _job_in(top: FrameType | None) -> tuple[Any, Any]:
    """Return the job that these frames run, and the queue of its pool."""
    frames = (
        frame
        for frame, _ in traceback.walk_stack(top)
        if _module(frame) == "concurrent.futures.thread"
    )
    names = next((frame.f_locals for frame in frames if frame.f_code.co_name == "_worker"), {})
    return names.get("work_item"), names.get("work_queue")


def current_job() -> tuple[Any, Any]:
    """Return the job of the latest `enter_job` and its queue, or two Nones outside a pool."""
    return _job.get(), _job_queue.get()


def awaits_jobs(thread: int | None) -> bool:
    """Whether the program in this thread waits for a future or a pool, and so submits no further
    jobs.
    """
    top = sys._current_frames().get(thread or 0)  # noqa: SLF001  # documented
    frames = [frame for frame, _ in traceback.walk_stack(top)] if top else []
    inner = list(takewhile(lambda each: _package(each) in ("threading", "concurrent"), frames))
    is_of_program = len(inner) < len(frames) and _package(frames[len(inner)]) != "mq9"
    return is_of_program and bool(inner) and inner[-1].f_code.co_name in _JOB_WAITS


def running_jobs() -> set[Any]:
    """Return the jobs that the threads of all pools are running."""
    return {_job_in(each)[0] for each in sys._current_frames().values()}  # noqa: SLF001


def calling_line(thread: int, function: asyncio.Task[Any] | None) -> str:
    """Return `file:line` of the program's code that makes the present call, for a pause.

    That code runs in this thread, if it is not 0. A call that is an asyncio task of its own has no
    such code in its stack, and gets the line at which the function waits.
    """
    top = sys._current_frames().get(thread) if thread else inspect.currentframe()  # noqa: SLF001  # documented
    frames = [frame for frame, _ in traceback.walk_stack(top)] if top else []
    # The thread may not be blocked yet, and run foreign code below the client: a custom event loop.
    from_client = dropwhile(lambda each: _package(each) != "mq9", frames)
    own = list(takewhile(lambda each: _module(each) != "asyncio.events", from_client))
    if function is not None:
        own += reversed([each.cr_frame for each in coroutines_of(function) if each.cr_frame])
    frame = next((each for each in own if _package(each) not in _RUNTIME), None)
    return f"{PurePath(frame.f_code.co_filename).name}:{frame.f_lineno}" if frame else ""
