"""Turns the bytes of one client connection into frames, in one pass.

**Fast path.** Almost every frame of a busy connection is a PUB or HPUB that a client library wrote
(upper case, single spaces, CRLF) and that is complete in the current chunk. `read_publications`
(base/loops.py) reads many of them in one call.

**Slow path.** This file parses everything else: other verbs, unusual spacing, and frames that
continue in the next chunk. It accepts the same input as nats-server: verbs in any case, several
spaces or tabs, and lines that end in CRLF or LF.

CRLF must follow a payload. If it does not, the size in the control line was wrong, and the parser
raises ProtocolError.

**Incomplete frames.** The parser keeps at most one control line (up to the control line limit) or
one payload (up to the maximum payload). It allocates memory for a payload only when the bytes
arrive. It never scans the same bytes twice, so input that arrives byte by byte takes linear time.

The first frame must be CONNECT. Before it, the parser buffers at most one control line. This line
has a higher limit than the others, because it may contain an access token.
"""

import re
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Final

from broker_node.base.loops import read_mixed, read_publications
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import CONNECT_BYTES_MAX, CONTROL_LINE_BYTES_MAX, HEADERS_BYTES_MAX
from mq9.nats.frames import (
    CONNECT_FIRST,
    CONTROL_LINE_TOO_LONG,
    INVALID_HEADER,
    PARSER_ERROR,
    PAYLOAD_TOO_LARGE,
    UNKNOWN_OPERATION,
    Connect,
    Frame,
    Ping,
    Pong,
    ProtocolError,
    Publish,
    Subscribe,
    Unsubscribe,
)

_WORDS: Final = re.compile(rb"[^ \t]+").findall  # bytes.split() would also split at CR, VT and FF
# The broker writes subjects into log lines and into the control lines of other clients, so it must
# reject control characters.
_CONTROL: Final = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]").search
_CONNECT: Final = re.compile(rb"(?i)CONNECT(?:[ \t]+(.*))?\Z", re.DOTALL).match
_HEADER_START: Final = b"NATS/1.0"
_HEADER_END: Final = b"\r\n\r\n"
_SIZE_DIGITS_MAX: Final = 9  # far above the hard limit of payloads, and int() is still fast
_VERBS: Final = frozenset((b"PUB", b"HPUB", b"SUB", b"UNSUB"))
WRONG_PORT: Final = (
    "this port is for NATS clients: start the broker with --amqp-port, and connect AMQP clients "
    "there"
)
BURST_MAX: Final = internal_bound("clients.parser.burst", 256, least=2)  # publications in one list
_PING: Final = Ping()
_PONG: Final = Pong()


@dataclass(slots=True)
class _PublishLine:
    """The control line of a PUB or HPUB whose payload is not complete yet."""

    subject: bytes
    reply: bytes
    header_size: int
    size: int  # header and payload together


def _never(_subject: bytes) -> bool:
    return False


class Parser:
    """The parser of one connection. Do not use it again after a ProtocolError."""

    __slots__ = ("_body", "_connected", "_line", "_publish_line", "max_payload")

    def __init__(self, max_payload: int) -> None:
        """`max_payload` limits header and payload together, in bytes."""
        self.max_payload = max_payload
        self._connected = False
        self._line = bytearray()  # the first part of an incomplete control line
        self._publish_line: _PublishLine | None = None
        # The first part of the payload that belongs to _publish_line.
        self._body: bytearray | None = None

    @property
    def buffered(self) -> int:
        """The number of buffered bytes of an incomplete frame."""
        return len(self._line) + (len(self._body) if self._body is not None else 0)

    @property
    def is_between_frames(self) -> bool:
        return self._publish_line is None and not self._line

    def skip_connect(self) -> None:
        """Expect no CONNECT, because the parser of another worker has read it."""
        self._connected = True

    def feed(
        self,
        data: bytes,
        is_burst: Callable[[bytes], bool] = _never,
        split: Callable[[list[Publish]], Iterator[Publish | list[Publish]]] | None = None,
    ) -> Iterator[Frame | list[Publish]]:
        """Yield the frames that `data` completes, in order.

        Raises ProtocolError after the last valid frame.

        Consecutive publications come as one list, a burst, if `is_burst` accepts the subject of the
        first one. They have the same subject, or are all SENDs, and none has a large header. If
        `split` is given, it decides instead about consecutive publications outside `$mq9.`,
        whatever their subjects are.

        The caller must exhaust the iterator before the next `feed`. The iterator parses frames only
        on demand, so a caller that must pause can continue later.
        """
        position = 0
        end = len(data)
        if self._publish_line is not None or self._line or not self._connected:
            position = yield from self._resume(data)
        read = read_publications if split is None else read_mixed
        while position < end:
            messages, position = read(
                data, position, HEADERS_BYTES_MAX, self.max_payload, BURST_MAX
            )
            if not messages:  # The next frame needs the slow path.
                position = yield from self._parse_line(data, position)
            elif split is not None and not messages[0].subject.startswith(b"$mq9."):
                yield from split(messages)
            elif len(messages) > 1 and is_burst(messages[0].subject):
                yield messages
            else:
                yield from messages

    def _resume(self, data: bytes) -> Generator[Frame, None, int]:
        """Complete the frame of the previous chunk, or parse the CONNECT.

        Returns the position after it.
        """
        position = 0
        # The greeting of AMQP has no line end, so the parser would wait for one in vain.
        if not self._connected and (self._line[:4] + data[:4]).startswith(b"AMQP"):
            raise ProtocolError(WRONG_PORT)
        if not self._connected or self._line:
            position = yield from self._parse_line(data, 0)
        if self._publish_line is not None:
            position = yield from self._complete_payload(data, position)
        return position

    def _parse_line(self, data: bytes, position: int) -> Generator[Frame, None, int]:
        """Parse one control line of any kind and its payload. Returns the position after them.

        `_line` contains the first part of the line, if it began in an earlier chunk.
        """
        kept = len(self._line)
        size_max = CONTROL_LINE_BYTES_MAX if self._connected else CONNECT_BYTES_MAX
        bytes_left = size_max + 2 - kept  # for the rest of the line, including its CRLF
        stop = data.find(b"\n", position, position + bytes_left)
        if stop < 0:
            if len(data) - position >= bytes_left:
                raise ProtocolError(CONTROL_LINE_TOO_LONG)
            self._line += data[position:]
            return len(data)
        line = data[position:stop]
        if kept:
            line = bytes(self._line) + line
            self._line.clear()
        line = line.removesuffix(b"\r")
        if len(line) > size_max:
            raise ProtocolError(CONTROL_LINE_TOO_LONG)

        if not self._connected:
            yield _connect_frame(line)
            self._connected = True
            return stop + 1
        frame = _read_line(line)
        if not isinstance(frame, _PublishLine):
            yield frame
            return stop + 1
        if frame.header_size > frame.size:
            raise ProtocolError(PARSER_ERROR)
        if frame.size > self.max_payload:
            raise ProtocolError(PAYLOAD_TOO_LARGE)
        self._publish_line = frame
        self._body = bytearray()
        return (yield from self._complete_payload(data, stop + 1))

    def _complete_payload(self, data: bytes, position: int) -> Generator[Frame, None, int]:
        """Add input to the payload, and yield its frame if complete. Returns the next position."""
        publish_line, body = self._publish_line, self._body
        assert publish_line is not None
        assert body is not None
        size_with_crlf = publish_line.size + 2
        stop = position + size_with_crlf - len(body)
        body += data[position:stop]
        if len(body) < size_with_crlf:
            return len(data)
        self._publish_line = self._body = None
        if not body.endswith(b"\r\n"):
            raise ProtocolError(UNKNOWN_OPERATION)
        with memoryview(body) as view:
            header = bytes(view[: publish_line.header_size])
            payload = bytes(view[publish_line.header_size : publish_line.size])
        yield Publish(
            publish_line.subject,
            publish_line.reply,
            _valid_header(header) if header else b"",
            payload,
        )
        return stop


def _connect_frame(line: bytes) -> Connect:
    match = _CONNECT(line)
    if match is None:
        raise ProtocolError(CONNECT_FIRST)
    return Connect(match[1] or b"")


def _read_line(line: bytes) -> Frame | _PublishLine:
    """Parse a control line with any valid spacing. `line` has no line end."""
    words = _WORDS(line)
    verb = words[0].upper() if words else b""
    if verb == b"CONNECT":
        return _connect_frame(line)
    if _CONTROL(line):
        raise ProtocolError(PARSER_ERROR if verb in _VERBS else UNKNOWN_OPERATION)
    if verb == b"PING":
        return _PING
    if verb == b"PONG":
        return _PONG
    return _read_arguments(verb, words)


def _read_arguments(verb: bytes, words: list[bytes]) -> Frame | _PublishLine:
    """Parse the words of a control line, which begin with its verb.

    PUB    subject  [reply]  size
    HPUB   subject  [reply]  header_size  size
    SUB    subject  [queue]  sid
    UNSUB  sid      [max_messages]
    """
    count = len(words)
    if verb == b"PUB" and count in {3, 4}:
        return _PublishLine(words[1], words[2] if count == 4 else b"", 0, _size(words[-1]))
    if verb == b"HPUB" and count in {4, 5}:
        return _PublishLine(
            words[1], words[2] if count == 5 else b"", _size(words[-2]), _size(words[-1])
        )
    if verb == b"SUB" and count in {3, 4}:
        return Subscribe(words[1], words[2] if count == 4 else b"", words[-1])
    if verb == b"UNSUB" and count in {2, 3}:
        return Unsubscribe(words[1], _size(words[2]) if count == 3 else 0)
    raise ProtocolError(PARSER_ERROR if verb in _VERBS else UNKNOWN_OPERATION)


def _size(word: bytes) -> int:
    # int() also accepts signs, underscores and spaces.
    if not word.isdigit():
        raise ProtocolError(PARSER_ERROR)
    if len(word) > _SIZE_DIGITS_MAX:
        raise ProtocolError(PAYLOAD_TOO_LARGE)
    return int(word)


def _valid_header(header: bytes) -> bytes:
    """Check the first and last bytes of a header block.

    Other clients receive it, and their parsers may be less strict.
    """
    if not (header.startswith(_HEADER_START) and header.endswith(_HEADER_END)):
        raise ProtocolError(INVALID_HEADER)
    return header
