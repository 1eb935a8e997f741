"""Stages the rows of a stream: its messages and their index (decision 0050).

A stream has two states. The *staged* state includes all changes, and conditions and limits refer to it. The *durable* state is
what readers see. The store is anywhere between them, because it has a change before the commit returns. So this module keeps
each change in memory until then, and each read corrects the rows with it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from broker_node.base.loops import PLAIN_RECORD_BYTES, pack_heads
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    ExpiryKind,
    expiry_key,
    message_key,
    stream_state_key,
    subject_head_key,
    subject_key,
    tier_range,
)
from broker_node.storage.records import message_size, pack_message, seal, unseal
from mq9.errors import Mq9Error
from mq9.limits import STREAM_STEP_ROWS
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

PAIR: Final = struct.Struct(">QQ")  # begins the rows of the state and of a subject
_MEMORY_BYTES: Final = 16  # what nats-server adds to the size of a message in memory,
_FILE_BYTES: Final = 30  # in a file,
_FILE_HEADER_BYTES: Final = 4  # and for its headers in a file


class Entry(NamedTuple):
    """A message of a stream. Its subject is `message.reply`."""

    seq: int
    message: StoredMessage


class Step(NamedTuple):
    """A message is added or removed. Then its subject has this last sequence and so many messages."""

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
        """How many more messages the stream has after it."""
        return self.last - self.seq + 1 if self.is_added else -1


@dataclass(slots=True)
class Changing:
    """A subject with changes whose commit has not returned."""

    durable: tuple[int, int]  # last sequence, messages
    last: int  # this and `total` are the staged state
    total: int
    steps: int = 0
    floor: int = 0  # in the staged state, the subject has no message up to this sequence
    added: dict[int, None] = field(default_factory=dict)  # not durable, and not removed; ascending
    removed: set[int] = field(default_factory=set)


class StreamWriter:
    """The staged state of a stream. A change consists of calls of `add` and `remove`, and ends with `commit`."""

    def __init__(self, mailbox: Mailbox, reader: MessageReader, on_durable: Callable[[list[Step]], None]) -> None:
        self.mailbox = mailbox
        self.store = mailbox.backend.store
        self._reader = reader
        self._on_durable = on_durable
        self.on_remove: Callable[[int], None] | None = None  # stages the removal of other rows of a message
        self.reset()

    def reset(self) -> None:
        """Forget all staged changes, and read the stored state."""
        mailbox = self.mailbox
        mailbox.last_id = max(mailbox.visible_id, mailbox.definition.id_floor)  # no client has seen the later sequences
        self.added: dict[int, StoredMessage] = {}
        self.removed: dict[int, StoredMessage] = {}
        self.changing: dict[bytes, Changing] = {}
        self.unwritten: dict[bytes, Changing] = {}  # the open batch lacks their rows
        self._steps: list[Step] = []
        self._floor = 0  # in the staged state, there is no message up to this sequence
        key = stream_state_key(mailbox.id)
        row = self.store.get(Table.SUBJECT, key)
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
        """`size_of` for plain messages whose records have this size together. `headers`: how many have them."""
        added = count * _MEMORY_BYTES if self.mailbox.backend.is_memory else count * _FILE_BYTES + headers * _FILE_HEADER_BYTES
        return size - count * PLAIN_RECORD_BYTES + added

    # --- The store ------------------------------------------------------------------------------------------------

    def stored_head(self, subject: bytes) -> tuple[int, int]:
        """The last sequence and the number of messages of a subject without staged changes."""
        key = subject_head_key(self.mailbox.id, subject)
        row = self.store.get(Table.SUBJECT, key)
        return (0, 0) if row is None else PAIR.unpack(unseal(key, row))

    def stored_message(self, seq: int) -> StoredMessage | None:
        """None if the store does not have the message, or if it is damaged."""
        key = message_key(self.mailbox.id, NORMAL, seq)
        row = self.store.get(Table.MESSAGE, key)
        return None if row is None else self.unpack(key, row)

    def unpack(self, key: bytes, row: bytes) -> StoredMessage | None:
        """The message in a row, also if its time to live is over. None if it is damaged."""
        return self._reader.live(self.mailbox, key, row, 0)

    def stored_seqs(self, subject: bytes, after: int, limit: int) -> list[int]:
        """The next sequences of a subject that were durable once, and that the store still has."""
        mailbox = self.mailbox
        start, stop = subject_key(mailbox.id, subject, after + 1), subject_key(mailbox.id, subject, mailbox.visible_id + 1)
        return [int.from_bytes(key[-8:]) for key in self.store.keys(Table.SUBJECT, start, stop, limit)] if start < stop else []

    # --- The staged state -----------------------------------------------------------------------------------------

    def head(self, subject: bytes) -> tuple[int, int]:
        """The last sequence of a subject, and the number of its messages."""
        changing = self.changing.get(subject)
        return self.stored_head(subject) if changing is None else (changing.last, changing.total)

    def find(self, seq: int) -> Entry | None:
        """The message with this sequence."""
        message = None if seq in self.removed else self.added.get(seq) or self.stored_message(seq)
        return None if message is None else Entry(seq, message)

    def after(self, seq: int) -> Entry | None:
        """The first message after this sequence."""
        mailbox = self.mailbox
        is_first = seq <= self._floor
        seq, found = max(seq, self._floor), None
        while found is None and seq < mailbox.last_id:
            seq += 1
            found = self.find(seq)
            if found is None and seq < mailbox.visible_id and seq not in self.removed:
                keys = self.store.keys(Table.MESSAGE, *tier_range(mailbox.id, NORMAL, seq, mailbox.visible_id), 1)
                seq = max(seq, int.from_bytes(keys[0][-8:]) - 1) if keys else mailbox.visible_id
            elif found is None and seq not in self.added and seq > mailbox.visible_id:  # a gap in a mirror
                seq = next((each - 1 for each in self.added if each > seq), mailbox.last_id)
        if is_first:
            self._floor = seq if found is None else seq - 1
        return found

    def oldest(self, subject: bytes, limit: int) -> Iterator[Entry]:
        """The first messages of a subject."""
        last, total = self.head(subject)
        seqs = [last] if total == 1 else list(islice(self._seqs(subject, limit), min(limit, total)))
        return filter(None, map(self.find, seqs[:limit]))

    def _seqs(self, subject: bytes, limit: int) -> Iterator[int]:
        changing = self.changing.get(subject)
        if changing is not None and changing.durable[1] == 1 and not changing.removed:  # usual in a bucket; it needs no read
            yield changing.durable[0]
            yield from changing.added
            return
        after = changing.floor if changing is not None else 0
        while seqs := self.stored_seqs(subject, after, limit):
            for seq in seqs:
                if seq not in self.removed:
                    yield seq
                elif changing is not None and changing.floor == after:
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
        while row := self.store.last(Table.SUBJECT, start, subject_key(mailbox.id, subject, seq)):
            seq = int.from_bytes(row[0][-8:])
            if seq not in self.removed:
                return seq
        return 0

    # --- Changes --------------------------------------------------------------------------------------------------

    def _change(self, subject: bytes) -> Changing:
        changing = self.changing.get(subject)
        if changing is None:
            head = self.stored_head(subject)
            changing = self.changing[subject] = Changing(head, *head)
        changing.steps += 1
        self.unwritten[subject] = changing
        return changing

    def add(self, message: StoredMessage, previous: int = 0) -> int:
        """Stage a message, and return its sequence. `previous`: see `Step`."""
        mailbox, subject = self.mailbox, message.reply
        changing = self._change(subject)
        mailbox.last_id = changing.last = seq = mailbox.last_id + 1
        mailbox.last_ms = message.create_ms
        batch = mailbox.backend.commit.batch
        row_key, index_key = message_key(mailbox.id, NORMAL, seq), subject_key(mailbox.id, subject, seq)
        record = pack_message(row_key, message)
        batch.put(Table.MESSAGE, row_key, record)
        batch.put(Table.SUBJECT, index_key, seal(index_key, b""))
        if message.expires_ms:
            key = expiry_key(mailbox.backend.expiry_slot, message.expires_ms, ExpiryKind.MESSAGE, row_key)
            batch.put(Table.EXPIRY, key, seal(key, b""))
        self.subjects += not changing.total
        changing.total += 1
        changing.added[seq] = None
        self.added[seq] = message
        mailbox.counts[NORMAL] += 1
        mailbox.size_bytes += len(record)
        self.size_bytes += (counted := self.size_of(message))
        self._steps.append(Step(seq, message, True, seq, changing.total, counted, previous))
        return seq

    def remove(self, entry: Entry) -> None:
        """Stage the removal of a message of the staged state."""
        seq, message = entry
        mailbox, subject = self.mailbox, message.reply
        changing = self._change(subject)
        changing.added.pop(seq, None)
        changing.total -= 1
        if changing.last == seq:
            changing.last = self._previous(subject, changing, seq) if changing.total else 0
        changing.removed.add(seq)
        self.removed[seq] = message
        batch = mailbox.backend.commit.batch
        row_key = message_key(mailbox.id, NORMAL, seq)
        batch.delete(Table.MESSAGE, row_key)
        batch.delete(Table.SUBJECT, subject_key(mailbox.id, subject, seq))
        if message.expires_ms:
            batch.delete(Table.EXPIRY, expiry_key(mailbox.backend.expiry_slot, message.expires_ms, ExpiryKind.MESSAGE, row_key))
        if self.on_remove is not None:
            self.on_remove(seq)
        size = message_size(message)
        batch.bytes_staged += size  # the message stays in memory until the commit returns
        self.subjects -= not changing.total
        mailbox.counts[NORMAL] -= 1
        mailbox.size_bytes -= size
        self.size_bytes -= (counted := self.size_of(message))
        self._steps.append(Step(seq, message, False, changing.last, changing.total, counted))

    def commit(self, done: Callable[..., None], *args: object) -> None:
        """End the change. Calls `done(error or None, *args)` when readers see it, or when it has failed."""
        mailbox = self.mailbox
        steps, self._steps = self._steps, []
        if steps and not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        mailbox.staged_ops += 1
        mailbox.backend.commit.then(self._on_committed, steps, done, args)

    def _on_committed(
        self, failure: Mq9Error | None, steps: list[Step], done: Callable[..., None], args: tuple[object, ...]
    ) -> None:
        self.mailbox.staged_ops -= 1
        if failure is None and steps:
            self._on_durable(steps)
        done(failure, *args)

    def settle(self, step: Step) -> None:
        """Make one step a part of the durable state."""
        seq, subject = step.seq, step.message.reply
        changing = self.changing[subject]
        changing.durable = step.last, step.total
        changing.steps -= 1
        if not changing.steps:
            del self.changing[subject]
        if step.is_added:
            self.mailbox.visible_id = step.last
            for each in range(seq, step.last + 1):
                del self.added[each]
                changing.added.pop(each, None)
        else:
            del self.removed[seq]
            changing.removed.discard(seq)

    def write_state(self) -> None:
        """Put the rows that many changes share into the open batch."""
        batch, number = self.mailbox.backend.commit.batch, self.mailbox.id
        batch.bytes_staged += pack_heads(batch.tables[Table.SUBJECT], number, self.unwritten)
        self.unwritten.clear()
        key = stream_state_key(number)
        batch.put(Table.SUBJECT, key, seal(key, PAIR.pack(self.size_bytes, self.subjects) + self.last_msg_id))
