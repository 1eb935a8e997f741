"""Removes the first messages of a stream without a change of their rows, and deletes these later.

A *cut* raises the sequence up to which all rows are hidden. It needs new counters, so it counts the messages that stay if
they are few, and otherwise the next ones that go.
See docs/design/jetstream.md#streams.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Generator, Iterator
from functools import partial
from itertools import accumulate, chain
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.core import Table, Timer, tier_range
from broker_node.core.streams import PLAIN_RECORD_BYTES, pack_stream_rows, read_messages
from broker_node.protocols.jetstream.streams.stream_keys import subject_head_key
from broker_node.protocols.jetstream.streams.stream_writer import Cut
from mq9.errors import Mq9Error
from mq9.features import PURGED_RANGES
from mq9.limits import STREAM_CUT_ROWS, STREAM_REMOVED_ROWS, STREAM_STEP_BYTES
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

NO_LIMIT: Final = 1 << 64
# before rows are deleted, which would slow the next cuts of a purge; also after a failure
_PAUSE_S: Final = 1.0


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
    is_intact: bool


class PurgedRanges:
    """The cuts of one stream."""

    def __init__(self, stream: Stream) -> None:
        self._stream, self._writer, self._mailbox = stream, stream.writer, stream.mailbox
        self._timer: Timer | None = None  # also set while rows are deleted

    def _read(self, after: int, until: int, limit: int) -> _Part:
        writer = self._writer
        rows = writer.store.scan(
            Table.MESSAGE,
            *tier_range(self._mailbox.id, NORMAL, after, until),
            limit,
            STREAM_STEP_BYTES,
        )
        fetched, size = read_messages(rows, 0)
        messages: dict[int, StoredMessage] = dict(map(itemgetter(1, 2), fetched))
        for key, row in rows[len(fetched) :]:
            size += len(row)
            if (message := writer.unpack(key, row)) is not None:
                messages[int.from_bytes(key[-8:])] = message
        if len(rows) == limit or size >= STREAM_STEP_BYTES:
            until = max(messages, default=after + 1)
        return _Part(messages, until, len(messages) == len(rows))

    # --- Cuts -----------------------------------------------------------------------------------------------------

    def cut(self, goal: Goal, *, is_trimmed: bool = False) -> Iterator[int]:
        """A job that yields how many messages each step removes. The caller removes the rest, one by one."""
        is_first = True
        while self._is_useful(
            goal := goal._replace(until=min(goal.until, self._mailbox.visible_id))
        ):
            cut = (self._keep_last(goal) if is_first else None) or self._take_first(goal)
            if cut is None:
                return
            is_first = False
            self._writer.cut(cut._replace(is_trimmed=is_trimmed))
            yield cut.messages

    def _is_useful(self, goal: Goal) -> bool:
        """Whether a cut is possible, and more messages must go than one step removes."""
        stream, writer = self._stream, self._writer
        if stream.partition.feature_level < PURGED_RANGES or writer.on_remove is not None:
            return False
        if self._mailbox.messages - self._kept(goal) <= STREAM_REMOVED_ROWS:
            return False
        first = writer.after(0)
        return first is not None and goal.until - first.seq >= STREAM_REMOVED_ROWS

    def _kept(self, goal: Goal) -> int:
        """About how many messages the limits of the goal permit."""
        return min(
            goal.messages,
            goal.size_bytes * self._mailbox.messages // max(self._writer.size_bytes, 1) + 1,
        )

    def _keep_last(self, goal: Goal) -> Cut | None:
        """Return one cut that removes nearly all messages, or None if that is not possible.

        The second attempt is for a stream with gaps, or with messages of different sizes.
        """
        writer, mailbox = self._writer, self._mailbox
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
            totals, size, records = self._count(kept)
            if len(kept) >= goal.messages or size >= goal.size_bytes:
                gone = (
                    mailbox.messages - len(kept),
                    writer.subjects - len(totals),
                    writer.size_bytes - size,
                )
                return Cut(
                    last,
                    *gone,
                    mailbox.size_bytes - records,
                    self._heads(totals, last, are_kept=True),
                )
        return None

    def _take_first(self, goal: Goal) -> Cut | None:
        writer, mailbox = self._writer, self._mailbox
        part = self._read(writer.floor, goal.until, STREAM_CUT_ROWS)
        seqs = [seq for seq in part.messages if seq not in writer.removed]
        if not seqs or not part.is_intact:
            return None
        gone = [part.messages[seq] for seq in seqs]
        totals, size, records = self._count(gone)
        count, excess_bytes = mailbox.messages - goal.messages, writer.size_bytes - goal.size_bytes
        if count < len(gone) and excess_bytes < size:
            del gone[
                max(count, bisect_left([0, *accumulate(map(writer.size_of, gone))], excess_bytes)) :
            ]
            totals, size, records = self._count(gone)
        last = seqs[len(gone) - 1]
        heads = self._heads(totals, last, are_kept=False)
        return Cut(last, len(gone), len(totals) - len(heads), size, records, heads)

    def _count(self, messages: list[StoredMessage]) -> tuple[Counter[bytes], int, int]:
        """The messages of each subject, their bytes as JetStream counts them, and those of their records."""
        subjects, headers = (
            [each.reply for each in messages],
            [each.header for each in messages if each.header],
        )
        size = (
            sum(map(len, chain(subjects, headers, [each.payload for each in messages])))
            + len(messages) * PLAIN_RECORD_BYTES
        )
        return (
            Counter(subjects),
            self._writer.size_of_records(len(messages), size, len(headers)),
            size,
        )

    def _heads(
        self, counts: Counter[bytes], last: int, *, are_kept: bool
    ) -> dict[bytes, tuple[int, int]]:
        """The new state of those subjects that have messages on both sides of the cut."""
        writer = self._writer
        if writer.subjects == self._mailbox.messages:  # each has one message
            return {}
        return {
            subject: (each.last, counts[subject] if are_kept else each.total - counts[subject])
            for subject, each in writer.states_of(counts).items()
            if each.last > last and each.total != counts[subject]
        }

    # --- Hidden rows ----------------------------------------------------------------------------------------------

    def delete_later(self) -> None:
        """Delete the rows that durable cuts have hidden."""
        backend = self._mailbox.backend
        self._delete_after(0.0 if backend.is_memory or not backend.is_writable else _PAUSE_S)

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

    def _on_timer(self) -> None:
        stream, until = self._stream, self._mailbox.purged_id
        stream.host.steps.run(
            stream.account,
            partial(stream.trimmer.run, self._delete(until), partial(self._on_deleted, until)),
        )

    def _on_deleted(self, until: int, failure: Mq9Error | None) -> None:
        self._timer = None
        if failure is not None or until < self._mailbox.purged_id:
            self._delete_after(_PAUSE_S)

    def _delete(self, until: int) -> Generator[int, None, None]:
        """Delete the rows of hidden messages up to a sequence, in steps.

        A damaged message stays hidden, because its rows in the index are unknown.
        """
        writer, mailbox, position = self._writer, self._mailbox, 0
        while position < until:
            messages, position, _ = self._read(position, until, STREAM_REMOVED_ROWS)
            subjects = list(
                {each.reply for each in messages.values() if each.reply not in writer.changing}
            )
            heads, batch = writer.stored_heads(subjects), mailbox.backend.commit.batch
            ended = [
                subject_head_key(mailbox.id, subject)
                for subject, head in zip(subjects, heads, strict=False)
                if not head[1]
            ]
            rows: dict[bytes, bytes | None] = {}
            index: dict[bytes, bytes | None] = dict.fromkeys(ended)
            pack_stream_rows(rows, index, mailbox.id, messages, False)
            batch.update({Table.MESSAGE: rows, Table.SUBJECT: index})
            writer.delete_expiries(messages)
            writer.count_hidden(-len(messages))
            if mailbox.groups:
                self._stream.partition.deleter.on_rows_deleted(mailbox, rows)
            yield 0
