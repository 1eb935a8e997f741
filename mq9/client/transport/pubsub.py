"""Core publish and subscribe over a client's connection, for messages that no mailbox stores.

async with nats_connection(url, {}) as nats:
    await nats.subscribe("news.*", cb=on_message)
    await nats.publish("news.today", b"hello")
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

from mq9.access.tenants import with_prefix
from mq9.nats import replies
from mq9.nats.replies import Delivery, header_block, read_headers

if TYPE_CHECKING:
    from mq9.client.transport.connection import Connection

log = logging.getLogger("mq9.client")

# With more unprocessed bytes, the client stops reading, and further messages wait at the server.
# It reads again when less than half of this is left.
WAITING_BYTES_MAX: Final = 1024 * 1024


class Msg:
    """A NATS message. `headers` is None if it has none."""

    __slots__ = ("_nats", "data", "headers", "reply", "size_bytes", "subject")

    def __init__(self, delivery: Delivery, nats: PubSub) -> None:
        self.subject = delivery.subject.decode("utf-8", "replace")
        self.reply = delivery.reply.decode("utf-8", "replace")
        self.data = delivery.payload
        self.size_bytes = len(delivery.header) + len(delivery.payload)
        self.headers: dict[str, str] | None = (
            read_headers(delivery.header) if delivery.header else None
        )
        self._nats = nats

    async def respond(self, data: bytes) -> None:
        """Send the reply to a request."""
        await self._nats.publish(self.reply, data)


Callback = Callable[[Msg], Awaitable[object]]


class Subscription:
    """Calls a function for each message of a subject, one after the other.

    If the function raises an exception, that is logged, and the next message follows. Every queued
    message must reach `PubSub.on_processed` exactly once, also if it is discarded. Otherwise its
    bytes would keep the link paused for ever.
    """

    def __init__(
        self, nats: PubSub, subject: str, queue: str, sid: bytes, callback: Callback
    ) -> None:
        self.frame = replies.subscribe(subject.encode(), queue.encode(), sid)
        self.sid = sid
        self._nats = nats
        self._on_message = callback
        self._waiting: asyncio.Queue[Msg] = asyncio.Queue()
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(self._on_ended)

    def add(self, batch: list[Msg]) -> None:
        """Queue messages for the callback."""
        for msg in batch:
            self._waiting.put_nowait(msg)

    async def _run(self) -> None:
        while True:
            msg = await self._waiting.get()
            try:
                await self._on_message(msg)
            except Exception:  # The callback is the program's, and may raise anything.
                log.exception("the callback of a subscription has failed")
            finally:
                self._nats.on_processed(len(msg.data))

    def stop(self) -> None:
        """Do not call the function any more, and discard the queued messages."""
        self._task.cancel()
        self._discard_waiting()

    def _on_ended(self, _task: asyncio.Task[None]) -> None:
        """Clean up also if the task was cancelled without `stop`, as at the end of its loop."""
        self._nats.unsubscribe(self)
        self._discard_waiting()

    def _discard_waiting(self) -> None:
        while not self._waiting.empty():
            self._nats.on_processed(len(self._waiting.get_nowait().data))

    async def unsubscribe(self) -> None:
        """End the subscription."""
        self.stop()
        self._nats.unsubscribe(self)


class PubSub:
    """The core subscriptions of one connection, which it restores on each new link."""

    def __init__(self, connection: Connection, inbox_prefix: str, tenant: str = "") -> None:
        self.stats = {"in_msgs": 0}  # all messages that have arrived, also the replies to requests
        self._subscriptions: dict[bytes, Subscription] = {}  # by id
        self._connection = connection
        self._inbox_prefix = inbox_prefix
        self._prefix = f"{tenant}." if tenant else ""
        self._last_sid = 1  # The inbox for replies has the id 1.
        self._waiting_bytes = 0  # in the queues of the subscriptions
        self._is_paused = False

    def new_inbox(self) -> str:
        """Return a random subject, which other clients cannot guess."""
        return f"{self._inbox_prefix}.{secrets.token_hex(11)}"

    def in_tenant(self, subject: str) -> str:
        """Add the prefix of the client's tenant. The broker does not add it to plain subjects."""
        return with_prefix(self._prefix, subject)

    async def publish(
        self,
        subject: str,
        payload: bytes,
        reply: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Send a message. If the client is not connected, the message is lost."""
        frame = replies.publish(
            subject.encode(), reply.encode(), header_block(headers or {}), payload
        )
        self._connection.exchange.send(frame)

    async def subscribe(self, subject: str, queue: str = "", *, cb: Callback) -> Subscription:
        """Call `cb` for each message. The subscription continues after a reconnect."""
        self._last_sid += 1
        subscription = Subscription(self, subject, queue, b"%d" % self._last_sid, cb)
        self._subscriptions[subscription.sid] = subscription
        self._connection.exchange.send(subscription.frame)
        return subscription

    def unsubscribe(self, subscription: Subscription) -> None:
        """Forget a subscription."""
        if self._subscriptions.pop(subscription.sid, None) is not None:
            self._connection.exchange.send(replies.unsubscribe(subscription.sid))

    async def flush(self) -> None:
        """Wait until the server has processed everything that was sent."""
        exchange = self._connection.exchange
        exchange.flush()
        if exchange.link is not None:
            await asyncio.wait([exchange.link.ping()])

    # --- For the connection -----------------------------------------------------------------------

    def frames(self) -> list[bytes]:
        """Return the SUB frames for a new link, and note that this link is not paused."""
        self._is_paused = False
        return [each.frame for each in self._subscriptions.values()]

    def on_messages(self, sid: bytes, batch: list[Msg]) -> None:
        """Queue messages for a subscription, and pause the link if too many bytes wait."""
        subscription = self._subscriptions.get(sid)
        if subscription is None:
            return
        subscription.add(batch)
        self._waiting_bytes += sum([len(msg.data) for msg in batch])
        link = self._connection.exchange.link
        if self._waiting_bytes > WAITING_BYTES_MAX and not self._is_paused and link is not None:
            self._is_paused = True
            link.pause_reading()

    def on_processed(self, size_bytes: int) -> None:
        """Count a message as processed or discarded, and resume a paused link if possible."""
        self._waiting_bytes -= size_bytes
        link = self._connection.exchange.link
        if self._is_paused and 2 * self._waiting_bytes < WAITING_BYTES_MAX and link is not None:
            self._is_paused = False
            link.resume_reading()

    def close(self) -> None:
        """Stop and forget all subscriptions."""
        for subscription in self._subscriptions.values():
            subscription.stop()
        self._subscriptions.clear()
