"""The mq9 client for Celery, whose code has no `async`.

The client runs on the background thread, and reconnects by itself.

After a `fork`, the child gets a client of its own with its first call, and never touches that of
the parent.

Reconnects are hidden from Celery, which would otherwise forget its reserved tasks.
"""

import asyncio
import contextlib
import io
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, Unpack

from kombu.exceptions import OperationalError

from mq9.client.client import Client
from mq9.client.data.content import LOADED_BYTES_MAX
from mq9.client.data.message import Message, Receipt
from mq9.client.data.wire import (
    MailboxOptions,
    SendOptions,
    json_body,
    json_messages,
    send_headers,
    subject,
)
from mq9.client.requests.creating import open_mailbox
from mq9.client.runtime.background import BackgroundThread, acquire, process_number, release
from mq9.client.runtime.calls import Call
from mq9.client.runtime.green import log_in_program
from mq9.client.transport.dialer import CredentialsRejected
from mq9.client.transport.direct import Direct
from mq9.client.transport.pubsub import PubSub
from mq9.client.transport.retry import Attempts
from mq9.common.config.limits import FETCH_MESSAGES_MAX, TTL_S_MAX
from mq9.errors import Mq9Error, NotFound, UnavailableError, error
from mq9.integrations.celery.target import Target

# for the whole package, which uses one log
logging.getLogger("mq9.celery").addFilter(log_in_program)


CLOSED: Final = -1  # instead of the number of a process
CLOSE_S: Final = 3.0  # a program that stops waits this long for its last acknowledgements


class BrokerUnavailable(OperationalError, ConnectionError):  # type: ignore[misc]  # kombu has no types
    """No broker answers. Celery tries again, as its settings say."""


def for_celery(failure: Mq9Error) -> OperationalError:
    """The exception that programs with Celery expect from a broker."""
    if isinstance(failure, UnavailableError):
        return BrokerUnavailable(f"mq9: {failure.text}")
    if isinstance(failure, CredentialsRejected):
        return OperationalError(
            f"mq9: {failure.text}; write mq9://KEY@host or mq9://USER:PASSWORD@host"
        )
    return OperationalError(f"mq9: {failure.text}")


def lifetime_s(wanted_s: float | None) -> float:
    """Return the lifetime to request: 0 (unlimited) if `wanted_s` is unset or above the maximum."""
    return wanted_s if wanted_s and wanted_s <= TTL_S_MAX else 0


class Link:
    """One connection.

    Methods with `async` run on the background thread; `call` waits for one of them.
    """

    def __init__(self, target: Target) -> None:
        self.target = target
        self.client: Client
        self._thread: BackgroundThread
        self._direct: Direct
        self._opening: asyncio.Lock
        self._process: int
        self._tasks: set[asyncio.Task[Any]] = set()
        self._begin()

    def _begin(self) -> None:
        self.client = Client(
            self.target.servers, timeout_s=self.target.timeout_s, **self.target.connect_options
        )
        self._direct = Direct(self.client.channel.connection)
        self._thread, self._opening, self._process = acquire(), asyncio.Lock(), process_number()

    @property
    def is_current(self) -> bool:
        """Whether the link is not closed, and was not inherited by `fork`."""
        return self._process == process_number()

    @property
    def is_online(self) -> bool:
        """Whether a broker is connected at this moment."""
        return self.client.is_connected and self.client.channel.connection.is_online

    @property
    def nats(self) -> PubSub:
        return self.client.channel.connection.nats

    def server_errors(self) -> tuple[int, str]:
        """How many errors the present broker has sent, and the last one.

        It rejects a subscription only in this way.
        """
        link = self.client.channel.connection.exchange.link
        return (link.server_errors, link.last_error) if link else (0, "")

    def call[Result](
        self,
        function: Callable[..., Coroutine[Any, Any, Result]],
        *arguments: Any,
        is_patient: bool = False,
    ) -> Result:
        """Connect if necessary, and wait for the result.

        With `is_patient`, also wait for a broker that is not there yet.
        """
        if self._process == CLOSED:
            raise BrokerUnavailable("mq9: the connection is closed")
        if not self.is_current:
            self._begin()

        async def run() -> Result:
            if not self.client.is_connected:
                await (
                    Attempts(self.target.timeout_s).run(self.open) if is_patient else self.open()
                )
            return await function(*arguments)

        try:
            return Call(self._thread.loop, run()).result()
        except Mq9Error as failure:
            raise for_celery(failure) from failure

    def try_send(
        self, address: str, payload: bytes, options: SendOptions, then: bytes = b""
    ) -> bool:
        """Try to send over the blocking connection, which is faster than `send`.

        If this returns False, call `send` with the same `msg_id`.
        """
        return (
            self._direct.request(subject("MSG.SEND", address), payload, send_headers(options), then)
            is not None
        )

    def try_find(self, address: str, key: str) -> list[bytes] | None:
        """Try to look up a key over the blocking connection, which is faster than `find`.

        Returns a list with no payload or one. If this returns None, call `find`.
        """
        reply = self._direct.request(
            subject("MSG.QUERY", address), json_body({"key": key, "encoding": "base64"}), {}
        )
        if reply is None:
            return None
        found = json_messages(reply)
        return (
            None if any(each.is_reference for each in found) else [each.payload for each in found]
        )

    def soon(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function on the background thread, and do not wait."""
        if self.is_current:
            self._thread.loop.call_soon_threadsafe(function, *arguments)

    def spawn[Result](self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Start a task that ends with the link at the latest. Call it on the background thread."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def finish(self, function: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run the last work of something that closes, for CLOSE_S at most."""
        if self.is_current:
            call = Call(self._thread.loop, function())
            # the garbage collector can close something on any thread
            if not self._thread.is_current:
                with contextlib.suppress(TimeoutError):
                    call.result(CLOSE_S)

    def close(self) -> None:
        if self.is_current:
            self.finish(self._close)
            self._direct.close()
            self._process = CLOSED
            release(self._thread)

    async def _close(self) -> None:
        for task in tuple(self._tasks):
            task.cancel()
        await self.client.close()

    async def open(self) -> None:
        async with self._opening:
            await self.client.connect()

    async def wait_reconnected(self, generation: int) -> None:
        """Wait until the client has a later connection than this one, or is closed."""
        exchange = self.client.channel.connection.exchange
        while self.client.is_connected and self.client.generation == generation:
            await (
                asyncio.wait([exchange.link.lost]) if exchange.link else exchange.connected.wait()
            )

    async def create(self, address: str, options: MailboxOptions) -> None:
        await open_mailbox(self.client, address, options)

    async def send(
        self,
        address: str,
        payload: bytes,
        mailbox: MailboxOptions | None,
        **options: Unpack[SendOptions],
    ) -> Receipt:
        """Store a payload of any size. With `mailbox`, create the mailbox if it does not exist."""
        if len(payload) > LOADED_BYTES_MAX:  # no reader would load it
            raise error("PAYLOAD_TOO_LARGE", size=len(payload), limit=LOADED_BYTES_MAX)
        is_large = len(payload) > self.client.objects.payload_max // 2
        try:
            return await self.client.send(
                address, io.BytesIO(payload) if is_large else payload, **options
            )
        except NotFound:
            if mailbox is None:
                raise
        await self.create(address, mailbox)
        return await self.send(address, payload, None, **options)

    async def find(self, address: str, key: str) -> Message | None:
        """The message with this key."""
        try:
            found = await self.client.query(address, key=key)
        except NotFound:
            return None
        return found[-1] if found else None

    async def read_all(
        self, address: str, tags: list[str] | None = None, after_id: int = 0
    ) -> list[Message]:
        """The messages of a mailbox in which all have the same priority."""
        messages: list[Message] = []
        with contextlib.suppress(NotFound):
            while page := await self.client.fetch(
                address,
                num_msgs=FETCH_MESSAGES_MAX,
                max_wait_s=0,
                tags=tags,
                deliver="from_id",
                from_id=(messages[-1].msg_id if messages else after_id) + 1,
            ):
                messages += page
        return messages
