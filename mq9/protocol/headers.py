"""The syntax of header blocks.

This module reads the options of a SEND (options.py), and writes the headers of a delivered message.

Other modules find and remove lines only with `value`, `values`, `has`, `without`, `with_values` and
`lines`, so that one rule applies everywhere:

- A line begins after CRLF, and ends at the next CR or LF.
- The case of a name does not matter. Spaces and tabs may surround the colon and follow the value.
- If a header is repeated, the first one counts, as in every NATS client.

Callers write names in lower case. A name that ends with `*` stands for all names with this
beginning. Some clients accept more spellings, so the headers that only a broker writes are removed
by a wider rule: see broker_headers.py.
"""

import re
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Final

from msgspec.structs import replace

from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    CONTEXT_BYTES_MAX,
    CONTEXT_BYTES_MIN,
    HEADERS_BYTES_MAX,
    KEY_BYTES_MAX,
    MSG_ID_HEADER_BYTES_MAX,
    START_WITHIN_S_DEFAULT,
)
from mq9.errors import Mq9Error, error
from mq9.protocol import broker_headers
from mq9.protocol.address import hash_token, split_token
from mq9.protocol.options import (
    NEW_TASK,
    NO_OPTIONS,
    OPTIONS,
    SendOptions,
    Trait,
    has_only,
    headers_with,
    is_number,
    read_options,
)
from mq9.protocol.priority import NAMES, WORDS
from mq9.protocol.unknown_headers import find_unknown

# --- Lines ----------------------------------------------------------------------------------------

_EMPTY: Final = b"NATS/1.0\r\n\r\n"
# Follows the colon of a `converted_line`. Every parser skips it like a space.
CONVERTED_SPACE: Final = b"\t"
_ANY: Final = re.compile(r"\r\n([^:\r\n]*[^: \t\r\n])[ \t]*:[ \t]*+([^\r\n]*[^ \t\r\n]|)")
_AFTER_HALF_LINE_END: Final = re.compile(rb"(?s)(?:\r(?!\n)|(?<!\r)\n).*?(?=\r\n|\Z)")


@cache
def lines(*names: str) -> re.Pattern[bytes]:
    """Return the expression that matches the header lines with these names.

    Its groups are the name, and the value with its trailing spaces.

    Code that runs for each message keeps `lines(...).search`, which saves the call of `has`.
    """
    choices = "|".join(re.escape(name).replace(r"\*", "[!-9;-~]*") for name in names)
    return re.compile(rb"(?i)\r\n(%b)[ \t]*+:[ \t]*+([^\r\n]*+)" % choices.encode())


def value(block: bytes, name: str) -> bytes:
    """The value of a header, or empty."""
    found = lines(name).search(block)
    return b"" if found is None else found[2].rstrip(b" \t")


def values(block: bytes, *names: str) -> dict[bytes, bytes]:
    """The values of those headers that the block has, by their names in lower case."""
    return _values(lines(*names), block)


def _values(pattern: re.Pattern[bytes], block: bytes) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    for name, text in pattern.findall(block):
        found.setdefault(name.lower(), text.rstrip(b" \t"))
    return found


def has(block: bytes, *names: str) -> bool:
    """Whether the block has one of these headers, also with an empty value."""
    return lines(*names).search(block) is not None


def without(block: bytes, *names: str) -> bytes:
    """The block without all lines with these names."""
    return without_lines(block, lines(*names))


def without_lines(block: bytes, pattern: re.Pattern[bytes]) -> bytes:
    """The block without the lines that match.

    A CR before a removed line and an LF after it must not begin a new line.
    """
    return pattern.sub(b"", _AFTER_HALF_LINE_END.sub(b"", block))


def with_lines(block: bytes, more: bytes) -> bytes:
    """The block with additional header lines, each with its CRLF."""
    return (block or _EMPTY)[:-2] + more + b"\r\n"


def converted_line(name: bytes, text: bytes) -> bytes:
    """The line, with its CRLF, for a header that has not arrived as a NATS header.

    A value that is not ASCII gets a mark, so that the broker encodes it for NATS clients.
    """
    return b"%b:%b%b\r\n" % (name, b" " if text.isascii() else CONVERTED_SPACE, text)


def with_values(
    block: bytes, names: tuple[str, ...], change: Callable[[bytes, bytes], bytes]
) -> bytes:
    """The block with new values in the lines with these names.

    Each value becomes `change(name in lower case, value)`.

    All other bytes stay.
    """

    def changed(line: re.Match[bytes]) -> bytes:
        text = line[2].rstrip(b" \t")
        return (
            block[line.start() : line.start(2)]
            + change(line[1].lower(), text)
            + line[2][len(text) :]
        )

    return lines(*names).sub(changed, block)


def header_dict(block: bytes) -> dict[str, str]:
    """All headers of a block, by name as sent. Invalid UTF-8 is replaced."""
    pairs = _ANY.findall(block.decode("utf-8", "replace"))
    headers: dict[str, str] = dict(pairs)
    if len(headers) < len(pairs):
        headers.update(reversed(pairs))  # The first value of a repeated header counts.
    return headers


# --- The options of a SEND ------------------------------------------------------------------------

# how the header block of each message of a task begins
TASK_START: Final = b"NATS/1.0\r\nmq9-task: "
ONLY_MSG_ID: Final = re.compile(
    rb"NATS/1\.0\r\nmq9-msg-id: ([!-~]{1,%d})\r\n\r\n" % MSG_ID_HEADER_BYTES_MAX
)
PARALLEL: Final = "mq9-parallel"  # with `1`, the turn of a conversation waits for no earlier one
TRACE_HEADERS: Final = ("traceparent", "tracestate")  # W3C Trace Context
_TRACE_LINE: Final = rb"(?:traceparent: [-0-9a-f]{55}\r\n)?"
# The block of most SENDs of our clients. It contains no option except the idempotency id.
USUAL_SEND: Final = re.compile(
    rb"NATS/1\.0\r\n%bmq9-msg-id: ([!-~]{1,%d})\r\n%b\r\n"
    % (_TRACE_LINE, MSG_ID_HEADER_BYTES_MAX, _TRACE_LINE)
)
# The blocks of most tasks: as their callers send them, as the broker stores them, and as it
# delivers them.
_TASK_BLOCK: Final = re.compile(
    rb"NATS/1\.0\r\n((?:mq9-task: \w{1,64}\r\n(?:mq9-attempt: \d{1,9}\r\n)?)?)((?:mq9-type: [a-z]{1,16}\r\n)?)"
    rb"mq9-msg-id: ([!-~]{1,%d})\r\n(mq9-task: new\r\n)?\r\n" % MSG_ID_HEADER_BYTES_MAX
)
# A block with only the common headers, in any order. Each line fills one group.
_COMMON_BLOCK: Final = re.compile(
    rb"NATS/1\.0\r\n(?:(?:mq9-priority: ([a-z]{1,16}+)|mq9-ttl: ([0-9.]{1,24}+)"
    rb"|mq9-tags: ([!-~]{1,256}+)|mq9-key: ([!-~]{1,%d}+)|mq9-msg-id: ([!-~]{1,%d}+)"
    rb"|mq9-type: ([a-z]{1,16}+)|traceparent: ([-0-9a-f]{55}))\r\n){1,7}\r\n"
    % (KEY_BYTES_MAX, MSG_ID_HEADER_BYTES_MAX)
)
_SHARED_OPTIONS_KEPT: Final = internal_bound("protocol.headers.shared_options", 1024)
_OPTION_LINES: Final = lines(*[option.header for option in OPTIONS])
_RECIPIENTS: Final = headers_with(Trait.RECIPIENTS)
_TASK_LINES: Final = lines(*headers_with(Trait.OF_TASK), "mq9-attempt", "mq9-returned")
_TOKEN: Final = re.compile(rb"~[\w-]*")
_names_object: Final = re.compile(rb"(?i)9-object").search  # fast, because it begins with no letter
# Some clients ignore any kind of space around the name of a header, or end a line at a single CR or
# LF.
_CONTEXT_LINES: Final = re.compile(rb"(?i)\r\n[^!-~\r\n]*mq9-context[^!-~\r\n]*:[ \t]*([^\r\n]*)")
_OBJECT_LINES: Final = re.compile(rb"(?i)\r\n[^!-~\r\n]*mq9-object[^!-~\r\n]*:[ \t]*([^\r\n]*)")
# Any line counts, because earlier releases have kept such messages.
_is_for_archive: Final = re.compile(rb"(?i)\r\nmq9-storage[ \t]*:[ \t]*archive[ \t]*\r").search
_has_only_id: Final = has_only("idempotency_id")


def plain_idempotency_id(block: bytes) -> bytes | None:
    """The idempotency id of a message that has no other options; empty if it has none.

    None: it has others.
    """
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
            return SendOptions(
                idempotency_id=idempotency_id,
                task=NEW_TASK,
                start_within_ms=START_WITHIN_S_DEFAULT * 1000,
            )
    if (common := _common_options(block)) is not None:
        return common
    options = _any_options(block)
    return options if find_unknown(block) is None else replace(options, has_unknown=True)


def _any_options(block: bytes) -> SendOptions:
    """Parse a block that no shortcut has taken."""
    found = _values(_OPTION_LINES, block)
    if broker_headers.may_have(block) is None:
        has_token = b"~" in block and has(block, *_RECIPIENTS)
        return read_options(found, needs_cleaning=has_token) if found else NO_OPTIONS
    options = read_options(found, needs_cleaning=True)._replace(reference=object_in(block))
    return _with_context(options, block, found.get(b"mq9-session", b""))


def _common_options(block: bytes) -> SendOptions | None:
    """A shortcut for a block with only common headers, each once and valid. Otherwise None."""
    common = _COMMON_BLOCK.fullmatch(block)
    if common is None:
        return None
    priority, ttl, tags, key, idempotency_id, _, _ = texts = common.groups(b"")
    has_repeated_header = block.count(b"\n") - 2 > len(texts) - texts.count(b"")
    shared = None if has_repeated_header else _shared_options(priority, ttl, tags)
    if shared is None:
        return None
    return replace(shared, key=key, idempotency_id=idempotency_id)


@lru_cache(_SHARED_OPTIONS_KEPT)
def _shared_options(priority: bytes, ttl: bytes, tags: bytes) -> SendOptions | None:
    """Read the values that many messages have in common. Returns None if one is not valid."""
    if priority and priority not in WORDS:
        return None
    texts = {b"mq9-priority": priority, b"mq9-ttl": ttl, b"mq9-tags": tags}
    try:
        return read_options(
            {name: text for name, text in texts.items() if text}, needs_cleaning=False
        )
    except Mq9Error:
        return None


def _with_context(options: SendOptions, block: bytes, session: bytes) -> SendOptions:
    """Add the request for a context.

    The JSON of a message that a client passes on is no request: `cleaned` removes it.
    """
    texts = (text.rstrip(b" \t") for text in _CONTEXT_LINES.findall(block))
    budget = next((text for text in texts if text and not text.startswith(b"{")), None)
    if budget is None:
        return options
    if not (is_number(budget) and CONTEXT_BYTES_MIN <= int(budget) <= CONTEXT_BYTES_MAX):
        reason = f"not a number of bytes from {CONTEXT_BYTES_MIN} to {CONTEXT_BYTES_MAX}"
    elif not options.session:
        reason = "needs mq9-session, the mailbox with the earlier messages"
    elif is_sealed(block):
        reason = "the broker cannot read encrypted messages"
    elif len(block) + int(budget) > HEADERS_BYTES_MAX:
        # otherwise no client could send the message again
        reason = f"the context and the other headers together may have {HEADERS_BYTES_MAX} bytes"
    else:
        return options._replace(
            context_bytes=int(budget), session_hash=hash_token(split_token(session)[1])
        )
    raise error("INVALID_HEADER", name="mq9-context", reason=reason)


# --- Single headers -------------------------------------------------------------------------------


def is_for_archive(block: bytes) -> bool:
    """Whether the sender wants the message to be kept for years."""
    return _is_for_archive(block) is not None


def is_parallel(block: bytes) -> bool:
    """Whether the task of this message may run while earlier turns of its conversation are open."""
    return value(block, PARALLEL) == b"1"


def is_sealed(block: bytes) -> bool:
    """Whether the sender has encrypted the payload."""
    return has(block, "mq9-sealed")


def object_in(block: bytes) -> bytes:
    """The value of mq9-object, or empty.

    An empty or repeated header gives a value that is not valid.
    """
    if not _names_object(block):
        return b""
    return b",".join([text.rstrip(b" \t") or b"?" for text in _OBJECT_LINES.findall(block)])


def without_object(block: bytes) -> bytes:
    """The block of a message that has no object, whatever its sender has written."""
    return without_lines(block, _OBJECT_LINES) if _names_object(block) else block


def files_in(block: bytes) -> bytes:
    """The value of mq9-files, or empty."""
    return value(block, "mq9-files")


def without_files(block: bytes) -> bytes:
    """A `cleaned` block for a message that has no task to keep the files in mq9-files."""
    return without(block, "mq9-files")


def context_in(block: bytes) -> bytes:
    """The JSON with earlier messages that the broker added to a stored message, or empty."""
    found = _CONTEXT_LINES.search(block)
    return found[1] if found is not None and found[1].startswith(b"{") else b""


def without_context(block: bytes) -> bytes:
    """The block without the JSON of `context_in`. A request for a context stays."""
    return _CONTEXT_LINES.sub(lambda line: b"" if line[1].startswith(b"{") else line[0], block)


def with_context(block: bytes, context: bytes) -> bytes:
    """A `cleaned` block with the JSON of the earlier messages."""
    return with_lines(block, b"mq9-context: %b\r\n" % context)


def task_in(block: bytes) -> bytes:
    """The id of the task that a stored message belongs to, or empty.

    The broker writes this line first.
    """
    if not block.startswith(TASK_START):
        return b""
    return block[len(TASK_START) : block.index(b"\r\n", len(TASK_START))]


def with_task(block: bytes, task: bytes, attempt: int = 0) -> bytes:
    """The header block of a message that belongs to a task.

    A delivered one contains the number of the attempt.
    """
    attempt_line = b"\r\nmq9-attempt: %d" % attempt if attempt else b""
    if usual := _TASK_BLOCK.fullmatch(block):
        _, type_line, idempotency_id, _ = usual.groups()
        return b"%b%b%b\r\n%bmq9-msg-id: %b\r\n\r\n" % (
            TASK_START,
            task,
            attempt_line,
            type_line,
            idempotency_id,
        )
    others = without_task(block) if block else _EMPTY
    return TASK_START + task + attempt_line + others[others.index(b"\r\n") :]


def without_task(block: bytes) -> bytes:
    """The block for a copy in another mailbox, where the message belongs to no task or group."""
    return without_lines(block, _TASK_LINES)


def cleaned(block: bytes) -> bytes:
    """The block without the headers that only the broker may write, and without owner tokens."""
    return without_tokens(without_lines(block, broker_headers.LINES))


def without_tokens(block: bytes) -> bytes:
    """The block without the owner tokens of a session and of alternatives.

    The recipient must not read these mailboxes.
    """
    return with_values(block, _RECIPIENTS, lambda _, addresses: _TOKEN.sub(b"", addresses))


def without_idempotency_id(block: bytes) -> bytes:
    """The block without mq9-msg-id, to compare the content of two messages.

    Every SEND has its own id.
    """
    return lines("mq9-msg-id").sub(b"", block)


# --- The headers that the broker writes -----------------------------------------------------------


def delivery_header(
    stored: bytes, msg_id: int, tier: int, create_ms: int, extra: bytes = b""
) -> bytes:
    """The header block of a message that the broker delivers as a NATS message.

    It contains the headers of the sender and then those of the broker. The broker drops headers of
    the sender that have the name of a broker header. `extra` contains additional header lines, each
    with its CRLF.
    """
    sent = _sender_lines(stored) if stored else b""
    return _DELIVERY % (sent, msg_id, _NAMES[tier], create_ms, extra)


def _sender_lines(stored: bytes) -> bytes:
    # most messages of our clients; the broker writes this header itself
    if ONLY_MSG_ID.fullmatch(stored):
        return b""
    if usual := _TASK_BLOCK.fullmatch(stored):
        return stored[usual.start(1) : usual.end(2)] + (usual[4] or b"")
    if plain := _PLAIN_BLOCK.fullmatch(stored):
        return _DELIVERY_LINE.sub(b"", plain[1])
    sent = (
        f"{name}: {text}\r\n"
        for name, text in header_dict(stored).items()
        if name.lower() not in _OF_DELIVERY
    )
    if CONVERTED_SPACE not in stored:
        return "".join(sent).encode()
    return b"".join(_with_mark(line.encode(), stored) for line in sent)


def _with_mark(line: bytes, stored: bytes) -> bytes:
    """The line with the mark of `converted_line`, if it has this mark in the stored block."""
    name, _, rest = line.partition(b": ")
    start = b"%b:%b" % (name, CONVERTED_SPACE)
    return start + rest if not rest.isascii() and b"\r\n" + start in stored else line


_DELIVERY: Final = (
    b"NATS/1.0\r\n%bmq9-msg-id: %d\r\nmq9-priority: %b\r\nmq9-create-time: %d\r\n%b\r\n"
)
_NAMES: Final = tuple(name.encode() for name in NAMES)
# Earlier releases have stored these lines of a sender.
_OF_DELIVERY: Final = frozenset(
    {
        "mq9-msg-id",
        "mq9-priority",
        "mq9-create-time",
        "mq9-deliveries",
        "mq9-expires-at",
        "mq9-reply",
        "mq9-count",
        "mq9-fence",
    }
)
# A block whose lines `header_dict` leaves as they are: in ASCII, with one space after the colon and
# none at the end, and without a repeated name. The search for one is quadratic, so they are few.
_PLAIN_BLOCK: Final = re.compile(
    rb"NATS/1\.0\r\n((?:([\w-]++): [!-~][ -~]*+(?<! )\r\n(?!(?:.*+\n)*?\2:)){1,8})\r\n"
)
_DELIVERY_LINE: Final = re.compile(rb"(?im)^(?:%b): .*\n" % "|".join(sorted(_OF_DELIVERY)).encode())
# Clients do not list these among the headers of a received message.
HIDDEN_HEADERS: Final = _OF_DELIVERY | {"mq9-attempt", "mq9-returned", *headers_with(Trait.HIDDEN)}
# The decoded block of most messages that a window delivers: task, attempt, msg_id, create time,
# deliveries and fencing token.
USUAL_DELIVERY: Final = re.compile(
    r"NATS/1\.0\r\n(?:mq9-task: ([!-~]++)\r\nmq9-attempt: ([0-9]{1,20}+)\r\n)?mq9-msg-id: ([0-9]{1,20}+)\r\n"
    r"mq9-priority: normal\r\nmq9-create-time: ([0-9]{1,20}+)\r\nmq9-deliveries: ([0-9]{1,20}+)\r\n"
    r"(?:mq9-reply: [!-~]++\r\n)?mq9-fence: ([!-~]++)\r\n\r\n"
)


def dead_letter_header(
    stored: bytes, origin: bytes, reason: str, deliveries: int, msg_id: int, extra: bytes = b""
) -> bytes:
    """Return the header block of a dead letter: the sender's headers, its origin and the reason.

    `extra` contains additional header lines.
    """
    reasons = (
        f"mq9-dead-letter-from: {origin.decode('utf-8', 'replace')}\r\nmq9-dead-letter-reason: {reason}\r\n"
        f"mq9-dead-letter-deliveries: {deliveries}\r\nmq9-dead-letter-original-id: {msg_id}\r\n"
    )
    return with_lines(without_task(stored), reasons.encode() + extra)
