"""The client for programs without an event loop.

The background thread runs the loop, and each call waits for its result.

    with mq9.connect_sync("nats://127.0.0.1:4222") as client:
        client.send("agent.inbox", b"hello")
        for message in client.consume("agent.inbox", group_name="workers"):
            print(message.payload)

Any number of threads can call the client. Methods, arguments, results and errors are those of
`Client`.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ContextDecorator, contextmanager
from contextvars import Context
from functools import partial, wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Self, Unpack

from mq9.client.agents.agent import Agent, AgentOptions
from mq9.client.agents.functions import ONE_AT_A_TIME
from mq9.client.agents.replay_check import ReplayReport
from mq9.client.client import DRAIN_TIMEOUT_S, Client
from mq9.client.consumers.consumer import GROUP_DEFAULT, ConsumeOptions, Consumer, runs_caller
from mq9.client.consumers.loop_termination import LoopSignals
from mq9.client.consumers.receive import calling_thread
from mq9.client.consumers.receive_termination import receive_loops
from mq9.client.data.message import Message
from mq9.client.data.wire import Payload, SendOptions, StartOptions
from mq9.client.requests.commands import TIMEOUT_S
from mq9.client.requests.queries import QueryOptions
from mq9.client.requests.registry import WatchUpdate
from mq9.client.runtime import green
from mq9.client.runtime.background import acquire, process_number, release, running_loop
from mq9.client.runtime.blocking import run_in_background
from mq9.client.runtime.calls import Call
from mq9.client.tasks.sync_task import SyncTask, iterate
from mq9.client.tasks.task import Task
from mq9.client.tasks.task_group import TaskGroup, TaskGroupStatus, payload_list
from mq9.client.transport.connection import ConnectOptions
from mq9.client.transport.monitoring.health import Health
from mq9.errors import error


def _sync[**Params, Result](
    method: Callable[Concatenate[Client, Params], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[SyncClient, Params], Result]:
    """Return a method for SyncClient that calls `method` of Client and waits for the result."""

    @wraps(method)
    def call(self: SyncClient, /, *args: Params.args, **kwargs: Params.kwargs) -> Result:
        return self.run(lambda client: method(client, *args, **kwargs))

    return call


def _with_sync_messages[**Params](
    method: Callable[Params, Coroutine[Any, Any, list[Message]]],
) -> Callable[Params, Coroutine[Any, Any, list[Message]]]:
    @wraps(method)
    async def call(*args: Params.args, **kwargs: Params.kwargs) -> list[Message]:
        messages = await method(*args, **kwargs)
        for message in messages:
            _sync_message(message)
        return messages

    return call


def _sync_message(message: Message) -> Message:
    """Make the methods of a message block until they are done, and return the message."""
    message.set_blocking()
    return message


class SyncClient:
    """A connected `Client` whose methods wait.
    Use it in a `with` block or close it, because it owns a thread."""

    def __init__(
        self,
        servers: str | Iterable[str] | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        **options: Unpack[ConnectOptions],
    ) -> None:
        self._client = Client(servers, timeout_s=timeout_s, **options)
        self._client.objects.is_sync = True
        self._process = process_number()
        self._thread = acquire()
        self._closed = green.thread_lock()  # Closing locks this for ever; see `_end`.
        # The thread or greenlet that runs each consumer; see `_reading`.
        self._readers: dict[Consumer, object] = {}
        try:
            self._run(self._client.connect())
        except BaseException:  # The thread must end, also after Ctrl-C.
            self._end()
            raise

    def run[Result](self, call: Callable[[Client], Coroutine[Any, Any, Result]]) -> Result:
        """Run `call(client)` on the loop of the client and return its result."""
        return self._run(call(self._client))

    def _run[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run `work` on the background thread and return its result. Ctrl-C cancels it."""
        self._check_thread(work)
        if self.is_closed:
            work.close()
            raise error("INVALID_REQUEST", reason="the client is closed")
        # The task on the loop gets a copy of this context.
        token = calling_thread.set(green.current())
        call = Call(self._thread.loop, work)
        calling_thread.reset(token)
        return call.result()

    def _check_thread(self, work: Coroutine[Any, Any, object]) -> None:
        if self._process != process_number():  # The client was created before a `fork`.
            self._process, self._thread = process_number(), acquire()
        if self._thread.is_current:
            work.close()
            raise error("INVALID_REQUEST", reason="the client was called from its own thread")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            # The program can still have the iterator of a loop that it has left.
            for consumer in self._consumers_of_caller():
                self._run_unless_closed(consumer.stop())
            self.drain()
        else:
            self.close()

    @property
    def health(self) -> Health:
        """See `Client.health`."""
        return self._client.health

    @property
    def is_closed(self) -> bool:
        return self._closed.locked()

    def drain(self, timeout_s: float = DRAIN_TIMEOUT_S) -> None:
        """Finish the running work, then close; see `Client.drain`."""
        # A function, the body of a loop, and a signal handler that interrupts them must not wait
        # for themselves.
        if runs_caller(self._client) or self._consumers_of_caller():
            threading.Thread(
                target=Context().run, args=(self.drain, timeout_s), name="mq9-drain"
            ).start()
        else:
            self._close(self._client.drain(timeout_s))

    def close(self) -> None:
        """Close now; see `Client.close`."""
        self._close(self._client.close())

    def _close(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            self._run_unless_closed(work)
        finally:
            self._end()

    def _run_unless_closed(self, work: Coroutine[Any, Any, None]) -> None:
        """Run work that must also succeed while another thread closes the client.

        That thread releases the client's background thread, so this does not use `_run`.
        """
        if self.is_closed:
            work.close()  # This avoids the warning that it was never awaited.
        else:
            self._check_thread(work)
            run_in_background(work)

    def _end(self) -> None:
        if self._closed.acquire(blocking=False):  # Only the first caller gets the lock.
            release(self._thread)
        receive_loops.uninstall()

    @contextmanager
    def _reading(self, consumer: Consumer) -> Iterator[None]:
        """In this block, the calling thread or greenlet runs the consumer."""
        self._readers[consumer] = green.current()
        try:
            yield
        finally:
            self._readers.pop(consumer, None)

    def _consumers_of_caller(self) -> list[Consumer]:
        readers = self._readers.copy()
        return [
            consumer
            for consumer, reader in readers.items()
            if consumer.is_running and reader is green.current()
        ]

    mailbox_create: Final = _sync(Client.mailbox_create)
    mailbox_list: Final = _sync(Client.mailbox_list)
    mailbox_info: Final = _sync(Client.mailbox_info)
    mailbox_update: Final = _sync(Client.mailbox_update)
    mailbox_pause: Final = _sync(Client.mailbox_pause)
    mailbox_resume: Final = _sync(Client.mailbox_resume)
    mailbox_remove: Final = _sync(Client.mailbox_remove)
    group_remove: Final = _sync(Client.group_remove)
    send: Final = _sync(Client.send)
    fetch: Final = _sync(_with_sync_messages(Client.fetch))
    ack: Final = _sync(Client.ack)
    nack: Final = _sync(Client.nack)
    query: Final = _sync(_with_sync_messages(Client.query))
    delete: Final = _sync(Client.delete)
    agent_register: Final = _sync(Client.agent_register)
    agent_report: Final = _sync(Client.agent_report)
    agent_route: Final = _sync(Client.agent_route)
    agent_unregister: Final = _sync(Client.agent_unregister)
    agent_discover: Final = _sync(Client.agent_discover)
    agent_exclude: Final = _sync(Client.agent_exclude)
    agent_revoke: Final = _sync(Client.agent_revoke)
    agent_restore: Final = _sync(Client.agent_restore)
    access_get: Final = _sync(Client.access_get)
    access_set: Final = _sync(Client.access_set)
    task_list: Final = _sync(Client.task_list)
    task_count: Final = _sync(Client.task_count)
    task_bulk: Final = _sync(Client.task_bulk)
    schedule: Final = _sync(Client.schedule)
    schedule_list: Final = _sync(Client.schedule_list)
    schedule_pause: Final = _sync(Client.schedule_pause)
    schedule_resume: Final = _sync(Client.schedule_resume)
    schedule_remove: Final = _sync(Client.schedule_remove)
    delayed_cancel: Final = _sync(Client.delayed_cancel)
    delayed_move: Final = _sync(Client.delayed_move)
    webhook_set: Final = _sync(Client.webhook_set)
    webhook_get: Final = _sync(Client.webhook_get)
    webhook_remove: Final = _sync(Client.webhook_remove)

    def receive(
        self,
        mail_address: str,
        *,
        group_name: str = GROUP_DEFAULT,
        timeout_s: float | None = None,
        sealed_only: bool = False,
    ) -> Message:
        """Return the next message of a mailbox; see `Client.receive`."""
        receive_loops.install()
        receiving = self._client.receive(
            mail_address, group_name=group_name, timeout_s=timeout_s, sealed_only=sealed_only
        )
        return _sync_message(self._run(receiving))

    def consume(self, mail_address: str, **options: Unpack[ConsumeOptions]) -> SyncConsumer:
        """Read a mailbox with `for message in client.consume(address)`; see `Client.consume`."""

        # The consumer belongs to the loop on which it is created.
        async def consume(client: Client) -> Consumer:
            return client.consume(mail_address, **options)

        return SyncConsumer(self, self.run(consume))

    def work(
        self,
        mail_address: str,
        function: Callable[..., Any],
        *,
        concurrency: int = ONE_AT_A_TIME,
        **options: Unpack[ConsumeOptions],
    ) -> None:
        """Run `function` for each message; see `Client.work`. Returns when the client is closed.

        An `async` function runs on an event loop of the calling thread, and any other one in a
        thread of its own.
        """
        self.run_worker(
            partial(self._client.work, mail_address, function, concurrency=concurrency, **options)
        )

    def run_worker(self, create: Callable[[], Consumer]) -> None:
        """Create a consumer with a function on a new event loop, and wait for its end."""

        async def work() -> None:
            consumer = create()
            with self._reading(consumer):
                await consumer

        if green.library():
            with (
                green.private_loop(),
                asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner,
            ):
                runner.run(work())
        elif running_loop() is None:
            asyncio.run(work())
        else:  # A thread can run only one event loop, and this one has one, as in a notebook.
            with ThreadPoolExecutor(1) as threads:
                threads.submit(asyncio.run, work()).result()

    def check_replay(
        self, mail_address: str, function: Callable[..., Any], *, strict: bool = False
    ) -> list[ReplayReport]:
        """Replay the open tasks against `function`; see `Client.check_replay`."""
        return self.run(lambda client: client.check_replay(mail_address, function, strict=strict))

    def watch(
        self, mail_address: str, *, urgent_first: bool = False, **start: Unpack[StartOptions]
    ) -> Iterator[Message]:
        """Yield all messages of a mailbox in order, and then new ones; see `Client.watch`."""
        messages = self.iterate(
            self._client.watch(mail_address, urgent_first=urgent_first, **start)
        )
        return (_sync_message(message) for message in messages)

    def query_all(
        self, mail_address: str, *, timeout_s: float | None = None, **options: Unpack[QueryOptions]
    ) -> Iterator[Message]:
        """Yield the stored messages that match all filters; see `Client.query_all`."""
        messages = self._client.query_all(mail_address, timeout_s=timeout_s, **options)
        return (_sync_message(message) for message in self.iterate(messages))

    def agent_watch(self, *, prefix: str | None = None) -> Iterator[WatchUpdate]:
        """Yield all agents, and then their changes; see `Client.agent_watch`."""
        return self.iterate(self._client.agent_watch(prefix=prefix))

    def mailbox_watch(self, *, prefix: str | None = None) -> Iterator[WatchUpdate]:
        """Yield all public mailboxes, and then their changes; see `Client.mailbox_watch`."""
        return self.iterate(self._client.mailbox_watch(prefix=prefix))

    def iterate[Result](self, items: AsyncIterator[Result]) -> Iterator[Result]:
        """Yield the items of an asynchronous iterator of the client."""
        return iterate(self._run, items)

    def submit(
        self,
        mail_address: str,
        payload: Payload,
        *,
        timeout_s: float | None = None,
        **options: Unpack[SendOptions],
    ) -> SyncTask:
        """Send a message that opens a task; see `Client.submit`."""
        task = self.run(
            lambda client: client.submit(mail_address, payload, timeout_s=timeout_s, **options)
        )
        return SyncTask(self, task)

    def signal_or_submit(
        self,
        mail_address: str,
        payload: Payload,
        *,
        signal: str,
        value: Any = True,
        signal_id: str | None = None,
        timeout_s: float | None = None,
        **options: Unpack[SendOptions],
    ) -> SyncTask:
        """Signal a task, or submit it with the signal; see `Client.signal_or_submit`."""
        task = self.run(
            lambda client: client.signal_or_submit(
                mail_address,
                payload,
                signal=signal,
                value=value,
                signal_id=signal_id,
                timeout_s=timeout_s,
                **options,
            )
        )
        return SyncTask(self, task)

    def find_task(
        self,
        mail_address: str,
        msg_id: str,
        *,
        seal_for: str | None = None,
        timeout_s: float | None = None,
    ) -> SyncTask:
        """Return the latest task with this `msg_id`; see `Client.find_task`."""
        task = self.run(
            lambda client: client.find_task(
                mail_address, msg_id, seal_for=seal_for, timeout_s=timeout_s
            )
        )
        return SyncTask(self, task)

    def task(self, id: str) -> SyncTask:  # noqa: A002  # the name of the attribute
        """Return the task with this `id`; see `Client.task`."""
        return SyncTask(self, self._client.task(id))

    def submit_many(
        self,
        mail_address: str,
        payloads: Iterable[Payload],
        *,
        timeout_s: float | None = None,
        **options: Unpack[SendOptions],
    ) -> SyncTaskGroup:
        """Open one task for each payload; see `Client.submit_many`."""
        # Read the payloads in this thread, because a generator may block, or call the client.
        items = payload_list(payloads)
        group = self.run(
            lambda client: client.submit_many(mail_address, items, timeout_s=timeout_s, **options)
        )
        return SyncTaskGroup(self, group)

    def task_group(self, id: str) -> SyncTaskGroup:  # noqa: A002  # the name of the attribute
        """Return the task group with this `id`; see `Client.task_group`."""
        return SyncTaskGroup(self, self._client.task_group(id))

    def agent(
        self,
        name: str,
        description: str = "",
        *,
        mailbox: str | None = None,
        card: Mapping[str, Any] | None = None,
        key: str | None = None,
        **options: Unpack[AgentOptions],
    ) -> _AgentBlock:
        """Run an agent: `with client.agent(name, description) as me: ...`; see `Client.agent`."""
        self._client.names.add_unstarted(name)
        create = partial(
            self._client.agent, name, description, mailbox=mailbox, card=card, key=key, **options
        )
        return _AgentBlock(lambda: self._running(create()))

    @contextmanager
    def _running(self, agent: Agent) -> Iterator[SyncAgent]:
        self.run(lambda _: agent.__aenter__())
        try:
            yield SyncAgent(self, agent)
        except BaseException as failure:  # Then the agent does not wait long for its broker.
            self._run(agent.__aexit__(type(failure)))
            raise
        self._run(agent.__aexit__())


connect_sync: Final = SyncClient


class _AgentBlock(ContextDecorator):
    """Runs an agent in a `with` block, and tells a program that has forgotten the block."""

    def __init__(self, run: Callable[[], AbstractContextManager[SyncAgent]]) -> None:
        self._run = run
        self._entered: list[AbstractContextManager[SyncAgent]] = []

    def __enter__(self) -> SyncAgent:
        block = self._run()
        agent = block.__enter__()
        self._entered.append(block)
        return agent

    def __exit__(
        self,
        kind: type[BaseException] | None,
        failure: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._entered.pop().__exit__(kind, failure, traceback)

    if not TYPE_CHECKING:  # A type checker would accept each attribute.

        def __getattr__(self, name: str) -> object:
            advice = "write `with client.agent(...) as me:`"
            raise AttributeError(f"the agent has not started, and so has no {name!r}: {advice}")


class SyncAgent:
    """A registered agent; see `Agent`."""

    def __init__(self, client: SyncClient, agent: Agent) -> None:
        self.name = agent.name
        self.address = agent.address
        self._client = client
        self._agent = agent

    def report(self, **fields: Any) -> None:
        """Tell the registry the state of the agent; see `Agent.report`."""
        self._client.run(lambda _: self._agent.report(**fields))

    def receive(
        self,
        *,
        group_name: str = GROUP_DEFAULT,
        timeout_s: float | None = None,
        sealed_only: bool = False,
    ) -> Message:
        """Return the next message of the agent; see `Client.receive`."""
        return self._client.receive(
            self.address, group_name=group_name, timeout_s=timeout_s, sealed_only=sealed_only
        )

    def consume(self, **options: Unpack[ConsumeOptions]) -> SyncConsumer:
        """Read the messages of the agent in a loop; see `Client.consume`."""
        return self._client.consume(self.address, **options)

    def work(
        self,
        function: Callable[..., Any],
        *,
        concurrency: int = ONE_AT_A_TIME,
        **options: Unpack[ConsumeOptions],
    ) -> None:
        """Run `function` for each message of the agent; see `Client.work`."""
        self._client.run_worker(
            partial(self._agent.work, function, concurrency=concurrency, **options)
        )


class SyncTaskGroup:
    """A task group; see `TaskGroup`."""

    def __init__(self, client: SyncClient, group: TaskGroup) -> None:
        self.id = group.id
        self._client = client
        self._group = group

    def status(self) -> TaskGroupStatus:
        """Return the current state of the group; see `TaskGroup.status`."""
        return self._client.run(lambda _: self._group.status())

    def as_completed(self) -> Iterator[SyncTask]:
        """Yield each task when it has ended; see `TaskGroup.as_completed`."""
        return self._tasks(self._group.as_completed())

    def questions(self, *, follow: bool = True) -> Iterator[SyncTask]:
        """Yield each task that waits for an answer; see `TaskGroup.questions`."""
        return self._tasks(self._group.questions(follow=follow))

    def _tasks(self, tasks: AsyncIterator[Task]) -> Iterator[SyncTask]:
        return (SyncTask(self._client, task) for task in self._client.iterate(tasks))

    def results(self, *, timeout_s: float | None = None) -> list[Any]:
        """Wait until all tasks have ended, and return their results; see `TaskGroup.results`."""
        return self._client.run(lambda _: self._group.results(timeout_s=timeout_s))

    def cancel(self, reason: str = "") -> None:
        """Cancel all tasks that have not ended; see `TaskGroup.cancel`."""
        self._client.run(lambda _: self._group.cancel(reason))


class SyncConsumer:
    """A reader of one mailbox for a `for` loop.

    Requesting the next message acknowledges the current one.
    """

    def __init__(self, client: SyncClient, consumer: Consumer) -> None:
        self._client = client
        self._consumer = consumer

    def __iter__(self) -> Iterator[Message]:
        with (
            LoopSignals(self._consumer.hold) as signals,
            self._client._reading(self._consumer),  # noqa: SLF001  # It is for this module.
        ):
            try:
                messages = self._client.iterate(aiter(self._consumer))
                while not self._client.is_closed:
                    with signals.waiting():
                        message = next(messages, None)
                    if message is None:
                        break
                    yield _sync_message(message)
            finally:
                self.stop()
            signals.finish()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def ack(self, message: Message) -> bool:
        """Acknowledge one message; see `Consumer.ack`."""
        return self._client.run(lambda _: self._consumer.ack(message))

    def nack(self, message: Message, *, delay_s: float | None = None) -> None:
        """Return one message to the group; see `Consumer.nack`."""
        self._client.run(lambda _: self._consumer.nack(message, delay_s=delay_s))

    def stop(self) -> None:
        """Stop; see `Consumer.stop`.

        Further calls have no effect, also after the client is closed.
        """
        self._client._run_unless_closed(self._consumer.stop())  # noqa: SLF001  # for this module
