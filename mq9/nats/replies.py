"""The protocol from the side of a client, without IO.

Functions write its frames, and a parser reads those of the server.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from mq9.nats.encoder import PING, PONG
from mq9.nats.frames import PARSER_ERROR, Ping, Pong, ProtocolError

LINE_BYTES_MAX: Final = 1024 * 1024  # an INFO contains the addresses of all servers of a cluster
# the name under which `read_headers` returns the number in the first line of a header block
STATUS: Final = "Status"

__all__ = [
    "PING",
    "PONG",
    "Delivery",
    "Info",
    "ReplyParser",
    "ServerError",
    "header_block",
    "read_headers",
]


class Delivery(msgspec.Struct, frozen=True, gc=False):
    """MSG or HMSG. `reply` and `header` may be empty; `header` is the complete block."""

    subject: bytes
    sid: bytes
    reply: bytes
    header: bytes
    payload: bytes


class Info(msgspec.Struct, frozen=True):
    """The INFO frame of a server."""

    fields: dict[str, Any]


class ServerError(msgspec.Struct, frozen=True, gc=False):
    """-ERR. The server may close the connection afterwards."""

    text: str


ServerFrame = Delivery | Info | ServerError | Ping | Pong


def connect(options: Mapping[str, object]) -> bytes:
    """Encode a CONNECT frame."""
    return b"CONNECT %b\r\n" % msgspec.json.encode(options)


def publish(subject: bytes, reply: bytes, header: bytes, payload: bytes) -> bytes:
    """Encode a PUB frame, or an HPUB frame if there is a header block. `reply` may be empty."""
    reply = reply and reply + b" "
    if header:
        return b"HPUB %b %b%d %d\r\n%b%b\r\n" % (
            subject,
            reply,
            len(header),
            len(header) + len(payload),
            header,
            payload,
        )
    return b"PUB %b %b%d\r\n%b\r\n" % (subject, reply, len(payload), payload)


def subscribe(subject: bytes, queue: bytes, sid: bytes) -> bytes:
    """Encode a SUB frame. `queue` may be empty."""
    return b"SUB %b %b%b\r\n" % (subject, queue and queue + b" ", sid)


def unsubscribe(sid: bytes) -> bytes:
    """Encode an UNSUB frame."""
    return b"UNSUB %b\r\n" % sid


def header_block(headers: Mapping[str, str]) -> bytes:
    """The headers as a block; empty without headers.

    The names and values must not contain line breaks.
    """
    if not headers:
        return b""
    lines = ""  # For the usual one or two headers, a loop takes less time than `join`.
    for name, value in headers.items():
        lines += f"{name.strip()}: {value.strip()}\r\n"
    return f"NATS/1.0\r\n{lines}\r\n".encode()


def read_headers(block: bytes) -> dict[str, str]:
    """The headers of a block, and the number of its first line as `Status`.

    Of several headers with one name, the last one.
    """
    first, *lines = block.decode("utf-8", "replace").split("\r\n")
    headers = {}
    status = first.removeprefix("NATS/1.0").split()
    if status:
        headers[STATUS] = status[0]
    for line in lines:
        name, separator, value = line.partition(":")
        if separator:
            headers[name.strip()] = value.strip()
    return headers


class ReplyParser:
    """The bytes of a server -> its frames. After a ProtocolError, the connection is useless."""

    __slots__ = ("_chunks", "_missing")

    def __init__(self) -> None:
        self._chunks: list[bytes] = []  # the beginning of an incomplete frame
        self._missing = 0  # how many bytes this frame still needs at least

    def feed(self, data: bytes) -> Iterator[ServerFrame]:
        """The frames that `data` completes. The caller must exhaust the iterator."""
        if self._chunks:
            self._chunks.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = b"".join(self._chunks)
            self._chunks.clear()
        position, end = 0, len(data)
        while position < end:
            stop = data.find(b"\n", position)
            if stop < 0:
                if end - position > LINE_BYTES_MAX:
                    raise ProtocolError(PARSER_ERROR)
                self._keep(data, position, 1)
                return
            line = data[position:stop]
            if line.startswith((b"MSG ", b"HMSG ")):
                start = stop + 1
                words, header_size, size = _sizes(line)
                position = start + size + 2
                if position > end:
                    self._keep(data, stop - len(line), position - end)
                    return
                reply = words[3] if len(words) > 3 else b""
                middle = start + header_size
                yield Delivery(
                    words[1], words[2], reply, data[start:middle], data[middle : start + size]
                )
            else:
                position = stop + 1
                frame = _read_line(line.rstrip(b"\r"))
                if frame is not None:
                    yield frame

    def _keep(self, data: bytes, position: int, missing: int) -> None:
        self._chunks.append(data[position:] if position else data)
        self._missing = missing


def _sizes(line: bytes) -> tuple[list[bytes], int, int]:
    """Split a MSG or HMSG line.

    Returns its words without the sizes, the size of the header block, and that of block and
    payload.
    """
    words = line.split()
    try:
        size = int(words.pop())
        header_size = int(words.pop()) if line[0] == ord("H") else 0
    except IndexError, ValueError:
        raise ProtocolError(PARSER_ERROR) from None
    if len(words) not in {3, 4} or not 0 <= header_size <= size:
        raise ProtocolError(PARSER_ERROR)
    return words, header_size, size


def _read_line(line: bytes) -> ServerFrame | None:
    """A frame without a payload; None for +OK."""
    verb, _, rest = line.partition(b" ")
    match verb.upper():
        case b"PING":
            return Ping()
        case b"PONG":
            return Pong()
        case b"+OK":
            return None
        case b"-ERR":
            return ServerError(rest.decode("utf-8", "replace").strip().strip("'"))
        case b"INFO":
            try:
                return Info(msgspec.json.decode(rest, type=dict[str, Any]))
            except msgspec.DecodeError:
                raise ProtocolError(PARSER_ERROR) from None
    raise ProtocolError(PARSER_ERROR)
