"""Functions that process many messages in one call: they parse publications, pack records and write replies.

`_loops.c` contains the same functions, except those for replicated slots. They take a fifth of the time, and replace those of
this file if `pip` has found a C compiler.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import zip_longest
from typing import Any, Final, Protocol, TypeVar
from zlib import crc32

from msgspec import msgpack

from mq9.nats.encoder import hmsg, msg
from mq9.nats.frames import Publish, Sent
from mq9.protocol import headers
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.priority import NORMAL

Box = TypeVar("Box")  # a mailbox

# Groups: (H)(subject)(reply)(size)(second size). In an HPUB without a reply subject, the reply group contains the first size.
_PUBLISH: Final = re.compile(
    rb"(H?)PUB ([!-~\x80-\xff]{1,1024}+) (?:([!-~\x80-\xff]{1,1024}+) )?([0-9]{1,9}+)(?: ([0-9]{1,9}+))?\r\n"
).match
_ACK_NUMBERS: Final = re.compile(rb"[^.]*\.([0-9]{1,19})(?:\.[^.]*){3}").fullmatch
_SIZE_DIGITS_MAX: Final = 9  # as in _PUBLISH
_HEADER_START: Final = b"NATS/1.0"
_HEADER_END: Final = b"\r\n\r\n"
_SEND: Final = b"$mq9.AI.MSG.SEND."
_COMMAND: Final = b"$mq9."
_PAIR: Final = struct.Struct(">QQ")  # the row of a subject
_MESSAGE_KEY: Final = struct.Struct(">QBQ")
_SLOT_TABLE, _SLOT_LOG_TABLE = 13, 14  # see `Table` in broker_node/storage/interface.py
SEND_REPLY: Final = b'{"error":"","msg_id":%d}'
_REPLY: Final = b'{"error":""}'
# The parts of a stored message: see broker_node/storage/records.py.
SEAL: Final = struct.Struct("<BI")  # version, checksum
# last_id, messages of each tier, size, delayed messages, last_ms
STATE: Final = struct.Struct("<Q4QQQQ")
# create_ms, expires_ms, lengths of header, key, tags, reply
MESSAGE: Final = struct.Struct("<QQHHHH")
# of a record, without its header, reply subject and payload
PLAIN_RECORD_BYTES: Final = SEAL.size + MESSAGE.size


def read_publications(
    data: bytes, position: int, header_max: int, payload_max: int, count_max: int
) -> tuple[list[Publish], int]:
    """The complete publications that begin at `position`, and the position after them. All have one subject, or are SENDs.

    They end before anything that the parser must read more carefully: another subject, an unusual spelling, or an invalid size.
    Consecutive messages with the same subject contain the same object.
    """
    return _read_burst(data, position, (header_max, payload_max, count_max), is_mixed=False)


def read_mixed(
    data: bytes, position: int, header_max: int, payload_max: int, count_max: int
) -> tuple[list[Publish], int]:
    """`read_publications`, where also subjects outside `$mq9.` can differ."""
    return _read_burst(data, position, (header_max, payload_max, count_max), is_mixed=True)


def _read_burst(
    data: bytes, position: int, limits: tuple[int, int, int], *, is_mixed: bool
) -> tuple[list[Publish], int]:
    header_max, payload_max, count_max = limits
    messages: list[Publish] = []
    last = b""  # the subject of the previous message
    while len(messages) < count_max and (match := _PUBLISH(data, position)):
        h, subject, reply, header_size, size = match.groups(b"")
        # the line has one word less: the header size of a PUB, or the reply subject of an HPUB
        if not size:
            reply, header_size, size = (
                (b"", reply, header_size) if h else (reply, b"0", header_size)
            )
        elif not h:
            break  # a PUB with two sizes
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
        # otherwise the messages share one object, so that callers can compare with `is`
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
    """Whether a burst continues with another subject."""
    if subject.startswith(_SEND) and last.startswith(_SEND):
        return True
    return is_mixed and not (subject.startswith(_COMMAND) or last.startswith(_COMMAND))


def count_plain(
    messages: list[Publish], position: int, room_bytes: int
) -> tuple[int, int, bytes, bytes]:
    """How many of the next messages the broker can store in one step, and the size of their records.

    These messages fit into `room_bytes`, and have no header or a usual one. All their ids differ only in the last character:
    the other results are their common start, and their last characters. Both are empty without ids.
    """
    count = size = 0
    start, ends = b"", bytearray()
    for message in messages[position:]:
        only_id = headers.USUAL_SEND.fullmatch(message.header)
        plain_size = len(message.header) + len(message.payload)
        if (message.header and only_id is None) or plain_size > room_bytes - size:
            break
        idempotency_id = only_id[1] if only_id is not None else b""
        if count and (idempotency_id[:-1] != start or bool(idempotency_id) != bool(ends)):
            break
        start = idempotency_id[:-1]
        ends += idempotency_id[-1:]
        size += PLAIN_RECORD_BYTES + plain_size + len(message.reply)
        count += 1
    return count, size, start, bytes(ends)


def seal(key: bytes, payload: bytes) -> bytes:
    """The value to store under `key`: see broker_node/storage/records.py."""
    return SEAL.pack(1, crc32(payload, crc32(key))) + payload


def pack_plain_message(
    key: bytes, create_ms: int, header: bytes, reply: bytes, payload: bytes
) -> bytes:
    """The sealed record of a message without time to live, key and tags, as in broker_node/storage/records.py."""
    return seal(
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
    """Add the rows of plain messages to `rows`, with ascending ids. Returns the size of the records."""
    size = 0
    for msg_id, message in enumerate(messages, first_id):
        key = _MESSAGE_KEY.pack(mailbox, tier, msg_id)
        rows[key] = record = pack_plain_message(
            key, create_ms, message.header, message.reply, message.payload
        )
        size += len(record)
    return size


def stage_part(
    burst: Sequence[Sent],
    routes: tuple[Callable[[bytes], object], object],
    ids: tuple[Callable[[Any, bytes], dict[int, bytes] | None], int],
    active: Mapping[bytes, Box],
    room: tuple[int, int],
    now_ms: int,
) -> tuple[list[Box], list[int]]:
    """Stage the first messages of a burst, whose mailboxes have the same backend. Returns their mailboxes and their ids.

    `MixedSends` explains the arguments, and continues with the first message that needs more than the usual checks. Without C,
    this is the first one.
    """
    return [], []


def divide_sends(
    burst: list[Publish],
    routes: tuple[Callable[[bytes], Any], object],
    shards: list[int],
    same_min: int,
    bytes_max: int,
) -> dict[int, list[Any]]:
    """The first messages of a burst by shard: the slot of the first one, their size, and their list. `shards` is by slot.

    They have no options except an id, and at most `bytes_max` together. They end before a subject without a route to this
    command, an address with `$`, a negative shard, and `same_min` messages with the same subject.
    """
    find, command = routes
    parts: dict[int, list[Any]] = {}
    for message, later in zip_longest(burst, burst[same_min - 1 :]) if shards else ():
        route = find(message.subject)
        if route is None or route.command is not command or route.argument.startswith(b"$"):
            break
        slot = crc32(route.argument) % len(shards)
        size = (
            len(message.subject) + len(message.reply) + len(message.header) + len(message.payload)
        )
        bytes_max -= size
        if (
            bytes_max < 0
            or shards[slot] < 0
            or (later is not None and later.subject is message.subject)
        ):
            break
        if message.header and headers.plain_idempotency_id(message.header) is None:
            break
        part = parts.setdefault(shards[slot], [slot, 0, []])
        part[1] += size
        part[2].append(message)
    return parts


class MailboxCounters(Protocol):
    """What the STATE row of a mailbox contains: see `MailboxState` in broker_node/storage/records.py."""

    id: int
    last_id: int
    counts: list[int]
    size_bytes: int
    delayed: int
    last_ms: int
    address: bytes


def pack_states(rows: dict[bytes, bytes | None], mailboxes: Sequence[MailboxCounters]) -> int:
    """Add the STATE rows of these mailboxes to `rows`. Returns the size of their keys and values."""
    size = 0
    for mailbox in mailboxes:
        key = mailbox.id.to_bytes(8, "big")
        numbers = STATE.pack(
            mailbox.last_id, *mailbox.counts, mailbox.size_bytes, mailbox.delayed, mailbox.last_ms
        )
        rows[key] = row = seal(key, numbers + mailbox.address)
        size += len(key) + len(row)
    return size


# The replies to a burst of requests: the ids of the messages, or the first of ascending ones, or 0 if the replies contain none,
# or their payloads, or one payload for all.
BurstReplies = int | list[int] | list[bytes] | bytes


def burst_replies(ids: BurstReplies, count: int) -> list[bytes]:
    """The payloads of these replies."""
    if isinstance(ids, bytes):
        return [ids] * count
    if isinstance(ids, list):
        return [each if isinstance(each, bytes) else SEND_REPLY % each for each in ids]
    first_id = ids
    return (
        [SEND_REPLY % msg_id for msg_id in range(first_id, first_id + count)]
        if first_id
        else [_REPLY] * count
    )


def write_replies(
    prefix: bytes, sid: bytes, ids: int | list[int] | list[bytes], messages: list[Publish]
) -> tuple[bytes, int] | None:
    """The MSG frames of these replies for the subscription `sid`, and the size of their payloads.

    None if a reply subject is not `prefix` and one more token: then other subscriptions may match it.
    """
    frames: list[bytes] = []
    size = 0
    for payload, message in zip(burst_replies(ids, len(messages)), messages, strict=True):
        if not _has_prefix(message.reply, prefix):
            return None
        size += len(payload)
        frames.append(b"MSG %b %b %d\r\n%b\r\n" % (message.reply, sid, len(payload), payload))
    return b"".join(frames), size


def _has_prefix(subject: bytes, prefix: bytes) -> bool:
    token = subject.removeprefix(prefix)
    return (
        len(token) + len(prefix) == len(subject)
        and bool(token)
        and not (b"." in token or b"*" in token or b">" in token)
    )


def write_messages(sid: bytes, messages: list[Publish], has_headers: bool) -> tuple[bytes, int]:
    """The MSG and HMSG frames of core messages for the subscription `sid`, and the size of their headers and payloads."""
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
    """The messages in rows of MESSAGE, as a group gets them for the first time, and the size of their records.

    They end before a message that the caller must examine: it is damaged, has expired, belongs to a task, or its header contains
    `~` and so perhaps an owner token. Without C, there are none.
    """
    return [], 0


def write_deliveries(
    subject: bytes, sid: bytes, messages: list[Fetched], fence: bytes, done: bytes = b""
) -> tuple[bytes, int] | None:
    """The HMSG frames of a streamed FETCH, and the size of their headers and payloads: see `stream_parts`. In a window, `done`
    and the id of a message are its reply subject.

    None if the caller must write them itself: a sender has set other headers than `mq9-type`, or there is no C.
    """
    return None


# of messages: subjects, reply subjects, headers, payloads
Parts = tuple[list[bytes], list[bytes], list[bytes], list[bytes]]


def write_frames(prefix: bytes, sid: bytes, parts: Parts) -> tuple[bytes, int] | None:
    """`write_messages` for messages with any subjects. With a `prefix`: None as in `write_replies`."""
    if prefix and not all(_has_prefix(subject, prefix) for subject in parts[0]):
        return None
    messages = list(zip(*parts, strict=True))
    frames = [
        hmsg(subject, sid, reply, header, payload) if header else msg(subject, sid, reply, payload)
        for subject, reply, header, payload in messages
    ]
    return b"".join(frames), sum(map(len, parts[2] + parts[3]))


# --- The rows of streams: see docs/design/jetstream.md#streams --------------------------------------------------------


def stream_messages(burst: list[Publish], create_ms: int) -> list[StoredMessage]:
    """The publications as a stream stores them."""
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
    """Add or delete the MESSAGE and SUBJECT rows of messages. Returns the size of the records, and how many have headers."""
    size = 0
    for seq, message in messages.items():
        key, index_key = (
            _MESSAGE_KEY.pack(mailbox, NORMAL, seq),
            b"%b\2%b\0%b" % (mailbox.to_bytes(8), message.reply, seq.to_bytes(8)),
        )
        rows[key] = (
            pack_plain_message(
                key, message.create_ms, message.header, message.reply, message.payload
            )
            if is_added
            else None
        )
        index[index_key] = seal(index_key, b"") if is_added else None
        size += PLAIN_RECORD_BYTES + sum(map(len, message[2:]))
    return size, sum(bool(message.header) for message in messages.values())


class SubjectCounters(Protocol):
    """The last sequence of a subject, and the number of its messages."""

    last: int
    total: int


def pack_heads(
    rows: dict[bytes, bytes | None], mailbox: int, heads: Mapping[bytes, SubjectCounters]
) -> int:
    """Add the rows of these subjects to `rows`, or delete those without messages. Returns the size of keys and values."""
    size = 0
    for subject, head in heads.items():
        key, body = b"%b\1%b\0" % (mailbox.to_bytes(8), subject), _PAIR.pack(head.last, head.total)
        rows[key] = row = seal(key, body) if head.total else None
        size += len(key) + len(row or b"")
    return size


def read_heads(keys: list[bytes], rows: list[bytes | None]) -> list[tuple[int, int]]:
    """The last sequence and the number of messages in each row of a subject. They end before a damaged row."""
    heads: list[tuple[int, int]] = []
    for key, row in zip(keys, rows, strict=True):
        body = bytes(_PAIR.size) if row is None else row[SEAL.size :]
        if row is not None and (
            len(body) != _PAIR.size or row[: SEAL.size] != SEAL.pack(1, crc32(body, crc32(key)))
        ):
            break
        heads.append(_PAIR.unpack(body))
    return heads


class SubjectState(SubjectCounters, Protocol):
    """A subject with changes: see `Changing` in stream_writer.py."""

    durable: tuple[int, int]
    steps: int
    added: dict[int, None]
    removed: set[int]


State = TypeVar("State", bound=SubjectState)
Messages = dict[int, StoredMessage]  # by sequence


def stage_messages(
    states: dict[bytes, State],
    messages: list[StoredMessage],
    first: int,
    limit: int,
    tables: tuple[Messages, ...],
) -> int:
    """Note the first messages of a burst in the states of their subjects. Returns how many subjects begin.

    `BurstWriter` explains the arguments, and continues with the first message that needs more. Without C, this is the first one.
    """
    return 0


def settle_messages(
    states: dict[bytes, State], staged: Messages, messages: Messages, is_added: bool
) -> int:
    """New messages, or those of a `Removal`, are durable. Returns how many subjects begin or end."""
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
        subjects += not total
        del staged[seq]
        state.steps -= 1
        if not state.steps:
            del states[message.reply]
    return subjects


# --- Consumers: see docs/design/jetstream.md#consumers ----------------------------------------------------------------


def delivery_parts(
    messages: list[StoredMessage], seqs: list[int], start: bytes, numbers: tuple[int, int, int]
) -> tuple[Parts, int]:
    """The first deliveries of messages, and the size of their headers and payloads. Their reply subjects begin with `start`.

    `numbers`: the consumer sequence and the pending messages before them, and what turns a stored time into a shown one.
    """
    before, pending, shift_ms = numbers
    replies = [
        b"%b1.%d.%d.%d.%d"
        % (start, seq, before + count, (each.create_ms + shift_ms) * 1_000_000, pending - count)
        for count, (seq, each) in enumerate(zip(seqs, messages, strict=True), 1)
    ]
    blocks, payloads = [each.header for each in messages], [each.payload for each in messages]
    return ([each.reply for each in messages], replies, blocks, payloads), sum(
        map(len, blocks + payloads)
    )


def read_acks(burst: list[Publish], start: bytes, last: int) -> list[int]:
    """The sequences, up to `last`, in the first messages that only say +ACK to a reply subject that begins with `start`."""
    seqs = []
    for each in burst:
        found = each.subject.startswith(start) and _ACK_NUMBERS(each.subject, len(start))
        if not found or each.header or each.payload not in (b"+ACK", b"") or int(found[1]) > last:
            break
        seqs.append(int(found[1]))
    return seqs


# --- The rows of replicated slots: see broker_node/cluster/replication/shard_log.py ------------------------------------


def pack_slot_row(slot: int, last: int, row_end: bytes) -> bytes:
    """A sealed `SlotRow`. `row_end` contains its last two fields."""
    return seal(slot.to_bytes(2), b"\x93" + msgpack.encode(last) + row_end)


def stage_entry(
    tables: Mapping[Any, dict[bytes, bytes | None]],
    rows: Mapping[int, Mapping[bytes, bytes | None]],
    slot: int,
    first: int,
    last: int,
    row_end: bytes,
) -> int:
    """Add to the tables of a batch: the rows of the entries from `first` to `last`, their `LogRow`, and the `SlotRow`.

    Returns the size of the log row.
    """
    for table, changes in rows.items():
        tables[table].update(changes)
    key = slot.to_bytes(2) + last.to_bytes(8)
    tables[_SLOT_LOG_TABLE][key] = row = seal(
        key, msgpack.encode((first, {table: [*each] for table, each in rows.items()}))
    )
    tables[_SLOT_TABLE][key[:2]] = pack_slot_row(slot, last, row_end)
    return len(row)


with suppress(ImportError):  # there was no C compiler
    from broker_node.base._loops import *  # type: ignore[import-not-found]  # noqa: F403  # its functions replace those above
