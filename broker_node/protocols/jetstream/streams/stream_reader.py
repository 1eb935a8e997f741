"""Reads the durable state of a stream, which agrees with the events that its listeners have got.

The store can be ahead of this state (stream_writer.py). So each read ignores the sequences after
`last_seq` and up to `mailbox.purged_id`, and takes from the writer what staged changes may have
removed or overwritten.

A read with a filter has two ways: through the messages in their order, or through the *index*,
which has a summary for each subject, and a row for each message (stream_keys.py).

No function reads much at once. Those that may need many rows are *scans*, generators for
`scans.py`: they yield after each step, and the stream can change before the next one.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from itertools import chain, islice, repeat, takewhile, zip_longest
from typing import Final, NamedTuple

from broker_node.core import Table, holds, message_key, tier_range, verified_payload
from broker_node.core.streams import read_messages, read_summaries
from broker_node.protocols.jetstream.streams.stream_keys import subject_key, subject_summary_key
from broker_node.protocols.jetstream.streams.stream_writer import (
    PAIR,
    Cut,
    Entry,
    Step,
    StreamWriter,
)
from broker_node.protocols.jetstream.streams.subjects import ALL, Filter, literal_start
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import STREAM_STEP_BYTES, STREAM_STEP_ROWS, STREAM_SUBJECT_BYTES_MAX
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

_SUBJECT_AT: Final = 9  # where the subject begins in a SUBJECT key
_SUBJECT_END: Final = -9  # in the key of a message, a zero byte and the sequence follow
# A filter with at most so many subjects is faster with the index than with the messages.
_FEW_SUBJECTS: Final = internal_bound("jetstream.stream_reader.few_subjects", 16)
# So many messages are read before their size is known.
_ROWS_AT_ONCE: Final = internal_bound("jetstream.stream_reader.rows_at_once", 32)
_SHORT_ROWS: Final = 8  # the summaries in one read of `_summaries_at_once`
# The size of the messages that are read together, before it is known how many are needed.
_AHEAD_BYTES: Final = internal_bound("jetstream.stream_reader.ahead_bytes", 256 * 1024, least=64)
_AFTER_ALL: Final = b"\xff" * 512  # greater than the rest of any key


class SubjectSummary(NamedTuple):
    """A subject, its last sequence and the number of its messages."""

    subject: bytes
    last: int
    total: int


@holds(for_requests="watchers")
class StreamReader:
    """The durable state of a stream. Its counters change only when a commit has returned."""

    def __init__(self, writer: StreamWriter) -> None:
        self.writer = writer
        self.mailbox = writer.mailbox
        self._store = writer.store
        self._floor = 0  # there is no message up to this sequence
        # The index has not helped the last step of this filter, and will not help the next ones.
        self._wide_filter: Filter | None = None
        # Watchers get each durable step, but no cuts. They can notice one by `mailbox.purged_id`.
        self.watchers: list[Callable[[Step], None]] = []
        self.load_counters()

    def load_counters(self) -> None:
        """Take the counters of the writer, which has no staged changes."""
        self.messages = self.mailbox.messages
        self.size_bytes = self.writer.size_bytes
        self.subjects = self.writer.subjects

    def settle(self, step: Step) -> None:
        """Show a step whose commit has returned."""
        self.writer.settle(step)
        difference = step.difference
        self.messages += difference
        self.size_bytes += step.size_bytes if step.is_added else -step.size_bytes
        has_messages = step.total > 0
        had_messages = step.total > difference
        self.subjects += has_messages - had_messages
        for on_step in self.watchers:
            on_step(step)

    def settle_cut(self, cut: Cut) -> None:
        """Show a cut whose commit has returned."""
        self.writer.settle_cut(cut)
        self.messages -= cut.messages
        self.size_bytes -= cut.size_bytes
        self.subjects -= cut.subjects

    # --- Sequences --------------------------------------------------------------------------------

    @property
    def last_seq(self) -> int:
        """The last sequence that a message got, also if it is removed."""
        return self.mailbox.visible_id

    def first_seq(self) -> int:
        """The sequence of the first message. Without messages, that of the next one."""
        seqs = self.seqs_after(self._floor, 1) if self.messages else []
        self._floor = seqs[0] - 1 if seqs else self.last_seq  # this only shortens the next search
        return self._floor + 1

    def seqs_after(self, after: int, limit: int) -> list[int]:
        """The sequences of the next messages."""
        after = max(after, self.mailbox.purged_id)
        last = self.last_seq
        if after >= last:
            return []
        keys = self._store.keys(
            Table.MESSAGE, *tier_range(self.mailbox.id, NORMAL, after, last), limit
        )
        seqs = [int.from_bytes(key[-8:]) for key in keys]
        until = seqs[-1] if len(seqs) == limit else last
        removed = self._removed_between(after, until)
        return sorted({*seqs, *removed})[:limit] if removed else seqs

    def _removed_between(self, after: int, until: int) -> list[int]:
        """Durable messages that the store may lack already."""
        removed = self.writer.removed
        if until - after < len(removed):
            return [seq for seq in range(after + 1, until + 1) if seq in removed]
        return [seq for seq in removed if after < seq <= until]

    def seq_at(self, time_ms: int) -> int:
        """Find the first message that was stored at or after a broker time, by bisection.

        Returns its sequence, or that of the next message if there is none.
        """
        low = self.first_seq()
        high = self.last_seq + 1
        while low < high:
            middle = (low + high) // 2
            seqs = self.seqs_after(middle - 1, 1)
            message = self.read(seqs[0]) if seqs else None
            if not seqs or (message is not None and message.create_ms >= time_ms):
                high = middle
            else:
                low = seqs[0] + 1
        seqs = self.seqs_after(low - 1, 1)
        return seqs[0] if seqs else self.last_seq + 1

    # --- Messages ---------------------------------------------------------------------------------

    def read(self, seq: int) -> StoredMessage | None:
        """One message. Its subject is the field `reply`."""
        if not self.mailbox.purged_id < seq <= self.mailbox.visible_id:
            return None
        return self.writer.removed.get(seq) or self.writer.stored_message(seq)

    def read_many(self, seqs: list[int], bytes_max: int) -> list[StoredMessage]:
        """Read several durable messages.

        The result can end early: before an absent message, or at about `bytes_max`.
        """
        if len(seqs) == 1:
            message = self.read(seqs[0])
            return [] if message is None else [message]
        found: list[StoredMessage] = []
        if purged_id := self.mailbox.purged_id:
            seqs = list(takewhile(purged_id.__lt__, seqs))  # It ends before the first hidden one.
        start = message_key(self.mailbox.id, NORMAL, 0)[:-8]
        table = Table.MESSAGE
        may_be_long_range = _ROWS_AT_ONCE < len(seqs) == seqs[-1] - seqs[0] + 1
        if may_be_long_range and seqs == list(range(seqs[0], seqs[-1] + 1)):
            bounds = tier_range(self.mailbox.id, NORMAL, seqs[0] - 1, seqs[-1])
            fetched = read_messages(self._store.scan(table, *bounds, len(seqs), bytes_max), 0)[0]
            if fetched and fetched[-1].msg_id == seqs[len(fetched) - 1]:  # no row is missing
                return [each.message for each in fetched]
        for position in range(0, len(seqs), _ROWS_AT_ONCE):
            part = seqs[position : position + _ROWS_AT_ONCE]
            keys = [start + seq.to_bytes(8) for seq in part]
            rows = [row or b"" for row in self._store.get_many(zip(repeat(table), keys))]
            fetched, size = read_messages(list(zip(keys, rows, strict=True)), 0)
            if size < bytes_max:
                found += [each.message for each in fetched]
                bytes_max -= size
                part = part[len(fetched) :]
            # What the fast loop has not read, or what may exceed the size, is read one by one.
            for seq in part:
                if (message := self.read(seq)) is None:
                    return found
                found.append(message)
                bytes_max -= len(message.header) + len(message.payload)
                if bytes_max <= 0:
                    return found
        return found

    def read_after(
        self, after: int, wanted: Filter, limit: int, bytes_max: int = STREAM_STEP_BYTES
    ) -> tuple[list[Entry], int]:
        """Read up to `limit` matching messages after a sequence, in one step.

        Also returns the sequence up to which no other message matches, where the next step begins.
        The list can be empty although later messages match. Its last message may exceed
        `bytes_max`.
        """
        last = self.last_seq
        if after >= last or limit <= 0:
            return [], after
        limit = min(limit, STREAM_STEP_ROWS)
        bytes_max = min(bytes_max, STREAM_STEP_BYTES)
        seqs, is_complete = self._candidates(after, last, wanted, limit)
        found: list[Entry] = []
        read_bytes = 0
        read_ahead = self.read_many(seqs, _AHEAD_BYTES) if len(seqs) >= _ROWS_AT_ONCE else ()
        for seq, known in zip_longest(seqs, read_ahead):
            message = known or self.read(seq)
            if message is None:
                continue
            size = len(message.header) + len(message.payload)
            read_bytes += size
            if wanted.matches(message.reply):
                found.append(Entry(seq, message))
                bytes_max -= size
            has_enough = len(found) == limit or (found and bytes_max <= 0)
            if has_enough or read_bytes >= STREAM_STEP_BYTES:
                return found, seq
        if is_complete:
            return found, last
        if found:
            return found, seqs[-1]
        return found, self._before_next(wanted, seqs[-1])

    def _candidates(
        self, after: int, last: int, wanted: Filter, limit: int
    ) -> tuple[list[int], bool]:
        """The next sequences that can match, and whether no later one can."""
        is_index_faster = not wanted.is_all and last - after > _FEW_SUBJECTS
        subjects = self._few_subjects(wanted) if is_index_faster else None
        if subjects is not None:
            merged = heapq.merge(*(self.seqs_of(subject, after, limit) for subject in subjects))
            seqs = list(islice(merged, limit))
            return seqs, len(seqs) < limit
        rows = limit if wanted.is_all else STREAM_STEP_ROWS
        seqs = self.seqs_after(after, rows) if last - after > 1 else [last]
        return seqs, len(seqs) < rows

    def _before_next(self, wanted: Filter, after: int) -> int:
        """Return the sequence before the next match, or `after` if one step cannot find it."""
        if wanted is self._wide_filter or (summaries := self._summaries_at_once(wanted)) is None:
            self._wide_filter = wanted
            return after
        nexts = (
            self.seqs_of(summary.subject, after, 1) if summary.total > 1 else [summary.last]
            for summary in summaries
            if summary.last > after
        )
        return min(chain.from_iterable(nexts), default=self.last_seq + 1) - 1

    def _summaries_at_once(self, wanted: Filter) -> list[SubjectSummary] | None:
        """Return the summaries of the matching subjects, or None if they need more than one step.

        The reads are short, because the search can skip subjects only between two of them.
        """
        if len(wanted.patterns) > _FEW_SUBJECTS or len(self.writer.changing) > STREAM_STEP_ROWS:
            return None
        reads_max = STREAM_STEP_ROWS // _SHORT_ROWS
        parts = list(islice(self.summaries(wanted, _SHORT_ROWS), reads_max))
        return list(chain.from_iterable(parts)) if len(parts) < reads_max else None

    def includes_all(self, wanted: Filter) -> bool:
        """Whether a few reads show that all messages match."""
        if wanted.is_all:
            return True
        if self.subjects <= _FEW_SUBJECTS:
            summaries, position = self._summaries_from(ALL, b"", b"", _FEW_SUBJECTS + 1)
            return position is None and all(
                wanted.matches(summary.subject) for summary in summaries
            )
        # With many subjects, this works only for a pattern such as `a.b.>`. The index must have no
        # subject before or after those with its start.
        start = literal_start(wanted.patterns[0])
        if wanted.patterns[0] != start + b">":
            return False
        prefix = subject_summary_key(self.mailbox.id, b"")[:_SUBJECT_AT]
        before = prefix, prefix + start
        after = prefix + start + b"\xff", prefix + _AFTER_ALL
        if any(self._store.keys(Table.SUBJECT, *bounds, 1) for bounds in (before, after)):
            return False
        return all(map(wanted.matches, self.writer.changing))

    def _few_subjects(self, wanted: Filter) -> list[bytes] | None:
        """The subjects that the filter includes; None if there may be many."""
        if len(wanted.patterns) > _FEW_SUBJECTS:
            return None
        if wanted.is_literal:
            return list(wanted.literals)
        found: list[bytes] = []
        for start in wanted.starts():
            summaries, position = self._summaries_from(wanted, start, start, _FEW_SUBJECTS + 1)
            found += [summary.subject for summary in summaries]
            if position is not None or len(found) > _FEW_SUBJECTS:
                return None
        return found

    # --- Subjects ---------------------------------------------------------------------------------

    def summary(self, subject: bytes) -> tuple[int, int]:
        """The last sequence of a subject or 0, and the number of its messages."""
        changing = self.writer.changing.get(subject)
        return self.writer.stored_summary(subject) if changing is None else changing.durable

    def stored_summaries(self, subjects: list[bytes]) -> list[tuple[int, int]]:
        """Return the last sequence and the message count of subjects without staged changes.

        The result ends before a corrupt row.
        """
        return self.writer.stored_summaries(subjects)

    def last_of(self, subject: bytes) -> int:
        """The last sequence of a subject, or 0."""
        return self.summary(subject)[0]

    def last_until(self, subject: bytes, until: int) -> int:
        """The last sequence of a subject that is not greater than `until`, or 0."""
        until = min(until, self.last_seq)
        start = subject_key(self.mailbox.id, subject, self.mailbox.purged_id + 1)
        stop = subject_key(self.mailbox.id, subject, until + 1)
        row = self._store.last(Table.SUBJECT, start, stop)
        changing = self.writer.changing.get(subject)
        removed = [seq for seq in changing.removed if seq <= until] if changing is not None else []
        return max([int.from_bytes(row[0][-8:]) if row else 0, *removed])

    def seqs_of(self, subject: bytes, after: int, limit: int) -> list[int]:
        """The next sequences of a subject."""
        seqs = self.writer.stored_seqs(subject, after, limit)
        changing = self.writer.changing.get(subject)
        if changing is None or not changing.removed:
            return seqs
        last = self.last_seq
        removed = (seq for seq in changing.removed if after < seq <= last)
        return sorted({*seqs, *removed})[:limit]

    def _summaries_from(
        self, wanted: Filter, start: bytes, position: bytes, limit: int
    ) -> tuple[list[SubjectSummary], bytes | None]:
        """Read up to `limit` summaries from `position` on, of subjects that begin with `start`.

        Returns those that match, and the next position, which is None at the end.
        """
        if not self.subjects:
            return [], None  # the rows of purged subjects may still exist
        prefix = subject_summary_key(self.mailbox.id, b"")[:_SUBJECT_AT]
        purged_id = self.mailbox.purged_id
        rows = self._store.scan(
            Table.SUBJECT, prefix + position, prefix + start + _AFTER_ALL, limit
        )
        keys = [row[0] for row in rows]
        pairs = read_summaries(keys, [row[1] for row in rows])
        # `read_summaries` stops at a corrupt row, for which `verified_payload` raises the error.
        pairs += [PAIR.unpack(verified_payload(*row)) for row in rows[len(pairs) :]]
        summaries = dict(zip([key[_SUBJECT_AT:-1] for key in keys], pairs, strict=True))
        following = _next_subject(wanted, keys[-1][_SUBJECT_AT:-1]) if len(rows) == limit else None
        stop = following or start + _AFTER_ALL
        for subject, changing in self.writer.changing.items():
            if position <= subject + b"\0" < stop:
                summaries[subject] = changing.durable
        found = []
        for subject in sorted(summaries if wanted.is_all else filter(wanted.matches, summaries)):
            last, total = summaries[subject]
            if last > purged_id:
                found.append(SubjectSummary(subject, last, total))
        return found, following

    def summaries(
        self, wanted: Filter, rows: int = STREAM_STEP_ROWS
    ) -> Iterator[list[SubjectSummary]]:
        """The subjects that match, ascending, in steps. A step can be empty."""
        for start in wanted.starts():
            position: bytes | None = start
            while position is not None:
                summaries, position = self._summaries_from(wanted, start, position, rows)
                yield summaries

    def summaries_from(
        self, wanted: Filter, position: bytes
    ) -> tuple[list[SubjectSummary], bytes | None]:
        """Return one step of `summaries` from `position` on, and the next position or None."""
        found: list[SubjectSummary] = []
        rows = 0
        for start in wanted.starts():
            if rows >= STREAM_STEP_ROWS:
                return found, start
            if position < start + _AFTER_ALL:
                summaries, following = self._summaries_from(
                    ALL, start, max(start, position), STREAM_STEP_ROWS
                )
                found += [summary for summary in summaries if wanted.matches(summary.subject)]
                rows += 1 + len(summaries)
                if following is not None:
                    return found, following
        return found, None

    def last_match(self, wanted: Filter) -> Generator[int, None, int]:
        """A scan whose result is the last sequence that matches, or 0."""
        if wanted.is_literal:
            return max(map(self.last_of, wanted.literals))
        while True:
            newest = self.read(self.last_seq)
            if newest is not None and wanted.matches(newest.reply):
                return self.last_seq
            best = SubjectSummary(b"", 0, 0)
            until = self.last_seq
            for step, summaries in enumerate(self.summaries(wanted)):
                best = max([best, *summaries], key=lambda summary: summary.last)
                # With many subjects, the newest messages usually answer sooner than the index. So
                # each further step also reads some of them, backwards.
                if step:
                    if seq := self._recent_match(wanted, until):
                        return seq
                    until -= _ROWS_AT_ONCE
                yield STREAM_STEP_ROWS
            if not best.last:
                return 0
            last = self.last_of(best.subject)
            if last >= best.last:
                return last
            # The message was removed meanwhile, so the search begins again.

    def _recent_match(self, wanted: Filter, until: int) -> int:
        """Return the last match among a few sequences that end with `until`, or 0."""
        for seq in range(until, until - _ROWS_AT_ONCE, -1):
            message = self.read(seq)
            if message is not None and wanted.matches(message.reply):
                return seq
        return 0

    # --- Counting ---------------------------------------------------------------------------------

    def count(self, wanted: Filter, after: int = 0) -> Generator[int, None, int]:
        """A scan whose result is the number of matching messages after a sequence.

        The number is right at the moment when the scan ends. If a cut hides rows that the scan may
        have counted, it begins again.
        """
        while (total := self._count_at_once(wanted, after)) is None:
            start = max(after, self.mailbox.purged_id)
            total = yield from self._count_rows(wanted, start)
            if self.mailbox.purged_id <= start:
                break
        return total

    def _count_at_once(self, wanted: Filter, after: int) -> int | None:
        """Return the result of `count` if the counters or a few reads show it, otherwise None."""
        first = self.first_seq()
        last = self.last_seq
        if after >= last:
            return 0
        is_from_start = after < first
        has_no_gaps = self.messages == last - first + 1
        if is_from_start and wanted.is_literal:
            return sum(self.summary(subject)[1] for subject in wanted.literals)
        if (is_from_start or has_no_gaps) and self.includes_all(wanted):
            return min(self.messages, last - after)
        if last - after <= STREAM_STEP_ROWS:
            found, position = self.read_after(after, wanted, STREAM_STEP_ROWS)
            return len(found) if position >= last else None
        if is_from_start and (summaries := self._summaries_at_once(wanted)) is not None:
            return sum(summary.total for summary in summaries)
        return None

    def _count_rows(self, wanted: Filter, after: int) -> Generator[int, None, int]:
        """Count the rows of the index. A watcher adds the changes of rows that are counted."""
        mailbox_id = self.mailbox.id
        prefix = subject_key(mailbox_id, b"", 0)[:_SUBJECT_AT]
        total = 0
        position = b""  # the rows before this key are counted

        def on_step(step: Step) -> None:
            nonlocal total
            subject = step.message.reply
            if wanted.matches(subject):
                passed = sum(
                    seq > after and subject_key(mailbox_id, subject, seq) < position
                    for seq in step.seqs
                )
                total += passed if step.is_added else -passed

        self.watchers.append(on_step)
        try:
            for start in wanted.starts():
                position = prefix + start
                end = prefix + start + _AFTER_ALL
                while position < end:
                    keys = self._store.keys(Table.SUBJECT, position, end, STREAM_STEP_ROWS)
                    may_have_more = len(keys) == STREAM_STEP_ROWS
                    stop = _next_position(keys[-1], wanted, after) if may_have_more else end
                    durable = {*keys, *self._removed_keys(position, stop)}
                    total += self._count_keys(durable, wanted, after)
                    position = stop
                    yield len(keys) + 1
        finally:
            self.watchers.remove(on_step)
        return total

    def _removed_keys(self, start: bytes, stop: bytes) -> Iterator[bytes]:
        """Yield the keys in a range of the index whose removal is only staged."""
        for seq, message in self.writer.removed.items():
            key = subject_key(self.mailbox.id, message.reply, seq)
            if start <= key < stop:
                yield key

    def _count_keys(self, keys: set[bytes], wanted: Filter, after: int) -> int:
        """Count the keys of matching messages after a sequence. Each subject is matched once."""
        low = after.to_bytes(8)
        high = self.last_seq.to_bytes(8)
        totals = Counter([key[_SUBJECT_AT:_SUBJECT_END] for key in keys if low < key[-8:] <= high])
        subjects = totals if wanted.is_all else filter(wanted.matches, totals)
        return sum(map(totals.__getitem__, subjects))


def _next_subject(wanted: Filter, subject: bytes) -> bytes:
    """Return the position at which a search of the summaries continues after `subject`.

    With a single pattern, it skips what cannot match. For `a.*.x`, it goes from `a.1.b` to `a.1.x`,
    and from `a.1.y` behind all subjects that begin with `a.1.`.
    """
    directly_after = subject + b"\1"
    if len(wanted.patterns) != 1:
        return directly_after
    tokens = subject.split(b".")
    for place, expected in enumerate(wanted.patterns[0].split(b".")[: len(tokens)]):
        if place == 0 or expected in (b"*", b">", tokens[place]):
            continue
        parent = b".".join(tokens[:place])
        target = (b"%b.%b" % (parent, expected))[:STREAM_SUBJECT_BYTES_MAX]
        if subject.startswith(target):
            break
        return target if subject < target else parent + b"/"  # the character after the dot
    return directly_after


def _next_position(key: bytes, wanted: Filter, after: int) -> bytes:
    """Where a count continues after this row of the index.

    It skips those rows of the subject that do not count.
    """
    is_match = wanted.matches(key[_SUBJECT_AT:_SUBJECT_END])
    last_skipped = after.to_bytes(8) if is_match else _AFTER_ALL[:8]
    return max(key, key[:-8] + last_skipped) + b"\0"
