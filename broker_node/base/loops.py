"""Functions that process many messages in one call: parse them, pack records, write replies.

`_loops.c` contains the same functions, except those for replicated slots. They take a fifth of the
time, and replace those of this file if `pip` has found a C compiler (see the last line). So a
change here needs the same change there; tests/base/test_loops.py compares the two.

Most functions handle only the usual case. They stop before the first message that needs more, and
the caller continues with that one. A few exist only in C, and their version here stops at once.
"""

import re
import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import zip_longest
from typing import Any, Final, Protocol
from zlib import crc32

from msgspec import msgpack

from mq9.nats.encoder import hmsg, msg
from mq9.nats.frames import Publish, Sent
from mq9.protocol import headers
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.priority import NORMAL

# The groups are: H, subject, reply, size, second size. In an HPUB without a reply subject, the
# reply group contains the first size.
_PUBLISH: Final = re.compile(
    rb"(H?)PUB ([!-~\x80-\xff]{1,1024}+) (?:([!-~\x80-\xff]{1,1024}+) )?"
    rb"([0-9]{1,9}+)(?: ([0-9]{1,9}+))?\r\n"
).match
_ACK_NUMBERS: Final = re.compile(rb"[^.]*\.([0-9]{1,19})(?:\.[^.]*){3}").fullmatch
_SIZE_DIGITS_MAX: Final = 9  # as in _PUBLISH
_HEADER_START: Final = b"NATS/1.0"
_HEADER_END: Final = b"\r\n\r\n"
_SEND: Final = b"$mq9.AI.MSG.SEND."
_COMMAND: Final = b"$mq9."
_PAIR: Final = struct.Struct(">QQ")  # the row of a subject: its last sequence, and its count
_MESSAGE_KEY: Final = struct.Struct(">QBQ")
_SLOT_TABLE, _SLOT_LOG_TABLE = 13, 14  # see `Table` in broker_node/storage/interface.py
SEND_REPLY: Final = b'{"error":"","msg_id":%d}'
_REPLY: Final = b'{"error":""}'
# The parts of a stored message: see broker_node/storage/records.py.
RECORD_PREFIX: Final = struct.Struct("<BI")  # version, checksum
# last_id, messages of each tier, size, delayed messages, last_ms
STATE: Final = struct.Struct("<Q4QQQQ")
# create_ms, expires_ms, lengths of header, key, tags, reply
MESSAGE: Final = struct.Struct("<QQHHHH")
# The size of a record without its header, reply subject and payload.
PLAIN_RECORD_BYTES: Final = RECORD_PREFIX.size + MESSAGE.size


def read_publications(
    data: bytes, position: int, header_max: int, payload_max: int, count_max: int
) -> tuple[list[Publish], int]:
    """Return the complete publications that begin at `position`, and the position after them.

    They all have one subject, or are all SENDs. The list ends before anything that the parser must
    read more carefully: another subject, an unusual spelling, or an invalid size.

    Consecutive messages with the same subject share one `bytes` object, so that callers can compare
    subjects with `is`.
    """
    return _read_burst(data, position, (header_max, payload_max, count_max), is_mixed=False)


def read_mixed(
    data: bytes, position: int, header_max: int, payload_max: int, count_max: int
) -> tuple[list[Publish], int]:
    """Like `read_publications`, but subjects outside `$mq9.` may also differ from each other."""
    return _read_burst(data, position, (header_max, payload_max, count_max), is_mixed=True)


def _read_burst(
    data: bytes, position: int, limits: tuple[int, int, int], *, is_mixed: bool
) -> tuple[list[Publish], int]:
    header_max, payload_max, count_max = limits
    messages: list[Publish] = []
    last = b""  # the subject of the previous message
    while len(messages) < count_max and (match := _PUBLISH(data, position)):
        is_hpub, subject, reply, header_size, size = match.groups(b"")
        if size:
            if not is_hpub:
                break  # A PUB has only one size.
        elif is_hpub:  # There is no reply subject, so its group has the header size.
            reply, header_size, size = b"", reply, header_size
        else:
            header_size, size = b"0", header_size
        if not header_size.isdigit() or len(header_size) > _SIZE_DIGITS_MAX:
            break
        start = match.end()
        payload_start, stop = start + int(header_size), start + int(size)
        is_within_limits = (
            payload_start <= min(stop, start + header_max) and stop <= start + payload_max
        )
        if not is_within_limits or data[stop : stop + 2] != b"\r\n":
            break
        header = data[start:payload_start]
        if header and not _is_header_block(header):
            break
        # While the subject is equal, the messages share the object in `last`.
        if subject != last:
            if last and not _may_follow(subject, last, is_mixed=is_mixed):
                break
            last = subject
        messages.append(Publish(last, reply, header, data[payload_start:stop]))
        position = stop + 2
    return messages, position


def _is_header_block(header: bytes) -> bool:
    return header.startswith(_HEADER_START) and header.endswith(_HEADER_END)


def _may_follow(subject: bytes, last: bytes, *, is_mixed: bool) -> bool:
    """Return whether a burst can continue with `subject` after the different subject `last`."""
    if subject.startswith(_SEND) and last.startswith(_SEND):
        return True
    return is_mixed and not (subject.startswith(_COMMAND) or last.startswith(_COMMAND))


def count_plain(
    messages: list[Publish], position: int, bytes_left: int
) -> tuple[int, int, bytes, bytes]:
    """Measure the next messages that the broker can store in one step.

    These messages fit into `bytes_left`, and have no header or a usual one. Either none has an
    idempotency id, or their ids differ only in the last byte.

    Returns their number, the size of their records, the common start of their ids, and the last
    byte of each id. The last two are empty without ids.
    """
    count = size = 0
    start, ends = b"", bytearray()
    for message in messages[position:]:
        usual_header = headers.USUAL_SEND.fullmatch(message.header)
        plain_size = len(message.header) + len(message.payload)
        if (message.header and usual_header is None) or plain_size > bytes_left - size:
            break
        idempotency_id = usual_header[1] if usual_header is not None else b""
        if count and (idempotency_id[:-1] != start or bool(idempotency_id) != bool(ends)):
            break
        start = idempotency_id[:-1]
        ends += idempotency_id[-1:]
        size += PLAIN_RECORD_BYTES + plain_size + len(message.reply)
        count += 1
    return count, size, start, bytes(ends)


def with_checksum(key: bytes, payload: bytes) -> bytes:
    """Return the value to store under `key`: the payload behind a version and a checksum.

    broker_node/storage/records.py describes the format.
    """
    return RECORD_PREFIX.pack(1, crc32(payload, crc32(key))) + payload


def pack_plain_message(
    key: bytes, create_ms: int, header: bytes, reply: bytes, payload: bytes
) -> bytes:
    """Return the record of a message that has no time to live, key or tags."""
    return with_checksum(
        key, MESSAGE.pack(create_ms, 0, len(header), 0, 0, len(reply)) + header + reply + payload
    )


def pack_messages(
    rows: dict[bytes, bytes | None],
    mailbox: int,
    tier: int,
    first_id: int,
    create_ms: int,
    messages: list[Publish],
) -> int:
    """Add the rows of plain messages to `rows`, with ascending ids. Returns their size."""
    size = 0
    for msg_id, message in enumerate(messages, first_id):
        key = _MESSAGE_KEY.pack(mailbox, tier, msg_id)
        rows[key] = record = pack_plain_message(
            key, create_ms, message.header, message.reply, message.payload
        )
        size += len(record)
    return size


def stage_part[Box](
    burst: Sequence[Sent],
    routes: tuple[Callable[[bytes], object], object],
    ids: tuple[Callable[[Any, bytes], dict[int, bytes] | None], int],
    active: Mapping[bytes, Box],
    capacity: tuple[int, int],
    now_ms: int,
) -> tuple[list[Box], list[int]]:
    """Stage the first messages of a burst whose mailboxes have the same backend.

    Returns the mailbox and the id of each. `MixedSends` explains the arguments, and continues with
    the first message that needs more than the usual checks. Without C, that is the first one.
    """
    return [], []


def divide_sends(
    burst: list[Publish],
    routes: tuple[Callable[[bytes], Any], object],
    shards: list[int],
    same_min: int,
    bytes_max: int,
) -> dict[int, list[Any]]:
    """Group the first messages of a burst by shard.

    Returns, for each shard, a list of three: the slot of its first message, the size of its
    messages, and the messages. `shards` has the shard of each slot. `routes` has a function that
    finds the route of a subject, and the SEND command.

    The messages have no options except an idempotency id, and at most `bytes_max` together. They
    end before a subject without a route to that command, an address with `$`, a negative shard,
    or a run of `same_min` messages with the same subject.
    """
    parts: dict[int, list[Any]] = {}
    if not shards:
        return parts
    find, command = routes
    bytes_left = bytes_max
    # `later` is `same_min - 1` places ahead. If it shares the subject object, a run begins.
    for message, later in zip_longest(burst, burst[same_min - 1 :]):
        route = find(message.subject)
        if route is None or route.command is not command or route.argument.startswith(b"$"):
            break
        slot = crc32(route.argument) % len(shards)
        shard = shards[slot]
        size = (
            len(message.subject) + len(message.reply) + len(message.header) + len(message.payload)
        )
        bytes_left -= size
        begins_run = later is not None and later.subject is message.subject
        if bytes_left < 0 or shard < 0 or begins_run:
            break
        if message.header and headers.plain_idempotency_id(message.header) is None:
            break
        part = parts.setdefault(shard, [slot, 0, []])
        part[1] += size
        part[2].append(message)
    return parts


class MailboxCounters(Protocol):
    """The fields of a mailbox's STATE row: see `MailboxState` in broker_node/storage/records.py."""

    id: int
    last_id: int
    counts: list[int]
    size_bytes: int
    delayed: int
    last_ms: int
    address: bytes


def pack_states(rows: dict[bytes, bytes | None], mailboxes: Sequence[MailboxCounters]) -> int:
    """Add the STATE rows of mailboxes to `rows`. Returns the size of their keys and values."""
    size = 0
    for mailbox in mailboxes:
        key = mailbox.id.to_bytes(8, "big")
        numbers = STATE.pack(
            mailbox.last_id, *mailbox.counts, mailbox.size_bytes, mailbox.delayed, mailbox.last_ms
        )
        rows[key] = row = with_checksum(key, numbers + mailbox.address)
        size += len(key) + len(row)
    return size


# The replies to a burst of requests, in the cheapest form that fits:
#
#     a positive int   the first of ascending message ids
#     0                success, without an id
#     list[int]        the id of each message
#     list[bytes]      the payload of each reply
#     bytes            one payload for all replies
BurstReplies = int | list[int] | list[bytes] | bytes


def burst_replies(ids: BurstReplies, count: int) -> list[bytes]:
    """Return the payload of each of `count` replies."""
    if isinstance(ids, bytes):
        return [ids] * count
    if isinstance(ids, list):
        return [each if isinstance(each, bytes) else SEND_REPLY % each for each in ids]
    first_id = ids
    if not first_id:
        return [_REPLY] * count
    return [SEND_REPLY % msg_id for msg_id in range(first_id, first_id + count)]


def write_replies(
    prefix: bytes, sid: bytes, ids: int | list[int] | list[bytes], messages: list[Publish]
) -> tuple[bytes, int] | None:
    """Return the MSG frames of replies for the subscription `sid`, and their payload size.

    Returns None if a reply subject is not `prefix` and one more token, because other subscriptions
    may match it then.
    """
    frames: list[bytes] = []
    size = 0
    for payload, message in zip(burst_replies(ids, len(messages)), messages, strict=True):
        if not _is_token_under(message.reply, prefix):
            return None
        size += len(payload)
        frames.append(b"MSG %b %b %d\r\n%b\r\n" % (message.reply, sid, len(payload), payload))
    return b"".join(frames), size


def _is_token_under(subject: bytes, prefix: bytes) -> bool:
    """Return whether a subject consists of `prefix` and one token without wildcards."""
    token = subject.removeprefix(prefix)
    return (
        len(token) + len(prefix) == len(subject)
        and bool(token)
        and not (b"." in token or b"*" in token or b">" in token)
    )


def write_messages(sid: bytes, messages: list[Publish], has_headers: bool) -> tuple[bytes, int]:
    """Return the frames of core messages for the subscription `sid`, and their size.

    The size counts only headers and payloads.
    """
    frames: list[bytes] = []
    size = 0
    for message in messages:
        size += len(message.header) + len(message.payload)
        if message.header and has_headers:
            frames.append(
                hmsg(message.subject, sid, message.reply, message.header, message.payload)
            )
        else:
            frames.append(msg(message.subject, sid, message.reply, message.payload))
    return b"".join(frames), size


def read_messages(rows: list[tuple[bytes, bytes]], now_ms: int) -> tuple[list[Fetched], int]:
    """Decode rows of MESSAGE as first deliveries. Returns the messages, and their record size.

    The list ends before a message that the caller must examine: one that is corrupt, has expired,
    belongs to a task, or has a `~` in its header, and so perhaps an owner token. Without C, the
    list is empty.
    """
    return [], 0


def write_deliveries(
    subject: bytes, sid: bytes, messages: list[Fetched], fence: bytes, done: bytes = b""
) -> tuple[bytes, int] | None:
    """Return the HMSG frames of a streamed FETCH, and the size of their headers and payloads.

    The frames are those of `stream_parts`. In a window, the reply subject of each message is `done`
    followed by its id.

    Returns None if the caller must write the frames itself: a sender has set other headers than
    `mq9-type`, or there is no C.
    """
    return None


# Messages as four parallel lists: subjects, reply subjects, headers and payloads.
Parts = tuple[list[bytes], list[bytes], list[bytes], list[bytes]]


def write_frames(prefix: bytes, sid: bytes, parts: Parts) -> tuple[bytes, int] | None:
    """Like `write_messages`, for messages in `Parts`.

    If `prefix` is not empty, returns None unless each subject is `prefix` and one more token.
    """
    if prefix and not all(_is_token_under(subject, prefix) for subject in parts[0]):
        return None
    messages = list(zip(*parts, strict=True))
    frames = [
        hmsg(subject, sid, reply, header, payload) if header else msg(subject, sid, reply, payload)
        for subject, reply, header, payload in messages
    ]
    return b"".join(frames), sum(map(len, parts[2] + parts[3]))


# --- The rows of streams: see docs/design/jetstream.md#streams ------------------------------------


def stream_messages(burst: list[Publish], create_ms: int) -> list[StoredMessage]:
    """Return publications as a stream stores them, with the subject in the field `reply`."""
    return [
        StoredMessage(create_ms, 0, each.header, b"", b"", each.subject, each.payload)
        for each in burst
    ]


def pack_stream_rows(
    rows: dict[bytes, bytes | None],
    index: dict[bytes, bytes | None],
    mailbox: int,
    messages: dict[int, StoredMessage],
    is_added: bool,
) -> tuple[int, int]:
    """Add or delete the MESSAGE and SUBJECT rows of messages.

    Returns the size of their records, and how many of them have headers.
    """
    size = 0
    for seq, message in messages.items():
        key = _MESSAGE_KEY.pack(mailbox, NORMAL, seq)
        index_key = b"%b\2%b\0%b" % (mailbox.to_bytes(8), message.reply, seq.to_bytes(8))
        if is_added:
            rows[key] = pack_plain_message(
                key, message.create_ms, message.header, message.reply, message.payload
            )
            index[index_key] = with_checksum(index_key, b"")
        else:
            rows[key] = None
            index[index_key] = None
        size += PLAIN_RECORD_BYTES + sum(map(len, message[2:]))
    return size, sum(bool(message.header) for message in messages.values())


class SubjectCounters(Protocol):
    """The last sequence of a subject, and the number of its messages."""

    last: int
    total: int


def pack_summaries(
    rows: dict[bytes, bytes | None], mailbox: int, summaries: Mapping[bytes, SubjectCounters]
) -> int:
    """Add the rows of subjects to `rows`, or delete those of subjects without messages.

    Returns the size of the keys and values.
    """
    size = 0
    for subject, summary in summaries.items():
        key = b"%b\1%b\0" % (mailbox.to_bytes(8), subject)
        body = _PAIR.pack(summary.last, summary.total)
        rows[key] = row = with_checksum(key, body) if summary.total else None
        size += len(key) + len(row or b"")
    return size


def read_summaries(keys: list[bytes], rows: list[bytes | None]) -> list[tuple[int, int]]:
    """Return the last sequence and the message count in each row of a subject.

    A missing row gives two zeros. The list ends before a corrupt row.
    """
    summaries: list[tuple[int, int]] = []
    for key, row in zip(keys, rows, strict=True):
        if row is None:
            summaries.append((0, 0))
            continue
        body = row[RECORD_PREFIX.size :]
        if len(body) != _PAIR.size or row[: RECORD_PREFIX.size] != RECORD_PREFIX.pack(
            1, crc32(body, crc32(key))
        ):
            break
        summaries.append(_PAIR.unpack(body))
    return summaries


class SubjectState(SubjectCounters, Protocol):
    """A subject with changes: see `Changing` in stream_writer.py."""

    durable: tuple[int, int]
    steps: int
    added: dict[int, None]
    removed: set[int]


Messages = dict[int, StoredMessage]  # by sequence


def stage_messages[State: SubjectState](
    states: dict[bytes, State],
    messages: list[StoredMessage],
    first: int,
    limit: int,
    tables: tuple[Messages, ...],
) -> int:
    """Note the first messages of a burst in the states of their subjects.

    Returns how many subjects get their first message. `BurstWriter` explains the arguments, and
    continues with the first message that needs more. Without C, that is the first one.
    """
    return 0


def settle_messages[State: SubjectState](
    states: dict[bytes, State], staged: Messages, messages: Messages, is_added: bool
) -> int:
    """Update the states of subjects after new messages, or a `Removal`, have become durable.

    Returns how many subjects have got their first message, or lost their last one.
    """
    subjects = 0
    for seq, message in messages.items():
        state = states[message.reply]
        last, total = state.durable
        if is_added:
            state.durable = seq, total + 1
            state.added.pop(seq, None)
        else:
            total -= 1
            state.durable = last if total else 0, total
            state.removed.discard(seq)
        if not total:  # This is the count before an addition, or after a removal.
            subjects += 1
        del staged[seq]
        state.steps -= 1
        if not state.steps:
            del states[message.reply]
    return subjects


# --- Consumers: see docs/design/jetstream.md#consumers --------------------------------------------


def delivery_parts(
    messages: list[StoredMessage], seqs: list[int], start: bytes, numbers: tuple[int, int, int]
) -> tuple[Parts, int]:
    """Return the first deliveries of messages, and the size of their headers and payloads.

    Their reply subjects begin with `start`. `numbers` has the consumer sequence and the count of
    pending messages before these deliveries, and the shift from stored time to shown time.
    """
    before, pending, shift_ms = numbers
    replies = [
        b"%b1.%d.%d.%d.%d"
        % (start, seq, before + count, (each.create_ms + shift_ms) * 1_000_000, pending - count)
        for count, (seq, each) in enumerate(zip(seqs, messages, strict=True), 1)
    ]
    subjects = [each.reply for each in messages]
    header_blocks = [each.header for each in messages]
    payloads = [each.payload for each in messages]
    size = sum(map(len, header_blocks + payloads))
    return (subjects, replies, header_blocks, payloads), size


def read_acks(burst: list[Publish], start: bytes, last: int) -> list[int]:
    """Return the stream sequences that the first messages of a burst acknowledge.

    The list ends before a message that says more than +ACK, whose subject does not begin with
    `start`, or whose sequence is above `last`.
    """
    seqs = []
    for each in burst:
        found = each.subject.startswith(start) and _ACK_NUMBERS(each.subject, len(start))
        if not found or each.header or each.payload not in (b"+ACK", b"") or int(found[1]) > last:
            break
        seqs.append(int(found[1]))
    return seqs


# --- The rows of replicated slots: see broker_node/cluster/replication/shard_log.py ---------------


def pack_slot_row(slot: int, last: int, row_end: bytes) -> bytes:
    """Return the record of a `SlotRow`. `row_end` has its last two fields, already encoded."""
    # 0x93 begins a msgpack array of three items.
    return with_checksum(slot.to_bytes(2), b"\x93" + msgpack.encode(last) + row_end)


def stage_entry(
    tables: Mapping[Any, dict[bytes, bytes | None]],
    rows: Mapping[int, Mapping[bytes, bytes | None]],
    slot: int,
    first: int,
    last: int,
    row_end: bytes,
) -> int:
    """Add the entries from `first` to `last` to the tables of a batch.

    That covers their rows, their `LogRow` and the `SlotRow`. Returns the size of the log row.
    """
    for table, changes in rows.items():
        tables[table].update(changes)
    key = slot.to_bytes(2) + last.to_bytes(8)
    tables[_SLOT_LOG_TABLE][key] = row = with_checksum(
        key, msgpack.encode((first, {table: [*each] for table, each in rows.items()}))
    )
    tables[_SLOT_TABLE][key[:2]] = pack_slot_row(slot, last, row_end)
    return len(row)


# The C functions replace those above. They are missing if there was no C compiler.
with suppress(ImportError):
    from broker_node.base._loops import *  # type: ignore[import-not-found]  # noqa: F403
