"""The fast path for publications: a stream stores a *burst* of consecutive ones in one step.

This module decides which messages qualify, and burst_writer.py stages them. A message that may be
rejected, or that has other options than an id and simple conditions, ends the burst, and takes the
usual path (../api/publish.py).
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from broker_node.core import Table, ignore_result
from broker_node.core.streams import PLAIN_RECORD_BYTES, ROWS_MAX, NewIds, stream_messages
from broker_node.protocols.jetstream.streams import storing
from broker_node.protocols.jetstream.streams.burst_writer import BurstWriter
from broker_node.protocols.jetstream.streams.config import MILLISECOND_NS
from broker_node.protocols.jetstream.streams.storing import ID_START
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_headers import number_in, options_in
from mq9.common.config.limits import HEADERS_BYTES_MAX
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish
from mq9.protocol.message import StoredMessage

# Gets the stored messages, the sequence of the first one, and the error of their commit.
Stored = Callable[[list[Publish], int, Mq9Error | None], None]

_ID: Final = b"Nats-Msg-Id"
_STREAM: Final = b"Nats-Expected-Stream"
_LAST: Final = b"Nats-Expected-Last-Subject-Sequence"
_KNOWN: Final = frozenset((_ID, _STREAM, _LAST))  # the options that a burst can have
_BEFORE_ID: Final = b"NATS/1.0\r\nNats-Msg-Id: "
# Matches a header block with nothing but an id. It excludes `~`, which can begin an owner token.
_ONLY_ID: Final = re.compile(re.escape(_BEFORE_ID) + rb"([!-}]{1,256})\r\n\r\n").fullmatch


def store(stream: Stream, burst: list[Publish], done: Stored) -> int:
    """Stage the first messages, whose subjects the stream accepts.

    Returns how many, and calls `done` after their commit.
    """
    if not _is_plain(stream) or _has_fast_ingest(burst):
        return 0
    headers = [each.header for each in burst if each.header]
    joined = b"".join(headers)  # so that one search examines all messages
    lowered = joined.lower()
    if _has_unusual_header(headers, joined, lowered):
        return 0
    config = stream.config
    writer = stream.writer
    commit = stream.mailbox.backend.commit
    record_bytes = _content_bytes(burst) + len(joined) + len(burst) * PLAIN_RECORD_BYTES
    size = writer.size_of_records(len(burst), record_bytes, len(headers))
    is_over = _exceeds_limits(stream, len(burst), size)
    if is_over and _depends_on_order(stream, joined):
        return 0
    if not _has_capacity(stream, burst, size):
        return 0
    create_ms = max(stream.partition.clock.wall_ms(), stream.mailbox.last_ms)
    change = BurstWriter(stream)
    options = _Options(stream, create_ms) if b"nats-" in lowered else None
    with commit.atomic():
        count = change.stage(burst, create_ms, options.accept if options is not None else None)
        if not count:
            return 0
        writer.last_msg_id = options.last_id if options is not None else b""
        on_stored = partial(done, burst[:count], change.first)
        if is_over:  # The replies also wait for the removal of the oldest messages.
            change.commit(ignore_result)
            stream.trimmer.run(stream.trimmer.apply_limits(of_subjects=False), on_stored)
        else:
            change.commit(on_stored)
        if len(commit.batch.tables[Table.MESSAGE]) > ROWS_MAX:
            commit.close_batch()
    if config.max_age:
        stream.trimmer.watch_age()
    return count


def store_one(stream: Stream, publication: Publish, done: storing.Stored) -> bool:
    """Stage one message without the lists of `store`, and return whether it was taken.

    Raises an Mq9Error if the stream has no capacity for it.
    """
    config = stream.config
    header = publication.header
    is_in_fast_batch = b".$FI" in publication.reply
    is_too_large = 0 < config.max_msg_size < len(header) + len(publication.payload)
    if not _is_plain(stream) or is_in_fast_batch or is_too_large:
        return False
    options: storing.Options = {}
    if header:
        found = _ONLY_ID(header)
        if found is None:
            return False
        msg_id = found[1]
        if stream.partition.writer.ids.find(stream.mailbox, ID_START + msg_id) is not None:
            return False  # The usual path answers a duplicate.
        options[_ID] = msg_id
    create_ms = max(stream.partition.clock.wall_ms(), stream.mailbox.last_ms)
    [message] = stream_messages([publication], create_ms)
    storing.check_capacity(stream, message, b"")
    storing.store(stream, message, options, done)
    return True


def _is_plain(stream: Stream) -> bool:
    """Whether the stream only stores a publication, and replies with its sequence."""
    config = stream.config
    if config.allow_msg_counter or config.allow_msg_schedules:
        return False
    return not (config.sealed or config.no_ack or config.republish or stream.transform is not None)


def _has_fast_ingest(burst: list[Publish]) -> bool:
    """Whether a message may belong to a fast batch, whose reply subjects end with `.$FI`."""
    return b".$FI" in b"".join([each.reply for each in burst])


def _has_unusual_header(headers: list[bytes], joined: bytes, lowered: bytes) -> bool:
    """Whether a message has a header that needs the checks of a single publication."""
    has_long_header = len(joined) > HEADERS_BYTES_MAX and max(map(len, headers)) > HEADERS_BYTES_MAX
    has_status = joined.count(b"NATS/1.0") > joined.count(b"NATS/1.0\r\n")
    return has_long_header or has_status or b"mq9-" in lowered


def _content_bytes(burst: list[Publish]) -> int:
    return sum([len(each.subject) + len(each.payload) for each in burst])


def _exceeds_limits(stream: Stream, count: int, size: int) -> bool:
    config = stream.config
    return (
        0 < config.max_msgs < stream.mailbox.messages + count
        or 0 < config.max_bytes < stream.writer.size_bytes + size
    )


def _depends_on_order(stream: Stream, headers: bytes) -> bool:
    """Whether a full stream must apply its limits after each message, and not once at the end."""
    return (
        stream.config.discard == "new" or stream.config.max_msgs_per_subject > 0 or _LAST in headers
    )


def _has_capacity(stream: Stream, burst: list[Publish], size: int) -> bool:
    """Whether the disk, the quota and the size limits of the stream permit the whole burst."""
    config = stream.config
    backend = stream.mailbox.backend
    account = stream.mailbox.definition.account
    if not backend.is_writable or account in stream.partition.mailboxes.full_accounts:
        return False
    if not backend.has_capacity(account, size):
        return False
    if config.max_msg_size > 0 and any(
        len(each.header) + len(each.payload) > config.max_msg_size for each in burst
    ):
        return False
    return not 0 < config.max_bytes < size


class _Options:
    """Checks the conditions of messages, and stages their ids."""

    def __init__(self, stream: Stream, create_ms: int) -> None:
        self._mailbox = stream.mailbox
        self._name = stream.name.encode()
        self._ids = NewIds(
            stream.partition.writer.ids,
            ID_START,
            create_ms + stream.config.duplicate_window // MILLISECOND_NS,
        )
        self._keeps_ids = bool(stream.config.duplicate_window)
        self.last_id = b""

    def accept(self, message: StoredMessage, seq: int, last: int) -> bool:
        """Stage the id of a message, or return False if the message must end the burst.

        `last` is the last sequence of its subject.
        """
        header = message.header
        # With three line ends, the id is the only header, so the block needs no parsing.
        if header.startswith(_BEFORE_ID) and header.count(b"\r") == header.count(b"\n") == 3:
            msg_id = header[len(_BEFORE_ID) :].strip()
        else:
            options = options_in(header)
            is_known = options.keys() <= _KNOWN and header.lower().count(b"nats-") == len(options)
            if not is_known or options.get(_STREAM, self._name) != self._name:
                return False
            if _LAST in options and number_in(options[_LAST]) != last:
                return False
            msg_id = options.get(_ID, b"")
        if msg_id:
            is_new = self._keeps_ids and self._ids.add(self._mailbox, msg_id, seq)
            if not is_new:
                return False
        self.last_id = msg_id
        return True
