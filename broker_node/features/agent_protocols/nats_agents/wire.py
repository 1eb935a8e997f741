"""The subjects and messages of the protocol. Numbers of sections are those of its specification."""

import re
from typing import Annotated, Any, Final
from urllib.parse import unquote

import msgspec

from mq9.common.files.json_depth import shallow
from mq9.errors import error
from mq9.protocol.headers import converted_line, with_lines

SERVICE: Final = b"agents"  # also the queue group of the endpoints
INFO_PREFIX: Final = b"$SRV.INFO.agents."
HEARTBEAT_PREFIX: Final = b"agents.hb."
INBOXES: Final = b"_INBOX.agents."  # as in the SDKs, so that one grant covers both
INTERVAL_S: Final = 30  # between two heartbeats (section 8.2)
BEATS_MISSED_MAX: Final = 3
SILENCE_S: Final = 60  # the longest pause in a reply (section 6.6)
ERROR_CODE: Final = "Nats-Service-Error-Code"
ERROR_TEXT: Final = "Nats-Service-Error"

_SIZE: Final = re.compile(r"([0-9]{1,12}) ?([KMG]?)B", re.IGNORECASE | re.ASCII)
_UNIT_BYTES: Final = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}
_ESCAPED: Final = re.compile(rb"[^A-Za-z0-9.-]")


class Endpoint(msgspec.Struct):
    """An endpoint of a service."""

    name: str
    subject: str
    metadata: dict[str, Any] | None = None


class Info(msgspec.Struct):
    """The reply to $SRV.INFO."""

    metadata: dict[str, str]
    endpoints: list[Endpoint]
    description: str | None = None
    version: str = ""


class Heartbeat(msgspec.Struct):
    """The payload of a heartbeat (section 8.3)."""

    instance_id: str
    interval_s: Annotated[float, msgspec.Meta(gt=0)]


class Content(msgspec.Struct):
    """The data of a response (6.3), or of a query (7.1)."""

    text: str = ""
    attachments: list[Any] | None = None
    prompt: str = ""
    reply_subject: str = ""


class Chunk(msgspec.Struct):
    """One message of a streamed reply (section 6.2)."""

    type: str
    data: str | Content


class ErrorBody(msgspec.Struct):
    """The body of an error reply (section 9.1)."""

    message: str = ""
    retry_after_s: Annotated[float, msgspec.Meta(ge=0, le=86_400)] | None = None


def decode[T](payload: bytes, kind: type[T]) -> T | None:
    """Decode a JSON payload as `kind`. Return None if it is something else."""
    try:
        return msgspec.json.decode(shallow(payload), type=kind)
    except ValueError:
        return None


def chunk(kind: str, data: object) -> bytes:
    """One message of a reply."""
    return msgspec.json.encode({"type": kind, "data": data})


def error_header(code: int, text: str) -> bytes:
    """Return the header block of an error reply (section 9.1)."""
    text_line = converted_line(ERROR_TEXT.encode(), " ".join(text.split()).encode())
    return with_lines(b"", f"{ERROR_CODE}: {code}\r\n".encode() + text_line)


def envelope_of(text: str) -> dict[str, Any]:
    """Return the request envelope for an input or an answer.

    A JSON object with `prompt` is an envelope already, and can have attachments.
    """
    fields = decode(text.encode(), dict[str, Any])
    if fields and isinstance(fields.get("prompt"), str):
        return fields
    return {"prompt": text}


def prompt_in(payload: bytes) -> str:
    """The text of a request (5.3). Raises INVALID_REQUEST."""
    try:
        is_json = payload.lstrip(b"\t\n\r ").startswith(b"{")
        content = decode(payload, Content) if is_json else Content(prompt=payload.decode())
    except UnicodeDecodeError:
        content = None
    if content is None or not content.prompt:
        raise error(
            "INVALID_REQUEST", reason="send text, or a JSON object with the text in `prompt`"
        )
    if content.attachments:
        raise error("INVALID_REQUEST", reason="this agent takes no attachments")
    return content.prompt


def size_of(text: object) -> int | None:
    """Return the bytes of a `max_payload` such as `1MB` (2.1), or None if it is not valid."""
    found = _SIZE.fullmatch(str(text).strip())
    if found is None:
        return None
    number, unit = found.groups()
    return int(number) * _UNIT_BYTES[unit.upper()]


def token_of(name: str) -> str:
    """Return the name of an agent as one token of a subject: `a.b c` becomes `a_b=20c`.

    `name_of` reverses it, so no broker needs a table.
    """
    escaped = _ESCAPED.sub(lambda found: b"=%02x" % ord(found[0]), name.encode())
    return escaped.decode().replace(".", "_")


def name_of(token: bytes) -> str:
    """Return the name of the agent in a token: the inverse of `token_of`."""
    return unquote(token.replace(b"_", b".").replace(b"=", b"%"))
