"""Reads the packets of MQTT clients, and writes those of the broker, for MQTT 3.1.1 and 5.0. It does no IO.

The parser returns the same packets however the stream is cut, and raises only MqttError. It checks the form of a packet, not
its topics: topics.py does this.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from broker_node.protocols.mqtt.wire.fields import (
    VARINT_BYTES_MAX,
    Reader,
    check_count,
    malformed,
    protocol_error,
    write_byte,
    write_properties,
    write_text,
    write_u16,
    write_varint,
)
from broker_node.protocols.mqtt.wire.packets import (
    NO_PROPERTIES,
    V3,
    V5,
    Ack,
    AckKind,
    ConnAck,
    Connect,
    Disconnect,
    Filter,
    Incoming,
    MqttError,
    Outgoing,
    Ping,
    Properties,
    Publish,
    Reason,
    SubAck,
    Subscribe,
    UnfinishedPacket,
    UnsubAck,
    Unsubscribe,
)
from broker_node.protocols.mqtt.wire.topics import SHARE_PREFIX
from mq9.bounds import internal_bound
from mq9.limits import MQTT_CONNECT_BYTES_MAX, MQTT_FILTERS_MAX

# The first byte of each packet: its type, and the flags that it must have. Only PUBLISH has flags with a meaning.
_CONNECT: Final = 0x10
_CONNACK: Final = 0x20
_PUBLISH: Final = 0x30
_ACKS: Final = {
    0x40: AckKind.PUBACK,
    0x50: AckKind.PUBREC,
    0x62: AckKind.PUBREL,
    0x70: AckKind.PUBCOMP,
}
_SUBSCRIBE: Final = 0x82
_SUBACK: Final = 0x90
_UNSUBSCRIBE: Final = 0xA2
_UNSUBACK: Final = 0xB0
_PINGREQ: Final = 0xC0
_PINGRESP: Final = 0xD0
_DISCONNECT: Final = 0xE0
_AUTH: Final = 0xF0
_ACK_BYTES: Final = {kind: first for first, kind in _ACKS.items()}
_BRIDGE: Final = 0x80 | V3  # the protocol level of a bridge of mosquitto
# of one packet: a client also repeats those that were refused
_FILTERS_MAX: Final = 2 * MQTT_FILTERS_MAX
_STEP_FILTERS: Final = internal_bound("mqtt.codec.step_filters", 512)  # that are read together
_STRANGERS: Final = {  # by their first byte
    0x16: ": the client uses TLS, and this port does not",
    ord("C"): ": the client may speak NATS; see --port",
    ord("G"): ": the client may use WebSocket; see --mqtt-ws-port",
}

# The properties that a client can send in each packet.
_OF_MESSAGE: Final = frozenset(
    ("payload_format", "message_expiry_s", "content_type", "response_topic", "correlation_data")
)
_OF_PUBLISH: Final = _OF_MESSAGE | {"topic_alias"}
_OF_WILL: Final = _OF_MESSAGE | {"will_delay_s"}
_OF_CONNECT: Final = frozenset(
    (
        "session_expiry_s",
        "receive_maximum",
        "maximum_packet_size",
        "topic_alias_maximum",
        "request_response_information",
        "request_problem_information",
        "authentication_method",
        "authentication_data",
    )
)
_OF_ACK: Final = frozenset(("reason_text",))
_OF_SUBSCRIBE: Final = frozenset(("subscription_ids",))
_OF_DISCONNECT: Final = frozenset(("session_expiry_s", "reason_text", "server_reference"))

# The return codes of a CONNACK of 3.1.1. For other reasons, it has "server unavailable".
_RETURN_CODES: Final = {
    Reason.SUCCESS: 0,
    Reason.UNSUPPORTED_PROTOCOL_VERSION: 1,
    Reason.CLIENT_ID_NOT_VALID: 2,
    Reason.BAD_USER_NAME_OR_PASSWORD: 4,
    Reason.NOT_AUTHORIZED: 5,
}
_SERVER_UNAVAILABLE: Final = 3
# its SUBACK has one code for all failures
_RESULTS_V3: Final = bytes(min(each, Reason.UNSPECIFIED_ERROR) for each in range(256))


class Parser:
    """The input of one connection. After an error, it must not be used again."""

    __slots__ = (
        "_bytes_max",
        "_data",
        "_is_bridge",
        "_later",
        "_missing",
        "_position",
        "_steps",
        "_topic",
        "version",
    )

    def __init__(self, bytes_max: int) -> None:
        """Create the parser. `bytes_max` is the size of the largest packet after the CONNECT."""
        self.version = 0  # until the CONNECT names it
        self._bytes_max = bytes_max
        self._data = b""
        self._position = 0  # of the next packet in `_data`
        # input after `_data`; the two are joined when a packet is complete
        self._later = bytearray()
        self._missing = 0  # the size that `_later` needs for this
        # read the rest of a packet with filters
        self._steps: Iterator[Incoming | UnfinishedPacket] | None = None
        self._is_bridge = False
        self._topic = "", b"\0\0"  # of the last PUBLISH, and its field

    @property
    def buffered(self) -> int:
        """The bytes that no packet was returned for."""
        return len(self._data) - self._position + len(self._later)

    def feed(self, data: bytes) -> None:
        """Add input."""
        if self._data or self._later:
            self._later += data
        else:
            self._data = data

    def next_packet(self) -> Incoming | UnfinishedPacket | None:
        """The next packet, or None if it is not complete. Raises MqttError."""
        if self._steps is not None:
            return self._step(self._steps)
        if self.version and (usual := self._usual()) is not None:
            return usual
        while len(self._later) >= self._missing:
            data, first = self._data, self._position
            start, end = self._find_body()
            if end <= len(data):
                self._data, self._position, self._missing = (
                    (data, end, 0) if end < len(data) else (b"", 0, 0)
                )
                return self._read(data[first], Reader(data, start, end))
            self._missing = end - len(data)
            self._data, self._position = data[first:], 0
            if len(self._later) >= self._missing:
                self._data += self._later
                self._later, self._missing = bytearray(), 0
            elif not self._data:
                self._missing = 0  # `feed` replaces `_data`
                break
        return None

    def _usual(self) -> Ack | Publish | None:
        """The fast path: a complete confirmation without a reason, or a short PUBLISH with the last topic and no properties."""
        data, at = self._data, self._position
        if at + 4 >= len(data):
            return None
        first, low, high, last = data[at : at + 4]
        if low == 2 and first in _ACKS and (high or last):
            self._position = at + 4
            return Ack(_ACKS[first], high << 8 | last)
        start, end = (
            (at + 2, at + 2 + low) if low < 0x80 else (at + 3, at + low - 125 + (high << 7))
        )
        if (
            not _PUBLISH <= first < _PUBLISH + 6
            or high >= 0x80
            or end >= len(data)
            or end - at > self._bytes_max
        ):
            return None
        topic, field = self._topic
        qos, is_v5, after = first >> 1 & 3, self.version == V5, start + len(field)
        payload_at = after + (2 if qos else 0) + is_v5
        if payload_at > end or data[start:after] != field or (is_v5 and data[payload_at - 1]):
            return None
        packet_id = data[after] << 8 | data[after + 1] if qos else 0
        if qos and not packet_id:
            return None
        self._position = end
        return Publish(topic, data[payload_at:end], qos, first & 1 == 1, False, packet_id)

    def _find_body(self) -> tuple[int, int]:
        """Where the body of the next packet starts and ends. If its length is incomplete, it ends after the next byte."""
        data, first = self._data, self._position
        if not self.version and first < len(data) and data[first] != _CONNECT:
            raise protocol_error(
                f"the first packet is no CONNECT of MQTT{_STRANGERS.get(data[first], '')}"
            )
        size = 0
        for index, byte in enumerate(data[first + 1 : first + 1 + VARINT_BYTES_MAX]):
            size |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                whole, bytes_max = (
                    index + 2 + size,
                    self._bytes_max if self.version else MQTT_CONNECT_BYTES_MAX,
                )
                if whole > bytes_max:
                    raise MqttError(
                        Reason.PACKET_TOO_LARGE,
                        f"a packet has {whole} bytes, and may have {bytes_max}",
                    )
                return first + index + 2, first + whole
        if len(data) > first + VARINT_BYTES_MAX:
            raise malformed("a length has more than four bytes")
        return len(data) + 1, len(data) + 1

    def _step(self, steps: Iterator[Incoming | UnfinishedPacket]) -> Incoming | UnfinishedPacket:
        packet = next(steps)
        self._steps = steps if isinstance(packet, UnfinishedPacket) else None
        return packet

    def _read(self, first: int, body: Reader) -> Incoming | UnfinishedPacket:
        if first & 0xF0 == _PUBLISH:
            return self._publish(first, body)
        if first in (_SUBSCRIBE, _UNSUBSCRIBE):
            return self._step(
                self._subscribe(body) if first == _SUBSCRIBE else self._unsubscribe(body)
            )
        packet = self._other(first, body)
        if body.has_more:
            raise malformed("a packet is longer than its fields")
        return packet

    def _other(self, first: int, body: Reader) -> Incoming:
        if first in _ACKS:
            return Ack(_ACKS[first], body.packet_id(), *self._outcome(body, _OF_ACK))
        if first == _PINGREQ:
            return Ping()
        if first == _DISCONNECT:
            return Disconnect(*self._outcome(body, _OF_DISCONNECT))
        if first == _CONNECT:
            return self._connect(body)
        if first == _AUTH and self.version == V5:
            raise protocol_error("the broker does not support AUTH")
        raise malformed(f"no packet of a client begins with the byte {first:#04x}")

    def _properties(self, body: Reader, permitted: frozenset[str]) -> Properties:
        return body.properties(permitted) if self.version == V5 else NO_PROPERTIES

    def _outcome(self, body: Reader, permitted: frozenset[str]) -> tuple[int, Properties]:
        """The reason and the properties at the end of a packet. A client can leave them out."""
        reason = body.byte() if self.version == V5 and body.has_more else Reason.SUCCESS
        return reason, self._properties(body, permitted) if body.has_more else NO_PROPERTIES

    def _publish(self, first: int, body: Reader) -> Publish:
        qos, is_duplicate = first >> 1 & 3, bool(first & 8)
        if qos == 3 or (is_duplicate and not qos):
            raise malformed("a PUBLISH has QoS 3, or the flag DUP with QoS 0")
        topic = body.text()
        self._topic = topic, write_text(topic)
        packet_id = body.packet_id() if qos else 0
        properties = self._properties(body, _OF_PUBLISH)
        return Publish(
            topic=topic,
            payload=body.rest(),
            qos=qos,
            retain=bool(first & 1),
            is_duplicate=is_duplicate,
            packet_id=packet_id,
            properties=properties,
        )

    def _connect(self, body: Reader) -> Connect:
        if self.version:
            raise protocol_error("a second CONNECT")
        name, level = body.binary(), body.byte()
        if name not in (b"MQTT", b"MQIsdp"):  # the second one is 3.1
            raise malformed("the name of the protocol is not MQTT")
        if level == _BRIDGE:
            self._is_bridge, level = True, V3
        if name != b"MQTT" or level not in (V3, V5):
            self.version = V3  # clients of all versions understand this refusal
            raise MqttError(
                Reason.UNSUPPORTED_PROTOCOL_VERSION, "the broker supports MQTT 3.1.1 and 5.0"
            )
        self.version = level
        flags, keep_alive_s = body.byte(), body.u16()
        has_user, has_password, has_will, will_qos = (
            flags & 0x80,
            flags & 0x40,
            flags & 0x04,
            flags >> 3 & 3,
        )
        if (
            flags & 1
            or will_qos == 3
            or (flags & 0x38 and not has_will)
            or (level == V3 and has_password and not has_user)
        ):
            raise malformed("the flags of the CONNECT contradict each other")
        properties = self._properties(body, _OF_CONNECT)
        packet = Connect(
            level, body.text(), bool(flags & 0x02), keep_alive_s, properties=properties
        )
        if has_will:
            of_will = self._properties(body, _OF_WILL)
            packet.will = Publish(
                body.text(), body.binary(), will_qos, bool(flags & 0x20), properties=of_will
            )
        packet.user = body.text() if has_user else None
        packet.password = body.binary() if has_password else None
        return packet

    def _subscribe(self, body: Reader) -> Iterator[Subscribe | UnfinishedPacket]:
        packet = Subscribe(body.packet_id(), [])
        (subscription_id,) = self._properties(body, _OF_SUBSCRIBE).subscription_ids or (0,)
        while body.has_more:
            pattern, options = body.text(), body.byte()
            qos, retain_handling = options & 3, options >> 4 & 3
            if options & (0xC0 if self.version == V5 else 0xFC):
                raise malformed("the options of a filter have reserved bits")
            if 3 in (qos, retain_handling):
                raise protocol_error("the QoS or the retain handling of a filter is 3")
            # No Local, or its messages would travel in a circle; and Retain As Published
            if self._is_bridge:
                options |= 4 * (not pattern.startswith(SHARE_PREFIX)) | 8
            packet.filters.append(
                Filter(
                    pattern,
                    qos,
                    bool(options & 4),
                    bool(options & 8),
                    retain_handling,
                    subscription_id,
                )
            )
            check_count(len(packet.filters), _FILTERS_MAX, "filters")
            if not len(packet.filters) % _STEP_FILTERS:
                yield UnfinishedPacket()
        if not packet.filters:
            raise protocol_error("a SUBSCRIBE has no filter")
        yield packet

    def _unsubscribe(self, body: Reader) -> Iterator[Unsubscribe | UnfinishedPacket]:
        packet = Unsubscribe(body.packet_id(), [])
        self._properties(body, frozenset())
        while body.has_more:
            packet.patterns.append(body.text())
            check_count(len(packet.patterns), _FILTERS_MAX, "filters")
            if not len(packet.patterns) % _STEP_FILTERS:
                yield UnfinishedPacket()
        if not packet.patterns:
            raise protocol_error("an UNSUBSCRIBE has no filter")
        yield packet


def encode(packet: Outgoing, version: int) -> bytes:
    """The bytes of a packet. For 3.1.1, they are without what only 5.0 has; a `Disconnect` has none at all."""
    is_v5 = version == V5
    if isinstance(packet, Ack) and not (
        is_v5 and (packet.reason or packet.properties is not NO_PROPERTIES)
    ):
        return (_ACK_BYTES[packet.kind] << 24 | 2 << 16 | packet.packet_id).to_bytes(4)
    if isinstance(packet, Publish):
        head = packet.topic.encode()
        head = len(head).to_bytes(2) + head
        if packet.qos:
            head += packet.packet_id.to_bytes(2)
        if is_v5:
            head += write_properties(packet.properties)
        first = (
            _PUBLISH
            | (packet.is_duplicate and packet.qos > 0) << 3
            | packet.qos << 1
            | packet.retain
        )
        return b"".join(
            (write_byte(first), write_varint(len(head) + len(packet.payload)), head, packet.payload)
        )
    if isinstance(packet, Disconnect) and not is_v5:
        return b""
    first, body = _parts_v5(packet) if is_v5 else _parts_v3(packet)
    return write_byte(first) + write_varint(len(body)) + body


def _parts_v3(packet: Outgoing) -> tuple[int, bytes]:
    """The first byte and the body of a packet."""
    match packet:
        case ConnAck():
            return _CONNACK, bytes(
                (packet.has_session, _RETURN_CODES.get(packet.reason, _SERVER_UNAVAILABLE))
            )
        case SubAck():
            return _SUBACK, write_u16(packet.packet_id) + bytes(packet.results).translate(
                _RESULTS_V3
            )
        case UnsubAck():
            return _UNSUBACK, write_u16(packet.packet_id)
    return _PINGRESP, b""


def _parts_v5(packet: Outgoing) -> tuple[int, bytes]:
    """Return the first byte and the body of a packet for MQTT 5.0."""
    match packet:
        case Ack():
            outcome = write_byte(packet.reason) + write_properties(packet.properties)
            return _ACK_BYTES[packet.kind], write_u16(packet.packet_id) + outcome
        case ConnAck():
            return _CONNACK, bytes((packet.has_session, packet.reason)) + write_properties(
                packet.properties
            )
        case SubAck():
            return _SUBACK, write_u16(packet.packet_id) + write_properties(
                packet.properties
            ) + bytes(packet.results)
        case UnsubAck():
            return _UNSUBACK, write_u16(packet.packet_id) + write_properties(NO_PROPERTIES) + bytes(
                packet.results
            )
        case Disconnect():
            return _DISCONNECT, write_byte(packet.reason) + write_properties(packet.properties)
    return _PINGRESP, b""
