"""Reads the durable state of a stream, which agrees with the events that its listeners have got.

No function reads much at once. Those that may need many rows are generators for `scans.py`: they yield after each step.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from itertools import chain, islice, repeat, takewhile, zip_longest
from typing import Final, NamedTuple

from broker_node.core import Table, holds, message_key, tier_range, unseal
from broker_node.core.streams import read_heads, read_messages
from broker_node.protocols.jetstream.streams.stream_keys import subject_head_key, subject_key
from broker_node.protocols.jetstream.streams.stream_writer import (
    PAIR,
    Cut,
    Entry,
    Step,
    StreamWriter,
)
from broker_node.protocols.jetstream.streams.subjects import ALL, Filter, literal_start
from mq9.bounds import internal_bound
from mq9.limits import STREAM_STEP_BYTES, STREAM_STEP_ROWS, STREAM_SUBJECT_BYTES_MAX
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

_SUBJECT_AT: Final = 9  # where the subject begins in a SUBJECT key
# a filter that includes no more is faster with the index than with the messages
_FEW_SUBJECTS: Final = internal_bound("jetstream.stream_reader.few_subjects", 16)
# messages that are read before their size is known
_ROWS_AT_ONCE: Final = internal_bound("jetstream.stream_reader.rows_at_once", 32)
_SHORT_ROWS: Final = 8
# of messages that are read together, before it is known how many are needed
_AHEAD_BYTES: Final = internal_bound("jetstream.stream_reader.ahead_bytes", 256 * 1024, least=64)
_AFTER_ALL: Final = b"\xff" * 512  # greater than the rest of any key


class Head(NamedTuple):
    """A subject, its last sequence and the number of its messages."""

    subject: bytes
    last: int
    total: int


@holds(for_requests="watchers")
class StreamReader:
    """The durable state of a stream."""

    def __init__(self, writer: StreamWriter) -> None:
        self.writer = writer
        self.mailbox = writer.mailbox
        self._store = writer.store
        self._floor = 0  # there is no message up to this sequence
        # the index has not helped its last step, and will not help the next ones
        self._wide_filter: Filter | None = None
        # they get no cuts, which change `mailbox.purged_id`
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
        self.subjects += (step.total > 0) - (step.total > difference)
        for on_step in self.watchers:
            on_step(step)

    def settle_cut(self, cut: Cut) -> None:
        """Show a cut whose commit has returned."""
        self.writer.settle_cut(cut)
        self.messages -= cut.messages
        self.size_bytes -= cut.size_bytes
        self.subjects -= cut.subjects

    # --- Sequences ------------------------------------------------------------------------------------------------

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
        after, last = max(after, self.mailbox.purged_id), self.last_seq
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
        """The first sequence whose message was stored at or after this broker time; by default the next one."""
        low, high = self.first_seq(), self.last_seq + 1
        while low < high:
            middle = (low + high) // 2
            seqs = self.seqs_after(middle - 1, 1)
            message = self.read(seqs[0]) if seqs else None
            if not seqs or (message is not None and message.create_ms >= time_ms):
                high = middle
            else:
                low = seqs[0] + 1
        return next(iter(self.seqs_after(low - 1, 1)), self.last_seq + 1)

    # --- Messages -------------------------------------------------------------------------------------------------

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
            return [message] if (message := self.read(seqs[0])) is not None else []
        found: list[StoredMessage] = []
        if purged_id := self.mailbox.purged_id:
            seqs = list(takewhile(purged_id.__lt__, seqs))
        start, table = message_key(self.mailbox.id, NORMAL, 0)[:-8], Table.MESSAGE
        if _ROWS_AT_ONCE < len(seqs) == seqs[-1] - seqs[0] + 1 and seqs == list(
            range(seqs[0], seqs[0] + len(seqs))
        ):
            bounds = tier_range(self.mailbox.id, NORMAL, seqs[0] - 1, seqs[-1])
            fetched = read_messages(self._store.scan(table, *bounds, len(seqs), bytes_max), 0)[0]
            if fetched and fetched[-1].msg_id == seqs[len(fetched) - 1]:  # no row is missing
                return [each[2] for each in fetched]
        for position in range(0, len(seqs), _ROWS_AT_ONCE):
            part = seqs[position : position + _ROWS_AT_ONCE]
            keys = [start + seq.to_bytes(8) for seq in part]
            rows = [row or b"" for row in self._store.get_many(zip(repeat(table), keys))]
            fetched, size = read_messages(list(zip(keys, rows, strict=True)), 0)
            if size < bytes_max:
                found += [each[2] for each in fetched]
                bytes_max -= size
                part = part[len(fetched) :]
            for seq in part:
                if (message := self.read(seq)) is None:
                    return found
                found.append(message)
                if (bytes_max := bytes_max - len(message.header) - len(message.payload)) <= 0:
                    return found
        return found

    def read_after(
        self, after: int, wanted: Filter, limit: int, bytes_max: int = STREAM_STEP_BYTES
    ) -> tuple[list[Entry], int]:
        """One step: up to `limit` messages after a sequence, and the sequence up to which no other message matches.

        The list can be empty although later messages match. Its last message may exceed `bytes_max`.
        """
        last = self.last_seq
        if after >= last or limit <= 0:
            return [], after
        limit, bytes_max = min(limit, STREAM_STEP_ROWS), min(bytes_max, STREAM_STEP_BYTES)
        seqs, is_complete = self._candidates(after, last, wanted, limit)
        found: list[Entry] = []
        read_bytes = 0
        for seq, known in zip_longest(
            seqs, self.read_many(seqs, _AHEAD_BYTES) if len(seqs) >= _ROWS_AT_ONCE else ()
        ):
            if (message := known or self.read(seq)) is None:
                continue
            size = len(message.header) + len(message.payload)
            read_bytes += size
            if wanted.matches(message.reply):
                found.append(Entry(seq, message))
                bytes_max -= size
            if len(found) == limit or (found and bytes_max <= 0) or read_bytes >= STREAM_STEP_BYTES:
                return found, seq
        if is_complete:
            return found, last
        return found, seqs[-1] if found else self._before_next(wanted, seqs[-1])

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
        """Skip the messages that do not match, if one step in the index can tell."""
        if wanted is self._wide_filter or (heads := self._heads_at_once(wanted)) is None:
            self._wide_filter = wanted
            return after
        nexts = (
            self.seqs_of(head.subject, after, 1) if head.total > 1 else [head.last]
            for head in heads
            if head.last > after
        )
        return min(chain.from_iterable(nexts), default=self.last_seq + 1) - 1

    def _heads_at_once(self, wanted: Filter) -> list[Head] | None:
        """The subjects that match; None if they need more than one step. Short reads can skip more often."""
        if len(wanted.patterns) > _FEW_SUBJECTS or len(self.writer.changing) > STREAM_STEP_ROWS:
            return None
        parts = list(islice(self.heads(wanted, _SHORT_ROWS), STREAM_STEP_ROWS // _SHORT_ROWS))
        return (
            list(chain.from_iterable(parts))
            if len(parts) < STREAM_STEP_ROWS // _SHORT_ROWS
            else None
        )

    def includes_all(self, wanted: Filter) -> bool:
        """Whether a few reads show that all messages match."""
        if wanted.is_all:
            return True
        if self.subjects <= _FEW_SUBJECTS:
            heads, position = self._heads_from(ALL, b"", b"", _FEW_SUBJECTS + 1)
            return position is None and all(wanted.matches(head.subject) for head in heads)
        prefix, start = (
            subject_head_key(self.mailbox.id, b"")[:_SUBJECT_AT],
            literal_start(wanted.patterns[0]),
        )
        others = (prefix, prefix + start), (prefix + start + b"\xff", prefix + _AFTER_ALL)
        if wanted.patterns[0] != start + b">" or any(
            self._store.keys(Table.SUBJECT, *each, 1) for each in others
        ):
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
            heads, position = self._heads_from(wanted, start, start, _FEW_SUBJECTS + 1)
            found += [head.subject for head in heads]
            if position is not None or len(found) > _FEW_SUBJECTS:
                return None
        return found

    # --- Subjects -------------------------------------------------------------------------------------------------

    def head(self, subject: bytes) -> tuple[int, int]:
        """The last sequence of a subject or 0, and the number of its messages."""
        changing = self.writer.changing.get(subject)
        return self.writer.stored_head(subject) if changing is None else changing.durable

    def stored_heads(self, subjects: list[bytes]) -> list[tuple[int, int]]:
        """Return the last sequence and the message count of subjects without staged changes.

        The result ends before a damaged row.
        """
        return self.writer.stored_heads(subjects)

    def last_of(self, subject: bytes) -> int:
        """The last sequence of a subject, or 0."""
        return self.head(subject)[0]

    def last_until(self, subject: bytes, until: int) -> int:
        """The last sequence of a subject that is not greater than `until`, or 0."""
        number, until = self.mailbox.id, min(until, self.last_seq)
        start = subject_key(number, subject, self.mailbox.purged_id + 1)
        row = self._store.last(Table.SUBJECT, start, subject_key(number, subject, until + 1))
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
        return sorted({*seqs, *(seq for seq in changing.removed if after < seq <= last)})[:limit]

    def _heads_from(
        self, wanted: Filter, start: bytes, position: bytes, limit: int
    ) -> tuple[list[Head], bytes | None]:
        """The matching subjects from `position` that begin with `start`, and the next position; None at the end."""
        if not self.subjects:
            return [], None  # the rows of purged subjects may still exist
        prefix, purged_id = (
            subject_head_key(self.mailbox.id, b"")[:_SUBJECT_AT],
            self.mailbox.purged_id,
        )
        rows = self._store.scan(
            Table.SUBJECT, prefix + position, prefix + start + _AFTER_ALL, limit
        )
        keys = [row[0] for row in rows]
        pairs = read_heads(keys, [row[1] for row in rows])
        # raises for the damaged row
        pairs += [PAIR.unpack(unseal(*row)) for row in rows[len(pairs) :]]
        heads = dict(zip([key[_SUBJECT_AT:-1] for key in keys], pairs, strict=True))
        following = _next_subject(wanted, keys[-1][_SUBJECT_AT:-1]) if len(rows) == limit else None
        stop = following or start + _AFTER_ALL
        heads.update(
            {
                subject: each.durable
                for subject, each in self.writer.changing.items()
                if position <= subject + b"\0" < stop
            }
        )
        subjects = sorted(heads if wanted.is_all else filter(wanted.matches, heads))
        return [
            Head(subject, *head) for subject in subjects if (head := heads[subject])[0] > purged_id
        ], following

    def heads(self, wanted: Filter, rows: int = STREAM_STEP_ROWS) -> Iterator[list[Head]]:
        """The subjects that match, ascending, in steps. A step can be empty."""
        for start in wanted.starts():
            position: bytes | None = start
            while position is not None:
                heads, position = self._heads_from(wanted, start, position, rows)
                yield heads

    def heads_from(self, wanted: Filter, position: bytes) -> tuple[list[Head], bytes | None]:
        """One step of `heads`, which begins at `position`, and the position of the next step; None at the end."""
        found: list[Head] = []
        rows = 0
        for start in wanted.starts():
            if rows >= STREAM_STEP_ROWS:
                return found, start
            if position < start + _AFTER_ALL:
                heads, following = self._heads_from(
                    ALL, start, max(start, position), STREAM_STEP_ROWS
                )
                found += [head for head in heads if wanted.matches(head.subject)]
                rows += 1 + len(heads)
                if following is not None:
                    return found, following
        return found, None

    def last_match(self, wanted: Filter) -> Generator[int, None, int]:
        """A scan whose result is the last sequence that matches, or 0."""
        while not wanted.is_literal:
            newest = self.read(self.last_seq)
            if newest is not None and wanted.matches(newest.reply):
                return self.last_seq
            best, until = Head(b"", 0, 0), self.last_seq
            for step, heads in enumerate(self.heads(wanted)):
                best = max([best, *heads], key=lambda head: head.last)
                for seq in (
                    range(until - (step - 1) * _ROWS_AT_ONCE, until - step * _ROWS_AT_ONCE, -1)
                    if step
                    else ()
                ):
                    if (message := self.read(seq)) is not None and wanted.matches(message.reply):
                        return seq  # with many subjects, the newest messages usually answer sooner
                yield STREAM_STEP_ROWS
            # otherwise it was removed meanwhile
            if not best.last or (last := self.last_of(best.subject)) >= best.last:
                return last if best.last else 0
        return max(map(self.last_of, wanted.literals))

    # --- Counting -------------------------------------------------------------------------------------------------

    def count(self, wanted: Filter, after: int = 0) -> Generator[int, None, int]:
        """A scan whose result is the number of matching messages after a sequence, at the moment when it ends."""
        while (total := self._count_at_once(wanted, after)) is None:
            purged_id = self.mailbox.purged_id
            total = yield from self._count_rows(wanted, max(after, purged_id))
            if self.mailbox.purged_id <= max(after, purged_id):
                break
        return total

    def _count_at_once(self, wanted: Filter, after: int) -> int | None:
        first, last = self.first_seq(), self.last_seq
        if after >= last:
            return 0
        if after < first and wanted.is_literal:
            return sum(self.head(subject)[1] for subject in wanted.literals)
        if (after < first or self.messages == last - first + 1) and self.includes_all(wanted):
            return min(self.messages, last - after)
        if last - after <= STREAM_STEP_ROWS:
            found, position = self.read_after(after, wanted, STREAM_STEP_ROWS)
            return len(found) if position >= last else None
        if after < first and (heads := self._heads_at_once(wanted)) is not None:
            return sum(head.total for head in heads)
        return None

    def _count_rows(self, wanted: Filter, after: int) -> Generator[int, None, int]:
        number = self.mailbox.id
        prefix = subject_key(number, b"", 0)[:_SUBJECT_AT]
        total, position = 0, b""  # the rows before this key are counted

        def on_step(step: Step) -> None:
            nonlocal total
            subject = step.message.reply
            if wanted.matches(subject):
                passed = sum(
                    seq > after and subject_key(number, subject, seq) < position
                    for seq in step.seqs
                )
                total += passed if step.is_added else -passed

        self.watchers.append(on_step)
        try:
            for start in wanted.starts():
                position, end = prefix + start, prefix + start + _AFTER_ALL
                while position < end:
                    keys = self._store.keys(Table.SUBJECT, position, end, STREAM_STEP_ROWS)
                    stop = (
                        _next_position(keys[-1], wanted, after)
                        if len(keys) == STREAM_STEP_ROWS
                        else end
                    )
                    removed = (
                        subject_key(number, message.reply, seq)
                        for seq, message in self.writer.removed.items()
                    )
                    rows = {*keys, *(key for key in removed if position <= key < stop)}
                    low, high = after.to_bytes(8), self.last_seq.to_bytes(8)
                    totals = Counter(
                        [key[_SUBJECT_AT:-9] for key in rows if low < key[-8:] <= high]
                    )
                    total += sum(
                        map(
                            totals.__getitem__,
                            totals if wanted.is_all else filter(wanted.matches, totals),
                        )
                    )
                    position = stop
                    yield len(keys) + 1
        finally:
            self.watchers.remove(on_step)
        return total


def _next_subject(wanted: Filter, subject: bytes) -> bytes:
    """Where a search continues. With `a.*.x`, it goes from `a.1.b` to `a.1.x`, and from `a.1.y` behind `a.1.`."""
    tokens = subject.split(b".")
    for place, one in enumerate(
        wanted.patterns[0].split(b".")[: len(tokens)] if len(wanted.patterns) == 1 else ()
    ):
        if place and one not in (b"*", b">", tokens[place]):
            parent = b".".join(tokens[:place])
            target = (b"%b.%b" % (parent, one))[:STREAM_SUBJECT_BYTES_MAX]
            if not subject.startswith(target):
                return target if subject < target else parent + b"/"  # the character after the dot
            break
    return subject + b"\1"


def _next_position(key: bytes, wanted: Filter, after: int) -> bytes:
    """Where a count continues after this row of the index. It skips those rows of the subject that do not count."""
    return (
        max(
            key,
            key[:-8]
            + (after.to_bytes(8) if wanted.matches(key[_SUBJECT_AT:-9]) else _AFTER_ALL[:8]),
        )
        + b"\0"
    )
