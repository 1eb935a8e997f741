"""Encodes requests and decodes replies: bytes and records, no IO.

A FETCH reply has one of two forms. The first is one JSON message with base64 payloads; msgspec
decodes each record in about a microsecond. The second is a stream of raw NATS messages, which needs
no base64, but the headers of each message. Measured time per message, in microseconds:

    payload   16 B   1 KiB   4 KiB   16 KiB   64 KiB
    JSON         1       3      14       63      227
    stream       8       9       9       12       17

So the client requests JSON for small messages and a stream for large ones: see `ReplyForm`.
"""

import base64
import binascii
import itertools
import json
import math
import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import lru_cache
from typing import Any, Final, TypedDict

import msgspec

from mq9.client.data.capabilities import capability_headers, with_candidates
from mq9.client.data.message import (
    Capability,
    MailboxInfo,
    MailboxPage,
    Message,
    Priority,
    RawReply,
    Receipt,
)
from mq9.client.data.sealing import Sealer, header, new_head, new_id
from mq9.client.data.spans import add_context
from mq9.client.data.times import Duration, Moment, seconds, seconds_list
from mq9.client.data.values import TYPE, encode_payload
from mq9.common.config.limits import ACK_WAIT_MS_DEFAULT, FETCH_MESSAGES_MAX
from mq9.common.files import exact_json
from mq9.errors import RETRY_AFTER, Mq9Error, RateLimited, error, from_reply
from mq9.protocol.duration import milliseconds
from mq9.protocol.headers import HIDDEN_HEADERS, USUAL_DELIVERY
from mq9.protocol.input_digest import USE_EXISTING_HEADER

PREFIX: Final = "$mq9.AI."
STATUS: Final = "Status"  # `read_headers` returns the number of a status line in this header.
NO_RESPONDERS: Final = "503"
STREAM_END: Final = "204"
CONTEXT: Final = "mq9-context"
ATTEMPT_TIMEOUT: Final = "mq9-attempt-timeout"

Payload = Any  # bytes, text, or a value that JSON can represent: see values.py

# A subject is one line of tokens. The excluded characters would change its meaning, or that of the
# whole line.
_match_tokens: Final = re.compile(
    r"[^\s*>.\x00-\x1f\x7f]++(?>\.[^\s*>.\x00-\x1f\x7f]++)*+"
).fullmatch
_UNSAFE_HEADER: Final = re.compile(r"[\r\n\x00]")
_HEADER_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_match_usual_block: Final = USUAL_DELIVERY.fullmatch

# The priorities of other dialects and brokers too. An unknown word means normal.
_PRIORITIES: Final = {str(priority): priority for priority in Priority} | {
    "high": Priority.CRITICAL
}
_NORMAL: Final = Priority.NORMAL
_PLAIN_RECEIPT_FIELDS: Final = frozenset({"error", "msg_id"})


class AttemptOptions(TypedDict, total=False):
    """How a group gets one message. Messages with different `fair_key` are served round-robin.

    Of `attempt_timeout_s` and `max_deliver`, the smaller value of the message and its mailbox
    applies. `retry_delay_s` has the pauses before the second attempt, the third ... and replaces
    those of the mailbox. With `inherit_priority`, the subtasks of a task, and theirs, get its
    priority unless they name their own. A subtask with this option also gets that of its parent.
    """

    fair_key: str | None
    inherit_priority: bool | None
    attempt_timeout_s: Duration | None
    max_deliver: int | None
    retry_delay_s: Iterable[Duration] | Duration | None


class SendOptions(AttemptOptions, total=False):
    """The options of a SEND.

    `msg_id` is the idempotency key: the broker stores two sends with the same id as one message.
    Without it, the client creates an id for each call. `session` is the address of a mailbox that
    gets a copy, so that it contains a whole conversation. `storage` is "memory" for a signal that
    may be lost with the broker, so that the call does not wait for the disk, and "archive" for a
    message that the mailbox keeps for years.

    With `context`, the recipient also gets up to this many bytes of earlier messages of the
    session. `seal_for` is the name of the agent for which the client encrypts the payload.
    A sealed task needs either this option, or `plain` if the broker may read the payload.
    With `delay_s`, `debounce` is a key: the message cancels the one with this key that is still
    delayed.

    A task's `msg_id` that comes again with another input raises MSG_ID_REUSED. With `use_existing`,
    the call returns the task that has this id instead.
    """

    priority: Priority | str
    key: str | None
    delay_s: Duration | None
    ttl_s: Duration | None
    tags: Iterable[str] | None
    headers: Mapping[str, str] | None
    msg_id: str | None
    session: str | None
    context: int | None
    storage: str | None
    seal_for: str | None
    plain: bool
    debounce: str | None
    use_existing: bool | None


class MailboxSettings(TypedDict, total=False):
    """The options of a mailbox that an UPDATE can change.

    With 0, or an empty list or text, the mailbox has no such setting.

    `key_limit` is the number of messages with one fair key that a group processes at the same time.
    `rate_limit` is in deliveries per second to each group. After `overtake_limit` more urgent
    messages, a less urgent one is delivered. With `hold_key`, a task counts for `key_limit` also
    while it waits or asks. A finished task stays for `task_keep_s`. Without it, it stays for 7
    days, or until the broker needs its space.
    """

    max_deliver: int | None
    dead_letter: str | None
    ack_wait_s: Duration | None
    retry_delay_s: Iterable[Duration] | Duration | None
    attempt_timeout_s: Duration | None
    key_limit: int | None
    hold_key: bool | None
    rate_limit: float | None
    overtake_limit: int | None
    task_keep_s: Duration | None
    retention: str | None


class MailboxOptions(MailboxSettings, total=False):
    """The options of a CREATE other than its name, as in docs/protocol/mailboxes.md."""

    ttl_s: Duration
    desc: str | None
    public: bool | None
    private: bool | None
    exist_ok: bool | None
    storage: str | None
    group_keep_s: int | None
    agent: str | None


class StartOptions(TypedDict, total=False):
    """Where a reader or a new group starts (earliest, latest, from_id or from_time), and which
    messages it gets.

    `from_time` is in seconds or milliseconds since 1970.
    """

    deliver: str
    from_time: float | None
    from_id: int | None
    tags: Iterable[str] | None


class FetchOptions(StartOptions, total=False):
    """The options of a FETCH.

    With `force_deliver`, the group starts again. `stream` selects the form of the reply; with None,
    the client selects it. With `hold`, the reply omits messages that are already leased to this
    connection. With `fence`, each message has a fencing token. `worker` names this program in the
    attempts of tasks, and claims the mailbox's tasks for its group. A `reader` never takes a
    task. With `fixed_tags`, `tags` are the filter of the whole group, so other messages count
    neither for its lag nor for retention.
    """

    force_deliver: bool
    fixed_tags: bool
    ack_wait_s: float | None
    hold: bool | None
    fence: bool | None
    stream: bool | None
    worker: str | None
    version: str | None  # of a worker that replays journals
    reader: bool | None
    agent: bool | None  # whether the worker is the agent of the mailbox


class AckOptions(TypedDict, total=False):
    """What happened to the messages of an ACK, as in docs/protocol/messages.md.

    `ack_wait_s` is the new lease of `working`. `at` replaces `delay_s` by a point in time. `sends`
    are messages that the broker stores in the same commit.
    """

    outcome: str
    reason: str
    raised: bool | None
    traceback: str | None
    delay_s: float | None
    at: Moment | None
    fence: str | None
    ack_wait_s: float
    sends: list[dict[str, Any]] | None


class DiscoverFilters(TypedDict, total=False):
    """The fields of a DISCOVER other than its text."""

    tags: Iterable[str] | None
    status: str | None
    min_score: float | None
    owner: str | None  # the user that has registered the agent
    verified: bool  # only agents whose card has a trusted signature
    explain: bool  # each agent has `match`: the skill, the sentence and the words that match
    clusters: bool  # also the agents of other clusters, see docs/run/federation.md
    pauses: bool  # each agent whose mailbox is paused has `delivery_pause`


class TaskSelection(TypedDict, total=False):
    """Selects the tasks that match all fields. Times are in seconds or milliseconds since 1970."""

    state: str | list[str] | None  # `open`: all that have not ended
    session: str | None
    since: Moment | None  # this field and the next: of the latest change
    until: Moment | None
    id: str | None  # the beginning of a task id, or a msg_id
    key: str | None  # the fair key
    msg_id: str | None
    tags: str | list[str] | None
    waiting: str | None  # a `waiting_code`
    error: str | None  # a part of the reason, in any case
    error_group: str | None  # from `task_count`
    warnings: bool | None  # True: only tasks with replay warnings


class TaskFilters(TaskSelection, total=False):
    """The fields of a TASK.LIST. `after` is the `next` of the previous page."""

    limit: int | None
    after: str | None


def check_options(options: Mapping[str, object], kind: type) -> None:
    """Raise TypeError if a name is not a key of the TypedDict `kind`.

    Python itself checks only declared parameters.
    """
    for name in options:
        if name not in kind.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}")


def check_mailbox(mail_address: str, call: str = "") -> None:
    """Raise INVALID_REQUEST for a Capability.

    Otherwise the broker would take its words for an address.
    """
    if isinstance(mail_address, Capability):
        caller = f"`{call}`" if call else "this call"
        raise error(
            "INVALID_REQUEST",
            reason=f"{caller} needs an address, not a Capability: find one with `agent_route`",
        )


def mailbox_fields(options: Mapping[str, object]) -> dict[str, object]:
    """Return the options of a mailbox as the fields of a request."""
    fields = dict(options)
    for name in [each for each in options if each.endswith("_s")]:
        value = fields.pop(name)
        if value is None:
            continue
        if name == "retry_delay_s":
            fields["retry_delay"] = seconds_list(name, value)
        else:
            fields[name.removesuffix("_s")] = seconds(name, value)
    rate = fields.get("rate_limit")
    if isinstance(rate, float) and not math.isfinite(rate):  # JSON would contain `null`.
        raise error(
            "INVALID_REQUEST",
            reason=f"rate_limit must be a number, or 0 for no limit; it is {rate}",
        )
    return fields


def update_fields(settings: MailboxSettings) -> dict[str, object]:
    """Return the fields of an UPDATE.

    There, a `task_keep` of 0 changes nothing, and -1 restores the default.
    """
    fields = mailbox_fields(settings)
    if (task_keep := settings.get("task_keep_s")) is not None:
        fields["task_keep"] = math.ceil(seconds("task_keep_s", task_keep)) or -1
    return fields


def subject(command: str, *arguments: str) -> str:
    """Return `$mq9.AI.` + command + arguments.

    Raises INVALID_ADDRESS if a subject cannot contain an argument. The broker checks the naming
    rules.
    """
    for token in arguments:
        if not token or not _match_tokens(token):
            raise error(
                "INVALID_ADDRESS",
                reason="it is empty, or has a character or dot that is not allowed in a subject",
            )
    return ".".join((PREFIX + command, *arguments))


@lru_cache(maxsize=256)
def send_subject(mail_address: str) -> str:
    """Return the subject of a SEND. Raises INVALID_ADDRESS as `subject` does.

    Most programs send many messages to few mailboxes. The cache saves checking the address again
    for each message.
    """
    return subject("MSG.SEND", mail_address)


def json_body(fields: Mapping[str, object]) -> bytes:
    """Return `fields` as JSON, without the fields that are None."""
    return _encode({name: value for name, value in fields.items() if value is not None})


def _builtin(value: object) -> object:
    """Convert what msgspec cannot encode: a subclass such as `Mailbox`, or another mapping."""
    if isinstance(value, exact_json.LongFloat):
        return exact_json.as_raw(value)
    for kind in (str, int, float):
        if isinstance(value, kind):
            return kind(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise error("INVALID_REQUEST", reason=f"JSON cannot represent a {type(value).__name__}")


_encode: Final = msgspec.json.Encoder(enc_hook=_builtin).encode


class IdSource:
    """Creates idempotency keys.

    They are unique among all clients, and ascending, so that the ids of one client are neighbours
    in the store of the broker. Any thread can use it, and a child process gets other ids.
    """

    __slots__ = ("_count", "_prefix", "_process")

    def __init__(self) -> None:
        self._process = os.getpid()
        self._prefix = f"{time.time_ns() // 1_000_000:011x}{secrets.token_hex(6)}"
        self._count = itertools.count(1)

    def next(self) -> str:
        if self._process != os.getpid():
            self.__init__()  # type: ignore[misc]  # as a new source
        return f"{self._prefix}{next(self._count):08x}"


def send_headers(options: SendOptions, msg_id: str = "") -> dict[str, str]:
    """Return the headers of a SEND. Raises INVALID_HEADER if a header cannot contain a value."""
    check_options(options, SendOptions)
    msg_id = options.get("msg_id") or msg_id
    headers = {"mq9-msg-id": msg_id} if msg_id else {}
    priority = str(options.get("priority") or Priority.NORMAL).lower()
    if priority not in Priority.__members__.values():
        raise error(
            "INVALID_HEADER",
            name="mq9-priority",
            reason=f"{priority!r} is not one of {', '.join(Priority)}",
        )
    if priority != Priority.NORMAL:
        headers["mq9-priority"] = priority
    keys = {"mq9-key": options.get("key"), "mq9-debounce": options.get("debounce")}
    headers.update({name: key for name, key in keys.items() if key})
    for name, duration in (
        ("mq9-delay", options.get("delay_s")),
        ("mq9-ttl", options.get("ttl_s")),
    ):
        if duration:
            headers[name] = _seconds(name, duration)
    if tags := options.get("tags"):
        headers["mq9-tags"] = ",".join(listed_tags(tags))
    if session := options.get("session"):
        headers["mq9-session"] = session
    if context_bytes := options.get("context"):
        headers[CONTEXT] = _context_bytes(context_bytes)
    if storage := options.get("storage"):
        headers["mq9-storage"] = storage
    if options.get("use_existing"):
        headers[USE_EXISTING_HEADER] = "1"
    headers.update(_attempt_headers(options))
    headers.update(options.get("headers") or {})
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(name) or _UNSAFE_HEADER.search(value):
            raise error(
                "INVALID_HEADER",
                name=repr(name),
                reason="a header cannot contain this name or value",
            )
    return headers


def _attempt_headers(options: AttemptOptions) -> dict[str, str]:
    headers = {}
    if (fair_key := options.get("fair_key")) not in (None, ""):
        headers["mq9-fair-key"] = str(fair_key)  # often the number or the UUID of a customer
    if (inherits := options.get("inherit_priority")) is not None:
        headers["mq9-inherit-priority"] = "1" if inherits else "0"
    if limit := options.get("attempt_timeout_s"):
        headers[ATTEMPT_TIMEOUT] = _seconds(ATTEMPT_TIMEOUT, limit)
    if count := options.get("max_deliver"):
        if type(count) is not int or count < 0:
            raise error(
                "INVALID_HEADER",
                name="mq9-max-deliver",
                reason="`max_deliver` is a number of attempts",
            )
        headers["mq9-max-deliver"] = str(count)
    if (pauses := options.get("retry_delay_s")) is not None:
        items = (
            pauses
            if isinstance(pauses, Iterable) and not isinstance(pauses, str | bytes | Mapping)
            else [pauses]
        )
        if text := ",".join(_seconds("mq9-retry-delay", item) for item in items):
            headers["mq9-retry-delay"] = text
    return headers


def send_item(
    mail_address: str,
    payload: Payload,
    options: SendOptions,
    sealer: Sealer | None = None,
    *,
    has_span: bool = False,
    root: str = "",
) -> dict[str, Any]:
    """Return a message for the field `sends` of an ACK or a TASK.UPDATE.

    `seal_for` needs the `sealer` of the client.

    With `has_span`, the caller adds the trace context. `root` is for the head of a sealed subtask.
    """
    raw, headers = encode_message(payload, send_headers(options))
    if isinstance(mail_address, Capability):
        headers |= capability_headers(mail_address, options)
        mail_address = ""
    elif (name := options.get("seal_for")) is not None:
        head = new_head("message", mail_address, new_id(options.get("msg_id")))
        head = msgspec.structs.replace(head, root=root)
        raw, headers = (sealer or Sealer(None, None)).seal_message(name, head, raw, headers)
    if not has_span:
        add_context(headers)
    return {"to": mail_address, **message_fields(raw, headers)}


def ack_selections(msg_id: int | Iterable[int], *, has_sends: bool) -> Iterator[dict[str, object]]:
    """Yield the fields of an ACK that select messages, split so that each request stays within its
    limit.
    """
    if isinstance(msg_id, int):
        yield {"msg_id": int(msg_id)}
        return
    msg_ids = [int(each) for each in msg_id]
    # The sends belong to exactly one request, so the ids must fit into one.
    if has_sends and not 0 < len(msg_ids) <= FETCH_MESSAGES_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"an ACK with sends needs 1 to {FETCH_MESSAGES_MAX} ids"
        )
    for first in range(0, len(msg_ids), FETCH_MESSAGES_MAX):
        batch = msg_ids[first : first + FETCH_MESSAGES_MAX]
        yield {"msg_id": batch[-1], "msg_ids": batch, "mode": "single"}


def message_fields(raw: bytes, headers: dict[str, str]) -> dict[str, Any]:
    """Encode a message for the body of a request."""
    try:
        return {"headers": headers, "payload": raw.decode()}
    except UnicodeDecodeError:
        return {"headers": headers, "payload": base64.b64encode(raw).decode(), "encoding": "base64"}


def encode_message(payload: Payload, headers: dict[str, str]) -> tuple[bytes, dict[str, str]]:
    """Return the payload as bytes, and the headers with the type that the receiver needs.

    The program can set the type itself.
    """
    raw, kind = encode_payload(payload)
    return raw, {TYPE: kind, **headers} if kind else headers


def _context_bytes(value: object) -> str:
    if type(value) is not int:
        raise error(
            "INVALID_HEADER",
            name=CONTEXT,
            reason="`context` is a number of bytes; the broker selects the messages",
        )
    return str(value)


def _seconds(name: str, value: object) -> str:
    """Format seconds as the broker accepts them: no exponent, and at most three decimals."""
    if isinstance(value, timedelta):
        value = value.total_seconds() if value.microseconds else int(value.total_seconds())
    if not isinstance(value, int | float) or not 0 <= value < 1e12:
        raise error("INVALID_HEADER", name=name, reason="not a number of seconds")
    return str(int(value)) if isinstance(value, int) else f"{milliseconds(value) / 1000:.3f}"


TagsField = list[str] | dict[str, list[str]] | None


def listed_tags(tags: Iterable[str] | None) -> list[str]:
    """Return tags as a list. A string has one tag, or several with commas between them."""
    if not tags:
        return []
    return tags.split(",") if isinstance(tags, str) else list(tags)


def tags_field(tags: Iterable[str] | None, *, are_fixed: bool) -> TagsField:
    """Return `tags` of a FETCH."""
    listed = listed_tags(tags)
    return {"fixed": listed} if are_fixed else listed or None


class Reply(dict[str, Any]):
    """The fields of a JSON reply. A missing one raises an error that says why."""

    def __missing__(self, name: str) -> Any:
        raise error(
            "INVALID_REQUEST",
            reason=(
                f"the broker is older than this client, and must be upgraded: it sent no `{name}`"
            ),
        )


def task_reply_fields(data: bytes) -> Reply:
    """Return `reply_fields` with the digits of every fraction, which a declared type may need."""
    return reply_fields(data, exact_json.decode)


def reply_fields(
    data: bytes, decode: Callable[[bytes], Any] = exact_json.decode_for_program
) -> Reply:
    """Return the fields of a JSON reply. Raises the error that an error reply contains."""
    try:
        fields = decode(data)
    except msgspec.DecodeError:
        raise error(
            "INVALID_REQUEST", reason="the reply is not JSON; is this an mq9 broker?"
        ) from None
    if not isinstance(fields, dict):
        raise error(
            "INVALID_REQUEST", reason="the reply is not a JSON object; is this an mq9 broker?"
        )
    if fields.get("error"):
        failure = _reply_error(
            fields.get("error_code") or fields.get("code", ""), str(fields["error"])
        )
        if failure.code == "LIMIT_EXCEEDED" and (limit := fields.get("limit")):
            failure.fields["limit"] = limit
        if retry_after_ms := fields.get(RETRY_AFTER):
            failure = _as_rate_limit(failure, retry_after_ms / 1000)
        raise with_candidates(failure, fields)
    return Reply(fields)


def _as_rate_limit(failure: Mq9Error, retry_after_s: float) -> Mq9Error:
    """Add `retry_after_s` to an error. It keeps its code, because programs may compare that."""
    if failure.code == "FORBIDDEN":
        failure = RateLimited(failure.code, failure.text, status=failure.status)
    failure.retry_after_s = retry_after_s
    return failure


# The v1 dialect has numbers instead of codes; a CREATE with `public` gets such a reply.
# `error_code` is more precise, if present.
_CODES_BY_STATUS: Final = {
    400: "INVALID_REQUEST",
    403: "FORBIDDEN",
    404: "MAILBOX_NOT_FOUND",
    409: "MAILBOX_EXISTS",
    413: "PAYLOAD_TOO_LARGE",
    429: "LIMIT_EXCEEDED",
    503: "UNAVAILABLE",
    507: "STORAGE_FULL",
}


def _reply_error(code: object, text: str) -> Mq9Error:
    if isinstance(code, int) and code in _CODES_BY_STATUS:
        return from_reply(_CODES_BY_STATUS[code], text)
    return from_reply(str(code), text)


# --- Messages -------------------------------------------------------------------------------------


class _JsonMessage(msgspec.Struct):
    """One message of a JSON reply with base64 payloads, the form that the client requests."""

    msg_id: int
    payload: bytes = b""
    payload_encoding: str = "base64"
    priority: str = "normal"
    create_time: int = 0
    create_time_ms: int = 0
    headers: dict[str, str] = {}
    key: str | None = None
    tags: list[str] = []
    deliveries: int = 0
    expires_at: int | None = None
    fence: str = ""
    task: str = ""


class _JsonMessages(msgspec.Struct):
    error: str = ""
    code: str | int = ""
    error_code: str = ""
    messages: list[_JsonMessage] = []


_json_messages: Final = msgspec.json.Decoder(_JsonMessages)


def json_messages(data: bytes) -> list[Message]:
    """Return the messages of a JSON reply in any payload encoding.

    Raises the error that an error reply contains.
    """
    try:
        reply = _json_messages.decode(data)
    except msgspec.MsgspecError:
        return [message_from(item) for item in reply_fields(data).get("messages") or []]
    if reply.error:
        raise _reply_error(reply.error_code or reply.code, reply.error)
    if {item.payload_encoding for item in reply.messages} - {"base64"}:
        return [message_from(item) for item in reply_fields(data)["messages"]]
    return [
        Message(
            item.msg_id,
            item.payload,
            _PRIORITIES.get(item.priority, _NORMAL),
            item.create_time or item.create_time_ms // 1000,
            item.create_time_ms or item.create_time * 1000,
            _sender_headers(item.headers),
            item.key or None,
            item.tags,
            item.deliveries,
            item.expires_at or 0,
            item.fence,
            item.task,
            _integer(item.headers.get("mq9-attempt")),
        )
        for item in reply.messages
    ]


def message_payload(item: dict[str, Any]) -> bytes:
    """Return the payload of a message in a reply.

    Without `payload_encoding`, it is base64, as in the published SDK.
    """
    payload = item.get("payload") or ""
    return (
        payload.encode()
        if item.get("payload_encoding") == "text"
        else base64.b64decode(payload, validate=True)
    )


def message_item(message: Message) -> dict[str, Any]:
    """Encode a message in the form that `message_from` reads."""
    fields = ("msg_id", "create_time_ms", "headers", "key", "tags", "task")
    item = {name: getattr(message, name) for name in fields}
    if message.context or message.context_omitted:
        item["headers"] = {
            **message.headers,
            CONTEXT: json.dumps({"messages": message.context, "omitted": message.context_omitted}),
        }
    return {
        **item,
        "priority": str(message.priority),
        "payload": base64.b64encode(message.payload).decode(),
    }


def replay_config(version: str | None) -> dict[str, Any]:
    """Return the fields of a FETCH that name the worker's journal format and code version."""
    return {"journal": 2, "version": version} if version else {}


def message_from(item: dict[str, Any]) -> Message:
    """Decode one message of a JSON reply, in any payload encoding."""
    try:
        raw = message_payload(item)
        seconds = int(item.get("create_time") or 0)
        return Message(
            int(item["msg_id"]),
            raw,
            _PRIORITIES.get(str(item.get("priority")), Priority.NORMAL),
            seconds,
            int(item.get("create_time_ms") or seconds * 1000),
            _sender_headers(item.get("headers") or {}),
            item.get("key") or None,
            list(item.get("tags") or []),
            int(item.get("deliveries") or 0),
            int(item.get("expires_at") or 0),
            item.get("fence") or "",
            item.get("task") or "",
            _integer((item.get("headers") or {}).get("mq9-attempt")),
        )
    except (AttributeError, KeyError, TypeError, ValueError, binascii.Error) as failure:
        raise error(
            "INVALID_REQUEST",
            reason=f"the reply contains a message of an unknown form: {failure!r}",
        ) from failure


class _Earlier(msgspec.Struct):
    id: int = 0
    time_ms: int = 0
    to: str = ""
    role: str = ""
    text: str = ""
    cut: bool = False
    summary: bool = False


class _Context(msgspec.Struct):
    messages: list[_Earlier] = []
    omitted: int = 0


def take_context(message: Message) -> None:
    """Move the header `mq9-context` to the fields of the message.

    A SEND must not contain it in this form.
    """
    text = header(message.headers, CONTEXT)
    # A message that the client cannot open stays as it is stored.
    if text is None or message.seal_error:
        return
    message.headers = {
        name: value for name, value in message.headers.items() if name.lower() != CONTEXT
    }
    try:
        context = msgspec.json.decode(text, type=_Context)
    # A message that an earlier release has stored can have the number that its sender has set.
    except ValueError, RecursionError:
        return
    message.context = list(map(msgspec.structs.asdict, context.messages))
    message.context_omitted = context.omitted


def is_streamed(headers: Mapping[str, str] | None) -> bool:
    """Return whether a NATS message is an item of a stream reply, and not its end or JSON."""
    return headers is not None and "mq9-msg-id" in headers


def streamed_message(headers: Mapping[str, str], payload: bytes) -> Message:
    """Decode one message of a stream reply."""
    created_ms = _integer(headers.get("mq9-create-time"))
    tags = headers.get("mq9-tags", "")
    return Message(
        _integer(headers["mq9-msg-id"]),
        payload,
        _PRIORITIES.get(headers.get("mq9-priority", ""), Priority.NORMAL),
        created_ms // 1000,
        created_ms,
        _sender_headers(headers),
        headers.get("mq9-key") or None,
        [tag for each in tags.split(",") if (tag := each.strip())],
        _integer(headers.get("mq9-deliveries")),
        _integer(headers.get("mq9-expires-at")),
        headers.get("mq9-fence", ""),
        headers.get("mq9-task", ""),
        _integer(headers.get("mq9-attempt")),
    )


def usual_message(block: bytes, payload: bytes) -> Message | None:
    """Decode a streamed message whose header block has only the usual lines, or return None.

    This shortcut takes a third of the time of `streamed_message`.
    """
    found = _match_usual_block(block.decode("latin-1"))
    if found is None:
        return None
    task, attempt, msg_id, created, deliveries, fence = found.groups("")
    created_ms = int(created)
    return Message(
        int(msg_id),
        payload,
        _NORMAL,
        created_ms // 1000,
        created_ms,
        {},
        None,
        [],
        int(deliveries),
        0,
        fence,
        task,
        int(attempt or 0),
    )


def _integer(text: str | None) -> int:
    return int(text) if text and text.isdecimal() else 0


def _sender_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that the sender set."""
    if HIDDEN_HEADERS.issuperset(headers):
        return {}  # Most messages have only an idempotency id. This saves the loop below.
    return {name: value for name, value in headers.items() if name.lower() not in HIDDEN_HEADERS}


def read_receipt(data: bytes) -> Receipt:
    """Decode the reply to a SEND."""
    return as_receipt(reply_fields(data))


def as_receipt(fields: Mapping[str, Any]) -> Receipt:
    """Build the receipt from the fields of the reply to a SEND."""
    if fields.keys() == _PLAIN_RECEIPT_FIELDS:
        # The usual reply has only the id, so the defaults of the class apply. Skipping
        # `Receipt.__new__` saves a call, and a dictionary of attributes for each message.
        return int.__new__(Receipt, fields["msg_id"])
    duplicate, quarantined = bool(fields.get("duplicate")), bool(fields.get("quarantined"))
    receipt = Receipt(
        fields["msg_id"],
        duplicate=duplicate,
        quarantined=quarantined,
        delay_id=fields.get("delay_id") or "",
    )
    if "agent" in fields:
        receipt.mail_address = fields["mail_address"]
    return receipt


def read_mailbox_page(data: bytes) -> MailboxPage:
    """Decode the reply to MAILBOX.LS."""
    return msgspec.convert(reply_fields(data), MailboxPage)


def read_mailbox_info(data: bytes) -> MailboxInfo:
    """Decode the reply to MAILBOX.INFO."""
    return msgspec.convert(reply_fields(data), MailboxInfo)


def fetched_messages(last: RawReply, parts: Sequence[RawReply]) -> list[Message]:
    """Return the messages of a FETCH reply in either form.

    `last` is the end marker of a stream, or the single JSON reply.
    """
    if last.headers and last.headers.get(STATUS) == STREAM_END:
        if last.headers.get("mq9-count", str(len(parts))) != str(len(parts)):
            raise error("UNAVAILABLE", reason="messages of a stream reply are missing")
        return [streamed_message(part.headers or {}, part.data) for part in parts]
    return json_messages(last.data)


class _LeaseLength(msgspec.Struct):
    """The part of a FETCH reply that says how long its messages are leased."""

    ack_wait_ms: int = ACK_WAIT_MS_DEFAULT


_lease_length: Final = msgspec.json.Decoder(_LeaseLength)


def lease_length_s(last: RawReply, requested_ms: object) -> float:
    """Return the length of the lease: as requested, or as the mailbox defines it."""
    if isinstance(requested_ms, int):
        return requested_ms / 1000
    try:
        if last.headers and STATUS in last.headers:
            return int(last.headers.get("mq9-ack-wait", ACK_WAIT_MS_DEFAULT)) / 1000
        return _lease_length.decode(last.data).ack_wait_ms / 1000
    except ValueError:
        return ACK_WAIT_MS_DEFAULT / 1000


class _Completeness(msgspec.Struct):
    last_msg_id: int = 0


_completeness: Final = msgspec.json.Decoder(_Completeness)


def is_complete(last: RawReply) -> bool:
    """Whether the broker confirms that a FETCH reply lacks no message before its newest one."""
    if last.headers and STATUS in last.headers:
        return "mq9-last-msg-id" in last.headers
    try:
        return _completeness.decode(last.data).last_msg_id > 0
    except ValueError:
        return False


class ReplyForm:
    """Selects the form of a FETCH reply from the size of the last messages of the mailbox.

    The module docstring has the figures.
    """

    STREAM_FROM_BYTES: Final = 3 * 1024  # At this average size, both forms cost the same.
    MAILBOXES_MAX: Final = 1024  # This bounds the memory.

    def __init__(self) -> None:
        self._large: dict[str, None] = {}  # The mailboxes with large messages, the oldest first.

    def is_stream(self, mail_address: str) -> bool:
        return mail_address in self._large

    def update(self, mail_address: str, messages: list[Message]) -> None:
        """Record whether the messages of this mailbox are large. An empty list changes nothing."""
        if not messages:
            return
        size_bytes = sum([len(message.payload) for message in messages])
        if size_bytes < self.STREAM_FROM_BYTES * len(messages):
            self._large.pop(mail_address, None)
            return
        if len(self._large) >= self.MAILBOXES_MAX:
            self._large.pop(next(iter(self._large)))
        self._large[mail_address] = None
