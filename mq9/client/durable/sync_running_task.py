"""The running task for code without `async`, which runs in a thread.

Each call waits for the event loop of the worker.
"""

import asyncio
import concurrent.futures
import sys
import threading
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from datetime import datetime
from random import Random
from typing import (
    Any,
    NamedTuple,
    Unpack,
    cast,
    overload,
)
from uuid import UUID

from mq9.client.data.times import Duration, Moment
from mq9.client.data.wire import Payload, SendOptions
from mq9.client.durable.asking import with_inferred_type
from mq9.client.durable.call_checks import checked
from mq9.client.durable.forms.fan_out import Completions, FanOut
from mq9.client.durable.forms.fan_out_plan import FanOutPlan, plan_fan_out
from mq9.client.durable.forms.gates import Gate, current_gates, is_in_timeout
from mq9.client.durable.forms.threads import (
    Canceled,
    ThreadBlock,
    check_threads,
    current_block,
    in_threads,
)
from mq9.client.durable.forms.timeout import TimeoutExpired
from mq9.client.durable.questions import AskOptions
from mq9.client.durable.running_task import RunningTask
from mq9.client.durable.steps import StepOptions, first_of
from mq9.client.durable.subtasks import Subtask
from mq9.client.inspection.call_sites import use_in_caller
from mq9.client.inspection.stacks import enter_job
from mq9.client.runs.nested_keys import calling_thread
from mq9.client.runs.run import Branch, branch_of, branch_scope, current_branch, current_step
from mq9.client.runs.task_link import running_task
from mq9.client.runs.waits import Suspended
from mq9.client.runtime.background import running_loop
from mq9.client.runtime.green import Handover
from mq9.client.tasks.sync_task import SyncTask, Wait, iterate
from mq9.client.tasks.task import RetryLater
from mq9.client.tasks.task_records import Answered, Part

_Call = tuple[Callable[[], Any], "concurrent.futures.Future[Any]"]


class _Started[Result](NamedTuple):
    """A call on the event loop. The last of `branches` is what its thread has received."""

    future: concurrent.futures.Future[Result]
    branches: list[Branch]


class _Entered(NamedTuple):
    """What a thread needs to run the body of a form that is open on the event loop."""

    value: Any
    block: ThreadBlock
    gates: tuple[Gate, ...]


class SyncRunningTask:
    """The same for a function without `async`, which runs in a thread: see `RunningTask`."""

    def __init__(self, task: RunningTask) -> None:
        self.id = task.id
        self.message = task.message
        self._snapshot = task._snapshot  # noqa: SLF001  # for this package
        self._task = task
        self._link = task.link

    @property
    def snapshot(self) -> Any:
        """What an earlier run has saved, or None; see `RunningTask.snapshot`."""
        _ = self._task.snapshot  # the replay must know that the function has read it
        return self._snapshot

    @snapshot.setter
    def snapshot(self, value: Any) -> None:
        self._snapshot = value

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier run has passed this point; see `RunningTask.is_replaying`."""
        return self._task.is_replaying

    @property
    def _is_on_loop(self) -> bool:
        """An `async` function behind a decorator that hides this.

        It runs on the event loop, and awaits the results.
        """
        return running_loop() is self._link.loop

    @property
    def _untyped(self) -> Any:
        """The `async` task, for a caller that `_is_on_loop`, and so has other types."""
        return self._task

    def _wait[Result](
        self, work: Coroutine[Any, Any, Result], *, is_durable: bool = True
    ) -> Result:
        """`is_durable`: the call has a recorded outcome, so a form may cancel the thread in it."""
        if self._is_on_loop:
            return work  # type: ignore[return-value]  # see `_is_on_loop`
        return self._outcome(self._start(work, is_durable=is_durable))

    def _start[Result](
        self, work: Coroutine[Any, Any, Result], *, is_durable: bool = True
    ) -> _Started[Result]:
        block = current_block.get()
        calling_thread.set(threading.get_ident())
        is_function = threading.get_ident() == self._link.function_thread
        branches = [branch_of(self._link)._replace(handles=sys.exception())]
        if not is_function and enter_job():
            branches[0] = branches[0]._replace(last=None)

        async def call() -> Result:
            if is_function:
                self._link.function_call = asyncio.current_task()
            running_task.set(self._task)  # a thread of a pool has not inherited it
            current_branch.set(branches[0])
            try:
                return await (work if block is None else block.call(work, is_durable=is_durable))
            finally:
                branches.append(current_branch.get())

        return _Started(asyncio.run_coroutine_threadsafe(call(), self._link.loop), branches)

    def _outcome[Result](self, started: _Started[Result]) -> Result:
        try:
            return started.future.result()
        except concurrent.futures.CancelledError:
            if self._task.is_suspended or self._task.open_run().waits.is_over:
                raise Suspended from None
            if (block := current_block.get()) is not None and block.is_canceled:
                raise Canceled from None
            raise
        finally:
            current_branch.set(started.branches[-1])

    @property
    def step_key(self) -> str:
        """Names the running step for other systems; see `RunningTask.step_key`."""
        return self._task.step_key

    @checked
    def count_model_call(
        self, model: str, *, input_tokens: int = 0, output_tokens: int = 0
    ) -> None:
        """Inside a step: it has called a language model; see `RunningTask.count_model_call`."""
        self._task.count_model_call(model, input_tokens=input_tokens, output_tokens=output_tokens)

    @overload
    def step(
        self, name: str, function: Callable[..., Any], /, *args: Any, type: Any, **keywords: Any
    ) -> Any: ...
    @overload
    def step[Result](
        self,
        name: str,
        function: Callable[..., Result],
        /,
        *args: Any,
        attempts: int | None,
        **keywords: Any,
    ) -> Result: ...
    @overload
    def step[Result](
        self,
        name: str,
        function: Callable[..., Result],
        /,
        *args: Any,
        timeout_s: Duration | None,
        **keywords: Any,
    ) -> Result: ...
    @overload
    def step[**Params, Result](
        self,
        name: str | StepOptions,
        function: Callable[Params, Result],
        /,
        *args: Params.args,
        **keywords: Params.kwargs,
    ) -> Result: ...
    @checked
    def step(
        self, name: str | StepOptions, function: Callable[..., Any], /, *args: Any, **keywords: Any
    ) -> Any:
        """Call a function once, and store its result; see `RunningTask.step`.

        It runs in this thread, unless it has `timeout_s` or is inside `timeout`.
        """
        if self._is_on_loop:
            return self._task.step(name, function, *args, **keywords)
        calls: Handover[_Call | None] = Handover()

        def in_this_thread(call: Callable[[], Any]) -> Awaitable[Any]:
            outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
            outcome.set_running_or_notify_cancel()  # so that it cannot be canceled
            calls.put((call, outcome))
            return asyncio.wrap_future(outcome)

        async def step() -> Any:
            timeout_s = (
                name.timeout_s if isinstance(name, StepOptions) else keywords.get("timeout_s")
            )
            has_deadline = timeout_s or (is_in_timeout() and current_step.get() is None)
            in_thread = None if has_deadline else in_this_thread
            return await self._task._step(name, function, args, keywords, in_thread)  # noqa: SLF001

        started = self._start(step())
        started.future.add_done_callback(lambda _: calls.put(None))
        while (item := calls.get()) is not None:
            call, outcome = item
            outcome.set_result(call())
        return self._outcome(started)

    @checked
    def patched(self, name: str) -> bool:
        """Marks a deliberate change; see `RunningTask.patched`."""

        async def patched() -> bool:
            return self._task.patched(name)

        if self._is_on_loop:
            return self._task.patched(name)
        return self._wait(patched(), is_durable=False)

    @checked
    def branch(self, name: str) -> AbstractContextManager[None]:
        """Return a scope for the calls of one thread; see `RunningTask.branch`."""
        return self._task.branch(name)

    @checked
    def first(self, name: str, futures: Sequence[concurrent.futures.Future[Any]]) -> int:
        """Return the index of the future that ends first, and the same one in each replay.

        The others continue.
        """

        async def first() -> int:
            self._link.check_running("first")
            with self._link.own_call():
                return await first_of(self._task.open_run(), name, list(futures))

        return self._wait(first())

    @checked
    def sleep(
        self, name: str, duration: Duration | None = None, *, at: Moment | None = None
    ) -> None:
        """Wait without a worker; see `RunningTask.sleep`."""
        return self._wait(self._task.sleep(name, duration, at=at))

    @checked
    def wait_for(
        self,
        name: str,
        *,
        timeout_s: Duration | None = None,
        default: Any = None,
        type: Any = None,  # noqa: A002
    ) -> Any:
        """Return the value of the next signal with this name; see `RunningTask.wait_for`."""
        return self._wait(
            self._task.wait_for(name, timeout_s=timeout_s, default=default, type=type)
        )

    @checked
    def map[Item, Result](
        self,
        name: str,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        *,
        limit: int | None = None,
        key: Callable[[Item], object] | None = None,
    ) -> list[Result]:
        """Call a function for each item, each in a thread of its own; see `RunningTask.map`."""
        if self._is_on_loop:
            results = self._untyped.map(name, function, items, limit=limit, key=key)
            return cast("list[Result]", results)
        plan = self._plan_threads("map", name, function, items, limit, key)

        async def all_results() -> list[Result]:
            self._link.check_running("map")
            run = self._task.open_run()
            return await FanOut(run, plan, in_threads(run, function)).all_results()

        return self._wait(all_results())

    @checked
    def as_completed[Item, Result](
        self,
        name: str,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        *,
        limit: int | None = None,
        key: Callable[[Item], object] | None = None,
    ) -> AbstractContextManager[Iterator[tuple[Item, Result]]]:
        """`with task.as_completed(...) as results:`; see `RunningTask.as_completed`."""
        if self._is_on_loop:
            block = self._untyped.as_completed(name, function, items, limit=limit, key=key)
            return cast("AbstractContextManager[Iterator[tuple[Item, Result]]]", block)
        plan = self._plan_threads("as_completed", name, function, items, limit, key)
        return self._completions(plan, function)

    def _plan_threads[Item](
        self,
        call: str,
        name: str,
        function: Callable[[Item], object],
        items: Iterable[Item],
        limit: int | None,
        key: Callable[[Item], object] | None,
    ) -> FanOutPlan[Item]:
        with self._link.own_call(runs_program=True):
            plan = plan_fan_out(call, name, function, items, limit, key)
            check_threads(plan, function)
        return plan

    @contextmanager
    def _completions[Item, Result](
        self, plan: FanOutPlan[Item], function: Callable[[Item], Result]
    ) -> Iterator[Iterator[tuple[Item, Result]]]:
        def open_form() -> Completions[Item, Result]:
            self._link.check_running("as_completed")
            run = self._task.open_run()
            return Completions(run, plan, in_threads(run, function))

        with self._inside(open_form) as results:

            async def next_pair() -> tuple[Item, Result] | None:
                return await anext(results, None)

            # A canceled loop still gets the results that were recorded before the cancellation.
            yield iter(lambda: self._wait(next_pair(), is_durable=False), None)

    @checked
    def timeout(
        self, name: str, duration: Duration | None = None, *, at: Moment | None = None
    ) -> AbstractContextManager[None]:
        """`with task.timeout("offer", 3600):`; see `RunningTask.timeout`.

        The deadline interrupts the thread only in a durable call. Steps run in other threads.
        """
        if self._is_on_loop:
            return cast(
                "AbstractContextManager[None]", self._untyped.timeout(name, duration, at=at)
            )
        return self._limited(name, duration, at)

    @contextmanager
    def _limited(self, name: str, duration: Duration | None, at: Moment | None) -> Iterator[None]:
        @asynccontextmanager
        async def open_form() -> AsyncIterator[str]:
            timeout = self._task._timeout(name, duration, at)  # noqa: SLF001  # for this package
            async with timeout.block():
                yield timeout.id

        # A replay can make a call that the expiry has refused in the first run. In a scope of its
        # own, this call cannot take the record of an equal call after the block.
        with self._inside(open_form) as scope, branch_scope(self._link, scope):
            yield

    @contextmanager
    def _inside[Result](
        self, open_form: Callable[[], AbstractAsyncContextManager[Result]]
    ) -> Iterator[Result]:
        """Keep a form open on the event loop while this thread runs its body."""
        news: Handover[_Entered | None] = Handover()  # None: the form has ended
        thread = threading.get_ident()

        async def host() -> None:
            async with open_form() as value:
                block = ThreadBlock(self._task.open_run())
                news.put(_Entered(value, block, current_gates.get()))
                await block.serve(thread)

        started = self._start(host())
        started.future.add_done_callback(lambda _: news.put(None))
        entered = news.get()
        if entered is None:
            self._outcome(started)  # raises why the form has not opened
        assert entered is not None
        outer_block, outer_gates = (
            current_block.set(entered.block),
            current_gates.set(entered.gates),
        )
        failure = None
        try:
            yield entered.value
        except BaseException as raised:  # noqa: BLE001  # raised below
            failure = raised
        current_block.reset(outer_block)
        current_gates.reset(outer_gates)
        entered.block.leave(failure)
        if failure is None or isinstance(failure, Exception | Canceled):
            news.get()
            failure = _ending_of(started.future, failure)
        if failure is not None:
            raise failure

    @checked
    def approve(
        self,
        question: Any,
        *,
        name: str | None = None,
        timeout_s: Duration | None = None,
        approvers: Iterable[str] | None = None,
    ) -> bool:
        """Ask the caller for a yes or no; see `RunningTask.approve`."""
        return self._wait(
            self._task.approve(question, name=name, timeout_s=timeout_s, approvers=approvers)
        )

    def last_answer(self, name: str | None = None) -> Answered | None:
        """Return who has given the latest answer; see `RunningTask.last_answer`."""
        return self._task.last_answer(name)

    @checked
    def now(self) -> datetime:
        """Return the time at which the task first made this call; see `RunningTask.now`."""
        return self._wait(self._task.now())

    @checked
    def uuid(self) -> UUID:
        """Return a random UUID, and the same one in each replay."""
        return self._wait(self._task.uuid())

    @checked
    def random(self) -> Random:
        """Return a random number generator with a recorded seed; see `RunningTask.random`."""
        return self._wait(self._task.random())

    @checked
    def on_abort(
        self, name: str | StepOptions, function: Callable[..., Any], /, *args: Any, **keywords: Any
    ) -> None:
        """Add a step that runs if the task is canceled or fails; see `RunningTask.on_abort`."""
        return self._wait(self._task.on_abort(name, function, *args, **keywords))

    @checked
    def save(self, snapshot: Any) -> None:
        """Store the state of the work; see `RunningTask.save`."""
        return self._wait(self._task.save(snapshot))

    @checked
    def progress(self, value: Any) -> None:
        """Tell everyone who watches the task how far it is; see `RunningTask.progress`."""
        return self._wait(self._task.progress(value), is_durable=False)

    @checked
    def emit(
        self,
        value: Any,
        *,
        type: str = "text",  # noqa: A002  # The names are those of `Part`.
        source: str = "",
        id: str = "",  # noqa: A002
    ) -> None:
        """Add a part to the live output; see `RunningTask.emit`."""
        self._task.emit(value, type=type, source=source, id=id)

    @checked
    def ask(self, question: Any, *, name: str | None = None, **options: Unpack[AskOptions]) -> Any:
        """Ask the caller, and return the answer; see `RunningTask.ask`."""
        options = with_inferred_type(options, use_in_caller(wrappers=1))
        return self._wait(self._task.ask(question, name=name, **options))

    @checked
    def submit(
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        **options: Unpack[SendOptions],
    ) -> SyncTask:
        """Open a subtask; see `RunningTask.submit`."""
        child: Any = self._wait(self._task.submit(mail_address, payload, name=name, **options))
        # see `_is_on_loop`
        return _SyncSubtask(self._wait, child) if isinstance(child, Subtask) else child

    @overload
    def call[Result](
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        type: type[Result],
        **options: Unpack[SendOptions],
    ) -> Result: ...
    @overload
    def call(
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        type: Any = None,
        **options: Unpack[SendOptions],
    ) -> Any: ...
    @checked
    def call(
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        type: Any = None,  # noqa: A002
        **options: Unpack[SendOptions],
    ) -> Any:
        """Open a subtask, and return its result; see `RunningTask.call`."""
        return self._wait(self._task.call(mail_address, payload, name=name, type=type, **options))

    @checked
    def relay(self, child: SyncTask, *, source: str = "", idle_s: float | None = None) -> Any:
        """Pass on the live output of a subtask, and return its result; see `RunningTask.relay`."""
        inner: Any = getattr(child, "_task", child)  # see `_is_on_loop`
        return self._wait(self._task.relay(inner, source=source, idle_s=idle_s))

    @checked
    def send(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> None:
        """Send a message exactly once; see `RunningTask.send`."""
        self._task.send(mail_address, payload, **options)


def _ending_of(
    form: concurrent.futures.Future[None], failure: BaseException | None
) -> BaseException | None:
    """Return what a `with` statement raises, given how its form and its body have ended.

    An expiry counts only if it has interrupted a call. Whether it has come just before or just
    after the end of the body differs between runs. A body that raises `RetryLater` has not
    finished, so it counts as interrupted.
    """
    form_failure = None if form.cancelled() else form.exception()
    is_interrupted = isinstance(failure, Canceled | RetryLater)
    is_too_late = isinstance(form_failure, TimeoutExpired) and not is_interrupted
    return failure if form_failure is None or is_too_late else form_failure


class _SyncSubtask(SyncTask):
    """A child as a parent without `async` sees it.

    The thread of the function handles the parts, so it must say where its own parts come from.
    """

    def __init__(self, wait: Wait, child: Subtask) -> None:
        super().__init__(wait, child)
        self._child = child

    result = checked(SyncTask.result)

    def stream(
        self, *, after: str | None = None, questions: bool = False, typed: bool = False
    ) -> Iterator[Part]:
        items = self._child._items(after, questions=questions, typed=typed)  # noqa: SLF001
        for part in iterate(self._wait, items):
            with self._child._handling(part):  # noqa: SLF001  # as above
                yield part
