"""An AMQP client of a broker in this process, with a real connection and no socket. pamqp reads and writes all of its frames."""

import itertools
from functools import partial
from typing import Any, NamedTuple

from pamqp import body, commands, frame, header
from pamqp.commands import Basic, Channel, Queue

from broker_node.clients.connection import Connection
from broker_node.protocols.amqp.connection import AmqpConnection
from broker_node.protocols.amqp.extension import AmqpExtension
from broker_node.protocols.amqp.wire.codec import GREETING
from tests.broker.socketless import Wire
from tests.support.later import BrokersWithUsers
from tests.support.nats_in_process import Listener

_first_ids = itertools.count(1000, 1000)  # after those of the other clients of a test


class Message(NamedTuple):
    method: Any
    properties: Any
    body: bytes


def publication(
    key: str,
    payload: bytes = b"x",
    exchange: str = "",
    *,
    mandatory: bool = False,
    **properties: Any,
) -> list[Any]:
    parts = [
        body.ContentBody(payload[start : start + 4000]) for start in range(0, len(payload), 4000)
    ]
    content = header.ContentHeader(0, len(payload), Basic.Properties(**properties))
    return [Basic.Publish(0, exchange, key, mandatory), content, *parts]


def encoded(*frames: Any, channel: int = 1) -> bytes:
    return b"".join(
        each if isinstance(each, bytes) else frame.marshal(each, channel) for each in frames
    )


class Port:
    """The port for AMQP of the host of a scene. Each call opens a connection with channel 1."""

    def __init__(self, scene: BrokersWithUsers) -> None:
        self.scene, self.manager = scene, Listener(scene.host).manager
        self.manager._last_id = next(_first_ids)
        self.extension = next(
            each for each in scene.host.broker.extensions if isinstance(each, AmqpExtension)
        )

    def __call__(self, key: str = "", *, heartbeat: int = 0, product: str = "test") -> Program:
        program = Program(self)
        about: Any = {"product": product, "capabilities": {"consumer_cancel_notify": True}}
        login = commands.Connection.StartOk(about, response=f"\0token\0{key}")
        program.send(
            GREETING,
            login,
            commands.Connection.TuneOk(0, 4096, heartbeat),
            commands.Connection.Open(),
            channel=0,
        )
        assert program.call(Channel.Open()).name == "Channel.OpenOk"
        return program

    def connect(self) -> Program:
        """Without a login."""
        return Program(self)

    def advance(self, seconds: float) -> None:
        self.scene.host.loop.advance(seconds)
        self.manager.sweep()
        self.scene.host.loop.run()


class Program:
    """Each method runs the loop until nothing more happens."""

    def __init__(self, port: Port) -> None:
        self._loop = port.scene.host.loop
        self.link = Connection(
            port.manager, make_session=partial(AmqpConnection, extension=port.extension)
        )
        self.wire = Wire(self.link)
        self.link.connection_made(self.wire)
        port.scene.exits.callback(self.disconnect)

    def send(self, *frames: Any, channel: int = 1) -> list[Any]:
        """Returns what `take` returns."""
        self.link.data_received(encoded(*frames, channel=channel))
        return self.take()

    def call(self, *frames: Any, channel: int = 1) -> Any:
        [reply] = self.send(*frames, channel=channel)
        return reply

    def take(self) -> list[Any]:
        """The methods and messages that have arrived since the last call."""
        self._loop.run()
        items: list[Any] = []
        while data := self.wire.flushed:
            size, _, item = frame.unmarshal(bytes(data[: int.from_bytes(data[3:7]) + 8]))
            del data[:size]
            if isinstance(item, header.ContentHeader):
                items[-1] = Message(items[-1], item.properties, b"")
            elif isinstance(item, body.ContentBody):
                assert size <= 4096
                items[-1] = items[-1]._replace(body=items[-1].body + item.value)
            else:
                items.append(item)
        return items

    def fill(self, queue: str, *payloads: bytes) -> None:
        """Declare a queue, and publish to it."""
        assert self.call(Queue.Declare(queue=queue, durable=True)).name == "Queue.DeclareOk"
        self.link.data_received(b"".join(encoded(*publication(queue, each)) for each in payloads))
        self._loop.run()

    def consume(self, queue: str, prefetch: int = 0, **options: Any) -> list[Any]:
        """Returns the first messages. The tag of the consumer is the name of its queue."""
        _, reply, *messages = self.send(
            Basic.Qos(0, prefetch), Basic.Consume(0, queue, queue, **options)
        )
        assert reply.name == "Basic.ConsumeOk", dict(reply)
        return messages

    def disconnect(self) -> None:
        self.link.connection_lost(None)
        self._loop.run()


def bodies(items: list[Any]) -> list[bytes]:
    return [each.body for each in items if isinstance(each, Message)]
