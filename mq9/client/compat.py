"""The client of the published SDK, so that programs written for it run without changes.

Such programs use `from mq9 import Consumer, Message, Mq9Client, Mq9Error, Priority`. Parameters,
defaults and units are those of the published SDK: for example, a new consumer group starts with the
newest message.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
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

        async def handle(message: Message) -> None:
            try:
                await handler(message)
            except Exception as failure:
                # The published SDK shows each failure to `error_handler`. Raising it again keeps
                # the message from being acknowledged.
                if error_handler is not None:
                    await error_handler(message, failure)
                raise

        options: Any = {"deliver": "latest", **start}
        for name in ("num_msgs", "max_wait_ms"):  # The consumer chooses better values.
            options.pop(name, None)
        if not group_name:
            return Reader(self._client, mail_address, handle, options)
        consumer = self._client.work(
            mail_address, handle, concurrency=1, group_name=group_name, auto_ack=auto_ack, **options
        )
        consumer.start()
        return consumer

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
