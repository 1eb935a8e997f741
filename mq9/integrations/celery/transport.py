"""The transport and the channels of kombu.

They pass the calls of AMQP to router.py and reader.py.

The background thread receives the messages, and writes a byte to a socket pair. `drain_events`
waits for this byte, and so does the event loop of a worker. So one call waits for all queues, and
nothing polls.
"""

import contextlib
import socket
import sys
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import virtual

import mq9
from mq9.integrations.celery.link import BrokerUnavailable, Link
from mq9.integrations.celery.masks import mask_worker_stats, without_secrets
from mq9.integrations.celery.reader import Envelope, Reader
from mq9.integrations.celery.router import CONTROL, Binding, Router, encode
from mq9.integrations.celery.scheduled import extend_scheduled
from mq9.integrations.celery.target import digest, read_target

TIMEOUT_S: Final = 5.0  # of one attempt to publish; Celery makes four
PUBLISH_ID: Final = "mq9_publish_id"
EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})


class Consumer(NamedTuple):
    """The arguments of one call of `basic_consume`."""

    queue: str
    no_ack: bool
    callback: Callable[[Any], object]


class Channel(virtual.Channel):  # type: ignore[misc]  # kombu has no types
    """One channel. Its prefetch limit applies to all its queues together."""

    do_restore = False  # the broker has the messages until they are acknowledged
    supports_fanout = True

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._link, self._router, self._wake = connection.link, connection.router, connection.wake
        self._reader = Reader(self._link, self._wake)
        self._by_tag: dict[str, Consumer] = {}
        self._temporary: dict[str, tuple[bool, bool]] = connection.temporary
        # queue and message, by delivery tag
        self._live_unacked: dict[str, tuple[str, Envelope]] = {}

    # --- Queues and bindings ----------------------------------------------------------------------

    def exchange_declare(
        self,
        exchange: str | None = None,
        type: str = "direct",  # noqa: A002  # of kombu
        **options: Any,
    ) -> None:
        if (type or "direct") not in EXCHANGE_TYPES:
            raise ChannelError(
                f"mq9 has exchanges of the types direct, topic and fanout, but {exchange!r} has the type {type!r}"
            )
        super().exchange_declare(exchange, type, **options)

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        for binding in self._link.call(self._router.stored_bindings, f"x{digest(exchange)}"):
            self._link.call(self._router.unbind, binding)
        self.state.exchanges.pop(exchange, None)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid.uuid4()}"
        size: int | None = 0
        if passive:
            size = self._link.call(self._router.size, queue)
        elif options.get("exclusive") or options.get("auto_delete"):
            self._temporary[queue] = bool(options.get("durable")), bool(options.get("exclusive"))
            self._router.declare_temporary(queue)
        else:
            size = self._link.call(self._router.declare, queue)
        if size is None:
            raise ChannelError(
                f"NOT_FOUND - no queue {queue!r}", (50, 10), "Channel.queue_declare", "404"
            )
        return queue_declare_ok_t(queue, size, 0)

    def _binding(self, queue: str, exchange: str | None, routing_key: str | None) -> Binding:
        exchange = exchange or "amq.direct"
        return Binding(exchange, self.typeof(exchange).type, routing_key or "", queue)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any
    ) -> None:
        binding = self._binding(queue, exchange, routing_key)
        is_control = binding.exchange.endswith(CONTROL)
        is_durable, is_exclusive = self._temporary.get(queue, (True, False))
        # Celery sends tasks to the queues of a direct exchange by their names, which needs a
        # mailbox.
        is_live = (
            is_control or binding.kind == "fanout" or (binding.kind == "topic" and not is_durable)
        )
        if queue in self._router.live or (queue in self._temporary and is_live):
            self._link.call(
                partial(self._router.bind_live, binding, is_shared=not (is_exclusive or is_control))
            )
        else:
            self._link.call(self._router.bind, binding)

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any
    ) -> None:
        self._link.call(self._router.unbind, self._binding(queue, exchange, routing_key))

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> int:
        size = self._link.call(self._router.size, queue) or 0
        if if_empty and size:
            return 0
        self._link.call(self._router.delete, queue)
        return size

    def after_reply_message_received(self, queue: str) -> None:
        if queue in self._router.live:
            self._link.finish(partial(self._router.delete, queue))

    def list_bindings(self) -> list[tuple[str, str, str]]:
        return [
            (each.queue, each.exchange, each.routing_key)
            for each in self._link.call(self._router.stored_bindings)
        ]

    def queue_purge(self, queue: str, **_: Any) -> int:
        return self._link.call(self._router.purge, queue)

    # --- Publishing -------------------------------------------------------------------------------

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        # All attempts of one `publish` have the same properties. With the same id, the broker
        # stores the message once.
        msg_id = message["properties"].setdefault(PUBLISH_ID, self._link.client.next_id())
        if not self._link.is_current:  # the parent of this process makes the same ids
            msg_id = message["properties"][PUBLISH_ID] = uuid.uuid4().hex
        envelope = self._envelope(message, exchange, routing_key)
        payload = encode(envelope)
        if not self._router.try_publish(envelope, payload, msg_id):
            self._link.call(self._router.publish, envelope, payload, msg_id)

    def _envelope(self, message: Envelope, exchange: str, routing_key: str) -> Envelope:
        """Return the message as it is stored. The original stays as it is, for the next attempt."""
        body, body_encoding = self.encode_body(message["body"], self.body_encoding)
        route = {"exchange": exchange, "routing_key": routing_key}
        properties = {
            **message["properties"],
            "delivery_info": {**message["properties"]["delivery_info"], **route},
            "body_encoding": body_encoding,
            "delivery_tag": _new_tag(),
        }
        del properties[PUBLISH_ID]
        return {**message, "body": body, "properties": properties}

    # --- Consuming --------------------------------------------------------------------------------

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        self.qos.prefetch_count = prefetch_count
        self._reader.set_prefetch(prefetch_count)

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        **_: Any,
    ) -> str:
        self._by_tag[consumer_tag] = Consumer(queue, no_ack, callback)
        if queue in self._router.live:
            self._link.call(self._router.subscribe, queue)
            self._wake()
        else:
            self._link.soon(self._reader.start, queue, partial(self._router.mailboxes, queue))
            self._link.soon(self._router.keep_bindings)
        return consumer_tag

    def basic_cancel(self, consumer_tag: str) -> None:
        consumer = self._by_tag.pop(consumer_tag, None)
        if consumer is None or self._consumer_of(consumer.queue):
            return
        if consumer.queue in self._router.live:
            self._link.finish(partial(self._router.delete, consumer.queue))
        else:
            self._link.soon(self._reader.stop, consumer.queue)

    def _consumer_of(self, queue: str) -> Consumer | None:
        return next(
            (consumer for consumer in tuple(self._by_tag.values()) if consumer.queue == queue), None
        )

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if queue in self._router.live:
            return self._take_live(queue, no_ack=no_ack)
        # a message that the program has returned can be the next one
        self._link.call(self._reader.flush)
        delivery = self._link.call(self._reader.get, queue, partial(self._router.mailboxes, queue))
        if delivery is None:
            return None
        tag = _new_tag()
        self._reader.hand_over(delivery, tag, no_ack=no_ack)
        return self._message(delivery.envelope, tag)

    def deliver_live(self) -> bool:
        """Give one message of a live queue to its consumer. Returns False if there is none."""
        for consumer in tuple(self._by_tag.values()):
            if (message := self._take_live(consumer.queue, no_ack=consumer.no_ack)) is not None:
                consumer.callback(message)
                return True
        return False

    def deliver_stored(self) -> bool:
        """Give one message of a stored queue to its consumer. Returns False if there is none."""
        while self._by_tag and (delivery := self._reader.take()) is not None:
            consumer, tag = self._consumer_of(delivery.queue), _new_tag()
            self._reader.hand_over(delivery, tag, no_ack=consumer is not None and consumer.no_ack)
            if consumer is None:
                self._reader.settle(tag, "release")
            elif (message := self._message(delivery.envelope, tag)) is not None:
                consumer.callback(message)
                return True
        return False

    def _take_live(self, queue: str, *, no_ack: bool) -> Any:
        live = self._router.live.get(queue)
        if live is None or not live.messages:
            return None
        envelope, tag = live.messages.popleft(), _new_tag()
        if not no_ack:
            self._live_unacked[tag] = queue, envelope
        return self._message(envelope, tag)

    def _message(self, envelope: Envelope, tag: str) -> Any:
        """Create a kombu message, or reject the delivery and return None if it is corrupt.

        Raising an exception would stop one worker after another.
        """
        envelope["properties"]["delivery_tag"] = tag
        try:
            return self.Message(envelope, channel=self)
        except ValueError, TypeError, AttributeError:
            self.basic_reject(tag)
            return None

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        tags = self._reader.tags() if multiple else []
        for tag in tags[: tags.index(delivery_tag)] if delivery_tag in tags else ():
            self._reader.settle(tag, "done")
        self._live_unacked.pop(delivery_tag, None)
        self._reader.settle(delivery_tag, "done")

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        queue, envelope = self._live_unacked.pop(delivery_tag, ("", {}))
        if requeue and queue in self._router.live:
            self._router.live[queue].messages.append(envelope)
            self._wake()
        self._reader.settle(delivery_tag, "retry" if requeue else "dead")

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in self._reader.tags():
            self._reader.settle(tag, "release")

    def close(self) -> None:
        if not self.closed:
            for tag in tuple(self._by_tag):
                self.basic_cancel(tag)
            self._link.finish(self._reader.close)
        super().close()


class Transport(virtual.Transport):  # type: ignore[misc]  # kombu has no types
    """One connection.

    It survives a restart of the broker, so a worker keeps its tasks and their leases.
    """

    Channel = Channel
    can_parse_url = True
    default_port = 4222
    driver_type = driver_name = "mq9"
    connection_errors = recoverable_connection_errors = (
        BrokerUnavailable,
        *virtual.Transport.connection_errors,
    )
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=EXCHANGE_TYPES
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        client.cycle = None  # the mq9 client changes between the servers, so kombu must not
        self.link: Link
        self.router: Router
        # whether each temporary queue is durable, and exclusive
        self.temporary: dict[str, tuple[bool, bool]] = {}
        self._sockets: tuple[socket.socket, ...] = ()  # for reading, and for writing
        self._is_awake = False
        self._hub: Any = None
        _enable_worker_steps()
        mask_worker_stats()
        extend_scheduled()

    def driver_version(self) -> str:
        return mq9.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        urls = self._urls()
        return urls[0] if include_password else without_secrets(";".join(urls)).partition(";")[0]

    def _urls(self) -> list[str]:
        """Return the broker URLs, which kombu holds as one URL, a list, or the parts of a URL."""
        client = self.client
        host = client.hostname or "127.0.0.1"
        if "://" in host:
            return list(client.alt or [host])
        return [
            f"mq9://{host}:{client.port or self.default_port}/{quote((client.virtual_host or '').strip('/'))}"
        ]

    def establish_connection(self) -> Transport:
        client = self.client
        options = {"user": client.userid, "password": client.password, **client.transport_options}
        link = Link(read_target(self._urls(), options, TIMEOUT_S, client.ssl))
        try:
            link.call(link.open)
        except BaseException:  # also after Ctrl-C, its thread must end
            link.close()
            raise
        self.close_connection(self)  # what the parent of this process has left
        self.link, self.router = link, Router(link, self.wake)
        self._sockets, self._is_awake = socket.socketpair(), False
        self._sockets[1].setblocking(False)
        super().establish_connection()
        return self

    def verify_connection(self, connection: Transport) -> bool:
        return bool(self._sockets) and self.link.is_current

    def close_connection(self, connection: Transport) -> None:
        if not self._sockets:
            return
        if self.link.is_current:
            self.unregister_from_event_loop(connection, self._hub)
        super().close_connection(connection)
        self.link.close()
        sockets, self._sockets = self._sockets, ()
        for each in sockets:
            each.close()

    def wake(self) -> None:
        """End the wait of `drain_events`. Any thread can call this."""
        if not self._is_awake:
            self._is_awake = True
            with contextlib.suppress(OSError, IndexError):  # the connection is closed
                self._sockets[1].send(b"!")

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Deliver one message. Raises TimeoutError, which is `socket.timeout`."""
        deadline_s = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_one():
            if not self.verify_connection(connection):
                raise BrokerUnavailable("mq9: the connection is closed")
            left_s = None if deadline_s is None else max(0, deadline_s - time.monotonic())
            # it is from before monkey patching
            if self._hub is None and type(self._sockets[0]) is not socket.socket:
                self._sockets = socket.socket(fileno=self._sockets[0].detach()), self._sockets[1]
            self._sockets[0].settimeout(left_s)
            try:
                self._sockets[0].recv(64)
            except BlockingIOError:
                raise TimeoutError("timed out") from None
            self._is_awake = False

    def _deliver_one(self) -> bool:
        """Deliver one message, if there is any. Remote control takes precedence over tasks."""
        channels = tuple(self.channels) if self.link.is_current else ()
        return any(each.deliver_live() for each in channels) or any(
            each.deliver_stored() for each in channels
        )

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self._sockets[0], self._on_readable, loop)

    def unregister_from_event_loop(self, connection: Transport, loop: Any) -> None:
        if self._hub is not None and self._sockets:
            self._hub.remove(self._sockets[0])
            self._hub = None

    def _on_readable(self, loop: Any) -> None:
        """Deliver one message per iteration of the event loop, and then schedule the next call."""
        try:
            self.drain_events(self, timeout=0)
        except TimeoutError:
            return
        self.wake()


def _new_tag() -> str:
    """Return a delivery tag that no other channel has."""
    return str(uuid.uuid4())


def _enable_worker_steps() -> None:
    """Add mq9 to the transports on which workers exchange clocks and revoked tasks."""
    for module, step in (("mingle", "Mingle"), ("gossip", "Gossip")):
        found = getattr(sys.modules.get(f"celery.worker.consumer.{module}"), step, None)
        if found is not None:
            found.compatible_transports = {*found.compatible_transports, Transport.driver_type}
