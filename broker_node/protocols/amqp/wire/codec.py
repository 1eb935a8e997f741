"""Reads and writes frames. pamqp defines the methods, and decodes all but those that each message needs.

It takes 11 microseconds for the frames of one publication, which is more than the broker needs to store it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from pamqp import base, commands, encode
from pamqp.constants import FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD

from broker_node.protocols.amqp.errors import AmqpError, Code
from mq9.limits import AMQP_FRAME_BYTES_MAX, AMQP_METHOD_BYTES_MAX

GREETING: Final = b"AMQP\x00\x00\x09\x01"
HEARTBEAT: Final = b"\x08\x00\x00\x00\x00\x00\x00\xce"
_FRAMING_BYTES: Final = 8
_START: Final = struct.Struct(">BHI")  # of a frame: its type, channel and size
_CONTENT: Final = struct.Struct(">HxxQ")  # of a content header: its class, and the size of the body
_TAG: Final = struct.Struct(">QB")  # a delivery tag, and bits
_BASIC: Final = commands.Basic.frame_id
_PUBLISH: Final = commands.Basic.Publish.index.to_bytes(4)
_ACK: Final = commands.Basic.Ack.index.to_bytes(4)
_DELIVER: Final = commands.Basic.Deliver.index.to_bytes(4)
_START_OK: Final = commands.Connection.StartOk.index.to_bytes(4)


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
    size: int = -1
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
    """The input of one connection. It raises only AmqpError, after which the connection must close."""

    def __init__(self, body_bytes_max: int) -> None:
        self.channel_max = 0  # until the login
        self._body_bytes_max = body_bytes_max
        self._data, self._position = b"", 0
        self._more = bytearray()  # follows `_data`
        self._needed = len(GREETING)  # bytes for the next step
        self._is_greeted = False
        self._open: dict[int, Content] = {}  # this and the next two: by channel
        self._bodies: dict[int, bytearray] = {}
        self._skipped: dict[int, int] = {}  # the missing bytes of a body that is too large
        self._latest = (b"", PublishTarget("", ""))  # most publications repeat their method

    @property
    def buffered(self) -> int:
        contents = sum(map(len, self._bodies.values())) + sum(
            len(each.properties) for each in self._open.values()
        )
        return len(self._data) - self._position + len(self._more) + contents

    def feed(self, data: bytes) -> Iterator[Input]:
        """One item for each complete frame. The caller takes all of them before the next call."""
        self._more += data
        if len(self._more) < self._needed:
            return
        self._data = data = bytes(self._more)
        self._more.clear()
        if not self._is_greeted:
            self._is_greeted, self._position = True, len(GREETING)
            yield data[: len(GREETING)]
        start, last, self._needed = self._position, len(data) - _FRAMING_BYTES, _FRAMING_BYTES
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
            end = start + size + 7
            if data[end] != FRAME_END:
                raise AmqpError(Code.FRAME_ERROR, "a frame has no end marker")
            item = self._read(kind, channel, data[start + 7 : end])
            self._position = start = end + 1
            yield item
        self._more += data[start:]
        self._data, self._position = b"", 0

    def _read(self, kind: int, channel: int, payload: bytes) -> Input:
        content = self._open.get(channel)
        if content is None:
            if kind == FRAME_METHOD:
                return self._read_method(channel, payload)
            if kind == FRAME_HEARTBEAT and not channel:
                return None
        elif kind == FRAME_BODY and content.size >= 0:
            if not len(payload) == content.size <= self._body_bytes_max or channel in self._bodies:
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
        channel = content.channel
        body = self._bodies.setdefault(channel, bytearray())
        if content.size > self._body_bytes_max:
            missing = self._skipped[channel] = self._skipped.get(channel, content.size) - len(part)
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
        index = payload[:4]
        try:
            if index == _PUBLISH and channel:
                if payload != self._latest[0]:
                    self._latest = payload, _read_target(payload)
                self._open[channel] = Content(channel, self._latest[1])
                return None
            if index == _ACK:
                return Ack(channel, *_TAG.unpack_from(payload, 4))
            # Only a token may be long. The time to decode a table grows faster than its size.
            if (
                int.from_bytes(payload[4:8]) if index == _START_OK else len(payload)
            ) > AMQP_METHOD_BYTES_MAX:
                raise AmqpError(
                    Code.FRAME_ERROR,
                    f"the arguments of a method may have {AMQP_METHOD_BYTES_MAX} bytes",
                )
            fields: base.Frame = object.__new__(commands.INDEX_MAPPING[int.from_bytes(index)])
            fields.unmarshal(payload[4:])
        except (ValueError, LookupError, ArithmeticError, OSError, RecursionError, struct.error):
            raise AmqpError(
                Code.SYNTAX_ERROR, f"the method {index.hex()} is unknown or malformed"
            ) from None
        return Method(channel, fields)


def _read_target(payload: bytes) -> PublishTarget:
    middle = 7 + payload[6]
    end = middle + 1 + payload[middle]
    if payload[end] & 2:
        raise AmqpError(Code.NOT_IMPLEMENTED, "immediate=true")
    return PublishTarget(
        payload[7:middle].decode(), payload[middle + 1 : end].decode(), bool(payload[end] & 1)
    )


def _frame(kind: int, channel: int, payload: bytes) -> bytes:
    return b"%b%b\xce" % (_START.pack(kind, channel, len(payload)), payload)


def method_frame(channel: int, kind: type[base.Frame], *values: Any) -> bytes:
    """Encode a method frame.

    Consecutive bits are passed as one value. Unlike `marshal` of pamqp, this accepts all names that
    RabbitMQ accepts.
    """
    types = (kind.amqp_type(name).replace("bit", "octet") for name in kind.attributes())
    return _frame(
        FRAME_METHOD, channel, kind.index.to_bytes(4) + b"".join(map(encode.by_type, values, types))
    )


def close_frame(channel: int, failure: AmqpError, index: int) -> bytes:
    """Return the frame that closes a channel or, for channel 0, the connection.

    `index` identifies the method that has failed, or is 0.
    """
    text = f"{Code(failure.code).name} - {failure.text}".encode()[:255].decode(errors="ignore")
    kind = commands.Channel.Close if channel else commands.Connection.Close
    return method_frame(channel, kind, failure.code, text, *divmod(index, 1 << 16))


def ack_frame(channel: int, tag: int, is_multiple: bool) -> bytes:
    """Encode the frame for basic.ack."""
    return _frame(FRAME_METHOD, channel, _ACK + _TAG.pack(tag, is_multiple))


def deliver_frame(
    channel: int, consumer: str, tag: int, is_repeated: bool, target: PublishTarget
) -> bytes:
    """Encode the frame for basic.deliver."""
    name, exchange, key = consumer.encode(), target.exchange.encode(), target.key.encode()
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
    header, step = (
        _frame(FRAME_HEADER, channel, _CONTENT.pack(_BASIC, len(body)) + properties),
        frame_bytes_max - _FRAMING_BYTES,
    )
    if 0 < len(body) <= step:
        return header + _frame(FRAME_BODY, channel, body)
    return header + b"".join(
        [
            _frame(FRAME_BODY, channel, body[start : start + step])
            for start in range(0, len(body), step)
        ]
    )
