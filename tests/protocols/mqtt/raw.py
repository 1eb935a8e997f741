"""An MQTT client that is only a socket: the test decides about every packet.

    device = dial(server).connect("id", version=V5, is_clean=False, session_expiry_s=60)    # `device.connack` is the reply
    device.subscribe("a/+", qos=1)             # returns the results of the SUBACK
    device.publish("a/b", b"x", qos=1)         # returns the PUBACK, or the PUBCOMP
    device.message()                           # the next PUBLISH, which `device.ack(packet)` confirms
    device.send(Publish(...), Ack(...)); device.packet()
    device.flush()                             # PINGREQ; returns all packets before the PINGRESP
    device.until_closed()                      # all packets before the broker closes the connection

Packets that arrive while a method waits for another kind stay in `device.unread`.
"""

import itertools
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Self

from broker_node.protocols.mqtt.wire import codec
from broker_node.protocols.mqtt.wire.fields import (
    Reader,
    write_binary,
    write_byte,
    write_properties,
    write_text,
    write_u16,
    write_varint,
)
from broker_node.protocols.mqtt.wire.packets import (
    NO_PROPERTIES,
    V5,
    Ack,
    AckKind,
    ConnAck,
    Connect,
    Disconnect,
    Filter,
    Incoming,
    Outgoing,
    Ping,
    Properties,
    Publish,
    SubAck,
    Subscribe,
    UnsubAck,
    Unsubscribe,
)
from tests.support.raw import TIMEOUT_S, Closed
from tests.support.server import HOST, ServerProcess

_ALL = frozenset(Properties.__struct_fields__)


def framed(first: int, body: bytes) -> bytes:
    """A packet with this first byte."""
    return write_byte(first) + write_varint(len(body)) + body


def written(packet: Incoming, version: int) -> bytes:
    """The bytes of a packet of a client."""
    of = write_properties if version == V5 else lambda _: b""
    match packet:
        case Connect(will=will):
            flags = (
                packet.is_clean << 1
                | (packet.password is not None) << 6
                | (packet.user is not None) << 7
            )
            rest = write_text(packet.client_id)
            if will is not None:
                flags |= 4 | will.qos << 3 | will.retain << 5
                rest += of(will.properties) + write_text(will.topic) + write_binary(will.payload)
            rest += b"" if packet.user is None else write_text(packet.user)
            rest += b"" if packet.password is None else write_binary(packet.password)
            variable_header = (
                write_text("MQTT") + bytes((packet.version, flags)) + write_u16(packet.keep_alive_s)
            )
            return framed(0x10, variable_header + of(packet.properties) + rest)
        case Subscribe(filters=filters):
            ids = tuple({each.subscription_id for each in filters} - {0})
            rest = b"".join(
                write_text(each.pattern) + write_byte(_options(each)) for each in filters
            )
            return framed(
                0x82, write_u16(packet.packet_id) + of(Properties(subscription_ids=ids)) + rest
            )
        case Unsubscribe():
            return framed(
                0xA2,
                write_u16(packet.packet_id)
                + of(NO_PROPERTIES)
                + b"".join(map(write_text, packet.patterns)),
            )
        case Ping():
            return b"\xc0\0"
    return codec.encode(packet, version) or b"\xe0\0"  # the others are the same in both directions


def _options(wanted: Filter) -> int:
    return (
        wanted.qos
        | wanted.no_local << 2
        | wanted.retain_as_published << 3
        | wanted.retain_handling << 4
    )


def parsed(first: int, data: bytes, version: int) -> Outgoing:
    """A packet of the broker. For 3.1.1, the reason of a ConnAck is its return code."""
    body, kind = Reader(data, 0, len(data)), first >> 4

    def properties() -> Properties:
        return body.properties(_ALL) if version == V5 and body.has_more else NO_PROPERTIES

    def reason() -> Any:
        return body.byte() if body.has_more else 0

    if kind == 2:
        has_session = bool(body.byte())
        return ConnAck(reason(), has_session, properties())
    if kind == 3:
        topic, qos = body.text(), first >> 1 & 3
        packet_id, of_message = body.u16() if qos else 0, properties()
        return Publish(
            topic, body.rest(), qos, bool(first & 1), bool(first & 8), packet_id, of_message
        )
    if kind in (9, 11):
        packet_id, of_reply = body.u16(), properties()
        return (
            SubAck(packet_id, list(body.rest()), of_reply)
            if kind == 9
            else UnsubAck(packet_id, list(body.rest()))
        )
    if kind in (13, 14):
        return Ping() if kind == 13 else Disconnect(reason(), properties())
    return Ack(AckKind(kind), body.u16(), reason(), properties())


class RawDevice:
    """One socket."""

    connack: ConnAck

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.version = V5
        self.unread: list[Outgoing] = []
        self._input = self.socket.makefile("rb")
        self._ids = itertools.count(1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket without a DISCONNECT."""
        self._input.close()
        self.socket.close()

    def send(self, *packets: Incoming | bytes) -> None:
        """Send packets or bytes in one write."""
        self.socket.sendall(
            b"".join(
                each if isinstance(each, bytes) else written(each, self.version) for each in packets
            )
        )

    def packet(self) -> Outgoing:
        """The next packet. Raises Closed."""
        return self.unread.pop(0) if self.unread else self._receive()

    def next_of[T](self, kind: type[T]) -> T:
        """The next packet of this kind."""
        index = 0
        while True:
            if index == len(self.unread):
                self.unread.append(self._receive())
            found: object = self.unread[index]
            if isinstance(found, kind):
                del self.unread[index]
                return found
            index += 1

    def connect(self, client_id: str = "", *, version: int = V5, **values: Any) -> Self:
        """Send CONNECT, and wait for the CONNACK. `values`: fields of `Connect`, and of its properties."""
        self.version = version
        properties = Properties(
            **{name: values.pop(name) for name in _ALL.intersection(values) - {"user"}}
        )
        self.send(
            Connect(
                version,
                client_id,
                **{"is_clean": True, "keep_alive_s": 0, "properties": properties, **values},
            )
        )
        self.connack = self.next_of(ConnAck)
        return self

    def subscribe(self, *patterns: str, **options: Any) -> list[int]:
        """Returns the results of the SUBACK. `options`: fields of `Filter`."""
        self.send(Subscribe(next(self._ids), [Filter(pattern, **options) for pattern in patterns]))
        return self.next_of(SubAck).results

    def unsubscribe(self, *patterns: str) -> list[int]:
        self.send(Unsubscribe(next(self._ids), list(patterns)))
        return self.next_of(UnsubAck).results

    def publish(
        self,
        topic: str,
        payload: bytes = b"",
        qos: int = 1,
        *,
        retain: bool = False,
        **properties: Any,
    ) -> Ack | None:
        """Returns the last reply of the broker; None for QoS 0."""
        packet_id = next(self._ids) if qos else 0
        self.send(
            Publish(
                topic,
                payload,
                qos,
                retain,
                packet_id=packet_id,
                properties=Properties(**properties),
            )
        )
        reply = self.next_of(Ack) if qos else None
        if reply is not None and qos == 2 and reply.reason < 0x80:
            self.send(Ack(AckKind.PUBREL, packet_id))
            return self.next_of(Ack)
        return reply

    def message(self) -> Publish:
        return self.next_of(Publish)

    def ack(self, message: Publish) -> None:
        """Confirm a message with QoS 1 or 2 completely."""
        self.send(Ack(AckKind.PUBACK if message.qos == 1 else AckKind.PUBREC, message.packet_id))
        if message.qos == 2:
            self.send(Ack(AckKind.PUBCOMP, self.next_of(Ack).packet_id))

    def flush(self) -> list[Outgoing]:
        """The packets before the reply to a PINGREQ. Those that wait for the disk can come later."""
        self.send(Ping())
        self.next_of(Ping)
        packets, self.unread = self.unread, []
        return packets

    def until_closed(self) -> list[Outgoing]:
        packets: list[Outgoing] = []
        with suppress(Closed):
            while True:
                packets.append(self.packet())
        return packets

    def disconnect(self, reason: int = 0, **properties: Any) -> list[Outgoing]:
        """Send DISCONNECT. Returns the unread packets, when the broker has closed the connection."""
        self.send(Disconnect(reason, Properties(**properties)))
        return self.until_closed()

    def _receive(self) -> Outgoing:
        first, length = self._read(1)[0], self._read(1)
        while length[-1] & 0x80:
            length += self._read(1)
        return parsed(first, self._read(Reader(length, 0, len(length)).varint()), self.version)

    def _read(self, size: int) -> bytes:
        try:
            data = self._input.read(size)
        except ConnectionError, ssl.SSLError:
            data = b""
        if len(data) < size:
            raise Closed(self.unread)
        return data


Dial = Callable[[ServerProcess], RawDevice]
