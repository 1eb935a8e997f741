"""The data types inside MQTT packets: integers, texts, binary data, and properties.

`Reader` decodes them, and the `write_` functions encode them. Both take the properties of MQTT 5.0
from the table `_PROPERTIES` at the end.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

from broker_node.protocols.mqtt.wire.packets import NO_PROPERTIES, MqttError, Properties, Reason
from mq9.common.config.limits import MQTT_PACKET_ITEMS_MAX

VARINT_BYTES_MAX: Final = 4
_ONE_BYTE: Final = [bytes((value,)) for value in range(256)]


def malformed(text: str) -> MqttError:
    """Return the error for bytes that are no packet."""
    return MqttError(Reason.MALFORMED_PACKET, text)


def protocol_error(text: str) -> MqttError:
    """Return the error for a packet that the protocol does not permit."""
    return MqttError(Reason.PROTOCOL_ERROR, text)


def check_count(count: int, count_max: int, what: str) -> None:
    """Raise MqttError if a packet has too many items."""
    if count > count_max:
        raise MqttError(Reason.PACKET_TOO_LARGE, f"a packet may have {count_max} {what}")


class Reader:
    """Reads the fields of one packet from left to right. Each method raises MqttError."""

    __slots__ = ("_data", "_end", "_position")

    def __init__(self, data: bytes, start: int, end: int) -> None:
        self._data = data
        self._position = start
        self._end = end

    @property
    def has_more(self) -> bool:
        return self._position < self._end

    def take(self, size: int) -> bytes:
        start = self._position
        self._position = end = start + size
        if end > self._end:
            raise malformed("a field is longer than its packet")
        return self._data[start:end]

    def rest(self) -> bytes:
        return self.take(self._end - self._position)

    def byte(self) -> int:
        return self.take(1)[0]

    def u16(self) -> int:
        return int.from_bytes(self.take(2), "big")

    def u32(self) -> int:
        return int.from_bytes(self.take(4), "big")

    def varint(self) -> int:
        """Read a variable-length integer: seven bits in each byte, the lowest first."""
        value = 0
        for index in range(VARINT_BYTES_MAX):
            byte = self.byte()
            value |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                return value
        raise malformed("a length has more than four bytes")

    def binary(self) -> bytes:
        return self.take(int.from_bytes(self.take(2), "big"))

    def text(self) -> str:
        try:
            text = self.binary().decode()
        except UnicodeDecodeError:
            raise malformed("a text is not UTF-8") from None
        if "\0" in text:
            raise malformed("a text contains the character U+0000")
        return text

    def pair(self) -> tuple[str, str]:
        return self.text(), self.text()

    def packet_id(self) -> int:
        number = self.u16()
        if not number:
            raise protocol_error("the packet id is 0")
        return number

    def properties(self, permitted: frozenset[str]) -> Properties:
        """Read the properties of a packet.

        `permitted` names the fields of `Properties` that this packet can have, besides user
        properties.
        """
        size = self.varint()
        if not size:
            return NO_PROPERTIES
        section = Reader(self.take(size), 0, size)
        values: dict[str, Any] = {}
        user: list[tuple[str, str]] = []
        while section.has_more:
            number = section.varint()
            known = _PROPERTIES.get(number)
            if known is None or (known.name != "user" and known.name not in permitted):
                raise malformed(f"this packet cannot have the property {number}")
            value = known.kind.read(section)
            if known.name == "user":
                user.append(value)
                check_count(len(user), MQTT_PACKET_ITEMS_MAX, "user properties")
            elif known.name in values:
                raise protocol_error(f"the property {number} is repeated")
            elif known.valid is not None and value not in known.valid:
                raise protocol_error(f"the property {number} cannot be {value}")
            else:
                values[known.name] = (value,) if known.name in _REPEATED else value
        return Properties(**values, user=tuple(user))


def write_byte(value: int) -> bytes:
    """Encode an integer of one byte."""
    return _ONE_BYTE[value]


def write_u16(value: int) -> bytes:
    """Encode an integer of two bytes."""
    return value.to_bytes(2, "big")


def write_varint(value: int) -> bytes:
    """Encode a variable-length integer: see `Reader.varint`."""
    if value < 0x80:
        return _ONE_BYTE[value]
    return _ONE_BYTE[value & 0x7F | 0x80] + write_varint(value >> 7)


def write_binary(value: bytes) -> bytes:
    """Encode binary data of up to 65,535 bytes, preceded by its length."""
    return len(value).to_bytes(2, "big") + value


def write_text(value: str) -> bytes:
    """Encode a text of up to 65,535 bytes."""
    return write_binary(value.encode())


def write_properties(properties: Properties) -> bytes:
    """Encode the properties of a packet, preceded by their size."""
    if properties is NO_PROPERTIES:
        return b"\0"
    parts: list[bytes] = []
    for number, (name, kind, _) in _PROPERTIES.items():
        value = getattr(properties, name)
        if value and name == "user":
            parts.append(_write_all(number, value))
        elif value is not None:
            values = value if name in _REPEATED else (value,)
            for each in values:
                parts += (_ONE_BYTE[number], kind.write(each))
    section = b"".join(parts)
    return write_varint(len(section)) + section


@lru_cache(maxsize=1)
def _write_all(number: int, values: tuple[object, ...]) -> bytes:
    """Encode all values of a property that can repeat.

    All subscribers of a message get the same user properties, which can be a thousand.
    """
    return b"".join([_ONE_BYTE[number] + _PROPERTIES[number].kind.write(each) for each in values])


class _Kind(NamedTuple):
    read: Callable[[Reader], Any]
    write: Callable[[Any], bytes]


class _Property(NamedTuple):
    name: str  # of its field in `Properties`
    kind: _Kind
    valid: range | None = None


_BYTE: Final = _Kind(Reader.byte, write_byte)
_U16: Final = _Kind(Reader.u16, write_u16)
_U32: Final = _Kind(Reader.u32, lambda value: value.to_bytes(4, "big"))
_VARINT: Final = _Kind(Reader.varint, write_varint)
_BINARY: Final = _Kind(Reader.binary, write_binary)
_TEXT: Final = _Kind(Reader.text, write_text)
_PAIR: Final = _Kind(Reader.pair, lambda pair: write_text(pair[0]) + write_text(pair[1]))
_FLAG: Final = range(2)
_POSITIVE: Final = range(1, 1 << 32)
_REPEATED: Final = ("subscription_ids", "user")  # their fields are tuples

# By their identifier: section 2.2.2.2 of MQTT 5.0.
_PROPERTIES: Final = {
    0x01: _Property("payload_format", _BYTE, _FLAG),
    0x02: _Property("message_expiry_s", _U32),
    0x03: _Property("content_type", _TEXT),
    0x08: _Property("response_topic", _TEXT),
    0x09: _Property("correlation_data", _BINARY),
    0x0B: _Property("subscription_ids", _VARINT, _POSITIVE),
    0x11: _Property("session_expiry_s", _U32),
    0x12: _Property("assigned_client_id", _TEXT),
    0x13: _Property("server_keep_alive_s", _U16),
    0x15: _Property("authentication_method", _TEXT),
    0x16: _Property("authentication_data", _BINARY),
    0x17: _Property("request_problem_information", _BYTE, _FLAG),
    0x18: _Property("will_delay_s", _U32),
    0x19: _Property("request_response_information", _BYTE, _FLAG),
    0x1A: _Property("response_information", _TEXT),
    0x1C: _Property("server_reference", _TEXT),
    0x1F: _Property("reason_text", _TEXT),
    0x21: _Property("receive_maximum", _U16, _POSITIVE),
    0x22: _Property("topic_alias_maximum", _U16),
    0x23: _Property("topic_alias", _U16),
    0x24: _Property("maximum_qos", _BYTE, _FLAG),
    0x25: _Property("retain_available", _BYTE, _FLAG),
    0x26: _Property("user", _PAIR),
    0x27: _Property("maximum_packet_size", _U32, _POSITIVE),
    0x28: _Property("wildcards_available", _BYTE, _FLAG),
    0x29: _Property("subscription_ids_available", _BYTE, _FLAG),
    0x2A: _Property("shared_subscriptions_available", _BYTE, _FLAG),
}
