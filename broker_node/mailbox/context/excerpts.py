"""The content of a context: the text of a message, its JSON, and which messages fit into the budget.

    {"messages":[{"id":33,"time_ms":1766561000123,"to":"travel","text":"What about the way back?"}],"omitted":31}

The JSON is ASCII, because it is the value of a header. These functions know no store and no ranking.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from mq9.limits import CONTEXT_EXCERPT_BYTES_MAX, CONTEXT_TEXT_CHARS_MAX
from mq9.protocol import headers
from mq9.protocol.headers import has, is_sealed, object_in

# of the budget, for the latest messages: "Change it to the evening one" has no words to search for
LATEST_SHARE: Final = 0.25
FRAME_BYTES: Final = len(b'{"messages":[],"omitted":}') + 19  # with the largest number of messages

# of a payload; in JSON, most characters have at most 6 bytes
_START_BYTES: Final = 6 * CONTEXT_TEXT_CHARS_MAX
_is_sealed_value: Final = re.compile(r'\s*\{\s*"\$sealed"\s*:').match
_is_object_or_list: Final = re.compile(r'\s*(?:\{\s*"|\[)').match
# its end may be missing
_match_string: Final = re.compile(
    r'\s*"((?:[^"\\\x00-\x1f]|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*)'
).match
# of characters that are not ASCII
_ESCAPES: Final = re.compile(r"\\\\|(?:\\u(?!00[0-7])[0-9a-fA-F]{4})+")
_encode: Final = json.JSONEncoder(separators=(",", ":")).encode


class _Event(msgspec.Struct):
    """What a worker has written in the event of a task."""

    event: msgspec.Raw = msgspec.Raw()
    result: msgspec.Raw = msgspec.Raw()


_events: Final = msgspec.json.Decoder(_Event)


def text_of(header: bytes, payload: bytes) -> str:
    """The first characters of a message; empty if it is binary, encrypted or a file, or an event without content."""
    if is_sealed(header) or object_in(header):
        return ""
    is_event = has(header, "mq9-to") and not has(header, "mq9-session", "mq9-original-id")
    if is_event:  # the id of its task is a secret
        try:
            event = _events.decode(payload)
        except (msgspec.DecodeError, RecursionError):
            return ""
        texts = (_value_text(_start(bytes(value))) for value in (event.result, event.event))
        return "\n".join(filter(None, texts))[:CONTEXT_TEXT_CHARS_MAX]
    text, kind = _start(payload), headers.value(header, "mq9-type").lower()
    if kind == b"json" or (kind != b"text" and _is_object_or_list(text)):
        text = _value_text(text)
    return "" if text.isspace() else text[:CONTEXT_TEXT_CHARS_MAX]


def _start(payload: bytes) -> str:
    """The first characters; empty if the bytes are not text."""
    try:
        text = codecs.utf_8_decode(payload[:_START_BYTES], "strict", len(payload) <= _START_BYTES)[
            0
        ]
    except UnicodeDecodeError:
        return ""
    return "" if "\0" in text else text.removeprefix("\ufeff")


def _value_text(start: str) -> str:
    """The text of a JSON value whose end may be missing. A string loses its quotes. Other values stay JSON, because names and
    numbers are a part of their meaning."""
    if _is_sealed_value(start) or start.strip() == "null":
        return ""
    string = _match_string(start)
    if string is not None:
        return _unescape(string[1])
    return _ESCAPES.sub(
        lambda found: found[0] if found[0] == "\\\\" else _unescape(found[0]), start
    )


def _unescape(content: str) -> str:
    text: str = json.loads(f'"{content}"')
    return text.encode("utf-8", "replace").decode()  # half of a surrogate pair is no character


def recipient_of(header: bytes, session: bytes) -> str:
    """The mailbox to which a message in a session was sent. The broker writes its line after those of the sender."""
    found = headers.lines("mq9-to").findall(header)
    address: bytes = found[-1][1] if found else session
    return address.decode("utf-8", "replace")


class Excerpt(NamedTuple):
    """An earlier message."""

    msg_id: int
    time_ms: int
    to: str
    text: str
    is_summary: bool = False

    def encode(self, size_max: int) -> bytes:
        """Its JSON object, with as much text as fits. Empty if nothing fits."""
        text = (
            self.text
            if self.is_summary
            else self.text.encode()[:CONTEXT_EXCERPT_BYTES_MAX].decode("utf-8", "ignore")
        )
        encoded = self._with(text)
        if len(encoded) <= size_max:
            return encoded
        fits, too_long = 0, len(text)
        while too_long - fits > 1:
            middle = (fits + too_long) // 2
            fits, too_long = (
                (middle, too_long) if len(self._with(text[:middle])) <= size_max else (fits, middle)
            )
        return self._with(text[:fits]) if fits else b""

    def _with(self, text: str) -> bytes:
        fields: dict[str, object] = {
            "id": self.msg_id,
            "time_ms": self.time_ms,
            "to": self.to,
            "text": text,
        }
        if len(text) < len(self.text) or len(text) >= CONTEXT_TEXT_CHARS_MAX:
            fields["cut"] = True
        if self.is_summary:
            fields["summary"] = True
        return _encode(fields).encode()


def excerpt_bytes_max(budget: int) -> int:
    """No message gets more than half of a context."""
    return (budget - FRAME_BYTES) // 2 - 1


def choose(
    sizes: Sequence[int], scores: Sequence[float], room: int, latest_share: float = LATEST_SHARE
) -> list[int]:
    """The positions of the messages that fill `room` bytes, in their order.

    `sizes` and `scores` begin with the oldest message. The latest messages get their share, and at least one place. The highest
    scores get the rest; of equal scores, the later message comes first. Each message needs one more byte, for a comma.
    """
    chosen: set[int] = set()
    used = 0
    for position in reversed(range(len(sizes) if latest_share else 0)):
        if used + sizes[position] + 1 > (room * latest_share if chosen else room):
            break
        chosen.add(position)
        used += sizes[position] + 1
    for position in reversed(sorted(range(len(sizes)), key=scores.__getitem__)):  # noqa: C413  `reverse` keeps the order of equal scores
        if used + sizes[position] + 1 <= room and position not in chosen:
            chosen.add(position)
            used += sizes[position] + 1
    return sorted(chosen)


def context_json(excerpts: Iterable[bytes], omitted: int) -> bytes:
    """The value of the header."""
    return b'{"messages":[%b],"omitted":%d}' % (b",".join(excerpts), omitted)


def only_permitted(context: bytes, permits: Callable[[str], bool]) -> bytes:
    """The context without the excerpts that the content policy does not permit in the mailbox of the recipient."""
    fields = json.loads(context)
    kept = [_encode(each).encode() for each in fields["messages"] if permits(each["text"])]
    removed = len(fields["messages"]) - len(kept)
    return context_json(kept, fields["omitted"] + removed) if removed else context
