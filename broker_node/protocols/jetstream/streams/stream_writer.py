"""Stages the rows of a stream: its messages and their index (docs/design/jetstream.md#streams).

A stream has two states. The *staged* state includes all changes, and conditions and limits refer to
it. The *durable* state is what readers see. The store is anywhere between them, because it has a
change before the commit returns. So this module keeps each change in memory until then, and each
read corrects the rows with it. To *settle* a change is to move it to the durable state.

The *summary* of a subject is the pair of its last sequence and the number of its messages. A
subject without messages has the summary (0, 0).

Publications see the staged state, so two conditional updates never both succeed. Readers do not, so
a key that is being replaced never seems absent.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, repeat
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from broker_node.core import (
    ExpiryKind,
    Mailbox,
    Table,
    message_key,
    tier_range,
    verified_payload,
    with_checksum,
)
from broker_node.core.streams import (
    PLAIN_RECORD_BYTES,
    PURGED,
    MessageReader,
    pack_message,
    pack_stream_rows,
    pack_summaries,
    purged_key,
    read_messages,
    read_purged,
    read_summaries,
)
from broker_node.protocols.jetstream.streams.stream_keys import (
    stream_state_key,
    subject_key,
    subject_summary_key,
)
from mq9.common.config.limits import STREAM_STEP_ROWS
from mq9.errors import Mq9Error
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

PAIR: Final = struct.Struct(">QQ")  # begins the rows of the state and of a subject
_MEMORY_BYTES: Final = 16  # what nats-server adds to the size of a message in memory,
_FILE_BYTES: Final = 30  # in a file,
_FILE_HEADER_BYTES: Final = 4  # and for its headers in a file
_INDEX_BYTES: Final = 64  # about what a message adds to a batch, without its record and its subject
_MESSAGE, _SUBJECT = Table.MESSAGE, Table.SUBJECT  # reading a member of an enum is slow
_subject_of: Final = attrgetter("reply")


class Entry(NamedTuple):
    """A message of a stream. Its subject is `message.reply`."""

    seq: int
    message: StoredMessage


class Step(msgspec.Struct, frozen=True, gc=False):
    """The addition or removal of a message.

    Afterwards, its subject has the last sequence `last`, and `total` messages.
    """

    seq: int
    message: StoredMessage
    is_added: bool
    last: int
    total: int
    size_bytes: int  # of its messages, as JetStream counts them
    previous: int = 0  # of an added message: the last one of its subject before the change

    @property
    def seqs(self) -> range:
        """The sequences of its messages."""
        return range(self.seq, (self.last if self.is_added else self.seq) + 1)

    @property
    def difference(self) -> int:
        """How many more messages the stream has after this step."""
        return self.last - self.seq + 1 if self.is_added else -1


class Cut(NamedTuple):
    """The removal of all messages up to the sequence `last`: see purged_ranges.py.

    The other numbers are what the stream loses.
    """

    last: int
    messages: int
    subjects: int
    size_bytes: int
    record_bytes: int
    # The new summaries of the subjects that lose only some of their messages.
    summaries: dict[bytes, tuple[int, int]]
    is_trimmed: bool = False  # a limit causes it, and no purge


class Removal(NamedTuple):
    """The removal of many messages. A subject loses its last message only after all others."""

    messages: dict[int, StoredMessage]
    size_bytes: int


Change = Step | Cut | Removal


class Changing(msgspec.Struct, gc=False):
    """A subject with changes whose commit has not returned."""

    durable: tuple[int, int]  # the summary that readers see
    last: int  # this and `total` are the staged state
    total: int
    steps: int = 0  # how many of its changes are not settled
    floor: int = 0  # in the staged state, the subject has no message up to this sequence
    added: dict[int, None] = {}  # not durable, and not removed; ascending
    removed: set[int] = set()  # the sequences whose removal is not settled


class StreamWriter:
    """The staged state of a stream.

    A change consists of calls such as `add` and `remove`, and ends with `commit`.

    `added` and `removed` have each message whose addition or removal is not settled, so a message
    can be in both. `changing` has each subject with such changes, until its `steps` are 0. For any
    other subject, the store has the right summary. Changes settle in the order in which they were
    staged. After a failed commit, `reset` forgets them all.
    """

    def __init__(
        self, mailbox: Mailbox, reader: MessageReader, on_durable: Callable[[list[Change]], None]
    ) -> None:
        self.mailbox = mailbox
        self.store = mailbox.backend.store
        self._reader = reader
        self._has_memory_sizes = mailbox.backend.is_memory or mailbox.definition.has_memory_sizes
        # `subject_summary_key` as a template for the subject.
        self._summary_form = (
            subject_summary_key(mailbox.id, b"")[:-1].replace(b"%", b"%%") + b"%b\0"
        )
        self._on_durable = on_durable
        # Gets the sequence of each removed message, to delete the row of its schedule.
        self.on_remove: Callable[[int], None] | None = None
        self.reset()

    def reset(self) -> None:
        """Forget all staged changes, and read the stored state."""
        mailbox = self.mailbox
        # The later sequences can be used again, because no client has seen them.
        mailbox.last_id = max(mailbox.visible_id, mailbox.definition.id_floor)
        self.added: dict[int, StoredMessage] = {}
        self.removed: dict[int, StoredMessage] = {}
        self.changing: dict[bytes, Changing] = {}
        self.unwritten: dict[bytes, Changing] = {}  # the open batch lacks their rows
        self._steps: list[Change] = []
        # The staged end of the cuts, and how many rows they hide. `mailbox.purged_id` is durable.
        self.purged_id, self.hidden = read_purged(self.store, mailbox.id)
        mailbox.hide_until(self.purged_id)
        self.floor = self.purged_id  # in the staged state, there is no message up to this sequence
        key = stream_state_key(mailbox.id)
        row = self.store.get(_SUBJECT, key)
        state = verified_payload(key, row) if row is not None else PAIR.pack(0, 0)
        self.size_bytes: int = PAIR.unpack_from(state)[0]
        self.subjects: int = PAIR.unpack_from(state)[1]
        self.last_msg_id = state[PAIR.size :]

    def size_of(self, message: StoredMessage) -> int:
        """The bytes of a message as JetStream counts them."""
        size = len(message.reply) + len(message.header) + len(message.payload)
        if self._has_memory_sizes:
            return size + _MEMORY_BYTES
        return size + _FILE_BYTES + (_FILE_HEADER_BYTES if message.header else 0)

    def size_of_records(self, count: int, size: int, headers: int) -> int:
        """Return the bytes that JetStream counts for `count` plain messages.

        `size` is the total size of their records, and `headers` is the number of messages with
        headers.
        """
        content_bytes = size - count * PLAIN_RECORD_BYTES
        if self._has_memory_sizes:
            return content_bytes + count * _MEMORY_BYTES
        return content_bytes + count * _FILE_BYTES + headers * _FILE_HEADER_BYTES

    # --- The store --------------------------------------------------------------------------------

    def stored_summary(self, subject: bytes) -> tuple[int, int]:
        """The last sequence and the number of messages of a subject without staged changes."""
        key = self._summary_form % subject
        row = self.store.get(_SUBJECT, key)
        summaries = read_summaries([key], [row])
        # `read_summaries` stops at a corrupt row, for which `verified_payload` raises the error.
        summary = summaries[0] if summaries else PAIR.unpack(verified_payload(key, row or b""))
        return summary if summary[0] > self.mailbox.purged_id else (0, 0)

    def stored_summaries(self, subjects: list[bytes]) -> list[tuple[int, int]]:
        """Return the last sequence and the message count of subjects without staged changes.

        The result ends before a corrupt row.
        """
        form = self._summary_form
        purged_id = self.mailbox.purged_id
        keys = [form % subject for subject in subjects]
        summaries = read_summaries(keys, self.store.get_many(zip(repeat(_SUBJECT), keys)))
        if not purged_id:
            return summaries
        return [summary if summary[0] > purged_id else (0, 0) for summary in summaries]

    def stored_message(self, seq: int) -> StoredMessage | None:
        """Return a message from the store, or None if it is missing or corrupt."""
        key = message_key(self.mailbox.id, NORMAL, seq)
        row = self.store.get(_MESSAGE, key)
        return None if row is None else self.unpack(key, row)

    def unpack(self, key: bytes, row: bytes) -> StoredMessage | None:
        """The message in a row, also if its time to live is over. None if it is corrupt."""
        fetched, _ = read_messages([(key, row)], 0)
        return fetched[0].message if fetched else self._reader.live(self.mailbox, key, row, 0)

    def stored_seqs(self, subject: bytes, after: int, limit: int) -> list[int]:
        """The next sequences of a subject that were durable once, and that the store still has."""
        mailbox = self.mailbox
        after = max(after, mailbox.purged_id)
        start = subject_key(mailbox.id, subject, after + 1)
        stop = subject_key(mailbox.id, subject, mailbox.visible_id + 1)
        if start >= stop:
            return []
        return [int.from_bytes(key[-8:]) for key in self.store.keys(_SUBJECT, start, stop, limit)]

    # --- The staged state -------------------------------------------------------------------------

    def summary(self, subject: bytes) -> tuple[int, int]:
        """The last sequence of a subject, and the number of its messages."""
        changing = self.changing.get(subject)
        summary = (
            self.stored_summary(subject) if changing is None else (changing.last, changing.total)
        )
        return summary if summary[0] > self.purged_id else (0, 0)

    def states_of(self, subjects: Iterable[bytes]) -> dict[bytes, Changing]:
        """The states of many subjects.

        Those without changes are new objects, which are not in `changing`.
        """
        known = self.changing
        purged_id = self.purged_id
        states: dict[bytes, Changing] = {}
        new: list[bytes] = []
        for subject in subjects:
            if subject in known:
                states[subject] = known[subject]
            else:
                new.append(subject)
        if new:
            summaries = self.stored_summaries(new)
            if len(summaries) < len(new):
                summaries = list(map(self.stored_summary, new))  # raises for the corrupt row
            for subject, summary in zip(new, summaries, strict=True):
                last, total = summary if summary[0] > purged_id else (0, 0)
                states[subject] = Changing(summary, last, total)
        return states

    def find(self, seq: int) -> Entry | None:
        """The message with this sequence."""
        if seq in self.removed or seq <= self.purged_id:
            return None
        message = self.added.get(seq) or self.stored_message(seq)
        return None if message is None else Entry(seq, message)

    def after(self, seq: int) -> Entry | None:
        """Return the first message after this sequence. A search from the start raises `floor`."""
        mailbox = self.mailbox
        is_first = seq <= self.floor
        seq = max(seq, self.floor)
        found = None
        while seq < mailbox.last_id:
            seq += 1
            found = self.find(seq)
            if found is not None:
                break
            if seq < mailbox.visible_id and seq not in self.removed:
                # Skip a gap between stored messages.
                keys = self.store.keys(
                    _MESSAGE, *tier_range(mailbox.id, NORMAL, seq, mailbox.visible_id), 1
                )
                seq = max(seq, int.from_bytes(keys[0][-8:]) - 1) if keys else mailbox.visible_id
            elif seq > mailbox.visible_id and seq not in self.added:
                # Skip a gap between staged messages, which a mirror can have.
                seq = next((each - 1 for each in self.added if each > seq), mailbox.last_id)
        if is_first:
            self.floor = seq if found is None else seq - 1
        return found

    def oldest(self, subject: bytes, limit: int) -> Iterator[Entry]:
        """The first messages of a subject."""
        return filter(None, map(self.find, self.oldest_seqs(subject, limit)))

    def oldest_seqs(self, subject: bytes, limit: int) -> list[int]:
        """The sequences of `oldest`."""
        last, total = self.summary(subject)
        if total == 1:
            return [last][:limit]
        return list(islice(self._seqs(subject, limit), min(limit, total)))

    def _seqs(self, subject: bytes, limit: int) -> Iterator[int]:
        """Yield the sequences of a subject, ascending. `limit` is the size of the first read."""
        changing = self.changing.get(subject)
        # One durable message is usual in a bucket. The summary names it, so no read is needed.
        if changing is not None and changing.durable[1] == 1 and not changing.removed:
            if changing.durable[0] > self.purged_id:
                yield changing.durable[0]
            yield from changing.added
            return
        after = max(changing.floor if changing is not None else 0, self.purged_id)
        while seqs := self.stored_seqs(subject, after, limit):
            for seq in seqs:
                if seq not in self.removed:
                    yield seq
                elif changing is not None and max(changing.floor, self.purged_id) == after:
                    changing.floor = seq  # All so far are removed, so the next call skips them.
                after = seq
            limit = min(2 * limit, STREAM_STEP_ROWS)
        if changing is not None:
            yield from changing.added

    def _previous(self, subject: bytes, changing: Changing, seq: int) -> int:
        """The message of the subject before its last one, `seq`."""
        if changing.added:
            return next(reversed(changing.added))
        mailbox = self.mailbox
        start = subject_key(mailbox.id, subject, 0)
        seq = min(seq, mailbox.visible_id + 1)
        while row := self.store.last(_SUBJECT, start, subject_key(mailbox.id, subject, seq)):
            seq = int.from_bytes(row[0][-8:])
            if seq not in self.removed:
                return seq
        return 0

    # --- Changes ----------------------------------------------------------------------------------

    def _change(self, subject: bytes) -> Changing:
        """Count one more unsettled change of a subject, and return its state."""
        changing = self.changing.get(subject)
        if changing is None:
            summary = self.stored_summary(subject)
            last, total = summary if summary[0] > self.purged_id else (0, 0)
            changing = self.changing[subject] = Changing(summary, last, total)
        changing.steps += 1
        self.unwritten[subject] = changing
        return changing

    def add(self, message: StoredMessage, previous: int = 0) -> int:
        """Stage a message, and return its sequence. `previous`: see `Step`."""
        mailbox = self.mailbox
        subject = message.reply
        changing = self._change(subject)
        seq = mailbox.last_id + 1
        mailbox.last_id = changing.last = seq
        mailbox.last_ms = message.create_ms
        counted = self.stage_rows({seq: message}, is_added=True)
        if message.expires_ms:  # `stage_rows` writes records without it
            batch = mailbox.backend.commit.batch
            row_key = message_key(mailbox.id, NORMAL, seq)
            batch.tables[_MESSAGE][row_key] = pack_message(row_key, message)
            mailbox.backend.put_expiry(message.expires_ms, ExpiryKind.MESSAGE, row_key)
        if not changing.total:
            self.subjects += 1
        changing.total += 1
        changing.added[seq] = None
        self.added[seq] = message
        self._steps.append(
            Step(
                seq=seq,
                message=message,
                is_added=True,
                last=seq,
                total=changing.total,
                size_bytes=counted,
                previous=previous,
            )
        )
        return seq

    def remove(self, entry: Entry) -> None:
        """Stage the removal of a message of the staged state."""
        seq, message = entry
        subject = message.reply
        changing = self._change(subject)
        changing.added.pop(seq, None)
        changing.total -= 1
        if changing.last == seq:
            changing.last = self._previous(subject, changing, seq) if changing.total else 0
        changing.removed.add(seq)
        self.removed[seq] = message
        counted = self.stage_rows({seq: message}, is_added=False)
        if message.expires_ms:
            self.delete_expiries({seq: message})
        if self.on_remove is not None:
            self.on_remove(seq)
        if not changing.total:
            self.subjects -= 1
        self._steps.append(Step(seq, message, False, changing.last, changing.total, counted))

    def remove_all(self, messages: dict[int, StoredMessage]) -> None:
        """Stage the removal of many messages, in a fraction of the time that `remove` needs.

        The messages of each subject must be in ascending order.
        """
        counts = Counter(map(_subject_of, messages.values()))
        states = self.states_of(counts)
        if not states:
            return
        # A `Removal` cannot express that an earlier message becomes the last one of its subject.
        with_new_last = [
            subject
            for subject, each in states.items()
            if each.last in messages and each.total > counts[subject]
        ]
        if with_new_last:
            for entry in messages.items():
                self.remove(Entry(*entry))
            return
        self.changing.update(states)
        self.unwritten.update(states)
        self.removed.update(messages)
        for seq, message in messages.items():
            changing = states[message.reply]
            changing.steps += 1
            changing.total -= 1
            changing.removed.add(seq)
            if seq in changing.added:
                del changing.added[seq]
            if not changing.total:
                changing.last = 0
                self.subjects -= 1
            if self.on_remove is not None:
                self.on_remove(seq)
        self.delete_expiries(messages)
        size_bytes = self.stage_rows(messages, is_added=False)
        self._steps.append(Removal(messages, size_bytes))

    def stage_rows(self, messages: dict[int, StoredMessage], *, is_added: bool) -> int:
        """Add or delete the MESSAGE and SUBJECT rows of messages, and count them.

        Returns their `size_of`.
        """
        mailbox = self.mailbox
        count = len(messages)
        sign = 1 if is_added else -1
        batch = mailbox.backend.commit.batch
        size, headers = pack_stream_rows(
            batch.tables[_MESSAGE], batch.tables[_SUBJECT], mailbox.id, messages, is_added
        )
        subject_bytes = sum(map(len, map(_subject_of, messages.values())))
        # A removed message counts too, because it stays in memory until the commit returns.
        batch.bytes_staged += size + count * _INDEX_BYTES + subject_bytes
        mailbox.counts[NORMAL] += sign * count
        mailbox.size_bytes += sign * size
        counted = self.size_of_records(count, size, headers)
        self.size_bytes += sign * counted
        return counted

    def delete_expiries(self, messages: dict[int, StoredMessage]) -> None:
        """Stage the removal of the EXPIRY rows of these messages."""
        for seq, message in messages.items():
            if message.expires_ms:
                row_key = message_key(self.mailbox.id, NORMAL, seq)
                self.mailbox.backend.delete_expiry(message.expires_ms, ExpiryKind.MESSAGE, row_key)

    def cut(self, cut: Cut) -> None:
        """Stage the removal of the first messages, which are durable."""
        self.changing.update(self.states_of(cut.summaries))
        # Readers need the durable state of these subjects until the cut is settled.
        for subject, changing in self.changing.items():
            if 0 < changing.last <= cut.last:
                cut.summaries[subject] = 0, 0
        for subject, summary in cut.summaries.items():
            changing = self._change(subject)
            changing.last, changing.total = summary
        self.purged_id = cut.last
        self.floor = max(self.floor, cut.last)
        self.count_hidden(cut.messages)
        self.subjects -= cut.subjects
        self.size_bytes -= cut.size_bytes
        self.mailbox.counts[NORMAL] -= cut.messages
        self.mailbox.size_bytes -= cut.record_bytes
        self._steps.append(cut)

    def count_hidden(self, difference: int) -> None:
        """Stage the number of purged messages that still have rows."""
        self.hidden += difference
        key = purged_key(self.mailbox.id)
        row = with_checksum(key, PURGED.pack(self.purged_id, self.hidden)) if self.hidden else None
        self.mailbox.backend.commit.batch.update({_SUBJECT: {key: row}})

    def commit(self, done: Callable[..., None], *args: object) -> None:
        """End the change.

        Calls `done(error or None, *args)` when readers see it, or when it has failed.
        """
        mailbox = self.mailbox
        steps = self._steps
        self._steps = []
        if steps and not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        mailbox.begin_change()
        mailbox.backend.commit.then(self._on_committed, steps, done, args)

    def drop_callbacks(self) -> None:
        """Tell the stream nothing more, because its deletion is durable."""
        self._on_durable = lambda _: None
        self.on_remove = None

    def _on_committed(
        self,
        failure: Mq9Error | None,
        steps: list[Change],
        done: Callable[..., None],
        args: tuple[object, ...],
    ) -> None:
        self.mailbox.end_change()
        if failure is None and steps:
            self._on_durable(steps)
        done(failure, *args)

    def settle(self, step: Step) -> None:
        """Make one step a part of the durable state."""
        seq = step.seq
        subject = step.message.reply
        changing = self._settle_summary(subject, (step.last, step.total))
        if step.is_added:
            self.mailbox.visible_id = step.last
            for each in range(seq, step.last + 1):
                del self.added[each]
                changing.added.pop(each, None)
        else:
            del self.removed[seq]
            changing.removed.discard(seq)

    def settle_cut(self, cut: Cut) -> None:
        """Make a cut a part of the durable state."""
        self.mailbox.hide_until(cut.last)
        for subject, summary in cut.summaries.items():
            self._settle_summary(subject, summary)
        for changing in self.changing.values():
            if changing.durable[0] <= cut.last:
                changing.durable = 0, 0

    def _settle_summary(self, subject: bytes, summary: tuple[int, int]) -> Changing:
        changing = self.changing[subject]
        changing.durable = summary
        changing.steps -= 1
        if not changing.steps:
            del self.changing[subject]
        return changing

    def write_state(self) -> None:
        """Put the rows that many changes share into the open batch."""
        batch = self.mailbox.backend.commit.batch
        batch.bytes_staged += pack_summaries(
            batch.tables[_SUBJECT], self.mailbox.id, self.unwritten
        )
        self.unwritten.clear()
        key = stream_state_key(self.mailbox.id)
        state = PAIR.pack(self.size_bytes, self.subjects) + self.last_msg_id
        batch.put(_SUBJECT, key, with_checksum(key, state))
