"""Reads and writes frames.

A frame has a type, a channel, a size, its payload and an end marker. A publication takes several:
the method basic.publish, a content header with the properties, and the parts of the body. Frames of
other channels can come between them.

pamqp defines the methods, and decodes all but those that each message needs. It would take 11
microseconds for the frames of one publication, which is more than the broker needs to store it.
"""

import struct
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from pamqp import base, commands, encode
from pamqp.constants import FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD

from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.wire.properties import LENGTH_BYTES, SHORT_BYTES_MAX
from mq9.common.config.limits import AMQP_FRAME_BYTES_MAX, AMQP_METHOD_BYTES_MAX

GREETING: Final = b"AMQP\x00\x00\x09\x01"
HEARTBEAT: Final = b"\x08\x00\x00\x00\x00\x00\x00\xce"
_START: Final = struct.Struct(">BHI")  # of a frame: its type, channel and size
_START_BYTES: Final = _START.size
_FRAMING_BYTES: Final = _START_BYTES + 1  # with the end marker
_INDEX_BYTES: Final = 4  # A method begins with its index: its class id and its method id.
_EXCHANGE_AT: Final = _INDEX_BYTES + 2  # in basic.publish, after a reserved field
MULTIPLE: Final = 1  # a bit of basic.ack
_MANDATORY: Final = 1  # this and the next one: bits of basic.publish
_IMMEDIATE: Final = 2
_CONTENT: Final = struct.Struct(">HxxQ")  # of a content header: its class, and the size of the body
_TAG: Final = struct.Struct(">QB")  # a delivery tag, and bits
_BASIC: Final = commands.Basic.frame_id
_PUBLISH: Final = commands.Basic.Publish.index.to_bytes(_INDEX_BYTES)
_ACK: Final = commands.Basic.Ack.index.to_bytes(_INDEX_BYTES)
_DELIVER: Final = commands.Basic.Deliver.index.to_bytes(_INDEX_BYTES)
_START_OK: Final = commands.Connection.StartOk.index.to_bytes(_INDEX_BYTES)


class PublishTarget(msgspec.Struct, frozen=True, gc=False):
    """The arguments of basic.publish."""

    exchange: str
    key: str
    is_mandatory: bool = False


class Content(msgspec.Struct, gc=False):
    """A publication. If its `size` exceeds the limit, it has no body."""

    channel: int
    target: PublishTarget
    properties: bytes = b""  # encoded, with their flags
    size: int = -1  # of the body; -1 until the content header has arrived
    body: bytes = b""


class Ack(msgspec.Struct, gc=False):
    """The method basic.ack."""

    channel: int
    tag: int
    bits: int


class Method(msgspec.Struct):
    """Any method other than basic.publish and basic.ack."""

    channel: int
    fields: base.Frame


# bytes: the greeting; None: a frame that completes nothing
Input = Content | Ack | Method | bytes | None


class Parser:
    """The input of one connection. It raises only AmqpError, which must close the connection.

    A channel is in `_open` from its basic.publish until the end of that body, and may send nothing
    else meanwhile. A body above the limit is skipped, so that only its channel needs to close.
    """

    def __init__(self, body_bytes_max: int) -> None:
        self.channel_max = 0  # until the login
        self._body_bytes_max = body_bytes_max
        self._data = b""  # the input from which `feed` is yielding frames
        self._position = 0  # of the next frame in `_data`
        self._more = bytearray()  # follows `_data`
        self._needed = len(GREETING)  # bytes for the next step
        self._is_greeted = False
        self._open: dict[int, Content] = {}  # this and the next two: by channel
        self._bodies: dict[int, bytearray] = {}
        self._skipped: dict[int, int] = {}  # the missing bytes of a body that is too large
        # Most publications repeat the latest basic.publish, which then needs no decoding.
        self._latest_publish = b""
        self._latest_target = PublishTarget("", "")

    @property
    def buffered(self) -> int:
        """The bytes in frames and publications that the caller has not got yet."""
        unread = len(self._data) - self._position + len(self._more)
        bodies = sum(map(len, self._bodies.values()))
        properties = sum(len(each.properties) for each in self._open.values())
        return unread + bodies + properties

    def feed(self, data: bytes) -> Iterator[Input]:
        """Yield one item for each complete frame. The caller takes all before the next call."""
        self._more += data
        if len(self._more) < self._needed:
            return
        self._data = data = bytes(self._more)
        self._more.clear()
        if not self._is_greeted:
            self._is_greeted = True
            self._position = len(GREETING)
            yield data[: len(GREETING)]
        self._needed = _FRAMING_BYTES
        start = self._position
        last = len(data) - _FRAMING_BYTES  # the last position at which an empty frame fits
        while start <= last:
            kind, channel, size = _START.unpack_from(data, start)
            if size > AMQP_FRAME_BYTES_MAX:
                raise AmqpError(
                    Code.FRAME_ERROR,
                    f"a frame has {size} bytes, and may have {AMQP_FRAME_BYTES_MAX}",
                )
            if start + size > last:
                self._needed += size
                break
            end = start + _START_BYTES + size
            if data[end] != FRAME_END:
                raise AmqpError(Code.FRAME_ERROR, "a frame has no end marker")
            item = self._read(kind, channel, data[start + _START_BYTES : end])
            self._position = start = end + 1
            yield item
        self._more += data[start:]
        self._data = b""
        self._position = 0

    def _read(self, kind: int, channel: int, payload: bytes) -> Input:
        """Read one frame, which must be of the type that its channel expects next."""
        content = self._open.get(channel)
        if content is None:
            if kind == FRAME_METHOD:
                return self._read_method(channel, payload)
            if kind == FRAME_HEARTBEAT and not channel:
                return None
        elif kind == FRAME_BODY and content.size >= 0:
            is_whole_body = len(payload) == content.size and channel not in self._bodies
            if not is_whole_body or content.size > self._body_bytes_max:
                return self._read_part(content, payload)
            content.body = payload
            return self._open.pop(channel)
        elif kind == FRAME_HEADER and content.size < 0 and len(payload) >= _CONTENT.size:
            class_id, content.size = _CONTENT.unpack_from(payload)
            content.properties = payload[_CONTENT.size :]
            if class_id == _BASIC:
                return None if content.size else self._open.pop(channel)
        if kind == FRAME_BODY and not payload:  # some clients send it for an empty message
            return None
        raise AmqpError(
            Code.UNEXPECTED_FRAME, f"channel {channel} does not expect this frame of type {kind}"
        )

    def _read_part(self, content: Content, part: bytes) -> Content | None:
        """Collect or skip a part of a body. Returns the publication after its last part."""
        channel = content.channel
        body = self._bodies.setdefault(channel, bytearray())
        if content.size > self._body_bytes_max:
            missing = self._skipped.get(channel, content.size) - len(part)
            self._skipped[channel] = missing
        else:
            body += part
            missing = content.size - len(body)
        if missing < 0:
            raise AmqpError(Code.FRAME_ERROR, "a body is larger than its header states")
        if missing:
            return None
        self._skipped.pop(channel, None)
        content.body = bytes(self._bodies.pop(channel))
        return self._open.pop(channel)

    def _read_method(self, channel: int, payload: bytes) -> Ack | Method | None:
        if channel > self.channel_max:
            raise AmqpError(Code.NOT_ALLOWED, f"the highest channel is {self.channel_max}")
        index = payload[:_INDEX_BYTES]
        try:
            if index == _PUBLISH and channel:
                if payload != self._latest_publish:
                    self._latest_target = _read_target(payload)
                    self._latest_publish = payload
                self._open[channel] = Content(channel, self._latest_target)
                return None
            if index == _ACK:
                return Ack(channel, *_TAG.unpack_from(payload, _INDEX_BYTES))
            # The time to decode a table grows faster than its size, so methods are limited. A token
            # may be longer, so only the table at the beginning of start-ok counts.
            size = len(payload)
            if index == _START_OK:
                size = int.from_bytes(payload[_INDEX_BYTES : _INDEX_BYTES + LENGTH_BYTES])
            if size > AMQP_METHOD_BYTES_MAX:
                raise AmqpError(
                    Code.FRAME_ERROR,
                    f"the arguments of a method may have {AMQP_METHOD_BYTES_MAX} bytes",
                )
            fields: base.Frame = object.__new__(commands.INDEX_MAPPING[int.from_bytes(index)])
            fields.unmarshal(payload[_INDEX_BYTES:])
        except ValueError, LookupError, ArithmeticError, OSError, RecursionError, struct.error:
            raise AmqpError(
                Code.SYNTAX_ERROR, f"the method {index.hex()} is unknown or malformed"
            ) from None
        return Method(channel, fields)


def _read_target(payload: bytes) -> PublishTarget:
    """Decode basic.publish. The exchange and the key each follow one byte with their length."""
    key_at = _EXCHANGE_AT + 1 + payload[_EXCHANGE_AT]
    bits_at = key_at + 1 + payload[key_at]
    bits = payload[bits_at]
    if bits & _IMMEDIATE:
        raise AmqpError(Code.NOT_IMPLEMENTED, "immediate=true")
    exchange = payload[_EXCHANGE_AT + 1 : key_at].decode()
    key = payload[key_at + 1 : bits_at].decode()
    return PublishTarget(exchange, key, bool(bits & _MANDATORY))


def _frame(kind: int, channel: int, payload: bytes) -> bytes:
    return b"%b%b\xce" % (_START.pack(kind, channel, len(payload)), payload)


def method_frame(channel: int, kind: type[base.Frame], *values: Any) -> bytes:
    """Encode a method frame.

    Consecutive bits are passed as one value. Unlike `marshal` of pamqp, this accepts all names that
    RabbitMQ accepts.
    """
    types = (kind.amqp_type(name).replace("bit", "octet") for name in kind.attributes())
    arguments = b"".join(map(encode.by_type, values, types))
    return _frame(FRAME_METHOD, channel, kind.index.to_bytes(_INDEX_BYTES) + arguments)


def close_frame(channel: int, failure: AmqpError, index: int) -> bytes:
    """Return the frame that closes a channel or, for channel 0, the connection.

    `index` identifies the method that has failed, or is 0.
    """
    full_text = f"{Code(failure.code).name} - {failure.text}"
    text = full_text.encode()[:SHORT_BYTES_MAX].decode(errors="ignore")
    kind = commands.Channel.Close if channel else commands.Connection.Close
    class_id, method_id = divmod(index, 1 << 16)
    return method_frame(channel, kind, failure.code, text, class_id, method_id)


def ack_frame(channel: int, tag: int, is_multiple: bool) -> bytes:
    """Encode the frame for basic.ack."""
    return _frame(FRAME_METHOD, channel, _ACK + _TAG.pack(tag, is_multiple))


def deliver_frame(
    channel: int, consumer: str, tag: int, is_repeated: bool, target: PublishTarget
) -> bytes:
    """Encode the frame for basic.deliver."""
    name = consumer.encode()
    exchange = target.exchange.encode()
    key = target.key.encode()
    fields = (
        _DELIVER,
        len(name),
        name,
        _TAG.pack(tag, is_repeated),
        len(exchange),
        exchange,
        len(key),
        key,
    )
    return _frame(FRAME_METHOD, channel, b"%b%c%b%b%c%b%c%b" % fields)


def content_frames(channel: int, properties: bytes, body: bytes, frame_bytes_max: int) -> bytes:
    """Return the header frame and the body frames that follow a method with a message."""
    header = _frame(FRAME_HEADER, channel, _CONTENT.pack(_BASIC, len(body)) + properties)
    step = frame_bytes_max - _FRAMING_BYTES
    if 0 < len(body) <= step:
        return header + _frame(FRAME_BODY, channel, body)
    starts = range(0, len(body), step)
    parts = [_frame(FRAME_BODY, channel, body[start : start + step]) for start in starts]
    return header + b"".join(parts)
