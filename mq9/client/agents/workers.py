"""Runs the function of the program for the messages of one consumer, and reports the outcomes.

    the function                     a task                          an ordinary message
    returns a value                  completed, with this result     acknowledged
    raises TaskFailed                failed or rejected              becomes a dead letter
    gets POLICY_VIOLATION            failed                          becomes a dead letter
    gets NO_AGENT for a subtask      failed                          -
    makes an invalid call of `task`  failed                          becomes a dead letter
    raises RetryLater                tried again later; no attempt   the same
    raises another exception         tried again later               the same
    asks a question, or only waits   waits, without a worker         -
    differs from its journal         paused; no attempt              -
    lacks a sealing key              tried again later; no attempt   tried again later
    runs until its time limit        counts as a failed attempt      the same

An exception group counts as the exception in it that decides most; see `_deciding`.

A *worker* is an asyncio task that takes one message after another, and awaits the function itself.
So to cancel the function, the client cancels the worker, which then undoes the cancellation and
continues. That happens at the time limit, when the message is lost, and when somebody cancels the
task.

A worker can get stuck inside a function: its run is parked, or it waits for subtasks that need its
place. A new worker then takes the place, and one of the two ends later, so their number returns to
`concurrency`.

The text of an exception can contain a part of the message. So for a sealed message, the broker and
the log get only the name of its class.
"""

import asyncio
import logging
import math
import time
import traceback
from collections.abc import Iterator
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from mq9.client.agents.functions import Function, attempt_failure
from mq9.client.agents.parked_runs import ParkedRuns
from mq9.client.consumers.time_limits import time_limit_s, too_long
from mq9.client.data.message import Message
from mq9.client.data.missing_keys import public_reason, waiting_ack
from mq9.client.data.spans import trace_processing
from mq9.client.durable.running_task import RunningTask
from mq9.client.replay.stored_errors import chain_of
from mq9.client.requests.commands import CommandClient
from mq9.client.runs.task_link import TaskLink, WorkerState
from mq9.client.tasks.status import task_failure
from mq9.client.tasks.task import RetryLater, TaskFailed
from mq9.errors import DeliveryLost, Mq9Error
from mq9.protocol.address import public_address
from mq9.protocol.reason import describe, short_reason

if TYPE_CHECKING:
    from mq9.client.consumers.consumer import Consumer
    from mq9.client.consumers.reading import Reading

log = logging.getLogger("mq9.client")

WATCH_AFTER_S: Final = 0.5  # A cancellation would not stop a shorter run earlier.
TRACEBACK_CHARS_MAX: Final = 8000  # This is about what the broker keeps.


class WorkerPlan:
    """The `Work` of a consumer that runs a function. It creates the `Workers` at the start."""

    def __init__(self, function: Function) -> None:
        self.concurrency = function.concurrency
        self._function = function
        self._started: tuple[Consumer, Reading, str] | None = None

    def start(self, consumer: Consumer, reading: Reading) -> Workers:
        # The consumer's address may be the name of an agent.
        address = consumer.owner.own_agents.get(consumer.mail_address, consumer.mail_address)
        self._started = consumer, reading, address
        reading.heartbeats.on_worker_started(address)
        return Workers(consumer.owner, reading, consumer, self._function)

    def close(self) -> None:
        self._function.close()
        if self._started is not None:
            consumer, reading, address = self._started
            self._started = None
            reading.heartbeats.on_worker_ended(address, consumer.wait)


class Workers:
    """The workers of one consumer."""

    def __init__(
        self, client: CommandClient, reading: Reading, consumer: Consumer, function: Function
    ) -> None:
        self._client = client
        self._reading = reading
        self._consumer = consumer
        self._function = function
        self._agent = _agent_name(client, consumer.mail_address)
        # The worker and the message of each attempt. The key is not the message, because a stopped
        # function can still run when the next attempt for its message begins.
        self._running: dict[RunningTask, tuple[asyncio.Task[Any], Message]] = {}
        # The attempts of tasks that have no watcher yet, with their start times, the oldest first.
        self._unwatched: dict[RunningTask, float] = {}
        # Each attempt that has run for WATCH_AFTER_S has a watcher, which waits for a cancellation.
        self._watchers: dict[RunningTask, asyncio.Task[None]] = {}
        self._loop = asyncio.get_running_loop()
        # Watchers and new workers get this context, so that they do not inherit a function's.
        self._base_context = copy_context()
        self._has_timer = False  # A timer is set for the oldest unwatched attempt.
        # The consumer cancels this task to stop all workers.
        self._owner: asyncio.Task[Any] | None = None
        self._group = asyncio.TaskGroup()
        self._replaced: set[RunningTask] = set()  # See `_replace`.
        self._limits: dict[RunningTask, asyncio.TimerHandle] = {}
        self._parked = ParkedRuns()
        # Each of these makes the clean-up of a stopped run wait for the steps that still run.
        self._holds: set[asyncio.Task[None]] = set()
        self._state = WorkerState(
            version=consumer.version,
            is_strict=consumer.is_strict,
            batches_output=consumer.batches_output,
            is_draining=lambda: consumer.is_draining,
            drain_left_s=consumer.drain_left_s,
            is_stopping=lambda: self._is_stopping,
            stop_run=self._stop_run,
        )

    async def run(self) -> None:
        """Process messages until the consumer has no more."""
        self._owner, self._base_context = asyncio.current_task(), copy_context()
        # asyncio's task group cancels a function once, so that the function can clean up, for
        # example roll back a transaction. anyio's task group would also cancel every `await` of the
        # clean-up.
        async with self._group:
            for _ in range(self._function.concurrency):
                self._group.create_task(self._work())

    async def _work(self) -> None:
        try:
            await self._take_messages()
        finally:
            if self._consumer.is_draining:
                self._parked.evict_all()

    async def _take_messages(self) -> None:
        """Process messages until there are no more, or another worker has this one's place."""
        worker = asyncio.current_task()
        assert worker is not None
        while (message := await self._consumer.next_message()) is not None:
            task = RunningTask(
                self._client,
                message,
                partial(self._consumer.lease_of_attempt, message),
                self._reading,
                self._replace,
            )
            task.yields_place = not self._function.is_limit
            task.link.worker, task.park = self._state, self._park
            if task.id in self._parked and await self._resume(task):
                return
            await self._process(worker, task)
            if task.link.is_delivery_paused and not self._parked.has(task):
                self._consumer.on_delivery_paused()
            if self._parked.forget(task):
                self._function.add_workers(-1)
                return
            if task in self._replaced:
                self._replaced.remove(task)
                self._add_workers(-1)
                return

    async def _process(self, worker: asyncio.Task[Any], task: RunningTask) -> None:
        """Run the function for one message, and report the outcome.

        This reads `link.current` each time, because a run that is parked and resumed has another
        message at its end.
        """
        link = task.link
        try:
            with trace_processing(
                self._consumer.mail_address,
                link.current,
                self._consumer.group_name,
                waits=(RetryLater,),
                agent=self._agent,
            ):
                result = await self._run(worker, task, link.current)
            if task.release is not None:
                await self._on_failed(task, link.current, task.release)
            elif task.stopped_by is None and not self._parked.has(task):
                await self._report(task, link.current, result)
        except Exception as failure:  # noqa: BLE001  # It concerns the message, not the consumer.
            if task.stopped_by is None:
                await task.flush_output()
                await self._on_failed(task, link.current, failure)
        finally:
            task.close_output()
        if task.stopped_by is not None:
            self._hold_cleanup(task)
            self._consumer.on_dropped(link.current)

    def _hold_cleanup(self, task: RunningTask) -> None:
        hold = task.hold_cleanup()
        if hold is None:
            return
        holding = self._loop.create_task(hold)
        self._holds.add(holding)
        holding.add_done_callback(self._holds.discard)

    def _park(self, task: RunningTask) -> asyncio.Future[bool] | None:
        """Keep a suspended run in memory, if possible. The future gets True if it continues.

        The worker of the run stays inside the function, so a new one takes its place.
        """
        if task.link.is_delivery_paused:
            self._consumer.on_delivery_paused()
        if self._consumer.is_draining or task not in self._running or self._client.cached_runs < 1:
            return None
        worker, message = self._running[task]
        self._unwatch(task)
        task.close_output()
        self._consumer.on_reported(message)
        if task in self._replaced:
            self._replaced.remove(task)
            # A new worker has the place already.
            self._consumer.add_workers(-1)
        else:
            self._function.add_workers(1)
            self._group.create_task(self._work(), context=self._base_context.copy())
        return self._parked.add(task, worker, self._client.cached_runs)

    async def _resume(self, delivery: RunningTask) -> bool:
        """Offer a message to the parked run of its task, and return whether the run took it.

        If so, the worker of that run replaces the calling one, which must end.
        """
        parked = await self._parked.resume(delivery)
        if parked is None:
            return False
        self._function.add_workers(-1)
        self._watch_attempt(parked.worker, parked.task, delivery.link.current)
        return True

    def _replace(self, task: RunningTask) -> None:
        """Start a new worker, because another task, such as a subtask, needs this run's place.

        The old worker ends with the run.
        """
        if task in self._running and task not in self._replaced and not self._is_stopping:
            self._replaced.add(task)
            self._add_workers(1)
            self._group.create_task(self._work(), context=self._base_context.copy())

    def _add_workers(self, count: int) -> None:
        self._function.add_workers(count)
        self._consumer.add_workers(count)

    def _watch_attempt(
        self, worker: asyncio.Task[Any], task: RunningTask, message: Message
    ) -> None:
        """Register an attempt, so that its time limit or a cancellation can stop it."""
        self._running[task] = worker, message
        task.link.generation = self._client.generation
        if task.id:  # Most functions end before they need a watcher, so they share one timer.
            self._unwatched[task] = self._loop.time()
            if not self._has_timer:
                self._begin_watches()
        if message.headers and (limit := self._begin_limit(task, message)) is not None:
            self._limits[task] = limit

    def _unwatch(self, task: RunningTask) -> None:
        self._running.pop(task, None)
        self._unwatched.pop(task, None)
        if (limit := self._limits.pop(task, None)) is not None:
            limit.cancel()
        if (watcher := self._watchers.pop(task, None)) is not None:
            watcher.cancel()

    async def _run(self, worker: asyncio.Task[Any], task: RunningTask, message: Message) -> Any:
        """Run the function. Its result counts only if the task is not stopped or suspended."""
        self._watch_attempt(worker, task, message)
        try:
            if not task.is_loaded:
                await task.load()
            return await self._function(task)
        except BaseException as failure:  # A question and a cancellation end the function too.
            # This includes a second signal, which ends the program.
            if self._is_stopping or not self._consumer.is_running:
                raise
            if task.stopped_by is None and not task.is_suspended:
                deciding = _deciding(task, failure) if isinstance(failure, ExceptionGroup) else None
                if deciding is not None and deciding is not failure:
                    raise deciding from deciding.__cause__
                if isinstance(failure, Exception | KeyboardInterrupt):
                    raise
                # The function has awaited something that was cancelled, or called `sys.exit`.
                raise attempt_failure(failure) from failure
        finally:
            task.end()
            self._unwatch(task)
            if worker.cancelling() and not self._is_stopping:
                await self._continue(worker)
        return None

    @property
    def _is_stopping(self) -> bool:
        """Whether the consumer has cancelled all workers, and not just one function."""
        return self._owner is not None and self._owner.cancelling() > 0

    async def _continue(self, worker: asyncio.Task[Any]) -> None:
        """Undo the cancellation of a function, so that its worker can take the next message."""
        while worker.cancelling():
            worker.uncancel()
        try:
            # Absorb a cancellation that has not reached the function before its end.
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            if self._is_stopping:
                raise

    def _begin_limit(self, task: RunningTask, message: Message) -> asyncio.TimerHandle | None:
        """Start and return the timer for the time limit of an attempt, if it has one."""
        limit_s = time_limit_s(message)
        if limit_s == math.inf:
            return None
        lease = self._consumer.lease_of_attempt(message)
        if lease is None:
            return None
        task.limit_end_s = lease.arrived_s + limit_s
        return self._loop.call_later(
            task.limit_end_s - time.monotonic(), self._on_limit, task, message, limit_s
        )

    def _on_limit(self, task: RunningTask, message: Message, limit_s: float) -> None:
        if (lease := self._consumer.lease_of_attempt(message)) is not None:
            # Stop renewing the lease, even if the function needs long to end.
            lease.unfinished.pop(message.msg_id, None)
        self._stop(task, too_long(limit_s))

    def _begin_watches(self) -> None:
        """Watch the tasks that have run for WATCH_AFTER_S, and set the timer for the next one."""
        self._has_timer = False
        while self._unwatched and not self._has_timer:
            task, started_s = next(iter(self._unwatched.items()))
            if started_s + WATCH_AFTER_S > self._loop.time():
                self._loop.call_at(
                    started_s + WATCH_AFTER_S, self._begin_watches, context=self._base_context
                )
                self._has_timer = True
            else:
                del self._unwatched[task]
                self._watchers[task] = asyncio.create_task(self._watch(task))

    async def _watch(self, task: RunningTask) -> None:
        """Stop the function if its task is ended from outside."""
        try:
            has_ended_itself = await task.wait_for_end()
            if has_ended_itself:
                return
        except Mq9Error as failure:
            log.debug("cannot wait for a cancellation of task %s: %s", task.id, failure)
        if task.stopped_by is not None:
            self._stop_run(task.link, task.stopped_by)

    def stop_function(self, msg_id: int, reason: Mq9Error) -> None:
        """Stop the function for a message whose lease is lost, but not a newer attempt."""
        for task, (_, message) in list(self._running.items()):
            if message.msg_id == msg_id and self._consumer.lease_of_attempt(message) is None:
                self._stop(task, reason)

    def _stop_run(self, link: TaskLink, reason: Mq9Error) -> None:
        """Stop the function of a run, because the broker has refused one of its requests."""
        for task in [each for each in self._running if each.link is link]:
            # A suspended run has returned its lease itself, and may finish its `finally` blocks.
            # If they never end, the next renewal of the lease stops it.
            has_returned_lease = task.is_suspended and isinstance(reason, DeliveryLost)
            if not has_returned_lease:
                self._stop(task, reason)

    def _stop(self, task: RunningTask, reason: Mq9Error) -> None:
        if task not in self._running:
            return
        worker, message = self._running.pop(task)
        address = self._consumer.mail_address
        log.warning(
            "the function for message %d of %s is cancelled: %s", message.msg_id, address, reason
        )
        task.stopped_by = reason
        worker.cancel()
        self._hold_cleanup(task)

    async def _report(self, task: RunningTask, message: Message, result: Any) -> None:
        """Report a function that has returned or suspended, and complete its task if it has one."""
        await task.flush_output()
        if task.is_suspended:
            self._consumer.on_reported(message)
            return
        may_complete = self._consumer.auto_ack and not task.is_acknowledged
        if may_complete and await task.complete(result):
            self._consumer.on_reported(message)
        else:
            self._consumer.on_handled(message)

    async def _on_failed(self, task: RunningTask, message: Message, failure: Exception) -> None:
        """Report an exception of the function, as the table at the top of this module says."""
        address, name = self._consumer.mail_address, type(failure).__name__
        code = failure.code if isinstance(failure, Mq9Error) else ""
        if _is_final(task, failure) and not isinstance(failure, TaskFailed):
            failure = _as_task_failure(failure)
        cause = task.link.missing_key or failure
        try:
            if message.task and task.link.lacks_key(cause):
                await self._consumer.nack(message, **waiting_ack(message, public_reason(cause)))
            elif code == "NOT_SEALED" and not task.is_loaded:
                log.error(
                    "message %d of %s becomes a dead letter: %s", message.msg_id, address, failure
                )
                await self._consumer.nack(message, outcome="dead", reason=f"{code}: {failure}")
            elif isinstance(failure, RetryLater):
                reason = name if message.sender else failure.reason
                is_raised = failure.has_exception_text
                failure = _within_timeouts(task, failure)
                log.info(
                    "message %d of %s waits for %g s: %s",
                    message.msg_id,
                    address,
                    failure.delay_s,
                    reason,
                )
                delay_s = failure.delay_s if failure.at is None else None
                await self._consumer.give_back(
                    message,
                    delay_s=delay_s,
                    at=failure.at,
                    reason=reason,
                    outcome="release",
                    raised=is_raised,
                )
            else:
                log_failure(message, address, failure)
                trace = None
                if task.id and not message.sender:  # Only a sealed message has a sender.
                    trace = _traceback(failure, self._client.objects.payload_max)
                if isinstance(failure, TaskFailed):
                    await task.fail(failure, trace)
                    self._consumer.on_reported(message)
                else:
                    reason = name if message.sender else describe(failure)
                    await self._consumer.nack(
                        message,
                        delay_s=_retry_delay_s(task, failure),
                        reason=reason,
                        traceback=trace,
                    )
        except Mq9Error as problem:
            log.warning(
                "message %d of %s is delivered again when its lease expires: %s",
                message.msg_id,
                address,
                problem,
            )
            self._consumer.on_dropped(message)


def _agent_name(client: CommandClient, mail_address: str) -> str:
    """Return the name of this client's agent that has the mailbox, or "" if there is none."""
    if mail_address in client.own_agents:
        return mail_address
    address = public_address(mail_address)
    names = (name for name, own in client.own_agents.items() if public_address(own) == address)
    return next(names, "")


def _is_final(task: RunningTask, failure: Exception) -> bool:
    """Whether another run would repeat the work, and get this error again."""
    if isinstance(failure, TaskFailed) or failure in task.link.final_errors:
        return True
    return isinstance(failure, Mq9Error) and failure.code == "POLICY_VIOLATION"


def _retry_delay_s(task: RunningTask, failure: Exception) -> float | None:
    """Return the delay that a server has asked for, or None for the mailbox's backoff."""
    chain = chain_of(failure, with_context=False)
    delays_s = [delay_s for each, delay_s in task.link.retry_delays_s if each in chain]
    return max(delays_s, default=0) or None


def _within_timeouts(task: RunningTask, deferral: RetryLater) -> RetryLater:
    """Return a deferral that ends by the deadline of each durable timeout that it has left."""
    limits_s = [limit_s for each, limit_s in task.link.deferral_limits_s if each is deferral]
    if not limits_s or deferral.delay_s <= min(limits_s):
        return deferral
    return RetryLater(min(limits_s), deferral.reason)


def _as_task_failure(failure: Exception) -> TaskFailed:
    if isinstance(failure, Mq9Error):
        return TaskFailed(failure)
    final = task_failure(describe(failure), is_deliberate=False)
    return final.with_traceback(failure.__traceback__)


def _deciding(task: RunningTask, group: ExceptionGroup[Exception]) -> Exception:
    """Return the exception that stands for a group.

    That is the first final one, or the longest RetryLater if there are no other errors, or the only
    one. Otherwise it is the group itself.
    """
    leaves = list(_leaves(group))
    waits = [each for each in leaves if isinstance(each, RetryLater)]
    if final := next((each for each in leaves if _is_final(task, each)), None):
        return final
    if len(waits) == len(leaves):
        return max(waits, key=lambda each: each.delay_s)
    return leaves[0] if len(leaves) == 1 else group


def _leaves(failure: Exception) -> Iterator[Exception]:
    if isinstance(failure, ExceptionGroup):
        for each in failure.exceptions:
            yield from _leaves(each)
    else:
        yield failure


def _traceback(failure: Exception, payload_max: int) -> str:
    """Return the traceback from the program's function on. A long one loses its middle."""
    frames = failure.__traceback__
    while frames is not None:
        module = frames.tb_frame.f_globals.get("__name__", "")
        if not module.startswith("mq9.client."):
            break
        frames = frames.tb_next
    lines = traceback.format_exception(type(failure), failure, frames)
    text = "".join(lines).encode(errors="replace").decode()
    # In JSON, a character has up to 6 bytes, so the text takes at most half of the payload.
    half = min(TRACEBACK_CHARS_MAX, payload_max // 12) // 2
    return text if len(text) <= 2 * half else f"{text[:half]}\n...\n{text[-half:]}"


def log_failure(message: Message, address: str, failure: Exception) -> None:
    """Log the exception of a function. For a sealed message, log only its class and frames."""
    text = "the function failed for message %d of %s%s"
    if message.sender:
        frames = "".join(traceback.format_tb(failure.__traceback__)).rstrip()
        log.error(
            text,
            message.msg_id,
            address,
            f": {type(failure).__name__} (no text, because the message is sealed)\n{frames}",
        )
    elif isinstance(failure, TaskFailed):
        log.error(text, message.msg_id, address, f": {short_reason(failure.reason)}")
    else:
        log.error(text, message.msg_id, address, "", exc_info=failure)
