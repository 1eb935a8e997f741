"""A JetStream client for a broker in this process."""

from collections.abc import Mapping
from itertools import count
from typing import Any, NamedTuple

import msgspec

from broker_node.access.rules.principal import Identity, Principal
from broker_node.base.subjects import JS_REQUESTS
from broker_node.protocols.jetstream.api.entrance import StreamEntrance
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.pubsub.sublist import Subscription
from mq9.nats.encoder import NO_RESPONDERS
from mq9.nats.frames import Publish
from mq9.testing.broker import InProcessBroker, InProcessClient

_numbers = count(1_000_000)
Body = bytes | Mapping[str, Any]


class Message(NamedTuple):
    """What a client receives."""

    subject: str
    reply: str
    header: bytes
    payload: bytes

    @property
    def status(self) -> str:
        """Such as "404 No Messages"; empty for other messages."""
        return self.header.partition(b"\r\n")[0].removeprefix(b"NATS/1.0").strip().decode()

    @property
    def headers(self) -> dict[str, str]:
        lines = [line.partition(":") for line in self.header.decode().split("\r\n")[1:] if line]
        return {name: value.strip() for name, _, value in lines}


class JsClient(InProcessClient):
    """After a restart of the broker, requests still work, and subscriptions have ended."""

    def __init__(self, broker: InProcessBroker, name: str = "") -> None:
        super().__init__(broker, next(_numbers), name)
        self.broker = broker
        self._lists: dict[Subscription, list[Message]] = {}

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        if sub in self._lists:
            self._lists[sub].append(Message(subject.decode(), reply.decode(), header, payload))
        else:
            super().receive(sub, subject, reply, header, payload)

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        match = self.broker.broker.core.sublist.match(subject)
        own = [sub for sub in (match.plain if match is not None else ()) if sub in self._lists]
        self.receive(own[0] if own else self._inbox, subject, b"", header, payload)

    def listen(self, subject: str, queue: str = "") -> list[Message]:
        """Subscribe. Messages are appended to the list."""
        sub = Subscription(self, subject.encode(), queue.encode(), b"%d" % next(_numbers))
        messages = self._lists[sub] = []
        self.broker.broker.core.subscribe(sub)
        self.broker.loop.run()
        return messages

    def stop_listening(self, subject: str) -> None:
        for sub in [sub for sub in self._lists if sub.subject == subject.encode()]:
            del self._lists[sub]
            self.broker.broker.core.unsubscribe(sub)
        self.broker.loop.run()

    def post(
        self,
        subject: str,
        body: Body = b"",
        headers: Mapping[str, object] | None = None,
        reply: str = "",
    ) -> None:
        """Publish as a session does, without running the event loop."""
        broker = self.broker.broker
        lines = "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
        header = f"NATS/1.0\r\n{lines}\r\n".encode() if lines else b""
        message = Publish(
            subject.encode(),
            reply.encode(),
            header,
            body if isinstance(body, bytes) else msgspec.json.encode(body),
        )
        if message.subject.startswith(JS_REQUESTS):
            broker.parts[StreamEntrance].on_message(self, message)
            return
        receivers = broker.core.publish(
            message.subject, message.reply, header, message.payload, None
        )
        if stream := broker.parts[Directory].stream_of(message.subject):
            broker.parts[StreamEntrance].on_message(self, message, stream)
        elif reply and receivers <= 0:
            self.reply(message.reply, NO_RESPONDERS, b"")

    def begin(
        self, subject: str, body: Body = b"", headers: Mapping[str, object] | None = None
    ) -> list[Message]:
        """Send a request without running the event loop. Its replies and deliveries are appended to the list."""
        sub = Subscription(self, b"_INBOX.js%d" % next(_numbers), b"", b"0")
        messages = self._lists[sub] = []
        self.broker.broker.core.subscribe(sub)
        self.post(subject, body, headers, sub.subject.decode())
        return messages

    def request(
        self, subject: str, body: Body = b"", headers: Mapping[str, object] | None = None
    ) -> list[Message]:
        """`begin`, and run the event loop. The clock stands still."""
        messages = self.begin(subject, body, headers)
        self.broker.loop.run()
        return messages

    def api(self, call: str, body: Body = b"") -> dict[str, Any]:
        """The JSON reply to `$JS.API.` + `call`."""
        return self.put(f"$JS.API.{call}", body)

    def put(
        self, subject: str, body: Body = b"", headers: Mapping[str, object] | None = None
    ) -> dict[str, Any]:
        """The JSON reply to a publication. A reply without a body becomes {"status": "503"}."""
        [reply] = self.request(subject, body, headers)
        decoded: dict[str, Any] = (
            msgspec.json.decode(reply.payload) if reply.payload else {"status": reply.status}
        )
        return decoded


def eve(broker: InProcessBroker, *grants: str) -> JsClient:
    """Load an access document with only these grants for eve, and return her client."""
    broker.broker.access.load("\n".join(f"eve may {grant}" for grant in grants))
    client = JsClient(broker, "eve")
    client.access = broker.broker.access.access_of(
        Identity(Principal("eve"), "key", ""), "192.0.2.1"
    )
    return client
