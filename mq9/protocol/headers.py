"""The mq9-* headers: parsing those of a SEND, and writing those of a delivered message."""

from __future__ import annotations

import re
from collections.abc import Callable
from operator import attrgetter
from typing import Final

import msgspec

from mq9.errors import Mq9Error, error
from mq9.limits import (
    ALTERNATIVES_MAX,
    CONTEXT_BYTES_MAX,
    CONTEXT_BYTES_MIN,
    DELAY_S_MAX,
    FAIR_KEY_BYTES_MAX,
    HEADERS_BYTES_MAX,
    KEY_BYTES_MAX,
    MSG_ID_HEADER_BYTES_MAX,
    START_WITHIN_S_DEFAULT,
    TAG_BYTES_MAX,
    TAGS_MAX,
    TTL_S_MAX,
)
from mq9.protocol import broker_headers
from mq9.protocol.address import hash_token, split_token
from mq9.protocol.attempts import ATTEMPT_HEADERS, NO_ATTEMPTS, Attempts, parse_attempts
from mq9.protocol.duration import header_milliseconds
from mq9.protocol.priority import NAMES, NORMAL, tier_of

# One pass over the block finds only the mq9 headers. If a header is repeated, the first one counts, as in
# every NATS client.
_SEND_HEADERS: Final = re.compile(
    rb"(?i)\r\nmq9-(priority|key|delay|ttl|tags|msg-id|task|if-generation|alternatives|start-within|session|capability|storage"
    rb"|fair-key|attempt-timeout|max-deliver|retry-delay|task-group|imported|files)[ \t]*:[ \t]*([^\r\n]*)"
)
ONLY_MSG_ID: Final = re.compile(rb"NATS/1\.0\r\nmq9-msg-id: ([!-~]{1,%d})\r\n\r\n" % MSG_ID_HEADER_BYTES_MAX)
_TRACE_LINE: Final = rb"(?:traceparent: [-0-9a-f]{55}\r\n)?"
# The block of most SENDs of our clients. It contains no option except the idempotency id.
USUAL_SEND: Final = re.compile(
    rb"NATS/1\.0\r\n%bmq9-msg-id: ([!-~]{1,%d})\r\n%b\r\n" % (_TRACE_LINE, MSG_ID_HEADER_BYTES_MAX, _TRACE_LINE)
)
# The blocks of most tasks: as their callers send them, as the broker stores them, and as it delivers them.
_TASK_BLOCK: Final = re.compile(
    rb"NATS/1\.0\r\n((?:mq9-task: \w{1,64}\r\n(?:mq9-attempt: \d{1,9}\r\n)?)?)((?:mq9-type: [a-z]{1,16}\r\n)?)"
    rb"mq9-msg-id: ([!-~]{1,%d})\r\n(mq9-task: new\r\n)?\r\n" % MSG_ID_HEADER_BYTES_MAX
)
_ANY: Final = re.compile(rb"\r\n([^:\r\n]*[^: \t\r\n])[ \t]*:[ \t]*([^\r\n]*)")
_WITH_ADDRESSES: Final = frozenset((b"session", b"alternatives"))
_ADDRESSES: Final = re.compile(rb"(?i)\r\nmq9-(?:session|alternatives)[ \t]*:[^\r\n]*")
_TOKEN: Final = re.compile(rb"~[\w-]*")
_MSG_ID_LINE: Final = re.compile(rb"(?i)\r\nmq9-msg-id[ \t]*:[^\r\n]*")
_TASK_LINES: Final = re.compile(
    rb"(?i)\r\nmq9-(?:task(?:-group)?|if-generation|alternatives|start-within|attempt)[ \t]*:[^\r\n]*"
)
_names_object: Final = re.compile(rb"(?i)9-object").search  # fast, because it begins with no letter
# Some clients ignore any kind of space around the name of a header, or end a line at a single CR or LF.
_CONTEXT_LINES: Final = re.compile(rb"(?i)\r\n[^!-~\r\n]*mq9-context[^!-~\r\n]*:[ \t]*([^\r\n]*)")
_OBJECT_LINES: Final = re.compile(rb"(?i)\r\n[^!-~\r\n]*mq9-object[^!-~\r\n]*:[ \t]*([^\r\n]*)")
_FILES_LINES: Final = re.compile(rb"(?i)\r\nmq9-files[ \t]*:([^\r\n]*)")
_AFTER_HALF_LINE_END: Final = re.compile(rb"(?s)(?:\r(?!\n)|(?<!\r)\n).*?(?=\r\n|\Z)")
_is_sealed: Final = re.compile(rb"(?i)\r\nmq9-sealed[ \t]*:").search
_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]")
_DIGITS: Final = re.compile(rb"\d{1,15}")
_TASK_GROUP: Final = re.compile(rb"([A-Za-z0-9_-]{1,64})\.(\d{1,9})")


TASK_START: Final = b"NATS/1.0\r\nmq9-task: "  # how the header block of each message of a task begins
NEW_TASK: Final = b"new"
is_task_id: Final = re.compile(rb"(?!new$)[A-Za-z0-9_-]{1,64}").fullmatch


class SendOptions(msgspec.Struct, frozen=True, gc=False):
    """The options in the headers of a SEND. Empty bytes and 0 mean that the header is missing."""

    tier: int = NORMAL
    key: bytes = b""
    delay_ms: int = 0
    ttl_ms: int = 0
    tags: bytes = b""  # joined with commas, without spaces around a tag and without empty tags
    idempotency_id: bytes = b""
    needs_cleaning: bool = False  # the block contains what others must not see or believe: see `cleaned`
    task: bytes = b""  # NEW_TASK: the message opens a task; else the id of the task that it belongs to
    if_generation: int = -1  # the latest event of the task must have this number; -1: any
    alternatives: tuple[bytes, ...] = ()  # mailboxes that get the task if this one does not start it
    start_within_ms: int = 0
    session: bytes = b""  # the address of a mailbox that gets a copy
    capability: bytes = b""  # which agent the client needs; only for AGENT.SEND
    storage: bytes = b""  # IN_MEMORY, IN_ARCHIVE, or empty: as the mailbox does it
    context_bytes: int = 0  # the budget for earlier messages of the session
    session_hash: bytes = b""  # of the owner token of the session; only with `context_bytes`
    fair_key: bytes = b""
    attempts: Attempts = NO_ATTEMPTS
    task_group: bytes = b""  # the id of the task group that the new task belongs to
    task_index: int = 0  # its number in this group
    reference: bytes = b""  # see `object_in`
    is_imported: bool = False  # its session has a copy already
    files: bytes = b""  # the value of mq9-files

    def _replace(self, **changes: object) -> SendOptions:
        return msgspec.structs.replace(self, **changes)


NO_OPTIONS: Final = SendOptions()
IN_MEMORY: Final = b"memory"
IN_ARCHIVE: Final = b"archive"
_STORAGES: Final = {b"": b"", b"disk": b"", IN_MEMORY: IN_MEMORY, IN_ARCHIVE: IN_ARCHIVE}
_is_for_archive: Final = re.compile(rb"(?i)\r\nmq9-storage[ \t]*:[ \t]*archive[ \t]*\r").search


def has_only(*names: str) -> Callable[[SendOptions], bool]:
    """The condition of a fast path that can handle these options. It leaves all others, also new ones, to the general path."""
    others = attrgetter(*[name for name in SendOptions.__struct_fields__ if name not in names])
    absent: object = others(NO_OPTIONS)
    return lambda options: absent == others(options)


_has_only_id: Final = has_only("idempotency_id")


def plain_idempotency_id(block: bytes) -> bytes | None:
    """The idempotency id of a message that has no other options; empty if it has none. None: it has others."""
    only_msg_id = USUAL_SEND.fullmatch(block)
    if only_msg_id is not None:
        return only_msg_id[1]
    try:
        options = parse_send_headers(block)
    except Mq9Error:
        return None
    return options.idempotency_id if _has_only_id(options) else None


def parse_send_headers(block: bytes) -> SendOptions:
    """Parse a header block, which may be empty. Raises INVALID_HEADER."""
    only_msg_id = USUAL_SEND.fullmatch(block)
    if only_msg_id is not None:
        return SendOptions(idempotency_id=only_msg_id[1])
    if usual := _TASK_BLOCK.fullmatch(block):
        task_lines, _, idempotency_id, new_line = usual.groups()
        if new_line and not task_lines:
            return SendOptions(idempotency_id=idempotency_id, task=NEW_TASK, start_within_ms=START_WITHIN_S_DEFAULT * 1000)
    values: dict[bytes, bytes] = {}
    for name, value in _SEND_HEADERS.findall(block):
        values.setdefault(name.lower(), value.rstrip(b" \t"))
    has_special = broker_headers.may_have(block) is not None
    if not (values or has_special):
        return NO_OPTIONS
    key = values.get(b"key", b"")
    if len(key) > KEY_BYTES_MAX:
        raise error("INVALID_HEADER", name="mq9-key", reason=f"longer than {KEY_BYTES_MAX} bytes")
    idempotency_id = values.get(b"msg-id", b"")
    if len(idempotency_id) > MSG_ID_HEADER_BYTES_MAX:
        raise error("INVALID_HEADER", name="mq9-msg-id", reason=f"longer than {MSG_ID_HEADER_BYTES_MAX} bytes")
    if _CONTROL.search(idempotency_id):  # the ids of requests begin with such a character
        raise error("INVALID_HEADER", name="mq9-msg-id", reason="contains a control character")
    options = SendOptions(
        tier_of(values[b"priority"]) if b"priority" in values else NORMAL,
        key,
        header_milliseconds("mq9-delay", values.get(b"delay", b""), DELAY_S_MAX),
        header_milliseconds("mq9-ttl", values.get(b"ttl", b""), TTL_S_MAX),
        _tags(values[b"tags"]) if b"tags" in values else b"",
        idempotency_id,
        has_special or (b"~" in block and not values.keys().isdisjoint(_WITH_ADDRESSES)),
        capability=values.get(b"capability", b""),
        storage=_storage(values[b"storage"]) if b"storage" in values else b"",
        fair_key=_fair_key(values[b"fair-key"]) if b"fair-key" in values else b"",
        attempts=NO_ATTEMPTS if ATTEMPT_HEADERS.isdisjoint(values) else parse_attempts(values),
        reference=object_in(block) if has_special else b"",
        files=values.get(b"files", b""),
    )
    if values.get(b"task-group"):
        options = _with_task_group(options, values)
    if b"task" in values or b"session" in values:
        options = _with_conversation(options, values)
    return _with_context(options, block, values.get(b"session", b"")) if has_special else options


def _fair_key(value: bytes) -> bytes:
    if len(value) > FAIR_KEY_BYTES_MAX:
        raise error("INVALID_HEADER", name="mq9-fair-key", reason=f"longer than {FAIR_KEY_BYTES_MAX} bytes")
    if _CONTROL.search(value):
        raise error("INVALID_HEADER", name="mq9-fair-key", reason="contains a control character")
    return value


def _with_task_group(options: SendOptions, values: dict[bytes, bytes]) -> SendOptions:
    member = _TASK_GROUP.fullmatch(values[b"task-group"])
    if member is None or values.get(b"task") != NEW_TASK:
        raise error("INVALID_HEADER", name="mq9-task-group", reason="GROUP.INDEX, for a message with `mq9-task: new`")
    return options._replace(task_group=member[1], task_index=int(member[2]))


def _with_context(options: SendOptions, block: bytes, session: bytes) -> SendOptions:
    """Add the request for a context. The JSON of a message that a client passes on is no request: `cleaned` removes it."""
    values = (value.rstrip(b" \t") for value in _CONTEXT_LINES.findall(block))
    value = next((value for value in values if value and not value.startswith(b"{")), None)
    if value is None:
        return options
    if not (_DIGITS.fullmatch(value) and CONTEXT_BYTES_MIN <= int(value) <= CONTEXT_BYTES_MAX):
        reason = f"not a number of bytes from {CONTEXT_BYTES_MIN} to {CONTEXT_BYTES_MAX}"
    elif not options.session:
        reason = "needs mq9-session, the mailbox with the earlier messages"
    elif is_sealed(block):
        reason = "the broker cannot read encrypted messages"
    elif len(block) + int(value) > HEADERS_BYTES_MAX:  # otherwise no client could send the message again
        reason = f"the context and the other headers together may have {HEADERS_BYTES_MAX} bytes"
    else:
        return options._replace(context_bytes=int(value), session_hash=hash_token(split_token(session)[1]))
    raise error("INVALID_HEADER", name="mq9-context", reason=reason)


def _with_conversation(options: SendOptions, values: dict[bytes, bytes]) -> SendOptions:
    """Add the options for tasks and sessions."""
    task = values.get(b"task", b"")
    if task and task != NEW_TASK and not is_task_id(task):
        raise error("INVALID_HEADER", name="mq9-task", reason="neither `new` nor the id of a task")
    generation = values.get(b"if-generation", b"")
    if generation and (not _DIGITS.fullmatch(generation) or task in (b"", NEW_TASK)):
        raise error("INVALID_HEADER", name="mq9-if-generation", reason="a number, for a message to an existing task")
    addresses = map(bytes.strip, values.get(b"alternatives", b"").split(b","))
    alternatives = tuple(split_token(address)[0] for address in addresses if address)
    if alternatives and (len(alternatives) > ALTERNATIVES_MAX or task != NEW_TASK):
        raise error("INVALID_HEADER", name="mq9-alternatives", reason=f"up to {ALTERNATIVES_MAX} addresses, for a new task")
    is_delayed = options.delay_ms and task != NEW_TASK
    if is_delayed or options.storage == IN_MEMORY or (task and options.key):
        name = "mq9-delay" if is_delayed else "mq9-storage: memory" if options.storage == IN_MEMORY else "mq9-key"
        raise error("INVALID_HEADER", name=name, reason="not possible for messages of tasks and sessions")
    start_within = values.get(b"start-within", b"")
    return options._replace(
        task=task,
        if_generation=int(generation) if generation else -1,
        alternatives=alternatives,
        start_within_ms=header_milliseconds("mq9-start-within", start_within, TTL_S_MAX) or START_WITHIN_S_DEFAULT * 1000,
        session=split_token(values.get(b"session", b""))[0],
        is_imported=bool(values.get(b"imported")) and not task,
    )


def _tags(value: bytes) -> bytes:
    tags = [tag for tag in (part.strip() for part in value.split(b",")) if tag]
    if len(tags) > TAGS_MAX:
        raise error("INVALID_HEADER", name="mq9-tags", reason=f"more than {TAGS_MAX} tags")
    if any(len(tag) > TAG_BYTES_MAX for tag in tags):
        raise error("INVALID_HEADER", name="mq9-tags", reason=f"a tag is longer than {TAG_BYTES_MAX} bytes")
    return b",".join(tags)


def _storage(value: bytes) -> bytes:
    storage = _STORAGES.get(value.lower())
    if storage is None:
        raise error("INVALID_HEADER", name="mq9-storage", reason="neither memory nor disk nor archive")
    return storage


def is_for_archive(block: bytes) -> bool:
    """Whether the sender wants the message to be kept for years."""
    return _is_for_archive(block) is not None


def is_sealed(block: bytes) -> bool:
    """Whether the sender has encrypted the payload."""
    return _is_sealed(block) is not None


def object_in(block: bytes) -> bytes:
    """The value of mq9-object, or empty. An empty or repeated header gives a value that is not valid."""
    if not _names_object(block):
        return b""
    return b",".join([value.rstrip(b" \t") or b"?" for value in _OBJECT_LINES.findall(block)])


def without_object(block: bytes) -> bytes:
    """The block of a message that has no object, whatever its sender has written."""
    return without_lines(block, _OBJECT_LINES) if _names_object(block) else block


def files_in(block: bytes) -> bytes:
    """The value of mq9-files, or empty."""
    found = _FILES_LINES.search(block)
    return b"" if found is None else found[1].strip(b" \t")


def without_files(block: bytes) -> bytes:
    """A `cleaned` block for a message that has no task to keep the files in mq9-files."""
    return without_lines(block, _FILES_LINES)


def context_in(block: bytes) -> bytes:
    """The JSON with the earlier messages that the broker has added to a stored message, or empty."""
    found = _CONTEXT_LINES.search(block)
    return found[1] if found is not None and found[1].startswith(b"{") else b""


def with_context(block: bytes, context: bytes) -> bytes:
    """A `cleaned` block with the JSON of the earlier messages."""
    return with_lines(block, b"mq9-context: %b\r\n" % context)


def header_dict(block: bytes) -> dict[str, str]:
    """All headers of a block, by name as sent.

    If a header is repeated, the first one counts. Invalid UTF-8 is replaced.
    """
    headers: dict[str, str] = {}
    for name, value in _ANY.findall(block):
        headers.setdefault(name.decode("utf-8", "replace"), value.rstrip(b" \t").decode("utf-8", "replace"))
    return headers


def task_in(block: bytes) -> bytes:
    """The id of the task that a stored message belongs to, or empty. The broker writes this line first."""
    if not block.startswith(TASK_START):
        return b""
    return block[len(TASK_START) : block.index(b"\r\n", len(TASK_START))]


def with_task(block: bytes, task: bytes, attempt: int = 0) -> bytes:
    """The header block of a message that belongs to a task. A delivered one contains the number of the attempt."""
    attempt_line = b"\r\nmq9-attempt: %d" % attempt if attempt else b""
    if usual := _TASK_BLOCK.fullmatch(block):
        _, type_line, idempotency_id, _ = usual.groups()
        return b"%b%b%b\r\n%bmq9-msg-id: %b\r\n\r\n" % (TASK_START, task, attempt_line, type_line, idempotency_id)
    others = without_task(block) if block else _EMPTY
    return TASK_START + task + attempt_line + others[others.index(b"\r\n") :]


def without_task(block: bytes) -> bytes:
    """The block for a copy in another mailbox, where the message belongs to no task."""
    return without_lines(block, _TASK_LINES)


def without_lines(block: bytes, lines: re.Pattern[bytes]) -> bytes:
    """The block without the lines that match. A CR before a removed line and an LF after it must not begin a new line."""
    return lines.sub(b"", _AFTER_HALF_LINE_END.sub(b"", block))


def with_lines(block: bytes, lines: bytes) -> bytes:
    """The block with additional header lines, each with its CRLF."""
    return (block or _EMPTY)[:-2] + lines + b"\r\n"


def cleaned(block: bytes) -> bytes:
    """The block without the headers that only the broker may write, and without owner tokens."""
    return without_tokens(without_lines(block, broker_headers.LINES))


def without_tokens(block: bytes) -> bytes:
    """The block without the owner tokens of a session and of alternatives: the recipient must not read these mailboxes."""
    return _ADDRESSES.sub(lambda line: _TOKEN.sub(b"", line[0]), block)


def without_idempotency_id(block: bytes) -> bytes:
    """The block without mq9-msg-id, to compare the content of two messages: every SEND has its own id."""
    return _MSG_ID_LINE.sub(b"", block)


def delivery_header(stored: bytes, msg_id: int, tier: int, create_ms: int, extra: bytes = b"") -> bytes:
    """The header block of a message that the broker delivers as a NATS message.

    It contains the headers of the sender and then those of the broker. The broker drops headers of the sender
    that have the name of a broker header. `extra` contains additional header lines, each with its CRLF.
    """
    sent = _sender_lines(stored) if stored else b""
    return _DELIVERY % (sent, msg_id, _NAMES[tier], create_ms, extra)


def _sender_lines(stored: bytes) -> bytes:
    if ONLY_MSG_ID.fullmatch(stored):  # most messages of our clients; the broker writes this header itself
        return b""
    if usual := _TASK_BLOCK.fullmatch(stored):
        return stored[usual.start(1) : usual.end(2)] + (usual[4] or b"")
    lines = (f"{name}: {value}\r\n" for name, value in header_dict(stored).items() if name.lower() not in _OF_DELIVERY)
    return "".join(lines).encode()


_DELIVERY: Final = b"NATS/1.0\r\n%bmq9-msg-id: %d\r\nmq9-priority: %b\r\nmq9-create-time: %d\r\n%b\r\n"
_EMPTY: Final = b"NATS/1.0\r\n\r\n"
_NAMES: Final = tuple(name.encode() for name in NAMES)
# Earlier releases have stored these lines of a sender.
_OF_DELIVERY: Final = frozenset(
    {"mq9-msg-id", "mq9-priority", "mq9-create-time", "mq9-deliveries", "mq9-expires-at", "mq9-reply", "mq9-count", "mq9-fence"}
)


def dead_letter_header(stored: bytes, origin: bytes, reason: str, deliveries: int, msg_id: int, extra: bytes = b"") -> bytes:
    """The header block of a dead letter: the sender's headers, then its origin and the reason. `extra` as above."""
    lines = (
        f"mq9-dead-letter-from: {origin.decode('utf-8', 'replace')}\r\nmq9-dead-letter-reason: {reason}\r\n"
        f"mq9-dead-letter-deliveries: {deliveries}\r\nmq9-dead-letter-original-id: {msg_id}\r\n"
    )
    return with_lines(without_task(stored), lines.encode() + extra)
