"""Removes the first messages of a stream without a change of their rows, and deletes these later.

A *cut* raises `purged_id`, the sequence up to which all rows are hidden. This is much faster than
deleting them, but the stream needs new counters. If few messages stay, `_keep_last` counts these,
and one cut is enough. Otherwise `_take_first` counts the next messages that go, cut after cut. A
timer then deletes the hidden rows, in steps.

See docs/design/jetstream.md#streams.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Generator, Iterator
from functools import partial
from itertools import accumulate, chain
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.core import Table, Timer, tier_range
from broker_node.core.streams import PLAIN_RECORD_BYTES, pack_stream_rows, read_messages
from broker_node.protocols.jetstream.streams.stream_keys import subject_summary_key
from broker_node.protocols.jetstream.streams.stream_writer import Cut
from mq9.common.config.limits import STREAM_CUT_ROWS, STREAM_REMOVED_ROWS, STREAM_STEP_BYTES
from mq9.errors import Mq9Error
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

NO_LIMIT: Final = 1 << 64
# The pause before rows are deleted, which would slow the next cuts of a purge, and after a failure.
_PAUSE_S: Final = 1.0
_seq_and_message: Final = itemgetter(1, 2)  # of a `Fetched`


class Goal(NamedTuple):
    """What a cut should remove.

    Messages up to the sequence `until` go, as long as the stream has more than `messages` or
    `size_bytes`.
    """

    until: int
    messages: int = 0
    size_bytes: int = NO_LIMIT


class _Part(NamedTuple):
    """Consecutive rows of messages."""

    messages: dict[int, StoredMessage]
    until: int  # there are no others up to this sequence
    is_intact: bool  # no row is corrupt


class _Counts(NamedTuple):
    """What some messages add to the counters of their stream."""

    by_subject: Counter[bytes]
    size_bytes: int  # as JetStream counts them
    record_bytes: int


class PurgedRanges:
    """The cuts of one stream."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._writer = stream.writer
        self._mailbox = stream.mailbox
        self._timer: Timer | None = None  # also set while rows are deleted

    def _read(self, after: int, until: int, limit: int) -> _Part:
        """Read one step of the stored messages between two sequences, also hidden ones."""
        writer = self._writer
        rows = writer.store.scan(
            Table.MESSAGE,
            *tier_range(self._mailbox.id, NORMAL, after, until),
            limit,
            STREAM_STEP_BYTES,
        )
        fetched, size = read_messages(rows, 0)
        messages: dict[int, StoredMessage] = dict(map(_seq_and_message, fetched))
        # The fast loop can stop early, for example at a corrupt row.
        for key, row in rows[len(fetched) :]:
            size += len(row)
            if (message := writer.unpack(key, row)) is not None:
                messages[int.from_bytes(key[-8:])] = message
        if len(rows) == limit or size >= STREAM_STEP_BYTES:
            until = max(messages, default=after + 1)
        return _Part(messages, until, len(messages) == len(rows))

    # --- Cuts -------------------------------------------------------------------------------------

    def cut(self, goal: Goal, *, is_trimmed: bool = False) -> Iterator[int]:
        """A job that yields how many messages each step removes.

        The caller removes the rest, one by one.
        """
        is_first = True
        while True:
            goal = goal._replace(until=min(goal.until, self._mailbox.visible_id))
            if not self._is_useful(goal):
                return
            cut = self._keep_last(goal) if is_first else None
            if cut is None:
                cut = self._take_first(goal)
            if cut is None:
                return
            is_first = False
            self._writer.cut(cut._replace(is_trimmed=is_trimmed))
            yield cut.messages

    def _is_useful(self, goal: Goal) -> bool:
        """Whether a cut is possible, and more messages must go than one step removes."""
        writer = self._writer
        # A cut would not delete the rows of schedules.
        may_have_schedules = writer.on_remove is not None
        if may_have_schedules:
            return False
        if self._mailbox.messages - self._kept(goal) <= STREAM_REMOVED_ROWS:
            return False
        first = writer.after(0)
        return first is not None and goal.until - first.seq >= STREAM_REMOVED_ROWS

    def _kept(self, goal: Goal) -> int:
        """About how many messages the limits of the goal permit."""
        fitting = goal.size_bytes * self._mailbox.messages // max(self._writer.size_bytes, 1) + 1
        return min(goal.messages, fitting)

    def _keep_last(self, goal: Goal) -> Cut | None:
        """Return one cut that removes nearly all messages, or None if that is not possible.

        The second attempt is for a stream with gaps, or with messages of different sizes.
        """
        writer = self._writer
        mailbox = self._mailbox
        for count in (self._kept(goal), STREAM_CUT_ROWS - 1):
            last = min(goal.until, mailbox.last_id - count)
            if last <= writer.purged_id or len(writer.added) > STREAM_CUT_ROWS:
                break
            part = self._read(last, mailbox.visible_id, STREAM_CUT_ROWS)
            if part.until < mailbox.visible_id or not part.is_intact:
                break
            kept = [
                message
                for seq, message in (part.messages | writer.added).items()
                if seq not in writer.removed
            ]
            counts = self._count(kept)
            keeps_enough = len(kept) >= goal.messages or counts.size_bytes >= goal.size_bytes
            if keeps_enough:
                return Cut(
                    last=last,
                    messages=mailbox.messages - len(kept),
                    subjects=writer.subjects - len(counts.by_subject),
                    size_bytes=writer.size_bytes - counts.size_bytes,
                    record_bytes=mailbox.size_bytes - counts.record_bytes,
                    summaries=self._summaries(counts.by_subject, last, are_kept=True),
                )
        return None

    def _take_first(self, goal: Goal) -> Cut | None:
        """Return a cut of the next messages, or None if there are none, or one is corrupt."""
        writer = self._writer
        mailbox = self._mailbox
        part = self._read(writer.floor, goal.until, STREAM_CUT_ROWS)
        seqs = [seq for seq in part.messages if seq not in writer.removed]
        if not seqs or not part.is_intact:
            return None
        gone = [part.messages[seq] for seq in seqs]
        counts = self._count(gone)
        excess_messages = mailbox.messages - goal.messages
        excess_bytes = writer.size_bytes - goal.size_bytes
        removes_too_much = excess_messages < len(gone) and excess_bytes < counts.size_bytes
        if removes_too_much:
            running_bytes = [0, *accumulate(map(writer.size_of, gone))]
            needed = max(excess_messages, bisect_left(running_bytes, excess_bytes))
            del gone[needed:]
            counts = self._count(gone)
        last = seqs[len(gone) - 1]
        summaries = self._summaries(counts.by_subject, last, are_kept=False)
        ended_subjects = len(counts.by_subject) - len(summaries)
        return Cut(
            last, len(gone), ended_subjects, counts.size_bytes, counts.record_bytes, summaries
        )

    def _count(self, messages: list[StoredMessage]) -> _Counts:
        subjects = [each.reply for each in messages]
        headers = [each.header for each in messages if each.header]
        payloads = [each.payload for each in messages]
        content_bytes = sum(map(len, chain(subjects, headers, payloads)))
        record_bytes = content_bytes + len(messages) * PLAIN_RECORD_BYTES
        size_bytes = self._writer.size_of_records(len(messages), record_bytes, len(headers))
        return _Counts(Counter(subjects), size_bytes, record_bytes)

    def _summaries(
        self, counts: Counter[bytes], last: int, *, are_kept: bool
    ) -> dict[bytes, tuple[int, int]]:
        """Return the new summaries of the subjects that have messages on both sides of the cut.

        `counts` has the messages that stay if `are_kept`, and otherwise those that go.
        """
        writer = self._writer
        if writer.subjects == self._mailbox.messages:  # each has one message
            return {}
        return {
            subject: (each.last, counts[subject] if are_kept else each.total - counts[subject])
            for subject, each in writer.states_of(counts).items()
            if each.last > last and each.total != counts[subject]
        }

    # --- Hidden rows ------------------------------------------------------------------------------

    def delete_later(self) -> None:
        """Delete the rows that durable cuts have hidden."""
        backend = self._mailbox.backend
        is_urgent = backend.is_memory or not backend.is_writable
        self._delete_after(0.0 if is_urgent else _PAUSE_S)

    def _delete_after(self, wait_s: float) -> None:
        stream = self._stream
        if self._timer is None and self._writer.hidden and not stream.is_closed:
            self._timer = stream.partition.timers.at(
                stream.partition.clock.monotonic_s() + wait_s, self._on_timer
            )

    def close(self) -> None:
        """Stop deleting rows.

        The next leader continues, or the reclaimer if the stream is deleted.
        """
        if self._timer is not None:
            self._timer.cancel()

    def refer_weakly(self, stream: Stream) -> None:
        """See `Stream.end_cycles`."""
        self._stream = stream

    def _on_timer(self) -> None:
        stream = self._stream
        until = self._mailbox.purged_id
        done = partial(self._on_deleted, until)
        stream.run_step(partial(stream.trimmer.run, self._delete(until), done))

    def _on_deleted(self, until: int, failure: Mq9Error | None) -> None:
        self._timer = None
        if failure is not None or until < self._mailbox.purged_id:
            self._delete_after(_PAUSE_S)

    def _delete(self, until: int) -> Generator[int]:
        """Delete the rows of hidden messages up to a sequence, in steps.

        A corrupt message stays hidden, because its rows in the index are unknown.
        """
        writer = self._writer
        mailbox = self._mailbox
        position = 0
        while position < until:
            messages, position, _ = self._read(position, until, STREAM_REMOVED_ROWS)
            subjects = list(
                {each.reply for each in messages.values() if each.reply not in writer.changing}
            )
            summaries = writer.stored_summaries(subjects)
            batch = mailbox.backend.commit.batch
            ended = [
                subject_summary_key(mailbox.id, subject)
                for subject, (_, total) in zip(subjects, summaries, strict=False)
                if not total
            ]
            # In a batch, None deletes a row.
            rows: dict[bytes, bytes | None] = {}
            index: dict[bytes, bytes | None] = dict.fromkeys(ended)
            pack_stream_rows(rows, index, mailbox.id, messages, False)
            batch.update({Table.MESSAGE: rows, Table.SUBJECT: index})
            writer.delete_expiries(messages)
            writer.count_hidden(-len(messages))
            if mailbox.groups:
                self._stream.partition.deleter.on_rows_deleted(mailbox, rows)
            yield 0
