"""The frames that a client can send, one frozen class each, and the exception for invalid input.

A frame owns its bytes: it contains no view of a read buffer. `gc=False` excludes frames from
garbage collection. This is safe, because a frame cannot be part of a reference cycle, and it saves
time, because millions of frames pass through per minute.
"""

from typing import Protocol

import msgspec


class ProtocolError(Exception):
    """The client sent an invalid frame. `text` is the text of the -ERR reply."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class Connect(msgspec.Struct, frozen=True, gc=False):
    """CONNECT. `body` is the JSON object; `connect.decode` decodes it."""

    body: bytes


class Publish(msgspec.Struct, frozen=True, gc=False):
    """PUB or HPUB.

    `reply` and `header` may be empty. `header` is the complete block from `NATS/1.0` to the empty
    line.
    """

    subject: bytes
    reply: bytes
    header: bytes
    payload: bytes


class Sent(Protocol):
    """A `Publish`, or the row in which another broker has forwarded it."""

    @property
    def subject(self) -> bytes: ...

    @property
    def reply(self) -> bytes: ...

    @property
    def header(self) -> bytes: ...

    @property
    def payload(self) -> bytes: ...


class Subscribe(msgspec.Struct, frozen=True, gc=False):
    """SUB. `queue` may be empty."""

    subject: bytes
    queue: bytes
    sid: bytes


class Unsubscribe(msgspec.Struct, frozen=True, gc=False):
    """UNSUB.

    The subscription ends after `max_messages` messages, counted from the SUB; 0: immediately.
    """

    sid: bytes
    max_messages: int


class Ping(msgspec.Struct, frozen=True, gc=False):
    """PING. The server replies after it has processed all earlier frames."""


class Pong(msgspec.Struct, frozen=True, gc=False):
    """PONG, the reply to a PING of the server."""


Frame = Connect | Publish | Subscribe | Unsubscribe | Ping | Pong

# The -ERR texts of the NATS documentation; published clients compare them.
UNKNOWN_OPERATION = "Unknown Protocol Operation"
PARSER_ERROR = "Parser Error"
CONTROL_LINE_TOO_LONG = "maximum control line exceeded"
PAYLOAD_TOO_LARGE = "Maximum Payload Violation"
INVALID_HEADER = "Invalid Message Header"
CONNECT_FIRST = "Authorization Violation"
