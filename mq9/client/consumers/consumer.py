"""Reads a mailbox continuously, as a member of a consumer group.

A consumer fetches ahead, hands out messages, keeps their leases, acknowledges them, and survives
reconnects. Delivery is at least once: the broker delivers an unacknowledged message again, to this
consumer or to another member of the group.

Two threads share the state in `InflightMessages` (inflight.py). On the background thread, one task
fetches while there is capacity, and another acknowledges the handled messages (acks.py). On the
event loop of the program, the workers or an `async for` loop handle the messages. So even while the
program blocks its event loop, the broker gets its acknowledgements, and the group gets back the
messages that nobody has started.

Only the task that runs `_run` ends a consumer. `drain`, `stop`, `finish`, `abandon` and `close`
tell it how soon, and wait for its signals. So any number of callers can use them, from any event
loop, even after the background thread has ended. The end has four stages:

    _is_stopping  no more messages are fetched or handed out
    _has_worked   the workers have ended, or nobody waits for them any more
    _ended        the handled messages are acknowledged, and `stop` returns
    _closed       the last FETCH has ended, and the unhandled messages are returned

The last FETCH is normally left to finish. If it were cancelled, it could lease messages that no
worker gets. Unhandled messages are returned after it, because it would get them again at once.
"""

import asyncio
import logging
import math
import os
import secrets
import socket
import time
import warnings
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, TypedDict, Unpack

import anyio

from mq9.client.consumers.acks import AckSender
from mq9.client.consumers.inflight import STALLED_S, InflightMessages, Returned
from mq9.client.consumers.leases import Lease
from mq9.client.consumers.termination import Termination
from mq9.client.consumers.window import Window
from mq9.client.data.message import Message
from mq9.client.data.missing_keys import refusing_ack
from mq9.client.data.sealing import refusal
from mq9.client.data.times import Moment
from mq9.client.data.wire import AckOptions, FetchOptions, check_options, listed_tags, tags_field
from mq9.client.requests.channel import Batch
from mq9.client.requests.commands import CommandClient
from mq9.client.runtime.background import Signal, call_on, run_on
from mq9.client.runtime.calls import Call
from mq9.client.transport.retry import Closed, backoff_s
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import ACK_WAIT_MS_DEFAULT, DRAIN_STEPS_S, FETCH_MESSAGES_MAX
from mq9.errors import DeliveryLost, Forbidden, Mq9Error, RequestError, error

if TYPE_CHECKING:
    from mq9.client.consumers.reading import Reading

log = logging.getLogger("mq9.client")

GROUP_DEFAULT: Final = "default"
WAIT_S: Final = 5.0  # of a FETCH; after it, an idle consumer waits with a window
EMPTY_WAIT_S: Final = 0.5  # the same with `until_empty`
# With a limit of 100, each message costs the broker and the client a fifth more time.
FETCH_AHEAD_MAX: Final = internal_bound("client.consumer.fetch_ahead", 250)
# Messages that `close` returns are delayed by this time, so that the connection is closed before
# its waiting FETCH could get them again.
CLOSE_DELAY_S: Final = 0.1
# A message is delayed by this time if the function for its previous attempt has not ended.
NEXT_ATTEMPT_DELAY_S: Final = 0.2
# A cancelled function has this time to clean up, for example to roll back a transaction.
CLEAN_UP_S: Final = 2.0


# The consumer whose function the current task or thread runs.
_running_for: ContextVar[Consumer | None] = ContextVar("running_for", default=None)


def runs_caller(client: CommandClient) -> bool:
    """Return whether the caller runs inside a worker function of this client."""
    consumer = _running_for.get()
    return consumer is not None and consumer.owner is client


class RunningWorkers(Protocol):
    """Takes the messages of a consumer, and reports their outcomes to it."""

    async def run(self) -> None:
        """Process messages until the consumer has no more."""

    def stop_function(self, msg_id: int, reason: Mq9Error) -> None:
        """Stop the function that works on a message, because its lease is lost."""


class Work(Protocol):
    """What a consumer needs to run a function of the program. See agents/workers.py."""

    concurrency: int

    def start(self, consumer: Consumer, reading: Reading) -> RunningWorkers:
        """Create the workers, on the event loop of the application."""

    def close(self) -> None:
        """The consumer has ended."""


class ConsumeOptions(TypedDict, total=False):
    """The options of a consumer, with their defaults in brackets.

    group_name ["default"]  each message goes to one member of this group
    deliver ["earliest"], from_time, from_id, force_deliver, tags, fixed_tags, reader:
                            as in `Client.fetch`
    ack_wait_s [30]         another member gets the messages of a program that does not respond
                            for this time
    auto_ack [True]         acknowledge when the loop requests the next message, or when the
                            function returns
    num_msgs [250]          maximum number of messages fetched ahead; slow work is fetched one by
                            one
    max_wait_s [5]          how long one FETCH waits for messages
    sealed_only [False]     messages that are not sealed become dead letters, like those that the
                            client cannot open
    until_empty [False]     end when the group has no new messages, and this consumer has finished
                            its own
    version [MQ9_WORKER_VERSION]
                            names the code of a function; a task that it has paused waits for
                            another version
    strict [False]          pause a task at any difference between its replay and its journal
    batch_output [True]     after the first part of live output, parts wait up to 100 ms to share a
                            request
    """

    group_name: str
    deliver: str
    from_time: float | None
    from_id: int | None
    force_deliver: bool
    tags: Iterable[str] | None
    fixed_tags: bool
    reader: bool
    ack_wait_s: float
    auto_ack: bool
    num_msgs: int
    max_wait_s: float
    sealed_only: bool
    until_empty: bool
    version: str | None
    strict: bool
    batch_output: bool


class Consumer:
    """A reader of one mailbox. `Client.consume` and `Client.work` create it.

        async for message in client.consume(address): ...
        await client.work(address, function)

    Leaving the `async for` loop stops the consumer. The current message is then acknowledged only
    if the program called `message.ack()`, because the consumer cannot know whether it was handled.
    With `async with`, the consumer runs in the background and stops at the end of the block.
    """

    _function: Work | None = None
    # The pattern consumer of which this one is a member, if any: see patterns.py.
    _pattern: Consumer | None = None
    # This task runs the workers, or waits for the end of the `async for` loop.
    _work_task: asyncio.Task[None] | None = None

    def __init__(
        self,
        client: CommandClient,
        read: "Callable[[], Reading]",  # noqa: UP037  # for `inspect.signature`
        mail_address: str,
        options: ConsumeOptions,
        function: Work | None,
    ) -> None:
        """`client` is the program's client. `read` returns its part on the background thread."""
        check_options(options, ConsumeOptions)
        self._sealed_only = options.get("sealed_only", False)
        if self._sealed_only:
            client.sealer.require_keys()
        self.mail_address = mail_address
        self.group_name = options.get("group_name") or GROUP_DEFAULT
        self.processed_count = 0
        self.is_running = False
        self.is_agent = False  # `Agent.work` sets it before the start.
        self.owner = client
        self._read = read
        self._function = function
        self._options = options
        self.auto_ack = options.get("auto_ack", True)
        self.version = str(
            options.get("version") or os.environ.get("MQ9_WORKER_VERSION", "")
        ).strip()
        self.is_strict = options.get("strict", False)
        self.batches_output = options.get("batch_output", True)
        self._until_empty = options.get("until_empty", False)
        limit = min(options.get("num_msgs", FETCH_AHEAD_MAX), FETCH_MESSAGES_MAX)
        if limit < 1:
            raise error("INVALID_REQUEST", reason="num_msgs must be at least 1")
        self._lease_s = options.get("ack_wait_s", ACK_WAIT_MS_DEFAULT / 1000)
        # Whether the last FETCH got no reply. It may have leased messages to this connection.
        self._is_reply_missing = False
        self._fetch_options = FetchOptions(fence=True, ack_wait_s=self._lease_s)
        for name in ("deliver", "from_time", "from_id", "force_deliver", "fixed_tags", "reader"):
            if name in options:
                self._fetch_options[name] = options[name]
        self._concurrency = function.concurrency if function else 1
        self._inflight = InflightMessages(limit, self._concurrency)
        self._generation = 0  # of the link that served the latest FETCH; 0 before the first
        self._is_idle = False  # nothing has been in flight since an empty FETCH
        self._is_stopping = False
        # When the drain began, and when the functions will be cancelled, by `time.monotonic`.
        # Infinity means that this is not known yet.
        self._drain_start_s = self._drain_end_s = math.inf
        self._failure: Mq9Error | None = None
        self._has_messages = Signal()  # also set at the end, as are the next ones
        self._has_capacity = Signal()
        self._has_worked = Signal()  # the workers have ended, or nobody waits for them any more
        self._ended = Signal()
        self._closed = Signal()  # later than `_ended`: the last FETCH has ended too
        # The messages that must go back to the group, by outcome. "retry" counts as an attempt, and
        # "release" does not.
        self._unhandled: dict[str, list[Returned]] = {"release": [], "retry": []}
        self._workers: RunningWorkers | None = None  # from `start` on, if there is a function
        # The task whose `async for` loop has a message.
        self._loop_task: asyncio.Task[Any] | None = None
        # From `start` on:
        self._reading: Reading
        self._client: CommandClient  # on the background thread
        self._acks: AckSender
        self._window: Window
        self._program: asyncio.AbstractEventLoop
        self._fetching: anyio.CancelScope
        # This task runs `_run`. It can outlive the workers, until the last FETCH has its reply.
        self._task: asyncio.Task[None] | None = None

    # --- Starting and stopping --------------------------------------------------------------------

    def start(self) -> None:
        """Start to fetch, and to run the function if there is one.

        `async for`, `async with` and `await` call this method.
        """
        if self.is_running or self._is_stopping:
            return
        self._reading = self._read()
        self._client = self._reading.client
        self._acks = AckSender(
            self._client, self.mail_address, self.group_name, self._inflight, self._on_capacity
        )
        self._window = Window(
            self._client,
            self.mail_address,
            self.group_name,
            self._lease_s,
            self._concurrency,
            self._on_pushed,
        )
        tags = self._fetch_options["tags"] = listed_tags(self._options.get("tags"))
        self._window.tags = tags_field(tags, are_fixed=self._options.get("fixed_tags", False))
        self._window.is_reader = self._options.get("reader", False)
        self._program = asyncio.get_running_loop()
        self.is_running = True
        if self._function is not None:
            self._workers = self._function.start(self, self._reading)
            self._window.worker = self._fetch_options["worker"] = (
                f"{socket.gethostname()}:{os.getpid()}"
            )
            self._window.is_agent = self._fetch_options["agent"] = self.is_agent
            self._window.version = self._fetch_options["version"] = (
                self.version or secrets.token_hex(6)
            )
        self._work_task = asyncio.create_task(self._run_workers())
        self._work_task.add_done_callback(lambda _: self._has_worked.set())
        self._reading.add(self)
        call_on(self._reading.loop, self._start_background)

    def _start_background(self) -> None:
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(lambda _: self._closed.set())

    @property
    def has_ended(self) -> bool:
        """Whether the consumer was started, and will do nothing more."""
        return self._task is not None and self._task.done()

    @property
    def is_draining(self) -> bool:
        """Whether the consumer takes no more messages."""
        return self._is_stopping

    def drain_left_s(self) -> float:
        """Return how long the functions of a draining consumer can continue."""
        owner = self._pattern or self
        end_s = min(self._drain_end_s, owner._drain_end_s)  # noqa: SLF001  # the same class
        if end_s == math.inf:
            end_s = self._drain_start_s + DRAIN_STEPS_S
        return end_s - time.monotonic()

    def expect_stop(self, after_s: float) -> None:
        """Note that the caller will stop the consumer after `after_s`, unless it has drained."""
        self._drain_end_s = min(self._drain_end_s, time.monotonic() + after_s)

    def __del__(self) -> None:
        if self._function is not None and self._work_task is None:
            text = (
                f"the function for {self.mail_address} never ran: "
                "write `await` or `async with` before `work(...)`"
            )
            warnings.warn(text, RuntimeWarning, stacklevel=1)

    def __await__(self) -> Generator[Any]:
        if self._function is None:
            reason = (
                "use `async for message in client.consume(...)`, "
                "or `await client.work(address, function)`"
            )
            raise error("INVALID_REQUEST", reason=reason)
        return self._run_to_end().__await__()

    async def _run_to_end(self) -> None:
        async with self, Termination(self):
            await self.wait()

    async def __aenter__(self) -> Self:
        self.start()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.drain()
        else:
            await self.stop()

    async def __aiter__(self) -> AsyncIterator[Message]:
        self.start()
        loop = asyncio.get_running_loop()  # only once, because it can cost a system call
        async with Termination(self):
            try:
                while (message := await self.next_message()) is not None:
                    self._loop_task = asyncio.current_task(loop)
                    yield message
                    # The loop has requested the next message, so the current one is handled.
                    self.on_handled(message)
            finally:
                self._loop_task = None
                await self.stop()

    async def wait(self) -> None:
        """Wait until the consumer has ended. If an error ended it, raise this error."""
        await self._ended.wait()
        if self._failure is not None:
            raise self._failure

    @property
    def waits_for_caller(self) -> bool:
        """Whether the current task has a message from the `async for` loop of this consumer."""
        return self._loop_task is asyncio.current_task()

    async def drain(self) -> None:
        """Finish the running work, then stop.

        The consumer fetches no more messages and returns the buffered ones to the group. It waits
        until the function (or the body of the loop) has finished its current messages, and
        acknowledges them. If the function itself calls `drain`, it does not wait for itself. Before
        its next step, a task goes to another worker if one is ready, or if the step would not end
        in time.
        """
        self.stop_fetching()
        if self._function is None and (self._loop_task is None or self.waits_for_caller):
            await self.stop()
        elif self.is_running and _running_for.get() is not self:
            # The workers end by themselves, and a loop in another task stops the consumer.
            await self._ended.wait()

    async def stop(self) -> None:
        """Stop now: cancel the function, acknowledge the handled messages, return all others.

        Further calls have no effect.

        If a FETCH is waiting, messages are returned in the background after its response. Otherwise
        this FETCH would get them again at once. A function in a thread cannot be cancelled, so its
        result is ignored.
        """
        self.expect_stop(0)
        self.stop_fetching()
        if self._work_task is not None:
            call_on(self._program, self._work_task.cancel)
            call_on(self._reading.loop, self._limit_clean_up)
            await self._ended.wait()

    def _limit_clean_up(self) -> None:
        """Stop waiting for the cancelled functions after CLEAN_UP_S."""
        asyncio.get_running_loop().call_later(CLEAN_UP_S, self._has_worked.set)

    async def finish(self, timeout_s: float) -> None:
        """Drain, and stop after `timeout_s`."""
        self.expect_stop(timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                await self.drain()
        except TimeoutError:
            await self.stop()

    @property
    def background(self) -> asyncio.AbstractEventLoop:
        """The event loop on which a running consumer fetches."""
        return self._reading.loop

    async def abandon(self) -> None:
        """Return all messages to the group, although the program still works on them.

        This runs on the background thread.
        """
        self.expect_stop(0)
        self.stop_fetching()
        self._has_worked.set()
        await self._ended.wait()
        await self._return_unhandled()

    async def close(self) -> None:
        """Stop because the client closes, and cancel a FETCH that still waits.

        The unhandled messages are returned with a delay, so that this FETCH cannot get them.
        """
        await self.stop()
        if self._task is not None:
            call_on(self._reading.loop, self._fetching.cancel)
            await self._closed.wait()

    def hold(self) -> None:
        """Hand out no more messages. A signal handler can call this."""
        self._drain_start_s = min(self._drain_start_s, time.monotonic())
        self._is_stopping = True

    def stop_fetching(self) -> None:
        """Take no more messages, and wake the tasks that wait for messages or for capacity."""
        self.hold()
        self._has_messages.set()
        self._has_capacity.set()
        if self._work_task is not None:
            self._window.wake()

    async def _run(self) -> None:
        """Run the fetching and the acknowledging task, and end them in order.

        The fetching task ends last, because a cancelled FETCH could lease messages that no worker
        gets.
        """
        async with anyio.create_task_group() as fetching:
            self._fetching = fetching.cancel_scope
            fetching.start_soon(self._fetch_messages)
            try:
                async with anyio.create_task_group() as helping:
                    helping.start_soon(self._acks.run)
                    await self._has_worked.wait()
                    helping.cancel_scope.cancel()
                await self._acks.finish()
            finally:
                self.stop_fetching()
                self._unhandled["release"] += self._inflight.clear_buffer()
                # A loop may have ended because it failed. Then the attempt must count, or the
                # message would return for ever.
                outcome = "retry" if self._function is None else "release"
                self._unhandled[outcome] += self._inflight.clear_unfinished()
                self.is_running = False
                self._ended.set()
                if self._function is not None:
                    self._function.close()
        # Messages are left only if `close` has cancelled the fetching task.
        await self._return_unhandled(CLOSE_DELAY_S)

    async def _run_workers(self) -> None:
        """Run the function until the consumer drains. `stop` cancels this task."""
        if self._workers is None:
            await asyncio.Event().wait()  # the loop of the program is the worker
            return
        # The workers inherit this variable with the context of this task.
        _running_for.set(self._pattern or self)
        await self._workers.run()

    # --- Fetching: on the background thread -------------------------------------------------------

    async def _fetch_messages(self) -> None:
        """Fetch until the consumer stops, then return the messages that no worker has handled."""
        try:
            await self._fetch_until_stopped()
            await self._window.close()
            self._unhandled["release"] += self._inflight.clear_buffer()
            await self._return_unhandled()
            await self._ended.wait()
            await self._return_unhandled()
        finally:
            self._window.forget()  # Otherwise the connection would keep this consumer alive.

    async def _fetch_until_stopped(self) -> None:
        """Keep the buffer filled, by FETCH requests or through an open window (window.py).

        Each round first returns the messages that should not wait here. Then it does one thing: it
        waits for the open window, waits for capacity, opens the window, or sends a FETCH.
        """
        pauses_s = backoff_s()
        wait_s = self._options.get("max_wait_s", EMPTY_WAIT_S if self._until_empty else WAIT_S)
        is_caught_up = False  # the last FETCH has probably found all messages
        while not self._is_stopping:
            # If the workers do not keep up, other members of the group should get the buffer. The
            # window closes first, because a message on its way would overtake the returned ones.
            if self._inflight.is_stalled(time.monotonic()):
                await self._window.close()
                self._unhandled["release"] += self._inflight.stop_waiting(time.monotonic())
                await self._return_unhandled()
                await self._wait_for_program()
            if not self._wants_window:
                await self._window.close()
            if self._inflight.is_unbuffered:  # so no message may wait in the buffer
                self._unhandled["release"] += self._inflight.clear_surplus()
                await self._return_unhandled()

            self._window.fit(self._inflight.count, self._inflight.window, self._inflight.fetched)
            if self._window.is_open:
                await self._window.wait(STALLED_S if self._inflight.count else None)
                self._inflight.on_fetch_sent()  # no reply to an earlier FETCH is on its way
                continue
            count = self._inflight.fetch_size()
            if not count:
                await self._wait_for_capacity()
                continue
            if is_caught_up and self._wants_window:
                is_caught_up = False
                self._window.open(self._inflight.window, self._inflight.fetched)
                continue
            try:
                if self._is_new_link:
                    is_caught_up = await self._fetch_first()
                else:
                    is_caught_up = await self._fetch(count, wait_s)
                pauses_s = backoff_s()
            except Mq9Error as failure:
                if isinstance(failure, Closed) or not failure.retryable:
                    self._on_failure(failure)
                    return
                log.warning("consumer of %s: %s; retrying", self.mail_address, failure)
                await asyncio.sleep(next(pauses_s))

    @property
    def _wants_window(self) -> bool:
        """Whether the broker may push messages through a window.

        A consumer that acknowledges automatically, may buffer, and has no tags always wants one.
        Others want one only while they are idle, and never with `until_empty`.
        """
        if self._until_empty:
            return False
        takes_unasked = (
            self.auto_ack and not self._inflight.is_unbuffered and "tags" not in self._options
        )
        return takes_unasked or self._is_idle

    @property
    def _is_new_link(self) -> bool:
        """Whether the next FETCH is the first on its link, and a window will follow it."""
        if self._until_empty:
            return False
        has_fetched = self._generation > 0
        if not has_fetched or self._generation != self._client.generation:
            return True
        return self._client.channel.connection.exchange.link is None

    @property
    def _can_resume_with_window(self) -> bool:
        """Whether a window does all that the first FETCH on a new link would do.

        Only a FETCH waits for the link, recovers a lost reply, and tells the broker where the group
        starts if it no longer exists. A window would start it at the earliest message.
        """
        has_fetched = self._generation > 0
        if not has_fetched or self._is_reply_missing or self._inflight.count:
            return False
        if self._client.channel.connection.exchange.link is None:
            return False
        options = self._options
        has_start = options.get("from_id") is not None or options.get("from_time") is not None
        starts_at_earliest = not has_start and options.get("deliver", "earliest") == "earliest"
        return starts_at_earliest and self._wants_window

    async def _fetch_first(self) -> bool:
        """Begin to read on a new link. Returns whether there are probably no more messages.

        All consumers of a client get here at the same time. So they need permits, and their first
        FETCH does not wait for messages. Most of them need none, and only open their windows again.
        """
        async with self._reading.first_fetches.take():
            if self._can_resume_with_window:
                self._generation = self._client.generation
                return True
            count = 0 if self._is_stopping else self._inflight.fetch_size()
            return count > 0 and await self._fetch(count, 0.0)

    async def _fetch(self, count: int, wait_s: float) -> bool:
        """Fetch up to `count` messages. Returns whether there are probably no more."""
        self._inflight.on_fetch_sent()
        # Without `hold`, the broker repeats a lost reply, but also the messages in progress.
        self._fetch_options["hold"] = not self._is_reply_missing or self._inflight.count > 0
        self._is_reply_missing = True
        may_end = self._until_empty and not self._inflight.count
        messages = await self._client.fetch(
            self.mail_address,
            group_name=self.group_name,
            num_msgs=count,
            max_wait_s=wait_s,
            **self._fetch_options,
        )
        self._is_idle = not (messages or self._inflight.count)
        self._is_reply_missing = False
        # `force_deliver` restarts the group, so only the first FETCH may have it.
        self._fetch_options["force_deliver"] = False
        self._drop_unfenced()
        accepted = await self._without_early(messages) if self._inflight.is_unbuffered else messages
        self._take([(accepted, b"")])  # Only a message of a window has a subject for its outcome.
        if may_end and not messages and not await self._has_unread():
            self.stop_fetching()
        return len(messages) < count or count <= self._concurrency

    async def _has_unread(self) -> bool:
        """Return whether a limit of the mailbox holds back messages for this group."""
        if self._options.get("tags") and not self._options.get("fixed_tags"):
            return False  # The lag of the group also counts the messages with other tags.
        try:
            info = await self._client.mailbox_info(self.mail_address)
        except Forbidden:
            return False
        return any(
            group.name == self.group_name and group.lag > group.unacked for group in info.groups
        )

    async def _without_early(self, messages: list[Message]) -> list[Message]:
        """Release the messages whose previous attempts still run here, and return the others.

        Otherwise the end of a previous attempt would drop the new one.
        """
        now_s = time.monotonic()
        early = [
            (message.fence, message.msg_id)
            for message in messages
            if self._inflight.is_next_attempt(message, now_s)
        ]
        self._unhandled["release"] += early
        await self._return_unhandled(NEXT_ATTEMPT_DELAY_S)
        return [message for message in messages if (message.fence, message.msg_id) not in early]

    def _take(self, batches: list[Batch]) -> None:
        """Buffer arriving messages under their leases, and wake workers for them."""
        now_s = time.monotonic()
        generation = self._client.generation
        count = 0
        for messages, outcome in batches:
            if self._is_stopping or not messages:
                self._unhandled["release"] += [
                    (message.fence, message.msg_id) for message in messages
                ]
                continue
            for message in messages:
                message.set_source(self)
            lease = Lease(self.mail_address, self.group_name, self._lease_s, self._on_lost)
            lease.outcome = outcome
            lease.begin(messages[0].fence, now_s, generation)
            self._inflight.add(messages, lease, now_s)
            if lease.fence:
                self._reading.keeper.keep(lease)
            count += len(messages)
        if count:
            # Wake the workers together, so that they also send their requests together.
            self._has_messages.set(count)

    def _on_pushed(self, batches: list[Batch]) -> None:
        """Take the messages that have arrived through the window."""
        self._is_idle = False
        self._take(batches)
        self._window.on_taken(self._inflight.count, self._inflight.window)
        if not self._wants_window:
            self._window.wake()

    def _drop_unfenced(self) -> None:
        """After a reconnect, empty the buffer if one of its messages has no fencing token.

        A broker without such tokens ends all leases with the link, and delivers the messages again.
        """
        if self._client.generation != self._generation:
            self._generation = self._client.generation
            self._inflight.drop_unfenced()

    def _on_capacity(self) -> None:
        """A message was taken or handled. If the consumer can fetch now, wake it."""
        if not self._has_capacity.is_set() and self._inflight.fetch_size():
            self._has_capacity.set()

    def _on_failure(self, failure: Mq9Error) -> None:
        """End the consumer with an error that a retry cannot fix.

        An `async for` loop raises the error. For a consumer with a function, `wait` raises it.
        """
        if self._is_stopping:
            return
        if failure.code == "MAILBOX_NOT_FOUND" and self._function is not None:
            failure.add_note(
                "Only its complete address opens a private mailbox; "
                "`client.agent` opens the mailbox of an agent."
            )
        self._failure = failure
        self.stop_fetching()
        if self._function is not None and self._work_task is not None:
            log.error("consumer of %s ends: %s", self.mail_address, failure)
            call_on(self._program, self._work_task.cancel)

    async def _wait_for_capacity(self) -> None:
        """Wait until a worker takes a message, or the buffered messages have waited too long."""
        self._has_capacity.clear()
        if self._is_stopping or self._inflight.fetch_size():
            return  # another thread was faster
        # This runs once for every few messages, and a plain timer costs less than a cancel scope.
        timer = None
        if self._inflight.is_buffering:
            timer = asyncio.get_running_loop().call_later(STALLED_S, self._has_capacity.set)
        await self._has_capacity.wait()
        if timer is not None:
            timer.cancel()

    async def _wait_for_program(self) -> None:
        """Wait until the program's event loop runs. While it is blocked, a FETCH is useless."""
        responds = Signal()
        if call_on(self._program, responds.set):
            await responds.wait()
        else:  # The loop has been closed without stopping the consumer.
            self._has_worked.set()
            self.stop_fetching()

    async def _return_unhandled(self, delay_s: float = 0.0) -> None:
        """Return messages to the group, so that other members need not wait for the leases.

        The messages with the same outcome and fencing token share one request.
        """
        batches: dict[tuple[str, str], list[int]] = {}
        for outcome, returned in self._unhandled.items():
            for fence, msg_id in returned:
                batches.setdefault((outcome, fence), []).append(msg_id)
            returned.clear()
        for (outcome, fence), msg_ids in batches.items():
            try:
                await self._client.ack(
                    self.mail_address,
                    self.group_name,
                    msg_ids,
                    outcome=outcome,
                    fence=fence or None,
                    delay_s=delay_s,
                )
            except Mq9Error as failure:
                log.debug(
                    "consumer of %s could not return its messages: %r", self.mail_address, failure
                )

    # --- Handling: on the event loop of the program -----------------------------------------------

    async def next_message(self, *, waits: bool = True) -> Message | None:
        """Return the next message, or None at the end.

        With `waits=False`, also return None if no message is buffered. A waiting `async for` loop
        gets the error that has ended the consumer.
        """
        while not self._is_stopping:
            if waits:
                self._has_messages.clear()
            message = self._inflight.next(time.monotonic())
            self._on_capacity()
            if message is None:
                if not waits:
                    break
                if not self._is_stopping:
                    await self._has_messages.wait()
            elif self._inflight.is_finished(message):
                # The program has handled it before, and only the acknowledgement was rejected.
                self._schedule_ack(message)
            elif reason := refusal(message, sealed_only=self._sealed_only):
                await self._refuse(message, reason)
            else:
                return message
        if self._failure is not None and self._function is None and waits:
            raise self._failure
        return None

    async def _refuse(self, message: Message, reason: str) -> None:
        """Make a message a dead letter, or let its task wait for a missing key."""
        try:
            await self.nack(message, **refusing_ack(message, self.mail_address, reason))
        except Mq9Error as failure:
            log.warning(
                "message %d of %s is delivered again: %s",
                message.msg_id,
                self.mail_address,
                failure,
            )

    def add_workers(self, count: int) -> None:
        """Fetch for more workers, or for fewer."""
        self._inflight.add_workers(count)
        self._has_capacity.set()
        self._window.wake()

    def lease_of(self, msg_id: int) -> Lease | None:
        """Return the lease of a message, or None if the message is lost or acknowledged."""
        return self._inflight.lease_of(msg_id)

    def lease_of_attempt(self, message: Message) -> Lease | None:
        """Return the lease as `lease_of` does, but None if a later attempt has the message."""
        with self._inflight.lock:
            return None if self._inflight.is_replaced(message) else self.lease_of(message.msg_id)

    def _end_attempt[Result](
        self, message: Message, end: Callable[[int, float], Result]
    ) -> Result | None:
        """Apply `end`, a method of `InflightMessages`, unless a later attempt has the message."""
        with self._inflight.lock:
            if self._inflight.is_replaced(message):
                return None
            return end(message.msg_id, time.monotonic())

    def on_handled(self, message: Message) -> None:
        """The program has finished with a message."""
        (self._pattern or self).processed_count += 1
        if self.auto_ack:
            self._schedule_ack(message)
        else:
            self._end_attempt(message, self._inflight.on_kept)
            self._on_capacity()

    def on_reported(self, message: Message) -> None:
        """The broker knows the outcome of a message: it needs no acknowledgement."""
        (self._pattern or self).processed_count += 1
        self._end_attempt(message, self._inflight.on_settled)
        self._on_capacity()

    def on_dropped(self, message: Message) -> None:
        """The program has stopped its work on a message. The broker may deliver it again."""
        fence = self._end_attempt(message, self._inflight.on_returned)
        self._window.on_dropped()
        self._on_capacity()
        # Another token means that the next attempt has arrived meanwhile. No worker has got it, so
        # it goes back to the group.
        if fence and fence != message.fence:
            Call(self._reading.loop, self._release([(fence, message.msg_id)]))

    def on_delivery_paused(self) -> None:
        """Return the prefetched messages, so that they do not start during the pause."""
        if buffered := self._inflight.clear_buffer():
            Call(self._reading.loop, self._release(buffered))
            self._on_capacity()

    async def _release(self, messages: list[Returned]) -> None:
        self._unhandled["release"] += messages
        await self._return_unhandled()

    def _on_lost(self, msg_id: int, reason: Mq9Error) -> None:
        """Stop the work on a message whose lease is lost. This runs on the background thread.

        Another worker has the message, or will get it, or its task has ended.
        """
        is_in_progress = self._inflight.on_lost(msg_id)
        self._window.on_dropped()
        if self._workers is not None:
            call_on(self._program, self._workers.stop_function, msg_id, reason)
        elif is_in_progress:
            log.warning(
                "the program should stop its work on message %d of %s: %s",
                msg_id,
                self.mail_address,
                reason,
            )

    # --- Acknowledging ----------------------------------------------------------------------------

    async def ack(self, message: Message) -> bool:
        """Acknowledge one message, and wait until the acknowledgement is durable.

        Returns False if another worker has the message, or will get it.
        """
        if self._reading.loop.is_closed():
            self._client.channel.check_open()  # raises the usual error
        return await run_on(self._reading.loop, self._ack(message))

    async def _ack(self, message: Message) -> bool:
        if not self._ended.is_set():
            if not self._schedule_ack(message):
                return False
            return await self._acks.wait(message.msg_id)
        # The task that sends the batches has ended, so this message needs its own request.
        try:
            await self._client.ack(
                self.mail_address, self.group_name, [message.msg_id], fence=message.fence or None
            )
        except DeliveryLost:
            return False
        return True

    async def nack(
        self,
        message: Message,
        *,
        delay_s: float | None = None,
        reason: str = "",
        outcome: str = "retry",
        at: Moment | None = None,
        traceback: str | None = None,
    ) -> None:
        """Return one message to the group.

        The broker delivers it again after `delay_s` seconds, `at` a time, or after a pause that
        grows with each delivery. With the outcome `release`, the delivery does not count as an
        attempt.
        """
        await self.give_back(
            message, outcome=outcome, delay_s=delay_s, at=at, reason=reason, traceback=traceback
        )

    async def give_back(self, message: Message, **options: Unpack[AckOptions]) -> None:
        """Like `nack`, with all options of an acknowledgement."""
        fence = self._end_attempt(message, self._inflight.on_returned)
        self._on_capacity()
        send_outcome = partial(
            self._client.ack, self.mail_address, self.group_name, message.msg_id, **options
        )
        if fence is not None:
            await run_on(self._reading.loop, send_outcome(fence=fence or None))
        elif message.fence and self.is_running:
            # The message is not in flight here, but the request of an earlier call may have failed.
            with suppress(RequestError):  # the group has the message already
                await run_on(self._reading.loop, send_outcome(fence=message.fence))

    def _schedule_ack(self, message: Message) -> bool:
        """Add a message to the next batch. Returns False if it is lost or acknowledged."""
        with self._inflight.lock:
            is_valid = not self._inflight.is_replaced(message) and self._inflight.on_handled(
                message, time.monotonic()
            )
        self._acks.wake(self._reading.loop)
        self._on_capacity()
        return is_valid
