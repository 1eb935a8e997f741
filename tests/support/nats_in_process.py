"""NATS clients of a broker in this process, with a real connection and session."""

import json
from typing import Any

from broker_node.clients.connection import Connection, Timing
from broker_node.clients.manager import ConnectionManager
from mq9.nats import replies
from mq9.testing.broker import InProcessBroker
from tests.broker.socketless import Wire


class Listener:
    """The connections of one broker."""

    def __init__(self, host: InProcessBroker) -> None:
        self.host = host
        self.manager = ConnectionManager(
            host.settings, host.clock, host.broker, host.loop, self, timing=Timing()
        )
        self._clients: list[NatsClient] = []

    def connect(self, key: str = "", address: str = "192.0.2.1", **options: str) -> NatsClient:
        self._clients.append(NatsClient(self, key, address, **options))
        return self._clients[-1]

    def close(self) -> None:
        while self._clients:
            self._clients.pop().connection.connection_lost(None)
        self.host.loop.run()

    def start_tls(self, *_: object) -> None:
        """No connection uses TLS."""

    def on_empty(self) -> None:
        """No test waits for this event."""


class NatsClient:
    def __init__(self, listener: Listener, key: str, address: str, **options: str) -> None:
        self.connection = Connection(listener.manager)
        self.wire = Wire(self.connection, address)
        self.errors: list[str] = []
        self._loop, self._parser, self._sids = listener.host.loop, replies.ReplyParser(), 0
        self.connection.connection_made(self.wire)
        self.write(
            replies.connect({"verbose": False, "headers": True, "auth_token": key, **options})
        )
        self.inbox = f"_INBOX.{id(self)}"
        self.subscribe(self.inbox)

    def write(self, data: bytes) -> None:
        self.connection.data_received(data)
        self._loop.run()

    def subscribe(self, subject: str, queue: str = "") -> None:
        self._sids += 1
        self.write(replies.subscribe(subject.encode(), queue.encode(), b"%d" % self._sids))

    def publish(
        self, subject: str, body: Any = b"", reply: str = "", header: bytes = b"", times: int = 1
    ) -> None:
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.write(replies.publish(subject.encode(), reply.encode(), header, payload) * times)

    def request(self, subject: str, body: Any = b"", header: bytes = b"") -> Any:
        self.publish(subject, body, self.inbox, header)
        return json.loads(self.take()[-1].payload)

    def take(self) -> list[replies.Delivery]:
        """The messages that have arrived since the last call."""
        frames = list(self._parser.feed(bytes(self.wire.flushed)))
        self.wire.flushed.clear()
        self.errors += [each.text for each in frames if isinstance(each, replies.ServerError)]
        return [each for each in frames if isinstance(each, replies.Delivery)]
