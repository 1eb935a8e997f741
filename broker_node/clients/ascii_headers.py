"""Encodes a header block as ASCII for a NATS client that cannot read UTF-8, as it is sent.

NATS headers are ASCII by their specification, and the client for Java stops reading at any other
byte. Stored headers stay UTF-8, so limits, filters, JSON replies and other protocols never see the
encoding. docs/design/core.md#ascii-headers has the reasons for these rules.

A header that the broker converts from another form is stored with a tab after its colon, unless it
is ASCII. Every parser skips the tab, and it tells such a header from that of a NATS sender. Older
messages are recognized only by their `mqtt-qos`, `amqp-` or `kafka-` lines.
"""

import json
import re
from base64 import b64encode
from enum import Enum, auto
from typing import Final
from urllib.parse import quote_from_bytes

from mq9.protocol.broker_headers import OF_PLACES, SOURCE
from mq9.protocol.headers import CONVERTED_SPACE, lines

# The clients of mq9 read UTF-8. They end their inbox like this, and the oldest ones are known by
# their default names.
OWN_INBOX_END: Final = b"-move.*"
OWN_CLIENT_NAMES: Final = frozenset(
    f"mq9-{language}" for language in ("python", "js", "go", "java", "rust", "csharp")
)
# The NATS client with this `lang` cannot read the UTF-8 of other NATS clients either.
_STRICT_LANGUAGE: Final = "java"
# These clients read ASCII, unless their program chooses another encoding.
_DOTNET_LANGUAGES: Final = (".NET", "C#")
# Before 2.15, nats-py drops all headers of a message if one has UTF-8.
_ASCII_NATS_PY: Final = re.compile(r"2\.(?:\d|1[0-4])\.")

_JSON_NAMES: Final = frozenset(
    (
        b"mq9-agent-filter",
        b"mq9-context",
        b"mq9-dead-letter-history",
        b"mq9-signal",
        b"mqtt-user",
    )
)
# A sender has chosen these values, and readers compare them or use them in their own requests. An
# encoded one would name another key, tag or subject.
_IDENTIFIER_NAMES: Final = frozenset(
    (b"mq9-fair-key", b"mq9-key", b"mq9-msg-id", b"mq9-reply", b"mq9-tags")
)
_NATS_NAMES: Final = frozenset(
    f"Nats-{name}".lower().encode() for name in (*OF_PLACES, SOURCE, "Scheduler")
)
_is_from_other_protocol: Final = lines("mqtt-qos", "amqp-*", "kafka-*").search
_STATUS: Final = re.compile(rb"(?s)(NATS/1\.0[ \d]*)(.*)")
_MARKED: Final = re.compile(rb"(\r\n[^:\r\n]++:)%b" % CONVERTED_SPACE)
_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]+")


class Encoded(Enum):
    """What a connection encodes, because its client cannot read it as UTF-8."""

    NOTHING = auto()
    NAMES = auto()  # The names of the broker's headers.
    OF_BROKER = auto()  # Their values too, and the description of a status.
    ALL = auto()  # Also identifiers, and the application headers of other NATS clients.


def encoded_for(language: str, version: str) -> Encoded:
    """Return what the client with this `lang` and `version` needs encoded."""
    if language == _STRICT_LANGUAGE:
        return Encoded.ALL
    if language == "python3" and _ASCII_NATS_PY.match(version):
        return Encoded.OF_BROKER
    # A client without `lang` is no stock client, and may rely on the ASCII of the NATS protocol.
    may_need_ascii = not language or language in _DOTNET_LANGUAGES
    return Encoded.OF_BROKER if may_need_ascii else Encoded.NAMES


def ascii_header(block: bytes, encoded: Encoded) -> bytes:
    """Return the block with these parts in ASCII. The others pass as they do in nats-server."""
    if encoded is Encoded.NOTHING:
        return _without_marks(block)
    is_converted = _is_from_other_protocol(block) is not None
    with_values = encoded is not Encoded.NAMES
    first, *others = block.split(b"\r\n")
    if with_values and not first.isascii() and (status := _STATUS.fullmatch(first)):
        first = status[1] + _encoded_word(status[2])
    written = [first]
    for line in others:
        needs_encoding = not line.isascii() and (
            encoded is Encoded.ALL or _is_of_broker(line, is_converted=is_converted)
        )
        written.append(_ascii_line(line, with_value=with_values) if needs_encoding else line)
    return b"\r\n".join(written)


def _without_marks(block: bytes) -> bytes:
    """Return the block for a client that reads UTF-8, with the usual space after each colon."""
    return _MARKED.sub(rb"\1 ", block) if CONVERTED_SPACE in block else block


def _is_of_broker(line: bytes, *, is_converted: bool) -> bool:
    """Whether the broker defines or has converted this header, and it is no identifier."""
    name, _, text = line.partition(b":")
    name = name.strip().lower()
    if name in _IDENTIFIER_NAMES or name in _NATS_NAMES:
        return False
    return is_converted or name.startswith(b"mq9-") or text.startswith(CONVERTED_SPACE)


def _ascii_line(line: bytes, *, with_value: bool) -> bytes:
    name, _, text = line.partition(b":")
    name, text = name.strip(), text.strip(b" \t")
    if with_value and not text.isascii():
        text = _escaped_json(text) if name.lower() in _JSON_NAMES else _encoded_word(text)
    if not name.isascii():
        name = quote_from_bytes(name).encode()
    return b"%b: %b" % (name, text)


def _escaped_json(text: bytes) -> bytes:
    """Return the same JSON value in ASCII. Other characters occur only inside its strings."""
    decoded = text.decode(errors="replace")
    return _NOT_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], decoded).encode()


def _encoded_word(text: bytes) -> bytes:
    """Return the text as one encoded word of RFC 2047, without that standard's limit of length."""
    return b"=?UTF-8?B?%b?=" % b64encode(text)
