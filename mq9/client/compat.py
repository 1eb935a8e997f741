"""The client of the published SDK, so that programs written for it run without changes.

Such programs use `from mq9 import Consumer, Message, Mq9Client, Mq9Error, Priority`. Parameters,
defaults and units are those of the published SDK: for example, a new consumer group starts with the
newest message.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from typing import Any, Self, TypedDict, Unpack

from mq9.client.agents.workers import log_failure
from mq9.client.client import Client
from mq9.client.consumers.consumer import Consumer
from mq9.client.data.message import Agents, Mailbox, Message, Receipt
from mq9.client.data.wire import DiscoverFilters, MailboxOptions, Payload, check_options

Handler = Callable[[Message], Awaitable[object]]
ErrorHandler = Callable[[Message, Exception], Awaitable[object]]


class PublishedSendOptions(TypedDict, total=False):
    """The options of `send`. `delay` and `ttl` are in seconds."""

    priority: str
    key: str | None
    delay: float | None
    ttl: float | None
    tags: list[str] | None
    headers: Mapping[str, str] | None
    msg_id: str | None


class PublishedStart(TypedDict, total=False):
    """Where a new group starts."""

    deliver: str
    from_time: float | None
    from_id: int | None
    force_deliver: bool
    tags: Iterable[str] | None


class PublishedConsumeOptions(PublishedStart, total=False):
    """The options of `consume`."""

    num_msgs: int
    max_wait_ms: int


class HandlerOptions(PublishedConsumeOptions, total=False):
    """All options of a consumer with a handler.

    The mailbox decides how long a message waits for its next attempt.
    """

    group_name: str | None
    auto_ack: bool
    error_handler: ErrorHandler | None
    concurrency: int
    ack_wait_ms: int | None
    retry_delay_s: float


class Reader:
    """A consumer without a group: every reader gets all messages, and nothing is acknowledged."""

    def __init__(
        self, client: Client, mail_address: str, handler: Handler, start: dict[str, Any]
    ) -> None:
        self.processed_count = 0
        self.is_running = True
        self._task = asyncio.create_task(self._run(client, mail_address, handler, start))

    async def _run(
        self, client: Client, mail_address: str, handler: Handler, start: dict[str, Any]
    ) -> None:
        async for message in client.watch(mail_address, urgent_first=True, **start):
            try:
                await handler(message)
            except Exception as failure:  # noqa: BLE001  # It must not end the consumer.
                log_failure(message, mail_address, failure)
            else:
                self.processed_count += 1

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])
        self.is_running = False


class HandlerConsumer:
    """Calls a handler for each message in the background, after `await` or in `async with`."""

    def __init__(
        self, client: Client, mail_address: str, handler: Handler, options: HandlerOptions
    ) -> None:
        check_options(options, HandlerOptions)
        self._client = client
        self._mail_address = mail_address
        self._handler = handler
        self._options = options
        self._running: Consumer | Reader | None = None

    def __await__(self) -> Generator[Any, None, Consumer | Reader]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Consumer | Reader:
        # Only these options pass, because the consumer chooses better values for all others.
        names = {"deliver", "from_time", "from_id", "force_deliver", "tags"}
        start: Any = {"deliver": "latest"} | {
            name: value for name, value in self._options.items() if name in names
        }
        group_name, ack_wait_ms = self._options.get("group_name"), self._options.get("ack_wait_ms")
        if not group_name:
            self._running = Reader(self._client, self._mail_address, self._handle, start)
            return self._running
        if ack_wait_ms is not None:
            start["ack_wait_s"] = ack_wait_ms / 1000
        consumer = self._client.work(
            self._mail_address,
            self._handle,
            concurrency=self._options.get("concurrency", 1),
            group_name=group_name,
            auto_ack=self._options.get("auto_ack", True),
            **start,
        )
        consumer.start()
        self._running = consumer
        return consumer

    async def __aexit__(self, *_: object) -> None:
        if self._running is not None:
            await self._running.stop()

    async def _handle(self, message: Message) -> None:
        try:
            await self._handler(message)
        except Exception as failure:  # The program's error handler sees it first.
            error_handler = self._options.get("error_handler")
            if error_handler is not None:
                await error_handler(message, failure)
            raise


class Mq9Client:
    """The published SDK on top of `Client`, whose other methods it has too."""

    # Programs may test `isinstance(client, Client)`, because this class once inherited from it.
    __class__ = property(lambda _: Client)

    def __init__(
        self,
        server: str,
        *,
        request_timeout: float = 5.0,
        reconnect_attempts: int = 5,
        reconnect_delay: float = 2.0,
    ) -> None:
        self._client = Client(
            server,
            timeout_s=request_timeout,
            reconnect_attempts=reconnect_attempts,
            reconnect_delay_s=reconnect_delay,
            # Long enough for the requested number of attempts.
            connect_timeout_s=(reconnect_attempts + 1) * (reconnect_delay + 2.0),
        )
        self.connect = self._client.connect
        self.close = self._client.drain

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._client, name)

    async def __aenter__(self) -> Self:
        await self.connect()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._client.__aexit__(kind)

    async def mailbox_create(
        self, name: str | None = None, *, ttl: int = 0, **options: Unpack[MailboxOptions]
    ) -> Mailbox:
        options.setdefault("ttl_s", ttl)
        return await self._client.mailbox_create(name, **options)

    async def send(
        self, mail_address: str, payload: Payload, **options: Unpack[PublishedSendOptions]
    ) -> Receipt:
        check_options(options, PublishedSendOptions)
        delay_s, ttl_s = options.pop("delay", None), options.pop("ttl", None)
        return await self._client.send(
            mail_address, payload, delay_s=delay_s, ttl_s=ttl_s, **options
        )  # type: ignore[misc]

    async def fetch(
        self,
        mail_address: str,
        *,
        group_name: str | None = None,
        num_msgs: int = 100,
        max_wait_ms: int = 500,
        **start: Unpack[PublishedStart],
    ) -> list[Message]:
        check_options(start, PublishedStart)
        options = {"deliver": "latest", **start}
        return await self._client.fetch(
            mail_address,
            group_name=group_name,
            num_msgs=num_msgs,
            max_wait_s=max_wait_ms / 1000,
            **options,  # type: ignore[arg-type]
        )

    async def consume(
        self,
        mail_address: str,
        handler: Handler,
        *,
        group_name: str | None = None,
        auto_ack: bool = True,
        error_handler: ErrorHandler | None = None,
        **start: Unpack[PublishedConsumeOptions],
    ) -> Consumer | Reader:
        """Call `handler` for each message in the background, until `stop` of the result."""
        check_options(start, PublishedConsumeOptions)
        options: Any = {
            "group_name": group_name,
            "auto_ack": auto_ack,
            "error_handler": error_handler,
            **start,
        }
        return await HandlerConsumer(self._client, mail_address, handler, options)

    async def agent_discover(
        self,
        *,
        text: str | None = None,
        semantic: str | None = None,
        limit: int = 20,
        page: int = 1,
        **filters: Unpack[DiscoverFilters],
    ) -> Agents:
        return await self._client.agent_discover(
            semantic or text, keywords=not semantic, limit=limit, page=page, **filters
        )
