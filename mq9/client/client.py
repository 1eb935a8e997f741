"""The client: it connects, submits tasks, reads mailboxes, runs agents, and closes.

Its other commands are in its base classes, starting with requests/commands.py. Consumers, leases
and heartbeats run on the background thread, in a `Reading` that the client creates when it first
needs one.
"""

import asyncio
import inspect
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Mapping
from functools import partial
from typing import Any, Final, NoReturn, Self, Unpack

from mq9.client.agents.agent import Agent, AgentOptions
from mq9.client.agents.functions import ONE_AT_A_TIME, Function
from mq9.client.agents.host import AgentHost
from mq9.client.agents.replay_check import ReplayReport, check_replay
from mq9.client.agents.workers import WorkerPlan
from mq9.client.consumers.consumer import GROUP_DEFAULT, ConsumeOptions, Consumer, runs_caller
from mq9.client.consumers.patterns import PatternConsumer
from mq9.client.consumers.reading import Reading
from mq9.client.consumers.receive import Receiver, calling_worker
from mq9.client.consumers.receive_termination import receive_loops
from mq9.client.consumers.tail import watch
from mq9.client.data.message import Message
from mq9.client.data.sealing import TaskSeal, new_id
from mq9.client.data.values import FileInValue, is_file
from mq9.client.data.wire import Payload, SendOptions, StartOptions, check_options
from mq9.client.requests.agent_addresses import resolve
from mq9.client.requests.commands import TIMEOUT_S
from mq9.client.requests.delays import DelayCommands
from mq9.client.requests.delivery_pauses import DeliveryPauseCommands
from mq9.client.requests.registry import RegistryCommands
from mq9.client.requests.schedules import ScheduleCommands
from mq9.client.requests.webhooks import WebhookCommands
from mq9.client.runtime.background import acquire, call_on, process_number, run_on
from mq9.client.runtime.closing import Closing
from mq9.client.tasks.search import SearchCommands
from mq9.client.tasks.task import Task, signal_fields, submitted_task
from mq9.client.tasks.task_group import GroupSender, TaskGroup
from mq9.client.transport.connection import DEFAULT_URL, ConnectOptions, server_list
from mq9.client.transport.environment import with_environment
from mq9.client.transport.monitoring.health import Health
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.protocol.address import is_pattern

# After a signal, functions have less time; see consumers/termination.py.
DRAIN_TIMEOUT_S: Final = 30.0


class Client(
    ScheduleCommands,
    DelayCommands,
    DeliveryPauseCommands,
    WebhookCommands,
    RegistryCommands,
    SearchCommands,
    AgentHost,
):
    """One connection to a broker. Any number of tasks of one event loop can share it.

        async with mq9.connect(url) as client: ...
        client = await mq9.connect(url)

    `servers` is one URL, a list of URLs, or several URLs separated by commas; without it, the
    environment variable MQ9_URL, or the broker on this machine. `timeout_s` is the default deadline
    of a call. Connecting raises UNAVAILABLE if no server answers, FORBIDDEN if a server rejects the
    credentials, and BROKER_TOO_OLD. After that, the client reconnects automatically. Without
    credentials in the arguments, the server of MQ9_URL gets those in MQ9_TOKEN and similar
    variables.
    """

    def __init__(
        self,
        servers: str | Iterable[str] | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        **options: Unpack[ConnectOptions],
    ) -> None:
        if servers is None:
            servers = os.environ.get("MQ9_URL") or DEFAULT_URL
        urls = server_list(servers)
        super().__init__(urls, timeout_s, with_environment(urls, options, os.environ))
        self._reading: Reading | None = None  # See `reading`.
        self._closing = Closing(self._finish_work, self._close_now)

    async def connect(self) -> None:
        """Connect now. `async with` and `await` call this method."""
        await self.channel.connection.open()

    async def __aenter__(self) -> Self:
        await self.connect()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # After an exception, the program should not wait up to half a minute for its functions.
        await (self.drain() if kind is None else self.close())

    def __enter__(self) -> NoReturn:
        raise TypeError(
            "use `async with mq9.connect()`, or `with mq9.connect_sync()` in a program without "
            "`async`"
        )

    def __exit__(self, *_: object) -> None:
        """Do nothing.

        This method exists because Python looks for it before it calls `__enter__`.
        """

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    @property
    def is_connected(self) -> bool:
        """Whether the client can be used: it is connected or reconnects automatically."""
        return not self.channel.connection.is_closed

    @property
    def health(self) -> Health:
        """Whether the client is connected now, and why not. For probes: it needs no I/O."""
        return self.channel.connection.monitor.health

    @property
    def needs_credentials(self) -> bool:
        """Whether the broker checked who its clients are when this client connected."""
        return self.channel.connection.needs_credentials

    @property
    def certificate_end_s(self) -> float | None:
        """When the certificate of the broker ends, in seconds since 1970; None without TLS."""
        return self.channel.connection.certificate_end_s

    # --- Reading mailboxes ------------------------------------------------------------------------

    @inspect.markcoroutinefunction
    def receive(
        self,
        mail_address: str,
        *,
        group_name: str = GROUP_DEFAULT,
        timeout_s: float | None = None,
        sealed_only: bool = False,
    ) -> Coroutine[Any, Any, Message]:
        """Return the next message of a mailbox. Raises RequestTimeout if none comes in `timeout_s`.

        The same task's next call for the mailbox acknowledges the message, and so does the end of
        the client's `async with` block. If the task or the program fails before, the group gets the
        message again. With `sealed_only`, messages that are not sealed become dead letters. After
        SIGTERM, the next call ends the program.
        """
        # The caller works on the message, also if `gather` or `wait` runs the call in another task.
        key, caller = (mail_address, group_name), calling_worker()
        return self._receive(key, timeout_s, caller, sealed_only=sealed_only)

    async def _receive(
        self, key: tuple[str, str], timeout_s: float | None, caller: object, *, sealed_only: bool
    ) -> Message:
        if sealed_only:
            self.sealer.require_keys()
        reading, receiver = self.reading(), Receiver.of(caller)
        receive_loops.install()
        reading.inboxes.watch(receiver, reading.loop)
        receiving = reading.inboxes.receive(key, timeout_s, receiver, sealed_only=sealed_only)
        return await run_on(reading.loop, receiving, partial(reading.inboxes.release, key))

    def reading(self) -> Reading:
        """Return this client's part on the background thread. A forked process gets a new one."""
        self.channel.check_open()
        if self._reading is None or self._reading.process != process_number():
            thread = acquire()
            self._reading = Reading(thread, self.on_loop(thread.loop))
        return self._reading

    async def submit(
        self,
        mail_address: str,
        payload: Payload,
        *,
        timeout_s: float | None = None,
        **options: Unpack[SendOptions],
    ) -> Task:
        """Send a message that opens a task, and return the task.

            task = await client.submit("translator", "bonjour")
            print(await task.result())

        The payload and the options are those of `send`. `ttl_s` is the deadline of the task. The
        same `msg_id` gives the same task while it is stored, and at least for a day after its end.
        With another payload, it raises MSG_ID_REUSED, unless the call has `use_existing=True`. The
        payload can also have files as fields: see `File`.
        """
        return await self._submit(mail_address, payload, options, {"mq9-task": "new"}, timeout_s)

    async def signal_or_submit(
        self,
        mail_address: str,
        payload: Payload,
        *,
        signal: str,
        value: Any = True,
        signal_id: str | None = None,
        timeout_s: float | None = None,
        **options: Unpack[SendOptions],
    ) -> Task:
        """Send a signal to the task with this `msg_id`.

        If there is none, submit it together with the signal, atomically.

        Signals with the same `signal_id` count once. Raises TaskEnded if the task has ended. The
        payload is only for a new task, and is not compared with that of an existing one.
        """
        if not (msg_id := options.get("msg_id")):
            raise error("INVALID_REQUEST", reason="signal_or_submit needs the `msg_id` of the task")
        seal = None
        if (agent := options.get("seal_for")) is not None:
            await resolve(self, mail_address, timeout_s)  # The envelope contains the address.
            seal = TaskSeal(self.channel.destination(mail_address), new_id(msg_id), agent)
        fields = signal_fields(self, seal, signal, value) | {"id": signal_id or self.next_id()}
        text = exact_json.encode_ascii(fields)
        return await self._submit(
            mail_address, payload, options, {"mq9-task": "new", "mq9-signal": text}, timeout_s
        )

    async def _submit(
        self,
        mail_address: str,
        payload: Payload,
        options: SendOptions,
        headers: dict[str, str],
        timeout_s: float | None,
    ) -> Task:
        if is_file(payload):
            payload, options = await self.objects.task_message(
                mail_address, payload, options, timeout_s
            )
        try:
            fields = await self.post(mail_address, payload, options, headers, timeout_s)
        except FileInValue:
            # Nothing was sent. Uploading only after this error saves usual values a search for
            # files.
            fields = None
        if fields is None:
            payload, options = await self.objects.task_message(
                mail_address, payload, options, timeout_s
            )
            return await self._submit(mail_address, payload, options, headers, timeout_s)
        agent = options.get("seal_for")
        if agent is not None:
            address = self.channel.destination(mail_address)
            return submitted_task(self, address, fields["task"], agent, fields["sealed_id"])
        address = fields.get("mail_address") or self.channel.destination(mail_address)
        return submitted_task(self, address, fields["task"])

    def task(self, id: str) -> Task:  # noqa: A002  # the name of the attribute
        """Return the task with this `id`, for example one that another process has submitted."""
        return Task(self, id)

    async def submit_many(
        self,
        mail_address: str,
        payloads: Iterable[Payload],
        *,
        timeout_s: float | None = None,
        **options: Unpack[SendOptions],
    ) -> TaskGroup:
        """Open one task for each payload, and return their group.

            group = await client.submit_many("translator", texts)
            print(await group.results())

        The options are those of `submit`, without `key`. With the same `msg_id` and payloads, a
        caller that was restarted gets its group again, and the missing tasks are sent. Other
        payloads raise MSG_ID_REUSED. Without `msg_id`, a call that fails cancels the tasks that it
        has sent. `timeout_s` is the deadline of each request.
        """
        return await GroupSender(self, mail_address, payloads, options).submit(timeout_s)

    def task_group(self, id: str) -> TaskGroup:  # noqa: A002  # the name of the attribute
        """Return the task group with this `id`, for example one of another process."""
        return TaskGroup(self, id)

    def consume(self, mail_address: str, **options: Unpack[ConsumeOptions]) -> Consumer:
        """Read a mailbox in a loop: `async for message in client.consume(address)`.

        The consumer acknowledges a message when the loop requests the next one. For the options,
        see ConsumeOptions. Here and for `work`, the address can be a pattern such as `jobs.>`.
        `message.mail_address` then names the mailbox.
        """
        return self._consumer(mail_address, options, lambda: None)

    def _consumer(
        self, address: str, options: ConsumeOptions, new_function: Callable[[], WorkerPlan | None]
    ) -> Consumer:
        if is_pattern(str(address)):
            return PatternConsumer(self, self.reading, address, options, new_function)
        return Consumer(self, self.reading, address, options, new_function())

    def work(
        self,
        mail_address: str,
        function: Callable[..., Any],
        *,
        concurrency: int = ONE_AT_A_TIME,
        **options: Unpack[ConsumeOptions],
    ) -> Consumer:
        """Run `function` for each message, up to `concurrency` at the same time.

            await client.work(address, function)

        The function gets what the sender sent, in the type of its first parameter. What it returns
        is the result of the task. If it raises an exception, the group gets the message again,
        after a pause that grows with each attempt; TaskFailed ends the task. A second parameter
        gets a RunningTask, for steps, waits and questions. The result can be a file: a `Path`, or a
        binary file object, which the client closes.

        A function without `async` runs in a thread. `await` returns only when the work ends, for
        example with an error of the mailbox. To work in the background, use
        `async with client.work(address, function): ...`
        """
        return self._consumer(
            mail_address, options, lambda: WorkerPlan(Function(function, concurrency))
        )

    async def check_replay(
        self, mail_address: str, function: Callable[..., Any], *, strict: bool = False
    ) -> list[ReplayReport]:
        """Replay each open task with steps against `function`, before its release.

        This runs no step, and stores nothing.
        """
        return await check_replay(self, mail_address, function, strict=strict)

    def watch(
        self, mail_address: str, *, urgent_first: bool = False, **start: Unpack[StartOptions]
    ) -> AsyncIterator[Message]:
        """Yield all messages of a mailbox in the order of their ids, and then new ones as they
        arrive.

        This belongs to no group: it acknowledges nothing, and each reader gets all messages. With
        `urgent_first`, each page of stored messages comes in the order of their priorities.
        """
        check_options(start, StartOptions)
        return watch(self, mail_address, start, urgent_first=urgent_first)

    def agent(
        self,
        name: str,
        description: str = "",
        *,
        mailbox: str | None = None,
        card: Mapping[str, Any] | None = None,
        key: str | None = None,
        **options: Unpack[AgentOptions],
    ) -> Agent:
        """Run an agent: `async with client.agent("Payment Agent", "Pays invoices") as me: ...`

        Creates its mailbox and registers it, so that others can find and contact it. Sends
        heartbeats during the block, and unregisters the agent at the end. The address of the
        mailbox is `mailbox`, or made from the name. `card` contains more fields for the registry,
        for example `tags`. `options` include those of `mailbox_update`, as `key_limit=1`. Each
        start sets them, and keeps the other settings of the mailbox.

        Only programs with the same `key` can run the agent and read its mailbox. Without it, the
        client uses the variable MQ9_AGENT_KEY, or a key that all programs of this user on this
        machine share.

        `replaces` names an earlier version, which is excluded with this agent as its successor.
        Routing forgets a `temporary` agent, such as an experiment, as soon as it stops.
        """
        return Agent(self, name, description, mailbox=mailbox, card=card, key=key, **options)

    # --- Closing ----------------------------------------------------------------------------------

    async def drain(self, timeout_s: float = DRAIN_TIMEOUT_S) -> None:
        """Finish the running work, then close.

        Consumers handle the message that they have started, acknowledge what is handled, and return
        the rest to the group. Running calls get their replies, `fetch` waits for no more messages,
        and new calls are rejected. After `timeout_s`, the client closes in any case. A function of
        a worker can call this too: the client then closes when the function has ended. Any number
        of callers can wait for the end; the earliest timeout counts.
        """
        if self.channel.connection.is_closed and not self._closing.has_begun:
            return
        for consumer in self._current_consumers():
            consumer.expect_stop(timeout_s)
        if timeout_s <= 0:
            self._on_drain_timeout()
        self._closing.begin(timeout_s)
        if runs_caller(self):
            return
        for consumer in self._current_consumers():
            if consumer.waits_for_caller:  # Its loop cannot end while the caller waits here.
                await consumer.stop()
        await self._wait_closed()

    def _current_consumers(self) -> tuple[Consumer, ...]:
        return tuple(self._reading.consumers) if self._reading else ()

    async def close(self) -> None:
        """Close now, and return unacknowledged messages to their groups.

        This also shortens a `drain`.
        """
        self._closing.begin(0)
        await self._wait_closed()

    async def _wait_closed(self) -> None:
        try:
            await self._closing.wait()
        finally:
            receive_loops.uninstall()  # Only the main thread can do this.

    async def _finish_work(self) -> None:
        try:
            await self._end_reading(is_handled=True)
        except asyncio.CancelledError:
            self._on_drain_timeout()
            raise
        self.channel.is_closing = True
        await self.channel.connection.wait_idle()

    def _on_drain_timeout(self) -> None:
        """Keep the last requests from waiting out an outage."""
        if (reading := self._reading) is not None and reading.process == process_number():
            asyncio.run_coroutine_threadsafe(reading.abort_in_outage(), reading.loop)

    async def _close_now(self) -> None:
        await self._end_reading(is_handled=False)
        await super().close()

    async def _end_reading(self, *, is_handled: bool) -> None:
        """End the consumers.

        Acknowledge the messages of `receive`, or return them to their groups.
        """
        reading = self._reading
        if reading is None or reading.process != process_number():
            return
        consumers = tuple(reading.consumers)
        if is_handled:
            await asyncio.gather(*(consumer.drain() for consumer in consumers))
        else:
            reading.limit_closing()
            await asyncio.gather(*(consumer.stop() for consumer in consumers))
        await run_on(reading.loop, reading.inboxes.close(is_handled=is_handled))
        # End the last FETCH of each consumer. The broker gets no message back that this FETCH would
        # get again.
        await asyncio.gather(*(consumer.close() for consumer in consumers))
        call_on(reading.loop, reading.keeper.close)
        reading.heartbeats.close()
        if reading.client is not self:
            await run_on(reading.loop, reading.client.close())
        self._reading = None
        reading.release()


connect: Final = Client
