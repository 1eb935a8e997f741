"""Reads the packets of clients, and writes those of the broker, for MQTT 3.1.1 and 5.0.

A packet is one byte with its type and flags, the length of its body in one to four bytes, and the
body. fields.py has the data types of the body.

This module does no IO. The parser returns the same packets however the stream is cut, and raises
only MqttError. It checks the form of a packet, not its topics: topics.py does this.
"""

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
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import MQTT_CONNECT_BYTES_MAX, MQTT_FILTERS_MAX

# The first byte of each packet: its type, and the flags that it must have. Only PUBLISH has flags
# with a meaning.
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
_TYPE_BITS: Final = 0xF0

# The flags of a PUBLISH. Bits 1 and 2 are its QoS.
_RETAIN: Final = 0x01
_DUPLICATE: Final = 0x08
_LAST_USUAL_PUBLISH: Final = _PUBLISH | 2 << 1 | _RETAIN  # QoS 2 is the highest; DUP is not set

# The flags of a CONNECT. Bits 3 and 4 are the QoS of its will.
_CONNECT_RESERVED: Final = 0x01
_CLEAN_START: Final = 0x02
_HAS_WILL: Final = 0x04
_WILL_RETAIN: Final = 0x20
_HAS_PASSWORD: Final = 0x40
_HAS_USER: Final = 0x80

# The options of a filter. Bits 0 and 1 are its QoS, and bits 4 and 5 its retain handling.
_NO_LOCAL: Final = 0x04
_RETAIN_AS_PUBLISHED: Final = 0x08
_RESERVED_OPTIONS_V5: Final = 0xC0
_RESERVED_OPTIONS_V3: Final = 0xFC

_BRIDGE: Final = 0x80 | V3  # the protocol level of a bridge of mosquitto
# A packet may have more filters than a client, which also repeats those that were refused.
_FILTERS_MAX: Final = 2 * MQTT_FILTERS_MAX
_STEP_FILTERS: Final = internal_bound("mqtt.codec.step_filters", 512)  # that are read together
_WRONG_PORT_HINTS: Final = {  # hints for clients of other protocols, by their first byte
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
# A SUBACK of 3.1.1 has one code for all failures. This table translates the results.
_RESULTS_V3: Final = bytes(min(each, Reason.UNSPECIFIED_ERROR) for each in range(256))


class Parser:
    """The input of one connection. After an error, it must not be used again.

    The unread input is `_data` from `_position` on, and then `_later`. The two are joined only when
    `_later` has the `_missing` bytes, so a large packet is not copied for each of its chunks.
    """

    __slots__ = (
        "_bytes_max",
        "_data",
        "_is_bridge",
        "_last_topic",
        "_later",
        "_missing",
        "_position",
        "_steps",
        "version",
    )

    def __init__(self, bytes_max: int) -> None:
        """Create the parser. `bytes_max` is the size of the largest packet after the CONNECT."""
        self.version = 0  # until the CONNECT names it
        self._bytes_max = bytes_max
        self._data = b""
        self._position = 0  # of the next packet in `_data`
        self._later = bytearray()
        self._missing = 0  # the bytes that the next packet lacks in `_data`
        # A generator that reads the rest of a packet with many filters.
        self._steps: Iterator[Incoming | UnfinishedPacket] | None = None
        self._is_bridge = False
        self._last_topic = "", b"\0\0"  # of the last PUBLISH, and its field

    @property
    def buffered(self) -> int:
        """The number of bytes for which no packet was returned yet."""
        return len(self._data) - self._position + len(self._later)

    def feed(self, data: bytes) -> None:
        """Add input."""
        if self._data or self._later:
            self._later += data
        else:
            self._data = data

    def next_packet(self) -> Incoming | UnfinishedPacket | None:
        """Return the next packet, or None if it is not complete. Raises MqttError."""
        if self._steps is not None:
            return self._step(self._steps)
        if self.version and (usual := self._read_usual()) is not None:
            return usual
        while len(self._later) >= self._missing:
            data = self._data
            first = self._position
            start, end = self._find_body()
            if end <= len(data):
                self._missing = 0
                if end < len(data):
                    self._position = end
                else:
                    self._data = b""
                    self._position = 0
                return self._read(data[first], Reader(data, start, end))
            self._missing = end - len(data)
            self._data = data[first:]
            self._position = 0
            if len(self._later) >= self._missing:
                self._data += self._later
                self._later = bytearray()
                self._missing = 0
            elif not self._data:
                self._missing = 0  # `feed` replaces `_data`
                break
        return None

    def _read_usual(self) -> Ack | Publish | None:
        """Read the next packet on the fast path, or return None and change nothing.

        The fast path takes a confirmation without a reason, and a short PUBLISH with the last topic
        and no properties. It leaves the last packet of `_data` to `next_packet`, which frees it.
        """
        data = self._data
        at = self._position
        if at + 4 >= len(data):
            return None
        first, second, third, fourth = data[at : at + 4]
        if second == 2 and first in _ACKS and (third or fourth):  # The body is a packet id, not 0.
            self._position = at + 4
            return Ack(_ACKS[first], third << 8 | fourth)

        if not _PUBLISH <= first <= _LAST_USUAL_PUBLISH or third >= 0x80:
            return None
        # The length has one or two bytes: see `Reader.varint`.
        if second < 0x80:
            start = at + 2
            end = start + second
        else:
            start = at + 3
            end = start + (second & 0x7F) + (third << 7)
        if end >= len(data) or end - at > self._bytes_max:
            return None

        topic, topic_field = self._last_topic
        qos = first >> 1 & 3
        is_v5 = self.version == V5
        id_at = start + len(topic_field)
        properties_at = id_at + 2 if qos else id_at
        payload_at = properties_at + is_v5  # In 5.0, empty properties need one byte.
        if payload_at > end or data[start:id_at] != topic_field:
            return None
        if is_v5 and data[properties_at]:  # This byte is the size of the properties.
            return None
        packet_id = data[id_at] << 8 | data[id_at + 1] if qos else 0
        if qos and not packet_id:
            return None
        self._position = end
        retain = first & _RETAIN != 0
        return Publish(topic, data[payload_at:end], qos, retain, False, packet_id)

    def _find_body(self) -> tuple[int, int]:
        """Return where the body of the next packet starts and ends in `_data`.

        If its length is incomplete, both lie one byte beyond `_data`, which asks for more input.
        """
        data = self._data
        first = self._position
        if not self.version and first < len(data) and data[first] != _CONNECT:
            raise protocol_error(
                f"the first packet is no CONNECT of MQTT{_WRONG_PORT_HINTS.get(data[first], '')}"
            )
        size = 0
        for index, byte in enumerate(data[first + 1 : first + 1 + VARINT_BYTES_MAX]):
            size |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                fixed_header_size = index + 2  # the first byte, and those of the length
                whole = fixed_header_size + size
                bytes_max = self._bytes_max if self.version else MQTT_CONNECT_BYTES_MAX
                if whole > bytes_max:
                    raise MqttError(
                        Reason.PACKET_TOO_LARGE,
                        f"a packet has {whole} bytes, and may have {bytes_max}",
                    )
                return first + fixed_header_size, first + whole
        if len(data) > first + VARINT_BYTES_MAX:
            raise malformed("a length has more than four bytes")
        return len(data) + 1, len(data) + 1

    def _step(self, steps: Iterator[Incoming | UnfinishedPacket]) -> Incoming | UnfinishedPacket:
        packet = next(steps)
        self._steps = steps if isinstance(packet, UnfinishedPacket) else None
        return packet

    def _read(self, first: int, body: Reader) -> Incoming | UnfinishedPacket:
        if first & _TYPE_BITS == _PUBLISH:
            return self._publish(first, body)
        if first == _SUBSCRIBE:
            return self._step(self._subscribe(body))
        if first == _UNSUBSCRIBE:
            return self._step(self._unsubscribe(body))
        packet = self._read_other(first, body)
        if body.has_more:
            raise malformed("a packet is longer than its fields")
        return packet

    def _read_other(self, first: int, body: Reader) -> Incoming:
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
        """Read the reason and the properties at the end of a packet. Both are optional."""
        reason = body.byte() if self.version == V5 and body.has_more else Reason.SUCCESS
        properties = self._properties(body, permitted) if body.has_more else NO_PROPERTIES
        return reason, properties

    def _publish(self, first: int, body: Reader) -> Publish:
        qos = first >> 1 & 3
        is_duplicate = bool(first & _DUPLICATE)
        if qos == 3 or (is_duplicate and not qos):
            raise malformed("a PUBLISH has QoS 3, or the flag DUP with QoS 0")
        topic = body.text()
        self._last_topic = topic, write_text(topic)
        packet_id = body.packet_id() if qos else 0
        properties = self._properties(body, _OF_PUBLISH)
        return Publish(
            topic=topic,
            payload=body.rest(),
            qos=qos,
            retain=bool(first & _RETAIN),
            is_duplicate=is_duplicate,
            packet_id=packet_id,
            properties=properties,
        )

    def _read_version(self, body: Reader) -> None:
        """Set `version` from the start of a CONNECT."""
        if self.version:
            raise protocol_error("a second CONNECT")
        name = body.binary()
        level = body.byte()
        if name not in (b"MQTT", b"MQIsdp"):  # the second one is 3.1
            raise malformed("the name of the protocol is not MQTT")
        if level == _BRIDGE:
            self._is_bridge = True
            level = V3
        if name != b"MQTT" or level not in (V3, V5):
            self.version = V3  # clients of all versions understand this refusal
            raise MqttError(
                Reason.UNSUPPORTED_PROTOCOL_VERSION, "the broker supports MQTT 3.1.1 and 5.0"
            )
        self.version = level

    def _connect(self, body: Reader) -> Connect:
        self._read_version(body)
        flags = body.byte()
        keep_alive_s = body.u16()
        has_user = flags & _HAS_USER
        has_password = flags & _HAS_PASSWORD
        has_will = flags & _HAS_WILL
        will_qos = flags >> 3 & 3
        will_retain = bool(flags & _WILL_RETAIN)
        lacks_will = (will_qos or will_retain) and not has_will
        lacks_user = self.version == V3 and has_password and not has_user
        if flags & _CONNECT_RESERVED or will_qos == 3 or lacks_will or lacks_user:
            raise malformed("the flags of the CONNECT contradict each other")

        properties = self._properties(body, _OF_CONNECT)
        client_id = body.text()
        is_clean = bool(flags & _CLEAN_START)
        packet = Connect(self.version, client_id, is_clean, keep_alive_s, properties=properties)
        if has_will:
            will_properties = self._properties(body, _OF_WILL)
            topic = body.text()
            payload = body.binary()
            packet.will = Publish(topic, payload, will_qos, will_retain, properties=will_properties)
        packet.user = body.text() if has_user else None
        packet.password = body.binary() if has_password else None
        return packet

    def _subscribe(self, body: Reader) -> Iterator[Subscribe | UnfinishedPacket]:
        packet = Subscribe(body.packet_id(), [])
        (subscription_id,) = self._properties(body, _OF_SUBSCRIBE).subscription_ids or (0,)
        while body.has_more:
            pattern = body.text()
            options = body.byte()
            qos = options & 3
            retain_handling = options >> 4 & 3
            if options & (_RESERVED_OPTIONS_V5 if self.version == V5 else _RESERVED_OPTIONS_V3):
                raise malformed("the options of a filter have reserved bits")
            if 3 in (qos, retain_handling):
                raise protocol_error("the QoS or the retain handling of a filter is 3")
            no_local = bool(options & _NO_LOCAL)
            as_published = bool(options & _RETAIN_AS_PUBLISHED)
            if self._is_bridge:  # Without No Local, its messages would travel in a circle.
                no_local = not pattern.startswith(SHARE_PREFIX)
                as_published = True
            wanted = Filter(pattern, qos, no_local, as_published, retain_handling, subscription_id)
            packet.filters.append(wanted)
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
    """Return the bytes of a packet.

    For 3.1.1, they lack what only 5.0 has, and a `Disconnect` has no bytes at all.
    """
    is_v5 = version == V5
    if isinstance(packet, Ack):
        has_outcome = is_v5 and (packet.reason or packet.properties is not NO_PROPERTIES)
        if not has_outcome:  # the first byte, the length 2, and the packet id
            return (_ACK_BYTES[packet.kind] << 24 | 2 << 16 | packet.packet_id).to_bytes(4)
    if isinstance(packet, Publish):
        topic = packet.topic.encode()
        variable_header = len(topic).to_bytes(2) + topic
        if packet.qos:
            variable_header += packet.packet_id.to_bytes(2)
        if is_v5:
            variable_header += write_properties(packet.properties)
        first = _PUBLISH | packet.qos << 1 | packet.retain
        if packet.is_duplicate and packet.qos:
            first |= _DUPLICATE
        length = write_varint(len(variable_header) + len(packet.payload))
        return b"".join((write_byte(first), length, variable_header, packet.payload))
    if isinstance(packet, Disconnect) and not is_v5:
        return b""
    first, body = _parts_v5(packet) if is_v5 else _parts_v3(packet)
    return write_byte(first) + write_varint(len(body)) + body


def _parts_v3(packet: Outgoing) -> tuple[int, bytes]:
    """Return the first byte and the body of a packet for MQTT 3.1.1."""
    match packet:
        case ConnAck():
            return_code = _RETURN_CODES.get(packet.reason, _SERVER_UNAVAILABLE)
            return _CONNACK, bytes((packet.has_session, return_code))
        case SubAck():
            results = bytes(packet.results).translate(_RESULTS_V3)
            return _SUBACK, write_u16(packet.packet_id) + results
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
            properties = write_properties(packet.properties)
            return _CONNACK, bytes((packet.has_session, packet.reason)) + properties
        case SubAck():
            properties = write_properties(packet.properties)
            return _SUBACK, write_u16(packet.packet_id) + properties + bytes(packet.results)
        case UnsubAck():
            properties = write_properties(NO_PROPERTIES)
            return _UNSUBACK, write_u16(packet.packet_id) + properties + bytes(packet.results)
        case Disconnect():
            return _DISCONNECT, write_byte(packet.reason) + write_properties(packet.properties)
    return _PINGRESP, b""
