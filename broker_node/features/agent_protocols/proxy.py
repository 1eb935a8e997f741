"""`Proxy`: acts in the broker for one client, with its present rights, while it is connected.

A proxy does what the library of an mq9 client would do, so it is written as coroutines. They need
no asyncio, and await only the methods of this file, which continue in a later iteration of the
event loop.
"""

import itertools
import logging
import secrets
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.core import (
    INBOX_PREFIX,
    NO_MATCH,
    Broker,
    Client,
    ClientPort,
    Runner,
    Session,
    Subscription,
    Tenant,
    failure_in,
    holds,
    ignore_result,
    wait,
)
from mq9.common.base.shares import Shares
from mq9.common.config.limits import AGENT_PROTOCOL_BYTES_MAX, AGENT_PROTOCOL_PLACES_MAX
from mq9.common.files.exact_json import LongFloat, as_raw, parse_float
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish
from mq9.protocol.headers import with_lines

log = logging.getLogger("mq9.agents")

Json = dict[str, Any]
Steps = Coroutine[Any, None, None]

PROTOCOL: Final = "agents"
_TRIES_MAX: Final = 30  # one each second: longer than the election of a leader
# The client ids of proxies are above those of connections, and below those of other clusters and
# brokers.
_ids: Final = itertools.count(1 << 46)


class CoroutineQueue[T]:
    """A queue on which at most one coroutine waits.

    A `put` is remembered until the next `get`. A `wake` is lost if nobody waits.
    """

    def __init__(self, broker: Broker) -> None:
        self.items: deque[T] = deque()
        self._resume: Callable[[], None] | None = None
        self._hooks = broker.hooks

    @property
    def is_awaited(self) -> bool:
        return self._resume is not None

    def put(self, item: T) -> None:
        self.items.append(item)
        self.wake()

    def wake(self) -> None:
        """End the wait of `get`.

        The coroutine continues later, so that it never runs inside the core.
        """
        if self._resume is not None:
            self._hooks.call_soon(self._resume)
            self._resume = None

    def _on_waiting(self, resume: Callable[[], None]) -> None:
        self._resume = resume
        if self.items:
            self.wake()

    async def get(self, timeout_s: float | None = None) -> T | None:
        """The next value; None after the time, or after `wake`.

        Other work of the broker runs first.
        """
        timer = None
        if timeout_s is not None and not self.items:
            timer = self._hooks.call_later(timeout_s, self.wake)
        try:
            await wait(self._on_waiting)
        finally:
            self._resume = None
            if timer is not None:
                timer.cancel()
        return self.items.popleft() if self.items else None


@holds(for_clients="of_client places memory")
class Proxies:
    """All proxies of a broker, and what they share."""

    def __init__(self) -> None:
        self.of_client: dict[int, dict[Proxy, None]] = {}  # an ordered set for each client id
        self.places = Shares(AGENT_PROTOCOL_PLACES_MAX)  # Each proxy takes one.
        self.memory = Shares(AGENT_PROTOCOL_BYTES_MAX)

    def close(self, client_id: int) -> None:
        """Close all proxies of a client."""
        for proxy in list(self.of_client.get(client_id, ())):
            proxy.close()


class Proxy:
    """Acts in the broker for one connected client.

    An open proxy is listed in `Proxies`, and its account pays for its place and its memory. `close`
    returns both, and ends its coroutines, subscriptions and waiting requests.
    """

    def __init__(self, broker: Broker, client: Client) -> None:
        """Take one of the account's places for proxies. Raises LIMIT_EXCEEDED if none is left."""
        self._all = broker.parts[Proxies]
        if not self._all.places.has_capacity(client.account.name):
            raise error("LIMIT_EXCEEDED", reason="agents and calls of other agent protocols")
        self.broker = broker
        self.client = client
        self.port = ClientPort(broker, PROTOCOL, client, next(_ids))
        self._tenant = tenant_of(client)
        self.is_closed = False
        self._running: dict[Steps, Runner] = {}
        self._listeners: dict[Subscription, Callable[[Publish], None]] = {}
        self._held_bytes = 0
        self._all.places.add(self.port.account.name)
        self._all.of_client.setdefault(client.id, {})[self] = None

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        for runner in self._running.values():
            runner.cancel()
        self._running.clear()
        for sub in self._listeners:
            self.broker.core.unsubscribe(sub)
        self._listeners.clear()
        if not self.broker.is_closed:
            self.on_closing()
            self.port.close()
        self._all.places.add(self.port.account.name, -1)
        self._all.memory.add(self.port.account.name, -self._held_bytes)
        del self._all.of_client[self.client.id][self]
        if not self._all.of_client[self.client.id]:
            del self._all.of_client[self.client.id]

    def on_closing(self) -> None:
        """Run just before the proxy closes, which is the last moment for `tell`."""

    def hold(self, size_bytes: int) -> bool:
        """Count memory until `close`, or give some back with a negative size.

        Return False, and count nothing, if the proxy is closed or its user's share is too small.
        """
        if self.is_closed:
            return False
        if size_bytes > 0 and not self._all.memory.has_capacity(self.port.account.name, size_bytes):
            return False
        self._all.memory.add(self.port.account.name, size_bytes)
        self._held_bytes += size_bytes
        return True

    # --- Coroutines -------------------------------------------------------------------------------

    def spawn(self, steps: Steps) -> None:
        """Run a coroutine soon. If it raises an error, the proxy closes."""
        if self.is_closed:
            steps.close()
            return
        runner = Runner(steps, partial(self._on_ended, steps))
        self._running[steps] = runner
        self.broker.hooks.call_soon(runner.resume)

    def _on_ended(self, steps: Steps, failure: Mq9Error | None) -> None:
        del self._running[steps]
        if failure is not None:  # Otherwise another coroutine could renew a lease for ever.
            log.debug("work for a client of an agent protocol has ended with %s", failure.code)
            self.close()

    async def sleep(self, seconds: float) -> None:
        await CoroutineQueue[None](self.broker).get(seconds)

    # --- Commands ---------------------------------------------------------------------------------

    async def call(self, command: str, body: Json | bytes, header: bytes = b"") -> Json:
        """The reply to a command, which is repeated while its mailbox has no leader.

        Raises an Mq9Error.
        """
        payload = body if isinstance(body, bytes) else msgspec.json.encode(body)
        replies: CoroutineQueue[bytes] = CoroutineQueue(self.broker)
        tries = itertools.count(1)
        while True:
            self.port.relay(
                command.encode(), header, payload, lambda _, reply: replies.put(reply), self._tenant
            )
            reply = await replies.get() or b""
            if (failure := failure_in(reply)) is None:
                return _replies.decode(reply)
            if failure.code != "UNAVAILABLE" or next(tries) == _TRIES_MAX:
                raise failure
            await self.sleep(1)  # for the election

    def tell(self, command: str, body: Json) -> None:
        """Send a command, and ignore its result. It continues after the end of the connection."""
        port = ClientPort(self.broker, PROTOCOL, self.client)
        port.relay(command.encode(), once(), msgspec.json.encode(body), ignore_result, self._tenant)

    def full(self, name: str) -> str:
        """An address or the name of an agent, as grants name it."""
        return name if self._tenant is None else self._tenant.names.full(name)

    # --- Subjects ---------------------------------------------------------------------------------

    def listen(self, on_message: Callable[[Publish], None], prefix: bytes = INBOX_PREFIX) -> bytes:
        """Subscribe to a new random subject, and return it.

        The subject is secret, so this needs no grant.
        """
        return self.watch(prefix + secrets.token_hex(16).encode(), on_message)

    def watch(self, subject: bytes, on_message: Callable[[Publish], None]) -> bytes:
        """Subscribe without a grant, and return the subject.

        The client must not get these messages.
        """
        for each in forms_of(self.client, subject):
            sub = Subscription(self, each, b"", b"")
            self._listeners[sub] = on_message
            self.broker.core.subscribe(sub)
        return subject

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        if sub in self._listeners:
            self._listeners[sub](Publish(subject, reply, header, payload))


def once(once_id: str = "") -> bytes:
    """The header with which a repeated command has no second effect."""
    return with_lines(b"", b"mq9-msg-id: %b\r\n" % (once_id or secrets.token_hex(12)).encode())


def tenant_of(client: Client) -> Tenant | None:
    """The tenant of a client that has its own copy of the subjects of the protocol.

    All others use full names.
    """
    if isinstance(client, Session) and client.own_subjects is not None:
        return client.tenant
    return None


def forms_of(client: Client, subject: bytes) -> list[bytes]:
    """The subjects in the router to which this client can publish with `subject`."""
    own = client.own_subjects if isinstance(client, Session) else None
    return [subject] if own is None else [subject, own.space + subject]


def queue_groups(broker: Broker, client: Client, subject: bytes) -> set[bytes]:
    """The queue groups that get a publication of this client."""
    own = client.own_subjects if isinstance(client, Session) else None
    if own is not None and own.has("publish", subject):
        return broker.core.queue_groups(own.space + subject)
    return broker.core.queue_groups(subject)


def subscription_of(broker: Broker, client: Client, subject: bytes) -> Subscription | None:
    """The most exact subscription with which this client gets the subject."""
    matching = broker.core.sublist.match(subject) or NO_MATCH
    subs = [sub for sub in matching.candidates() if sub.client is client]
    if isinstance(client, Session) and client.own_subjects is not None:
        subs += client.own_subjects.subscriptions(subject)
    return max(subs, key=lambda sub: (len(sub.subject), sub.queue), default=None)


def hand_to(broker: Broker, client: Client, message: Publish) -> bool:
    """Deliver a message only to this client, and return whether it has a subscription for it.

    Other subscribers have no right for the mailbox.
    """
    sub = subscription_of(broker, client, message.subject)
    if sub is not None:
        client.receive(sub, message.subject, message.reply, message.header, message.payload)
    return sub is not None


def _number(text: str) -> float | msgspec.Raw:
    """Keep the digits of a long number in a result, in a form that every encoder accepts."""
    number = parse_float(text)
    return as_raw(number) if isinstance(number, LongFloat) else number


_replies: Final = msgspec.json.Decoder(Json, float_hook=_number)


def as_text(value: object) -> str:
    """Return a text unchanged and any other value as JSON, because both protocols carry text."""
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()
