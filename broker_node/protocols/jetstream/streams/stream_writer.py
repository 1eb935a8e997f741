"""Stages the rows of a stream: its messages and their index (docs/design/jetstream.md#streams).

A stream has two states. The *staged* state includes all changes, and conditions and limits refer to it. The *durable* state is
what readers see. The store is anywhere between them, because it has a change before the commit returns. So this module keeps
each change in memory until then, and each read corrects the rows with it.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, repeat
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from broker_node.core import ExpiryKind, Mailbox, Table, message_key, seal, tier_range, unseal
from broker_node.core.streams import (
    PLAIN_RECORD_BYTES,
    PURGED,
    MessageReader,
    pack_heads,
    pack_message,
    pack_stream_rows,
    purged_key,
    read_heads,
    read_messages,
    read_purged,
)
from broker_node.protocols.jetstream.streams.stream_keys import (
    stream_state_key,
    subject_head_key,
    subject_key,
)
from mq9.errors import Mq9Error
from mq9.limits import STREAM_STEP_ROWS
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
    # the new state of the subjects that lose only some of their messages
    heads: dict[bytes, tuple[int, int]]
    is_trimmed: bool = False  # a limit causes it, and no purge


class Removal(NamedTuple):
    """The removal of many messages. A subject loses its last message only after all others."""

    messages: dict[int, StoredMessage]
    size_bytes: int


Change = Step | Cut | Removal


class Changing(msgspec.Struct, gc=False):
    """A subject with changes whose commit has not returned."""

    durable: tuple[int, int]  # last sequence, messages
    last: int  # this and `total` are the staged state
    total: int
    steps: int = 0
    floor: int = 0  # in the staged state, the subject has no message up to this sequence
    added: dict[int, None] = {}  # not durable, and not removed; ascending
    removed: set[int] = set()


class StreamWriter:
    """The staged state of a stream. A change consists of calls of `add` and `remove`, and ends with `commit`."""

    def __init__(
        self, mailbox: Mailbox, reader: MessageReader, on_durable: Callable[[list[Change]], None]
    ) -> None:
        self.mailbox = mailbox
        self.store = mailbox.backend.store
        self._reader = reader
        self._head_form = subject_head_key(mailbox.id, b"")[:-1].replace(b"%", b"%%") + b"%b\0"
        self._on_durable = on_durable
        # stages the removal of other rows of a message
        self.on_remove: Callable[[int], None] | None = None
        self.reset()

    def reset(self) -> None:
        """Forget all staged changes, and read the stored state."""
        mailbox = self.mailbox
        # no client has seen the later sequences
        mailbox.last_id = max(mailbox.visible_id, mailbox.definition.id_floor)
        self.added: dict[int, StoredMessage] = {}
        self.removed: dict[int, StoredMessage] = {}
        self.changing: dict[bytes, Changing] = {}
        self.unwritten: dict[bytes, Changing] = {}  # the open batch lacks their rows
        self._steps: list[Change] = []
        # staged; `mailbox.purged_id` is durable
        self.purged_id, self.hidden = read_purged(self.store, mailbox.id)
        mailbox.hide_until(self.purged_id)
        self.floor = self.purged_id  # in the staged state, there is no message up to this sequence
        key = stream_state_key(mailbox.id)
        row = self.store.get(_SUBJECT, key)
        state = unseal(key, row) if row is not None else PAIR.pack(0, 0)
        self.size_bytes: int = PAIR.unpack_from(state)[0]
        self.subjects: int = PAIR.unpack_from(state)[1]
        self.last_msg_id = state[PAIR.size :]

    def size_of(self, message: StoredMessage) -> int:
        """The bytes of a message as JetStream counts them."""
        size = len(message.reply) + len(message.header) + len(message.payload)
        if self.mailbox.backend.is_memory:
            return size + _MEMORY_BYTES
        return size + _FILE_BYTES + (_FILE_HEADER_BYTES if message.header else 0)

    def size_of_records(self, count: int, size: int, headers: int) -> int:
        """Return the bytes that JetStream counts for `count` plain messages.

        `size` is the total size of their records, and `headers` is the number of messages with
        headers.
        """
        added = (
            count * _MEMORY_BYTES
            if self.mailbox.backend.is_memory
            else count * _FILE_BYTES + headers * _FILE_HEADER_BYTES
        )
        return size - count * PLAIN_RECORD_BYTES + added

    # --- The store ------------------------------------------------------------------------------------------------

    def stored_head(self, subject: bytes) -> tuple[int, int]:
        """The last sequence and the number of messages of a subject without staged changes."""
        key = self._head_form % subject
        row = self.store.get(_SUBJECT, key)
        # the second way raises the error
        [head] = read_heads([key], [row]) or [PAIR.unpack(unseal(key, row or b""))]
        return head if head[0] > self.mailbox.purged_id else (0, 0)

    def stored_heads(self, subjects: list[bytes]) -> list[tuple[int, int]]:
        """Return the last sequence and the message count of subjects without staged changes.

        The result ends before a damaged row.
        """
        form, purged_id = self._head_form, self.mailbox.purged_id
        keys = [form % subject for subject in subjects]
        heads = read_heads(keys, self.store.get_many(zip(repeat(_SUBJECT), keys)))
        return [head if head[0] > purged_id else (0, 0) for head in heads] if purged_id else heads

    def stored_message(self, seq: int) -> StoredMessage | None:
        """Return a message from the store, or None if it is missing or damaged."""
        key = message_key(self.mailbox.id, NORMAL, seq)
        row = self.store.get(_MESSAGE, key)
        return None if row is None else self.unpack(key, row)

    def unpack(self, key: bytes, row: bytes) -> StoredMessage | None:
        """The message in a row, also if its time to live is over. None if it is damaged."""
        fetched = read_messages([(key, row)], 0)[0]
        return fetched[0][2] if fetched else self._reader.live(self.mailbox, key, row, 0)

    def stored_seqs(self, subject: bytes, after: int, limit: int) -> list[int]:
        """The next sequences of a subject that were durable once, and that the store still has."""
        mailbox = self.mailbox
        after = max(after, mailbox.purged_id)
        start, stop = (
            subject_key(mailbox.id, subject, after + 1),
            subject_key(mailbox.id, subject, mailbox.visible_id + 1),
        )
        return (
            [int.from_bytes(key[-8:]) for key in self.store.keys(_SUBJECT, start, stop, limit)]
            if start < stop
            else []
        )

    # --- The staged state -----------------------------------------------------------------------------------------

    def head(self, subject: bytes) -> tuple[int, int]:
        """The last sequence of a subject, and the number of its messages."""
        changing = self.changing.get(subject)
        head = self.stored_head(subject) if changing is None else (changing.last, changing.total)
        return head if head[0] > self.purged_id else (0, 0)

    def states_of(self, subjects: Iterable[bytes]) -> dict[bytes, Changing]:
        """The states of many subjects. Those without changes are new objects, which are not in `changing`."""
        known, purged_id = self.changing, self.purged_id
        states: dict[bytes, Changing] = {}
        new: list[bytes] = []
        for subject in subjects:
            if subject in known:
                states[subject] = known[subject]
            else:
                new.append(subject)
        if new:
            heads = self.stored_heads(new)
            if len(heads) < len(new):
                heads = list(map(self.stored_head, new))  # raises for the damaged row
            for subject, head in zip(new, heads, strict=True):
                states[subject] = (
                    Changing(head, head[0], head[1])
                    if head[0] > purged_id
                    else Changing(head, 0, 0)
                )
        return states

    def find(self, seq: int) -> Entry | None:
        """The message with this sequence."""
        message = (
            None
            if seq in self.removed or seq <= self.purged_id
            else self.added.get(seq) or self.stored_message(seq)
        )
        return None if message is None else Entry(seq, message)

    def after(self, seq: int) -> Entry | None:
        """The first message after this sequence."""
        mailbox = self.mailbox
        is_first = seq <= self.floor
        seq, found = max(seq, self.floor), None
        while found is None and seq < mailbox.last_id:
            seq += 1
            found = self.find(seq)
            if found is None and seq < mailbox.visible_id and seq not in self.removed:
                keys = self.store.keys(
                    _MESSAGE, *tier_range(mailbox.id, NORMAL, seq, mailbox.visible_id), 1
                )
                seq = max(seq, int.from_bytes(keys[0][-8:]) - 1) if keys else mailbox.visible_id
            elif found is None and seq not in self.added and seq > mailbox.visible_id:
                # a gap in a mirror
                seq = next((each - 1 for each in self.added if each > seq), mailbox.last_id)
        if is_first:
            self.floor = seq if found is None else seq - 1
        return found

    def oldest(self, subject: bytes, limit: int) -> Iterator[Entry]:
        """The first messages of a subject."""
        return filter(None, map(self.find, self.oldest_seqs(subject, limit)))

    def oldest_seqs(self, subject: bytes, limit: int) -> list[int]:
        """The sequences of `oldest`."""
        last, total = self.head(subject)
        return (
            [last][:limit]
            if total == 1
            else list(islice(self._seqs(subject, limit), min(limit, total)))
        )

    def _seqs(self, subject: bytes, limit: int) -> Iterator[int]:
        changing = self.changing.get(subject)
        # usual in a bucket; it needs no read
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
                    changing.floor = seq
                after = seq
            limit = min(2 * limit, STREAM_STEP_ROWS)
        yield from changing.added if changing is not None else ()

    def _previous(self, subject: bytes, changing: Changing, seq: int) -> int:
        """The message of the subject before its last one, `seq`."""
        if changing.added:
            return next(reversed(changing.added))
        mailbox = self.mailbox
        start, seq = subject_key(mailbox.id, subject, 0), min(seq, mailbox.visible_id + 1)
        while row := self.store.last(_SUBJECT, start, subject_key(mailbox.id, subject, seq)):
            seq = int.from_bytes(row[0][-8:])
            if seq not in self.removed:
                return seq
        return 0

    # --- Changes --------------------------------------------------------------------------------------------------

    def _change(self, subject: bytes) -> Changing:
        changing = self.changing.get(subject)
        if changing is None:
            head = self.stored_head(subject)
            changing = self.changing[subject] = (
                Changing(head, *head) if head[0] > self.purged_id else Changing(head, 0, 0)
            )
        changing.steps += 1
        self.unwritten[subject] = changing
        return changing

    def add(self, message: StoredMessage, previous: int = 0) -> int:
        """Stage a message, and return its sequence. `previous`: see `Step`."""
        mailbox, subject = self.mailbox, message.reply
        changing = self._change(subject)
        mailbox.last_id = changing.last = seq = mailbox.last_id + 1
        mailbox.last_ms = message.create_ms
        counted = self.stage_rows({seq: message}, is_added=True)
        if message.expires_ms:  # `stage_rows` writes records without it
            batch, row_key = mailbox.backend.commit.batch, message_key(mailbox.id, NORMAL, seq)
            batch.tables[_MESSAGE][row_key] = pack_message(row_key, message)
            mailbox.backend.put_expiry(message.expires_ms, ExpiryKind.MESSAGE, row_key)
        self.subjects += not changing.total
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
        self.subjects -= not changing.total
        self._steps.append(Step(seq, message, False, changing.last, changing.total, counted))

    def remove_all(self, messages: dict[int, StoredMessage]) -> None:
        """Stage the removal of many messages, in a fraction of the time that `remove` needs.

        The messages of each subject must be in ascending order.
        """
        counts = Counter(map(_subject_of, messages.values()))
        states = self.states_of(counts)
        if not states or [
            subject
            for subject, each in states.items()
            if each.last in messages and each.total > counts[subject]
        ]:
            for entry in messages.items():  # a subject gets another last message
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
        self._steps.append(Removal(messages, self.stage_rows(messages, is_added=False)))

    def stage_rows(self, messages: dict[int, StoredMessage], *, is_added: bool) -> int:
        """Add or delete the MESSAGE and SUBJECT rows of messages, and count them. Returns their `size_of`."""
        mailbox, count, sign = self.mailbox, len(messages), 1 if is_added else -1
        batch = mailbox.backend.commit.batch
        size, headers = pack_stream_rows(
            batch.tables[_MESSAGE], batch.tables[_SUBJECT], mailbox.id, messages, is_added
        )
        # A removed message counts too, because it stays in memory until the commit returns.
        batch.bytes_staged += (
            size + count * _INDEX_BYTES + sum(map(len, map(_subject_of, messages.values())))
        )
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
        self.changing.update(self.states_of(cut.heads))
        # Readers need the durable state of these subjects until the cut is settled.
        cut.heads.update(
            {
                subject: (0, 0)
                for subject, each in self.changing.items()
                if 0 < each.last <= cut.last
            }
        )
        for subject, head in cut.heads.items():
            changing = self._change(subject)
            changing.last, changing.total = head
        self.purged_id, self.floor = cut.last, max(self.floor, cut.last)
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
        row = seal(key, PURGED.pack(self.purged_id, self.hidden)) if self.hidden else None
        self.mailbox.backend.commit.batch.update({_SUBJECT: {key: row}})

    def commit(self, done: Callable[..., None], *args: object) -> None:
        """End the change. Calls `done(error or None, *args)` when readers see it, or when it has failed."""
        mailbox = self.mailbox
        steps, self._steps = self._steps, []
        if steps and not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        mailbox.staged_ops += 1
        mailbox.backend.commit.then(self._on_committed, steps, done, args)

    def _on_committed(
        self,
        failure: Mq9Error | None,
        steps: list[Change],
        done: Callable[..., None],
        args: tuple[object, ...],
    ) -> None:
        self.mailbox.staged_ops -= 1
        if failure is None and steps:
            self._on_durable(steps)
        done(failure, *args)

    def settle(self, step: Step) -> None:
        """Make one step a part of the durable state."""
        seq, subject = step.seq, step.message.reply
        changing = self._settle_head(subject, (step.last, step.total))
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
        for subject, head in cut.heads.items():
            self._settle_head(subject, head)
        for changing in self.changing.values():
            if changing.durable[0] <= cut.last:
                changing.durable = 0, 0

    def _settle_head(self, subject: bytes, head: tuple[int, int]) -> Changing:
        changing = self.changing[subject]
        changing.durable = head
        changing.steps -= 1
        if not changing.steps:
            del self.changing[subject]
        return changing

    def write_state(self) -> None:
        """Put the rows that many changes share into the open batch."""
        batch, number = self.mailbox.backend.commit.batch, self.mailbox.id
        batch.bytes_staged += pack_heads(batch.tables[_SUBJECT], number, self.unwritten)
        self.unwritten.clear()
        key = stream_state_key(number)
        batch.put(
            _SUBJECT, key, seal(key, PAIR.pack(self.size_bytes, self.subjects) + self.last_msg_id)
        )
