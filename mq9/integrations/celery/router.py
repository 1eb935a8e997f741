"""Queues and bindings, and where a published message goes. There are three kinds of queues:

stored  a mailbox: the queues of tasks. Their bindings are messages with a key in one more mailbox.
live    a subscription, for a temporary queue with a binding: remote control, events and broadcasts.
        It ends with its process.
reply   mailboxes that expire, for a temporary queue without a binding: the results of `rpc://`. The
        lifetime of a mailbox cannot be extended. So each day has its own, which lives for two days,
        and the reader reads those of today and yesterday.

A broker can return without its data. Celery does not notice a reconnect, so the router then
declares its bindings again.

Methods with `async` run on the background thread.

Live queues are subscriptions so that a killed worker leaves nothing behind. In return, a
disconnected one misses events.
"""

import asyncio
import contextlib
import io
import json
import logging
import re
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple

from kombu.utils.json import dumps

from mq9.client.data.content import Content, Download
from mq9.client.data.message import Priority
from mq9.client.data.reference import OBJECT, read_reference
from mq9.client.data.wire import MailboxOptions, SendOptions
from mq9.client.requests.objects import FileReader, all_results
from mq9.client.requests.purge import mailbox_purge
from mq9.client.transport.pubsub import Msg, Subscription
from mq9.client.transport.retry import PAUSE_MAX_S
from mq9.common.config.limits import (
    DELAY_S_MAX,
    FETCH_MESSAGES_MAX,
    GROUP_LAG_COUNT_MAX,
    RECONNECT_S,
)
from mq9.errors import Forbidden, Mq9Error, NotFound, RequestError
from mq9.integrations.celery.link import Link, lifetime_s
from mq9.integrations.celery.reader import GROUP, Envelope, read_envelope
from mq9.integrations.celery.target import digest

log = logging.getLogger("mq9.celery")

DAY_S: Final = 86_400
# in the memory of a program that does not take them; the oldest are dropped
LIVE_MESSAGES_MAX: Final = 10_000
REPLY_QUEUES_KEPT: Final = 10_000
BINDINGS_FRESH_S: Final = 1.0  # for events; other messages read the bindings each time
CONTROL: Final = ".pidbox"  # the end of the names of the exchanges for remote control
TRANSIENT: Final = 1  # a delivery mode of AMQP
PRIORITY_MAX: Final = 9
# for 0-2, 3-5, 6-8 and 9
PRIORITIES: Final = (Priority.LOW, Priority.NORMAL, Priority.URGENT, Priority.CRITICAL)

STORED: Final[MailboxOptions] = {"retention": "until_acked", "desc": "A queue of Celery"}
REPLIES: Final[MailboxOptions] = {
    "retention": "until_acked",
    "desc": "Replies for a client of Celery",
    "ttl_s": 2 * DAY_S,
}
BINDINGS: Final[MailboxOptions] = {"desc": "The bindings of Celery"}

_UUID: Final = re.compile(r"[0-9a-f-]{36}")


class Binding(NamedTuple):
    """The binding of a queue to an exchange. `kind` is the type of the exchange."""

    exchange: str
    kind: str
    routing_key: str
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.kind != "topic":
            return self.kind == "fanout" or self.routing_key == routing_key
        words = routing_key.split(".")
        ends = {0}  # how many words the pattern can have matched so far
        for part in self.routing_key.split("."):
            if part == "#":
                ends = set(range(min(ends), len(words) + 1)) if ends else ends
            else:
                ends = {end + 1 for end in ends if end < len(words) and part in ("*", words[end])}
        return len(words) in ends


@dataclass(slots=True)
class LiveQueue:
    """The bindings of a live queue, its subscriptions by subject, and what has arrived."""

    is_shared: bool  # several processes can consume it, and each message goes to one of them
    bindings: set[Binding] = field(default_factory=set)
    subscriptions: dict[str, Subscription] = field(default_factory=dict)
    messages: deque[Envelope] = field(default_factory=partial(deque, maxlen=LIVE_MESSAGES_MAX))


class Router:
    """What one connection knows about queues.

    `wake` tells the program that a live queue has a message.
    """

    def __init__(self, link: Link, wake: Callable[[], None]) -> None:
        self.live: dict[str, LiveQueue] = {}
        self.replies: dict[str, None] = {}
        self._stored: set[str] = set()
        self._link = link
        self._target = link.target
        self._wake = wake
        self._bindings_address = f"{link.target.namespace}.bindings"
        # by exchange, with the time of the request
        self._bindings: dict[str, tuple[float, list[Binding]]] = {}
        self._declared: set[Binding] = set()  # by this connection
        self._generation = link.client.generation  # of the connection over which they were declared
        # until when those before the last reconnect apply too
        self._former: tuple[float, list[Binding]] = 0, []
        self._keeping: asyncio.Task[None] | None = None

    # --- Queues -----------------------------------------------------------------------------------

    def mailboxes(self, queue: str) -> dict[str, MailboxOptions]:
        """The mailboxes of a queue that is not live. New messages go to the last one."""
        if queue not in self.replies:
            return {self._target.name("queue", queue): STORED}
        today = int(time.time() // DAY_S)
        return {f"{self._target.name('reply', queue)}.{day}": REPLIES for day in (today - 1, today)}

    def declare_temporary(self, queue: str) -> None:
        """Declare a temporary queue, which is a reply queue unless it gets a binding."""
        if queue not in self._stored and queue not in self.live:
            self.replies[queue] = None

    async def declare(self, queue: str) -> int:
        """Create a stored queue, and return its size.

        A client that may only send leaves this to the workers.
        """
        self.replies.pop(queue, None)
        self._stored.add(queue)
        with contextlib.suppress(Forbidden):
            await self._link.create(self._target.name("queue", queue), STORED)
            return await self.size(queue) or 0
        return 0

    async def size(self, queue: str) -> int | None:
        """How many messages wait for a worker or their ETA; None if there is no such queue."""
        if queue in self.live:
            return len(self.live[queue].messages)
        size = 0 if queue in self.replies else None
        for address in self.mailboxes(queue):
            with contextlib.suppress(NotFound):
                info = await self._link.client.mailbox_info(address)
                group = next((each for each in info.groups if each.name == GROUP), None)
                waiting = info.messages - (group.unacked if group else 0)
                size = (
                    (size or 0)
                    + info.delayed
                    + (group.lag if group and group.lag < GROUP_LAG_COUNT_MAX else waiting)
                )
        return size

    async def purge(self, queue: str) -> int:
        """Remove what is delayed, and acknowledge what waits now.

        The mailbox stays, because workers have leases in it.
        """
        client, count, size = self._link.client, 0, await self.size(queue) or 0
        if queue in self.live:
            self.live[queue].messages.clear()
            return size
        for address in self.mailboxes(queue):
            fetch = partial(
                client.fetch,
                address,
                group_name=GROUP,
                num_msgs=FETCH_MESSAGES_MAX,
                max_wait_s=0,
                hold=True,
            )
            with contextlib.suppress(NotFound):
                count += await self._purge_delayed(address)
                while count <= size and (messages := await fetch()):
                    await client.ack(address, GROUP, [message.msg_id for message in messages])
                    count += len(messages)
        return count

    async def _purge_delayed(self, address: str) -> int:
        if (await self._link.client.mailbox_info(address)).delayed:
            try:
                return (await mailbox_purge(self._link.client, address, "delayed"))["delayed"]
            except RequestError as failure:  # for example without the right `manage`
                log.warning("mq9: the tasks with an ETA stay in %s: %s", address, failure)
        return 0

    async def delete(self, queue: str) -> None:
        if (live := self.live.pop(queue, None)) is not None:
            for subscription in live.subscriptions.values():
                await subscription.unsubscribe()
            return
        if queue not in self.replies:
            for binding in await self.stored_bindings(f"q{digest(queue)}"):
                await self.unbind(binding)
        for address in self.mailboxes(queue):
            with contextlib.suppress(NotFound):
                await self._link.client.mailbox_remove(address)
        self._stored.discard(queue)
        self._declared = {each for each in self._declared if each.queue != queue}

    # --- Bindings ---------------------------------------------------------------------------------

    async def bind(self, binding: Binding) -> None:
        """Bind a stored queue."""
        if binding.queue not in self._stored:
            await self.declare(binding.queue)
        self._bindings.pop(binding.exchange, None)
        row, tags = (
            json.dumps(binding),
            [f"x{digest(binding.exchange)}", f"q{digest(binding.queue)}"],
        )
        try:
            await self._link.send(
                self._bindings_address, row.encode(), BINDINGS, key=digest(row), tags=tags
            )
        except Forbidden:
            # Celery sends to the queues of a direct exchange by their names
            if binding.kind != "direct":
                raise
        self._declared.add(binding)

    def keep_bindings(self) -> None:
        """Start renewing the bindings after each reconnect. Call it on the background thread."""
        self._keeping = self._keeping or self._link.spawn(self._keep_bindings())

    async def _keep_bindings(self) -> None:
        while self._link.client.is_connected:
            await self._link.wait_reconnected(self._generation)
            try:
                await self._bind_again()
            except Mq9Error as failure:
                log.warning("mq9: cannot declare the bindings, and will try again: %s", failure)
                await asyncio.sleep(PAUSE_MAX_S)  # the broker needs time, or an operator

    async def _bind_again(self) -> None:
        """Store this connection's bindings again after a reconnect.

        Other workers can return a moment later. Until then, their last known bindings apply.
        """
        generation = self._link.client.generation
        self._former = (
            time.monotonic() + RECONNECT_S,
            [each for _, known in self._bindings.values() for each in known],
        )
        await all_results(map(self.bind, tuple(self._declared)))
        self._generation = generation

    async def _read_bindings(self, exchange: str) -> list[Binding]:
        bindings = await self.stored_bindings(f"x{digest(exchange)}")
        if self._generation != self._link.client.generation:
            await self._bind_again()
            return await self._read_bindings(exchange)
        if time.monotonic() < self._former[0]:
            bindings += {each for each in self._former[1] if each.exchange == exchange}.difference(
                bindings
            )
        self._bindings[exchange] = time.monotonic(), bindings
        return bindings

    async def bind_live(self, binding: Binding, *, is_shared: bool) -> None:
        """Bind a live queue, and subscribe unless the queue is shared and not consumed yet.

        Otherwise a process that only declares a shared queue would take its messages.
        """
        self.replies.pop(binding.queue, None)
        self.live.setdefault(binding.queue, LiveQueue(is_shared)).bindings.add(binding)
        if not is_shared or self.live[binding.queue].subscriptions:
            await self.subscribe(binding.queue)

    async def subscribe(self, queue: str) -> None:
        live, errors = self.live[queue], self._link.server_errors()[0]
        for binding in tuple(live.bindings):
            subject = self._subject(
                binding.exchange, digest(binding.routing_key) if binding.kind == "direct" else "*"
            )
            if subject not in live.subscriptions:
                group = digest(queue) if live.is_shared else ""
                live.subscriptions[subject] = await self._link.nats.subscribe(
                    subject, group, cb=partial(self._on_live, live)
                )
        with contextlib.suppress(TimeoutError):  # the subscriptions continue after a reconnect
            await asyncio.wait_for(self._link.nats.flush(), self._target.timeout_s)
        count, text = self._link.server_errors()
        if count > errors:
            log.warning(
                "mq9: the queue %r gets no messages: %s; see the grants in docs/connect/celery.md",
                queue,
                text,
            )

    async def unbind(self, binding: Binding) -> None:
        self._bindings.pop(binding.exchange, None)
        self._declared.discard(binding)
        self._former = self._former[0], [each for each in self._former[1] if each != binding]
        if binding.queue in self.live:
            self.live[binding.queue].bindings.discard(binding)
        elif found := await self._link.find(self._bindings_address, digest(json.dumps(binding))):
            with contextlib.suppress(NotFound):
                await self._link.client.delete(self._bindings_address, found.msg_id)

    async def stored_bindings(self, tag: str = "") -> list[Binding]:
        """Return all stored bindings, or with `tag`, the bindings of one exchange or queue."""
        bindings = []
        for row in await self._link.read_all(self._bindings_address, [tag] if tag else None):
            with contextlib.suppress(ValueError, TypeError):  # another client has sent it
                bindings.append(Binding(*map(str, row.json())))
        return bindings

    def _subject(self, exchange: str, token: str) -> str:
        return self._link.nats.in_tenant(f"{self._target.name('exchange', exchange)}.{token}")

    async def _on_live(self, live: LiveQueue, msg: Msg) -> None:
        payload = msg.data
        try:
            if msg.headers and OBJECT in msg.headers:
                payload = await Content(
                    Download(self._link.client.objects, read_reference(payload))
                ).load("")
        except Mq9Error as failure:
            log.warning("mq9: cannot load a message of %s: %s", msg.subject, failure)
            return
        if (envelope := read_envelope(payload)) is not None:
            route = envelope["properties"]["delivery_info"]
            exchange, routing_key = route.get("exchange"), str(route.get("routing_key") or "")
            if any(
                each.exchange == exchange and each.matches(routing_key) for each in live.bindings
            ):
                live.messages.append(envelope)
                self._wake()

    # --- Publishing -------------------------------------------------------------------------------

    def try_publish(self, envelope: Envelope, payload: bytes, msg_id: str) -> bool:
        """Try to send a task to a single queue from the program's thread, which is the fast path.

        If this returns False, call `publish`.
        """
        route = envelope["properties"]["delivery_info"]
        if route["exchange"] or not _is_task(envelope):
            return False
        address = self._target.name("queue", route["routing_key"] or "")
        return self._link.try_send(address, payload, self._send_options(envelope, msg_id))

    async def publish(self, envelope: Envelope, payload: bytes, msg_id: str) -> None:
        """Returns when all stored queues have the message.

        A second call with the same `msg_id` stores nothing.
        """
        route = envelope["properties"]["delivery_info"]
        exchange, routing_key = route["exchange"], route["routing_key"] or ""
        options = self._send_options(envelope, msg_id)
        if not exchange:
            await self._put(routing_key, payload, options, is_task=_is_task(envelope))
            return
        is_event = envelope["properties"].get("delivery_mode") == TRANSIENT and not _is_task(
            envelope
        )
        if is_event and not self._link.is_online:
            return  # a worker must not stop for each of its events
        read_s, bindings = self._bindings.get(exchange, (0.0, []))
        if (
            not is_event
            or exchange not in self._bindings
            or time.monotonic() - read_s > BINDINGS_FRESH_S
        ):
            bindings = await self._read_bindings(exchange)
        for queue in {binding.queue for binding in bindings if binding.matches(routing_key)}:
            await self._link.send(self._target.name("queue", queue), payload, STORED, **options)
        # it can have live queues
        if exchange.endswith(CONTROL) or not any(binding.kind == "direct" for binding in bindings):
            await self._publish_live(self._subject(exchange, digest(routing_key)), payload)

    async def _publish_live(self, subject: str, payload: bytes) -> None:
        objects, address = self._link.client.objects, self._bindings_address
        if len(payload) <= objects.payload_max // 2:
            await self._link.nats.publish(subject, payload)
        else:  # no message refers to this object, so the broker removes it after an hour
            with contextlib.suppress(Forbidden):
                await self._link.create(address, BINDINGS)
            put = partial(objects.put_part, address)
            reference = await objects.upload(
                address, FileReader(io.BytesIO(payload).read), put, is_sealed=False
            )
            await self._link.nats.publish(
                subject, reference.encoded(), headers={OBJECT: reference.header}
            )

    async def _put(
        self, queue: str, payload: bytes, options: SendOptions, *, is_task: bool
    ) -> None:
        """Send to a queue by its name.

        If it is unknown and the message is no task, then it is a reply.
        """
        if is_task or queue not in self.replies:
            mailbox = STORED if is_task or queue in self._stored else None
            try:
                await self._link.send(
                    self._target.name("queue", queue), payload, mailbox, **options
                )
            except NotFound:
                if mailbox is not None:
                    raise
            else:
                return
        # as Celery names them; saves a request next time
        if _UUID.fullmatch(queue) and len(self.replies) < REPLY_QUEUES_KEPT:
            self.replies[queue] = None
        await self._link.send(
            f"{self._target.name('reply', queue)}.{int(time.time() // DAY_S)}",
            payload,
            REPLIES,
            **options,
        )

    def _send_options(self, envelope: Envelope, msg_id: str) -> SendOptions:
        properties = envelope["properties"]
        try:
            step = max(0, min(int(properties.get("priority") or 0), PRIORITY_MAX)) // 3
        except TypeError, ValueError:
            step = 0
        options: SendOptions = {
            "msg_id": msg_id,
            "priority": PRIORITIES[-1 - step if self._target.priorities == "redis" else step],
        }
        if not _is_task(envelope):  # a task that has expired goes to a worker, which sets its state
            if properties.get("expiration") is not None:
                options["ttl_s"] = lifetime_s(max(float(properties["expiration"]), 1) / 1000)
        elif (
            left_s := _seconds_until(envelope["headers"].get("eta"))
        ) > self._target.eta_in_worker_s:
            options["delay_s"] = min(left_s - self._target.eta_in_worker_s, DELAY_S_MAX)
        return options


def encode(envelope: Envelope) -> bytes:
    """The payload for a message of kombu."""
    return str(dumps(envelope)).encode()


def _is_task(envelope: Envelope) -> bool:
    return "task" in envelope["headers"]


def _seconds_until(eta: object) -> float:
    """Return the seconds until an ETA, or 0 if it is invalid or has no time zone.

    Only the worker knows what a time without a zone means.
    """
    try:
        moment = datetime.fromisoformat(eta) if isinstance(eta, str) else None
    except ValueError:
        return 0
    return moment.timestamp() - time.time() if moment and moment.tzinfo else 0
