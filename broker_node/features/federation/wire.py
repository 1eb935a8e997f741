"""What peers send to each other.

Clusters have different releases: append fields with defaults, never reorder or remove.
"""

import re
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

from mq9.common.config.limits import PARCEL_MESSAGES_MAX, PRINCIPAL_CHARS_MAX
from mq9.common.files.json_depth import REPLY_DEPTH_MAX, shallow
from mq9.errors import Mq9Error, error, from_reply

HELLO: Final = b"$mq9.AI.PEER.HELLO"
DATA: Final = b"$mq9.AI.PEER.DATA"

# The kind of a call with a batch of messages. The others are lanes, or commands such as TASK.GET.
STORE: Final = "STORE"
NO_ID: Final = 0  # the id of a new call, which `FederationLink.call` replaces

# An earlier release would silently ignore fields of calls, such as who may answer a question.
_OLDEST_RELEASE: Final = (0, 11)
_RELEASE: Final = re.compile(r"(\d{1,9})\.(\d{1,9})", re.ASCII)
_TEXT_CHARS_MAX: Final = 300  # of an error from a peer

Answered = Callable[[Mq9Error | None, bytes], None]  # gets an error, or the body of the answer
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Sender = Annotated[str, msgspec.Meta(max_length=PRINCIPAL_CHARS_MAX)]


class Hello(msgspec.Struct, frozen=True):
    """The JSON body of PEER.HELLO, and of its reply."""

    name: str = ""  # of the cluster that says this
    to: str = ""  # the cluster that it expects
    release: Annotated[str, msgspec.Meta(max_length=64)] = ""
    error: str = ""
    parts: bool = True  # Without it, release 0.11 sends no frames in parts (frames.py).

    def release_problem(self) -> str:
        """Return why the release of the sender is too old for a link, or an empty text."""
        numbers = _RELEASE.match(self.release)
        if numbers and (int(numbers[1]), int(numbers[2])) >= _OLDEST_RELEASE:
            return ""
        return (
            f"the cluster {one_line(self.name)} runs release {one_line(self.release) or '?'}, "
            f"and a link needs {'.'.join(map(str, _OLDEST_RELEASE))} or later: "
            "messages wait until it is upgraded"
        )


class Call(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A request in either direction of a link."""

    id: Number
    kind: str
    address: bytes  # without the name of the cluster
    body: bytes
    header: bytes = b""
    sender: Sender = ""  # the user in the calling cluster


class Answer(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The result of a call. With the `code` of an error, the body is its text."""

    id: Number
    body: bytes
    code: str = ""


class Letter(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One message in a batch. Its options are in its headers."""

    number: Number
    sender: Sender
    header: bytes
    payload: bytes
    waited_ms: Number  # in the outbox; the clocks of two clusters can differ

    def remaining(self, delay_ms: int, ttl_ms: int) -> tuple[int, int]:
        """Return what is left of a delay and of a time to live that have begun at the sender."""
        delay_left_ms = max(delay_ms - self.waited_ms, 0)
        if not ttl_ms:
            return delay_left_ms, 0
        lived_ms = max(self.waited_ms - delay_ms, 0)  # The time to live begins after the delay.
        return delay_left_ms, max(ttl_ms - lived_ms, 1)


class MessageBatch(msgspec.Struct, array_like=True, frozen=True):
    """The body of STORE: the oldest messages for one mailbox, with rising numbers."""

    stream: Number
    letters: Annotated[list[Letter], msgspec.Meta(min_length=1, max_length=PARCEL_MESSAGES_MAX)]


class Receipt(msgspec.Struct, array_like=True, frozen=True):
    """The answer to STORE."""

    last: Number  # the messages up to this number are stored or refused
    refusals: dict[int, str]  # by number: the code and the text of the error
    obstacle: str = ""  # why the later ones must wait


def without_cluster(address: bytes) -> bytes:
    """Return the MAILBOX of `MAILBOX@PEER`, which is its address in a call."""
    return address.rpartition(b"@")[0]


def read[T](decoder: msgspec.msgpack.Decoder[T] | msgspec.json.Decoder[T], data: bytes) -> T:
    """Decode what a peer has sent. Raises INVALID_REQUEST."""
    try:
        if isinstance(decoder, msgspec.json.Decoder):
            return decoder.decode(shallow(bytes(data), REPLY_DEPTH_MAX))
        return decoder.decode(data)
    except (ValueError, RecursionError) as failure:  # also the errors of msgspec, and invalid UTF-8
        raise error(
            "INVALID_REQUEST", reason=f"the data of a peer cannot be read: {one_line(str(failure))}"
        ) from None


def one_line(text: str) -> str:
    """Make a text of a peer short and printable, for a header, a log or a terminal."""
    text = text[:_TEXT_CHARS_MAX]
    if not text.isprintable():
        text = "".join(char if char.isprintable() else " " for char in text)
    return text.strip()


def error_of_peer(code: str, text: str) -> Mq9Error:
    """The error that a peer has reported."""
    return from_reply(one_line(code), one_line(text))


def describe(failure: Mq9Error) -> str:
    """The code and the text of an error."""
    return one_line(f"{failure.code}: {failure.text}")
