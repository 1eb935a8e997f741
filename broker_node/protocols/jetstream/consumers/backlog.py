"""Finds the stored messages that a consumer has not delivered.

There are two ways to find those of a filter: to read the messages, or to read the subject index,
whose keys are the subject and the sequence of each message. The index skips other subjects, but
also lists the messages before the consumer's position.

Later messages reach the backlog as events of the stream (changes.py). The backlog is a set, so it
does no harm if a message arrives in both ways.
"""

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Final

from broker_node.core import Table, pack_u64, tier_range
from broker_node.protocols.jetstream.consumers.scheduling import Work
from broker_node.protocols.jetstream.consumers.sequences import Sequences
from broker_node.protocols.jetstream.streams.stream_keys import subject_key
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.common.config.bounds import internal_bound
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

_STEP_ROWS: Final = internal_bound("jetstream.backlog.step_rows", 500)
_KEYS_PER_MESSAGE: Final = 2  # rows of the index that take as long to read as one message
# Reading so many messages takes less time than a search in a large index.
_FEW_MESSAGES: Final = internal_bound("jetstream.backlog.few_messages", 200)
_SEQ_BYTES: Final = 8
_SUBJECT_AT: Final = 9  # where the subject begins in a SUBJECT key


def fill_all(backlog: Sequences, stream: Stream, wanted: Filter, after: int) -> Work:
    """Add the messages after a sequence that match the filter."""
    after = max(after, stream.first_seq() - 1)
    last = stream.last_seq
    if after >= last:
        return
    if wanted.is_all:
        yield from _fill_unfiltered(backlog, stream, after, last)
        return
    if last - after > _FEW_MESSAGES:
        is_complete = yield from _fill_from_index(backlog, stream, wanted, after, last)
        if is_complete:
            return
    while after < last:
        found, position = stream.read_after(after, wanted, _FEW_MESSAGES)
        backlog.add_all(seq for seq, _ in found)
        yield min(position - after, _FEW_MESSAGES)
        after = position


def _fill_unfiltered(backlog: Sequences, stream: Stream, after: int, last: int) -> Work:
    """Add all messages in the range (after, last], reading at most their keys."""
    has_no_gaps = stream.messages == last - stream.first_seq() + 1
    if has_no_gaps:
        backlog.add_range(after + 1, last)
        return
    start, stop = tier_range(stream.mailbox.id, NORMAL, after, last)
    for keys in _keys(stream, Table.MESSAGE, start, stop):
        backlog.add_all(map(_seq_in, keys))
        yield len(keys)


def _fill_from_index(
    backlog: Sequences, stream: Stream, wanted: Filter, after: int, last: int
) -> Generator[int, None, bool]:
    """Add the matching messages to the backlog through the index, and return whether all are in.

    The index also has all earlier messages, so this gives up as soon as reading the messages would
    have been faster.
    """
    rows_left = _KEYS_PER_MESSAGE * (last - after)
    for keys in _index_keys(stream, wanted):
        backlog.add_all(
            seq
            for key in keys
            if after < (seq := _seq_in(key)) <= last and wanted.matches(_subject_in(key))
        )
        yield len(keys)
        rows_left -= len(keys)
        if rows_left < 0:
            return False
    return True


def fill_last(
    backlog: Sequences,
    stream: Stream,
    wanted: Filter,
    between: tuple[int, int],
    *,
    per_subject: bool,
) -> Work:
    """Add the last matching message in the range (after, last], or that of each subject."""
    after, last = between
    if not per_subject and wanted.is_all and stream.read(last) is not None:
        backlog.add(last)
        return
    # A candidate joins the backlog at once, so that its removal from the stream is noticed.
    candidate = 0
    previous_subject = b""
    for keys in _index_keys(stream, wanted):
        for key in keys:
            seq = _seq_in(key)
            if not after < seq <= last:
                continue
            subject = _subject_in(key)
            if not wanted.matches(subject):
                continue
            if per_subject and subject != previous_subject:
                previous_subject = subject
                candidate = 0  # That of the previous subject stays in the backlog.
            if seq > candidate:
                backlog.discard(candidate)
                backlog.add(seq)
                candidate = seq
        yield len(keys)


def _index_keys(stream: Stream, wanted: Filter) -> Iterator[list[bytes]]:
    """Yield the pages of the index that can contain subjects of the filter.

    The keys of one subject are neighbours, and their sequences ascend.
    """
    for start in wanted.starts():
        prefix = subject_key(stream.mailbox.id, b"", 0)[:_SUBJECT_AT] + start
        next_prefix = prefix[:-1] + bytes((prefix[-1] + 1,))
        yield from _keys(stream, Table.SUBJECT, prefix, next_prefix)


def _keys(stream: Stream, table: Table, start: bytes, stop: bytes) -> Iterator[list[bytes]]:
    """Yield the keys of a range in pages. Each key must end with a sequence."""
    store = stream.mailbox.backend.store
    while keys := store.keys(table, start, stop, _STEP_ROWS):
        yield keys
        if len(keys) < _STEP_ROWS:
            return
        start = keys[-1][:-_SEQ_BYTES] + pack_u64(_seq_in(keys[-1]) + 1)


def _seq_in(key: bytes) -> int:
    return int.from_bytes(key[-_SEQ_BYTES:])


def _subject_in(key: bytes) -> bytes:
    return key[_SUBJECT_AT : -_SEQ_BYTES - 1]
