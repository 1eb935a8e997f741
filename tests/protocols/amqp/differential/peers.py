"""One connection to RabbitMQ, or to a broker in this process. Both collect the frames that arrive."""

import socket
from abc import ABC, abstractmethod
from collections import defaultdict
from typing import Any

from pamqp import body, commands, frame, header
from pamqp.commands import Channel, Queue

from broker_node.protocols.amqp.wire.codec import GREETING
from tests.protocols.amqp.simulated import Message, Port, encoded
from tests.support.rabbitmq import HOST

TIMEOUT_S = 60
ROUNDS = 3  # without a new frame or a new count; a dead letter needs one for each queue on its way
Arrived = dict[int, list[Any]]  # by channel
OBSERVER = 9  # the channel that counts messages


class Peer(ABC):
    """A subclass has the transport."""

    def __init__(self) -> None:
        self.arrived: Arrived = defaultdict(list)
        self._data = bytearray()

    @abstractmethod
    def write(self, data: bytes) -> None: ...

    @abstractmethod
    def read(self) -> bytes:
        """Waits for some bytes."""

    @abstractmethod
    def rest(self, queues: list[str], channels: list[int]) -> dict[str, Any]:
        """Wait until nothing more happens. Returns the numbers of messages and consumers of these queues, or None."""

    def send(self, channel: int, *frames: Any) -> None:
        self.write(encoded(*frames, channel=channel))

    def call(self, channel: int, method: Any, *replies: str) -> Any:
        """Returns the reply, and takes it out of `arrived`. The end of the channel stays there."""
        self.send(channel, method)
        items, names = (
            self.arrived[channel],
            (*(replies or method.valid_responses), "Channel.Close"),
        )
        while True:
            for item in items:
                if (
                    name := item.method.name if isinstance(item, Message) else item.name
                ) in names and self._is_whole(item):
                    if name != "Channel.Close":
                        items.remove(item)
                    return item
            self._parse(self.read())

    @staticmethod
    def _is_whole(item: Any) -> bool:
        return bool(item.body) if isinstance(item, Message) else item.name != "Basic.GetOk"

    def _parse(self, data: bytes) -> None:
        self._data += data
        while len(self._data) >= 8 and len(self._data) >= (
            size := int.from_bytes(self._data[3:7]) + 8
        ):
            _, channel, item = frame.unmarshal(bytes(self._data[:size]))
            del self._data[:size]
            items = self.arrived[channel]
            if isinstance(item, header.ContentHeader):
                items[-1] = Message(items[-1], item.properties, b"")
            elif isinstance(item, body.ContentBody):
                items[-1] = items[-1]._replace(body=item.value)
            else:
                assert not isinstance(item, commands.Connection.Close), item.reply_text
                items.append(item)

    def open(self) -> None:
        about: Any = {"capabilities": {"consumer_cancel_notify": True}}
        self.write(GREETING)
        self._parse(self.read())
        self.call(
            0, commands.Connection.StartOk(about, response="\0guest\0guest"), "Connection.Tune"
        )
        self.send(0, commands.Connection.TuneOk(2047, 131072, 0))
        self.call(0, commands.Connection.Open())
        self.call(OBSERVER, Channel.Open())

    def reopen(self, channel: int) -> None:
        """After the server has closed it."""
        self.arrived[channel].clear()
        self.send(channel, Channel.CloseOk())
        self.call(channel, Channel.Open())

    def count(self, queue: str) -> tuple[int, int] | None:
        reply = self.call(OBSERVER, Queue.Declare(queue=queue, passive=True))
        if reply.name == "Channel.Close":
            self.reopen(OBSERVER)
            return None
        return reply.message_count, reply.consumer_count


class RabbitMq(Peer):
    def __init__(self, port: int) -> None:
        super().__init__()
        self._socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.open()

    def write(self, data: bytes) -> None:
        self._socket.sendall(data)

    def read(self) -> bytes:
        data = self._socket.recv(1 << 16)
        assert data, "RabbitMQ has closed the connection"
        return data

    def rest(self, queues: list[str], channels: list[int]) -> dict[str, Any]:
        """Each queue and each channel is a process, which replies after its earlier work."""
        states: list[Any] = []
        while len(states) < ROUNDS or any(each != states[-1] for each in states[-ROUNDS:]):
            for channel in channels:
                if not any(isinstance(each, Channel.Close) for each in self.arrived[channel]):
                    self.call(channel, Channel.Flow(active=True))
            counts = {queue: self.count(queue) for queue in queues}
            queues = [queue for queue in queues if counts[queue] is not None]
            states.append((counts, sum(map(len, self.arrived.values()))))
        return dict(states[-1][0])

    def close(self) -> None:
        self._socket.close()


class InProcess(Peer):
    def __init__(self, port: Port) -> None:
        super().__init__()
        self._port, self._program = port, port.connect()
        self.open()

    def write(self, data: bytes) -> None:
        self._program.link.data_received(data)
        self._port.scene.host.loop.run()

    def read(self) -> bytes:
        data = self._take()
        assert data, "mq9 does not reply"
        return data

    def _take(self) -> bytes:
        data = bytes(self._program.wire.flushed)
        self._program.wire.flushed.clear()
        return data

    def rest(self, queues: list[str], channels: list[int]) -> dict[str, Any]:
        for _ in range(2):
            self._port.advance(0.5)
        counts = {queue: self.count(queue) for queue in queues}
        self._parse(self._take())
        return {queue: count for queue, count in counts.items() if count is not None}

    def close(self) -> None:
        self._program.disconnect()
