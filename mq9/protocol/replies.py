"""Replies: the JSON envelope, the messages inside it, and the encoding of their payloads."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from mq9.errors import error
from mq9.protocol.headers import ONLY_MSG_ID, delivery_header, header_dict, task_in
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.priority import NAMES
from mq9.protocol.requests import FetchRequest, QueryRequest

TEXT: Final = "text"
BASE64: Final = "base64"
OK: Final = b'{"error":""}'

_NO_HEADERS: Final[dict[str, str]] = {}
_NO_BYTES: Final[list[int]] = []
_encode: Final = msgspec.json.Encoder().encode


class MessageReply(msgspec.Struct):
    """One message in a FETCH or QUERY reply. msgspec writes a payload of type bytes as base64.

    `create_time` and `expires_at` are seconds since 1970, `create_time_ms` is milliseconds. Only
    text replies have `header`: the complete header block of the sender, as a list of bytes.
    """

    msg_id: int
    payload: str | bytes
    payload_encoding: str
    priority: str
    create_time: int
    create_time_ms: int
    headers: dict[str, str]
    deliveries: int
    header: list[int] | UnsetType = UNSET
    key: str | UnsetType = UNSET
    tags: list[str] | UnsetType = UNSET
    expires_at: int | UnsetType = UNSET
    reply: str | UnsetType = UNSET
    fence: str | UnsetType = UNSET
    task: str | UnsetType = UNSET


class MessagesReply(msgspec.Struct):
    """A FETCH or QUERY reply."""

    error: str
    messages: list[MessageReply]
    ack_wait_ms: int | UnsetType = UNSET
    last_msg_id: int | UnsetType = UNSET


def message_reply(
    tier: int, msg_id: int, message: StoredMessage, deliveries: int, encoding: str
) -> MessageReply:
    """`message` in the form of a reply. A payload that is not UTF-8 is always base64."""
    create_ms, expires_ms, header, key, tags, reply, raw = message
    payload: str | bytes = raw
    payload_encoding = BASE64
    if encoding == TEXT:
        try:
            payload = raw.decode()
            payload_encoding = TEXT
        except UnicodeDecodeError:
            payload_encoding = BASE64
    out = MessageReply(
        msg_id,
        payload,
        payload_encoding,
        NAMES[tier],
        create_ms // 1000,
        create_ms,
        _NO_HEADERS,
        deliveries,
    )
    if only_id := ONLY_MSG_ID.fullmatch(header):
        # Most messages have no other header. This shortcut saves parsing the block line by line.
        out.headers = {"mq9-msg-id": only_id[1].decode()}
    elif header:
        out.headers = header_dict(header)
        task = task_in(header)
        if task:
            out.task = task.decode()
    if encoding == TEXT:
        out.header = list(header) if header else _NO_BYTES
    if key:
        out.key = key.decode("utf-8", "replace")
    if tags:
        out.tags = tags.decode("utf-8", "replace").split(",")
    if expires_ms:
        out.expires_at = expires_ms // 1000
    if reply:
        out.reply = reply.decode("utf-8", "replace")
    return out


def messages_reply(
    messages: Iterable[tuple[int, int, StoredMessage, int]],
    encoding: str,
    fence: str = "",
    lease_ms: int = 0,
    last_id: int = 0,
) -> bytes:
    """The JSON reply with these messages.

    An item is (tier, msg_id, message, deliveries). `fence` is the fencing token of their lease, and
    `lease_ms` its length, if the client did not request one.

    No matching message up to `last_id` is missing.
    """
    replies = [
        message_reply(tier, msg_id, message, deliveries, encoding)
        for tier, msg_id, message, deliveries in messages
    ]
    if fence:
        for reply in replies:
            reply.fence = fence
    return _encode(MessagesReply("", replies, lease_ms or UNSET, last_id or UNSET))


def success(**fields: Any) -> bytes:
    """The JSON reply `{"error":"", ...}`."""
    return _encode({"error": "", **fields})


def fetch_encoding(request: FetchRequest, setting: str) -> str:
    """The payload encoding of a FETCH reply.

    `setting` is the encoding that the broker is configured with.

    All official SDKs decode base64, so a body that looks like theirs gets base64: a boolean
    force_deliver, integers in num_msgs and max_wait_ms, and no explicit null in from_time.
    Command-line tools and the examples of the documentation never send such a body, and they get
    text.
    """
    config = request.config
    requested = request.encoding or (config.encoding if config is not None else None)
    if requested:
        return _valid_encoding(requested)
    if setting != "auto":
        return setting
    is_from_sdk = (
        isinstance(request.force_deliver, bool)
        and config is not None
        and isinstance(config.num_msgs, int)
        and isinstance(config.max_wait_ms, int)
        and request.from_time is not None
    )
    return BASE64 if is_from_sdk else TEXT


def query_encoding(request: QueryRequest, body: bytes, client_name: str, setting: str) -> str:
    """The payload encoding of a QUERY reply.

    It is text for an empty body, for an explicit null, and for the NATS command-line tool.
    """
    if isinstance(request.encoding, str) and request.encoding:
        return _valid_encoding(request.encoding)
    if setting != "auto":
        return setting
    has_null = any(getattr(request, name) is None for name in request.__struct_fields__)
    return TEXT if not body.strip() or has_null or client_name.startswith("NATS CLI") else BASE64


def _valid_encoding(encoding: str) -> str:
    if encoding not in (TEXT, BASE64):
        raise error("INVALID_REQUEST", reason="encoding must be text or base64")
    return encoding


def stream_parts(messages: list[Fetched], fence: str) -> Iterator[tuple[bytes, bytes]]:
    """The header and payload of each message of a streamed FETCH.

    `fence`: the token of the lease, or empty.
    """
    for tier, msg_id, message, deliveries in messages:
        extra = b"mq9-deliveries: %d\r\n" % deliveries
        if message.expires_ms:
            extra += b"mq9-expires-at: %d\r\n" % (message.expires_ms // 1000)
        if message.reply:
            extra += b"mq9-reply: %b\r\n" % message.reply.decode("utf-8", "replace").encode()
        if fence:
            extra += b"mq9-fence: %b\r\n" % fence.encode()
        yield (
            delivery_header(message.header, msg_id, tier, message.create_ms, extra),
            message.payload,
        )
