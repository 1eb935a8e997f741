"""Receives single messages: `message = await client.receive(address)`.

A message is acknowledged when the program asks for the next one of the same mailbox, or closes the
client without an error. So a program that crashes gets its last message again, and a program that
continues never does. Until then, the client renews the lease. Unlike a consumer, it fetches nothing
ahead: a message that the program does not ask for stays available for others.

Only the task or thread that has got a message can have finished it. So if another one asks next,
or the client closes, the `Ending` of the first one decides.

All of this runs on the background thread. A message that arrives when the program has just stopped
waiting goes back at once.
"""

import asyncio
import inspect
import logging
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from mq9.client.consumers.leases import Lease, LeaseKeeper
from mq9.client.consumers.receive_termination import receive_loops
from mq9.client.data.message import ACKNOWLEDGED, Message
from mq9.client.data.missing_keys import refusing_ack
from mq9.client.data.sealing import refusal
from mq9.client.requests.commands import CommandClient, Leased, fetch_observer
from mq9.client.runtime import green
from mq9.client.runtime.background import call_on, process_number, run_on, running_loop
from mq9.client.transport.retry import GRACE_S, Attempts, CallLimit, Closed, backoff_s
from mq9.common.config.limits import ACK_WAIT_MS_DEFAULT
from mq9.errors import (
    CapacityError,
    DeliveryLost,
    Mq9Error,
    NotFound,
    RequestTimeout,
    UnavailableError,
    error,
)
from mq9.protocol.address import public_address

log = logging.getLogger("mq9.client")

WAIT_S: Final = 5.0  # one FETCH waits this long
# The client remembers so many inboxes. With more, it closes the least recently used one, and
# acknowledges its message if that is the caller's own.
INBOXES_MAX: Final = 100

# The thread or greenlet that waits for a call of the synchronous client.
calling_thread: ContextVar[object] = ContextVar("calling_thread", default=None)


class Ending(Enum):
    """How a receiver has ended, and so what has become of its message."""

    NOT_YET = auto()
    CLEAN = auto()  # It has finished the message.
    FAILED = auto()  # It has raised an exception, or was cancelled.
    # A thread keeps no outcome, and a task that returns the message has only passed it on.
    UNKNOWN = auto()


def calling_worker() -> object:
    """Return the asyncio task that runs now, or else the job of a pool, the thread or greenlet."""
    task = None if running_loop() is None else asyncio.current_task()
    return task or _pool_job() or green.current()


def _pool_job() -> Future[Any] | None:
    """Return the future of the ThreadPoolExecutor's job that has called this code, if any.

    The pool reuses the thread of a job that has failed, and only the stack shows which job runs.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == "concurrent.futures.thread":
            job = getattr(frame.f_locals.get("self"), "future", None)
            if isinstance(job, Future):
                return job
        frame = frame.f_back
    return None


def _ending_of(job: asyncio.Future[Any] | Future[Any]) -> Ending:
    if not job.done():
        return Ending.NOT_YET
    if job.cancelled() or job.exception() is not None:
        return Ending.FAILED
    return Ending.UNKNOWN if isinstance(job.result(), Message) else Ending.CLEAN


class Receiver(NamedTuple):
    """The task, thread or greenlet that receives a message and works on it."""

    worker: Any  # a task, a thread, a greenlet, or None
    loop: asyncio.AbstractEventLoop | None  # its end also ends the work
    pool_job: Future[Any] | None = None  # what the thread runs for a pool

    @staticmethod
    def of(caller: object) -> Receiver:
        """Return the receiver of a running call. `caller` is the `calling_worker` at its start."""
        thread = calling_thread.get()
        pool_job = caller if isinstance(caller, Future) else None
        if thread is not None:
            return Receiver(thread, None, pool_job)
        return Receiver(caller, asyncio.get_running_loop(), pool_job)

    @property
    def job(self) -> asyncio.Future[Any] | Future[Any] | None:
        """What keeps the outcome of the work. A plain thread has nothing."""
        return self.worker if asyncio.isfuture(self.worker) else self.pool_job

    def ending_for(self, caller: Receiver) -> Ending:
        """Like `ending`, but a receiver's own next call shows that it has finished its message."""
        ending = self.ending
        is_own = self.worker is caller.worker and ending is not Ending.FAILED
        return Ending.CLEAN if is_own else ending

    @property
    def ending(self) -> Ending:
        worker = self.worker
        if (job := self.job) is not None:
            return _ending_of(job)
        # The main thread outlasts its end, for the handlers of `atexit`.
        if worker is threading.main_thread():
            return Ending.NOT_YET
        # A greenlet is truthy until it ends.
        is_alive = worker.is_alive() if isinstance(worker, threading.Thread) else bool(worker)
        return Ending.NOT_YET if is_alive else Ending.UNKNOWN


class Inbox:
    """Receives from one mailbox and group, and holds the latest message until its outcome."""

    def __init__(
        self, client: CommandClient, keeper: LeaseKeeper, mail_address: str, group_name: str
    ) -> None:
        self._client = client
        self._keeper = keeper
        self._mail_address = mail_address
        self._group_name = group_name
        self._loop = asyncio.get_running_loop()
        self._message: Message | None = None
        self._lease: Lease | None = None
        self._receiver = Receiver(None, None)  # who works on the message
        self._waiter: asyncio.Future[Message] | None = None  # of the running `receive`
        self._fetching: asyncio.Task[None] | None = None
        self._reply_due_s = 0.0  # when the broker ends the wait of that FETCH
        self._attempts: Attempts | None = None  # of that FETCH
        self._returning: asyncio.Task[None] | None = None  # a message that the program has not got
        # Whether the last FETCH got no reply. It may have leased a message to this connection.
        self._is_reply_missing = False
        self._sealed_only = False  # of the running `receive`
        self._process: int | None = process_number()  # None after `close`
        receive_loops.add(self)

    @property
    def is_open(self) -> bool:
        return self._process == process_number()

    @property
    def is_receiving(self) -> bool:
        return self._waiter is not None

    @property
    def has_message(self) -> bool:
        """Whether the program has an unacknowledged message, or is just getting one."""
        waiter = self._waiter
        return self._message is not None or (waiter is not None and waiter.done())

    @property
    def worker(self) -> object:
        """The task or thread of the latest `receive`."""
        return self._receiver.worker

    async def receive(
        self, timeout_s: float | None, receiver: Receiver, *, sealed_only: bool = False
    ) -> Message:
        """Acknowledge the previous message, and return the next one.

        Raises RequestTimeout if none arrives in time.
        """
        self._check_turn(receiver)
        waiter: asyncio.Future[Message] = self._loop.create_future()
        self._waiter, self._sealed_only, self._receiver = waiter, sealed_only, receiver
        try:
            await self._wait(waiter, timeout_s)
            self._message = message = waiter.result()
        except BaseException:  # usually a cancellation
            if waiter.done():
                self.release(waiter.result())
            raise
        finally:
            self._waiter = None
        if self._lease is not None:
            self._lease.program = receiver.loop
        message.set_source(self)
        return message

    def _check_turn(self, receiver: Receiver) -> None:
        """Raise INVALID_REQUEST if this receiver might acknowledge unfinished work of another."""
        ending = Ending.CLEAN if self._message is None else self._receiver.ending_for(receiver)
        if ending is Ending.FAILED:
            self.return_if_failed()
        address = public_address(self._mail_address)
        if self._waiter is not None or ending is Ending.NOT_YET:
            reason = (
                f"another task receives from {address}, and the next `receive` would "
                "acknowledge its message; to process several messages at the same time, use "
                "`await client.work(address, function, concurrency=...)`"
            )
            raise error("INVALID_REQUEST", reason=reason)
        if self._message is not None and ending is Ending.UNKNOWN:
            reason = (
                f"another thread or task has received message {self._message.msg_id} of {address}, "
                "and has ended without saying whether its work is done, so the message comes "
                "again; call `message.ack()` after the work, or use `client.work`"
            )
            self._give_back(self._message, outcome="retry", delay_s=0)
            raise error("INVALID_REQUEST", reason=reason)

    def return_if_failed(self) -> None:
        """Return the message to the group if its receiver has died. That counts as an attempt."""
        message, job = self._message, self._receiver.job
        if message is None or job is None or _ending_of(job) is not Ending.FAILED:
            return
        # Asking a task for its exception stops asyncio from logging it, so this must.
        log.warning(
            "message %d of %s comes again, because the job that has received it has ended early",
            message.msg_id,
            public_address(self._mail_address),
            exc_info=None if job.cancelled() else job.exception(),
        )
        self._give_back(message, outcome="retry", delay_s=0)

    def is_finished_for(self, receiver: Receiver) -> bool:
        """Return whether a call of this receiver shows that the work on the message is done."""
        return self._message is None or self._receiver.ending_for(receiver) is Ending.CLEAN

    async def _wait(self, waiter: asyncio.Future[Message], timeout_s: float | None) -> None:
        """Fetch until `waiter` has a message."""
        limit = CallLimit(timeout_s)
        pauses_s = backoff_s()
        while not waiter.done():
            try:
                if self._message is not None:
                    ack_timeout_s = limit.reply_timeout_s(self._client.timeout_s)
                    await self._acknowledge(self._message, ack_timeout_s)
                if receive_loops.is_ending and (self._fetching is None or self._fetching.done()):
                    await asyncio.wait([waiter])  # until the end of the program cancels this call
                await self._wait_for_fetch(limit)
            except (UnavailableError, CapacityError) as failure:
                # CapacityError means that too many workers wait at the broker already.
                if isinstance(failure, Closed):
                    raise
                if isinstance(failure, UnavailableError) and not limit.left_s:
                    connection = self._client.channel.connection
                    raise connection.error_at_limit(
                        failure, limit, self._client.timeout_s
                    ) from None
                self._log_retry(failure)
                await asyncio.sleep(min(next(pauses_s), limit.left_s))
            if not waiter.done() and not limit.left_s:
                text = f"no message arrived in {self._mail_address} within {timeout_s:g} s"
                raise RequestTimeout("TIMEOUT", text, status=409)

    async def _wait_for_fetch(self, limit: CallLimit) -> None:
        """Wait for the reply to one FETCH, or until the limit.

        The FETCH has its own task, which continues if the program stops waiting, because a message
        may be on its way.
        """
        waits_too_long = self._reply_due_s > time.monotonic() + limit.left_s
        if self._fetching is None or self._fetching.done():
            waits_too_long = False
            wait_s = min(WAIT_S, limit.left_s)
            self._reply_due_s = time.monotonic() + wait_s
            self._fetching = asyncio.create_task(self._fetch(wait_s))
            self._fetching.add_done_callback(_ignore_failure)
        fetching = self._fetching
        if limit.timeout_s is None:
            await asyncio.wait([fetching])
        elif waits_too_long:
            # The FETCH of an earlier call waits at the broker for longer than this call may.
            await asyncio.wait([fetching], timeout=limit.left_s)
        else:
            await self._wait_for_reply(fetching, limit)
        if fetching.done():
            fetching.result()

    async def _wait_for_reply(self, fetching: asyncio.Task[None], limit: CallLimit) -> None:
        """Wait for a reply that is due. If none comes, raise the error of a request without one."""
        connection = self._client.channel.connection
        attempts = Attempts(limit.left_s + GRACE_S, connection.congestion)
        with suppress(TimeoutError):
            async with attempts.until_deadline():
                await asyncio.wait([fetching])
        if fetching.done() or (self._waiter is not None and self._waiter.done()):
            return
        if not connection.is_online:
            raise error("UNAVAILABLE", reason=connection.why_not_connected())
        refusal = None if self._attempts is None else self._attempts.refusal
        raise refusal or attempts.deadline_error()

    def _log_retry(self, failure: Mq9Error) -> None:
        log.warning("cannot receive from %s: %s; retrying", self._mail_address, failure)

    async def _request_message(self, wait_s: float) -> list[Message]:
        """Repeat a FETCH until it has a reply, also if the program waits no longer.

        A request without a reply may have leased a message, which no other reader would get.
        """
        fetch_observer.set(partial(setattr, self, "_attempts"))
        pauses_s = backoff_s()
        while True:
            # Without `hold`, the broker repeats the message of a reply that was lost.
            hold = not self._is_reply_missing
            self._is_reply_missing = True
            try:
                messages = await self._client.fetch(
                    self._mail_address,
                    group_name=self._group_name,
                    num_msgs=1,
                    max_wait_s=wait_s,
                    hold=hold,
                    fence=True,
                )
            except UnavailableError as failure:
                if isinstance(failure, Closed) or not self.is_open:
                    raise
                if self._waiter is not None:
                    self._log_retry(failure)
            else:
                self._is_reply_missing = False
                return messages
            wait_s = 0.0
            await asyncio.sleep(next(pauses_s))

    async def _fetch(self, wait_s: float) -> None:
        """Fetch one message for the waiting program. If nobody waits, return it to the group."""
        if self._returning is not None:  # otherwise this FETCH could get a later message first
            returning, self._returning = self._returning, None
            await returning
        messages = await self._request_message(wait_s)
        if not messages:
            return
        message = messages[0]
        if self._waiter is None or self._waiter.done() or receive_loops.is_ending:
            await self._return(message, outcome="release")
            return
        if reason := refusal(message, sealed_only=self._sealed_only):
            await self._return_quietly(message, **refusing_ack(message, self._mail_address, reason))
            return
        lease_s = messages.lease_s if isinstance(messages, Leased) else ACK_WAIT_MS_DEFAULT / 1000
        self._lease = lease = Lease(self._mail_address, self._group_name, lease_s, self._on_lost)
        lease.begin(message.fence, time.monotonic(), self._client.generation)
        if lease.fence:
            lease.unfinished[message.msg_id] = None
            self._keeper.keep(lease)
        self._waiter.set_result(message)

    def release(self, message: Message) -> None:
        """Return a message to the group that arrived just as the program stopped waiting."""
        self._give_back(message, outcome="release")

    def _give_back(self, message: Message, **options: Any) -> None:
        """Forget a message, and report its outcome before the next FETCH."""
        self._forget(message)
        self._returning = asyncio.create_task(self._return_quietly(message, **options))

    def _on_lost(self, msg_id: int, reason: Mq9Error) -> None:
        log.warning(
            "the program should stop its work on message %d of %s: %s",
            msg_id,
            self._mail_address,
            reason,
        )

    async def ack(self, message: Message) -> bool:
        """Acknowledge the message. Returns False if another worker has it, or will get it."""
        self._client.channel.check_open()  # after that, the loop may have ended
        return await run_on(self._loop, self._acknowledge(message))

    async def _acknowledge(self, message: Message, timeout_s: float | None = None) -> bool:
        try:
            await self._return(message, outcome="done", timeout_s=timeout_s)
        except (DeliveryLost, NotFound) as lost:
            log.info("cannot acknowledge: %s", lost)
            return False
        message.set_source(ACKNOWLEDGED)
        return True

    async def nack(
        self, message: Message, *, delay_s: float | None = None, reason: str = ""
    ) -> None:
        """Return the message to the group; see `Message.nack`."""
        self._client.channel.check_open()  # as above
        await run_on(
            self._loop, self._return(message, outcome="retry", delay_s=delay_s, reason=reason)
        )

    async def _return(self, message: Message, **options: Any) -> None:
        """Tell the broker the outcome of a message, and forget it after a final reply."""
        # A lease with another token belongs to a later attempt, and must continue.
        if self._lease is not None and self._lease.fence == message.fence:
            self._lease.unfinished.pop(message.msg_id, None)
        try:
            await self._client.ack(
                self._mail_address,
                self._group_name,
                [message.msg_id],
                fence=message.fence or None,
                **options,
            )
        except UnavailableError:
            raise  # The inbox keeps the message, so that the outcome can be sent again.
        except Mq9Error:
            self._forget(message)
            raise
        self._forget(message)

    async def _return_quietly(self, message: Message, **options: Any) -> None:
        try:
            await self._return(message, **options)
        except Mq9Error as failure:
            # Only a lost acknowledgement deserves a warning, because finished work is repeated.
            level = logging.WARNING if options["outcome"] == "done" else logging.DEBUG
            log.log(
                level,
                "message %d of %s may come again: %s",
                message.msg_id,
                public_address(self._mail_address),
                failure,
            )

    def _forget(self, message: Message) -> None:
        current = self._message
        if current is None:
            return
        # The objects can differ for one delivery, because `Message.loaded` returns a copy.
        if current.msg_id == message.msg_id and current.fence == message.fence:
            self._message = None

    async def close(self, *, is_handled: bool) -> None:
        """Acknowledge the last message if it `is_handled`, and otherwise return it to the group.

        A returned message counts as an attempt, because the program has failed. That of a receiver
        which may have died is never handled.
        """
        self.return_if_failed()
        if self._returning is not None:
            await asyncio.wait([self._returning])
        may_have_died = self._receiver.ending in (Ending.FAILED, Ending.UNKNOWN)
        if self._message is not None and is_handled and not may_have_died:
            await self._return_quietly(self._message, outcome="done")
        elif self._message is not None:
            await self._return_quietly(self._message, outcome="retry", delay_s=0)
        self._process = None


class Inboxes:
    """The mailboxes from which one client has received single messages."""

    def __init__(self, client: CommandClient, keeper: LeaseKeeper) -> None:
        self._client = client
        self._keeper = keeper
        # The key is the mailbox and the group. The least recently used inbox comes first.
        self._inboxes: dict[tuple[str, str], Inbox] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._watched: WeakSet[asyncio.Future[Any] | Future[Any]] = WeakSet()

    def watch(self, receiver: Receiver, loop: asyncio.AbstractEventLoop) -> None:
        """Return the messages of a job as soon as it dies, so that other programs can get them.

        Call this on the loop of a task. `loop` is that of the background thread.
        """
        job = receiver.job
        is_of_other_loop = asyncio.isfuture(job) and job.get_loop() is not receiver.loop
        if job is not None and not is_of_other_loop and job not in self._watched:
            self._watched.add(job)
            job.add_done_callback(lambda _: call_on(loop, self._on_job_done))

    def _on_job_done(self) -> None:
        for inbox in self._inboxes.values():
            inbox.return_if_failed()

    async def receive(
        self,
        key: tuple[str, str],
        timeout_s: float | None,
        receiver: Receiver,
        *,
        sealed_only: bool = False,
    ) -> Message:
        """Return the next message for `key`, which is a mailbox address and a group name."""
        inbox = self._inboxes.pop(key, None) or Inbox(self._client, self._keeper, *key)
        if len(self._inboxes) >= INBOXES_MAX:
            oldest = self._inboxes.pop(next(iter(self._inboxes)))
            # Its acknowledgement must not delay this call beyond its limit.
            closing = asyncio.create_task(oldest.close(is_handled=oldest.is_finished_for(receiver)))
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
        self._inboxes[key] = inbox
        return await inbox.receive(timeout_s, receiver, sealed_only=sealed_only)

    def release(self, key: tuple[str, str], message: Message) -> None:
        """Return a message to the group that arrived just as the program stopped waiting."""
        if key in self._inboxes:
            self._inboxes[key].release(message)

    async def close(self, *, is_handled: bool) -> None:
        """Close all inboxes, because the client closes."""
        inboxes, self._inboxes = self._inboxes, {}
        closing = [inbox.close(is_handled=is_handled) for inbox in inboxes.values()]
        await asyncio.gather(*closing, *self._closing)


def _ignore_failure(task: asyncio.Task[None]) -> None:
    """Mark the exception of a FETCH as retrieved: perhaps nobody waits for it."""
    if not task.cancelled():
        task.exception()
