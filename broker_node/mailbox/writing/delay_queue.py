"""Delayed messages: stored immediately, visible when they are due.

A delayed message gets its msg_id when it becomes visible ("promotion"). Each mailbox with delayed messages
has one timer, for the earliest. After a restart, the timer starts when the mailbox is loaded. Loading also
promotes the messages that are due, before a newer message can get an id.

    DELAYED   mailbox, due time, sequence   the message; `expires_ms` contains its delay id, or 0 if it has none
    DELAY_ID  mailbox, delay id             Delay
    EXPIRY    the due time, which loads the mailbox; after a cancellation, the end of the DELAY_ID row

A promotion, a move and a cancellation all stage the DELAYED row and the DELAY_ID row, and each sees what the others have staged.
"""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox, MessageRef
from broker_node.mailbox.writing.admission import NewMessage, from_delayed
from broker_node.mailbox.writing.staged_rows import Rows, is_staged, read_row, stage_rows
from broker_node.mailbox.writing.writer import DELAYED_ID, MessageWriter, SendDone
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    ExpiryKind,
    delay_id_key,
    delayed_key,
    mailbox_range,
    pack_u64,
    unpack_delayed_key,
)
from broker_node.storage.records import pack_message, seal, unpack_message, unseal
from mq9.errors import Mq9Error, StorageError, error
from mq9.limits import TASK_DEDUP_WINDOW_S
from mq9.protocol.headers import task_in
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import is_task_id

_PROMOTE_MAX: Final = 256  # messages of one mailbox that are promoted in one step
_RETRY_MS: Final = 1000
# the negative value fits into the entry of an idempotency id, and is not DELAYED_ID
_IDS: Final = range(2, 1 << 63)


class Delay(msgspec.Struct, array_like=True, frozen=True):
    """A DELAY_ID row. That of a task stays as long as the task. Stored as a msgpack array: append fields with defaults."""

    # this field and the next are in the DELAYED key; 0: the message is not delayed any more
    due_ms: int = 0
    sequence: int = 0
    task: bytes = b""  # that the message opens
    ends_ms: int = 0  # of a canceled message: until then, a repeated cancellation succeeds


_delays: Final = msgspec.msgpack.Decoder(Delay)


def delay_fields(msg_id: int) -> dict[str, object]:
    """The fields of the reply to a SEND, for the result of `DelayQueue.send`."""
    return (
        {"msg_id": DELAYED_ID, "delay_id": f"{-msg_id:016x}"}
        if msg_id < DELAYED_ID
        else {"msg_id": msg_id}
    )


class DelayQueue:
    """Stores and promotes the delayed messages of one partition."""

    def __init__(
        self,
        mailboxes: Mailboxes,
        writer: MessageWriter,
        on_task_due: Callable[[Mailbox, bytes, int, int], None],
    ) -> None:
        """`on_task_due` gets the task, the tier and the msg_id, in the block that promotes the message of a task."""
        self.mailboxes = mailboxes
        self.writer = writer
        self._on_task_due = on_task_due
        # Starts after the numbers of earlier processes. `_row_key` handles a clock that was set back.
        self.sequence = itertools.count(mailboxes.clock.wall_ms() << 20)

    # --- Storing --------------------------------------------------------------------------------------------------

    def send(self, mailbox: Mailbox, new: NewMessage, done: SendDone) -> int:
        """Store one message. Raises the same errors as `MessageWriter.send`.

        `done` gets the negative delay id as msg_id, or DELAYED_ID if there is none. Returns the same; 0 for a duplicate.
        """
        options = new.options
        if options.idempotency_id and self.reply_if_duplicate(
            mailbox, options.idempotency_id, done
        ):
            return 0
        self.writer.check_room(mailbox, len(new.payload) + len(new.header))
        return self._store(mailbox, new, done)

    def accept(self, mailbox: Mailbox, new: NewMessage) -> int:
        """Store the message of a transfer, even if the mailbox has become full. The result is that of `send`."""
        options = new.options
        if options.idempotency_id and self.writer.reply_if_duplicate(
            mailbox, options.idempotency_id, ignore_result
        ):
            return 0
        return self._store(mailbox, new, ignore_result)

    def reply_if_duplicate(self, mailbox: Mailbox, idempotency_id: bytes, done: SendDone) -> bool:
        """`MessageWriter.reply_if_duplicate`, but `done` gets the negative delay id of a delayed message."""
        found = self.writer.ids.find(mailbox, idempotency_id, has_delay_id=True)
        if found is None:
            return False
        return self.writer.reply_if_duplicate(
            mailbox, idempotency_id, lambda failure, *_: done(failure, found[0], True)
        )

    def _store(self, mailbox: Mailbox, new: NewMessage, done: SendDone) -> int:
        now_ms, writer, options = self.mailboxes.clock.wall_ms(), self.writer, new.options
        due_ms = now_ms + options.delay_ms
        delay_id = _IDS[secrets.randbelow(len(_IDS))] if writer.ids.has_delay_ids else 0
        msg_id = -delay_id or DELAYED_ID
        message = StoredMessage(
            create_ms=now_ms,
            expires_ms=delay_id,
            header=new.header,
            key=options.key,
            tags=options.tags,
            reply=new.reply,
            payload=new.payload,
        )
        with mailbox.backend.commit.atomic():
            self._put(mailbox, message, due_ms)
            if options.idempotency_id:
                window_ms = max(
                    writer.dedup_window_ms, TASK_DEDUP_WINDOW_S * 1000 if _task_of(message) else 0
                )
                writer.ids.stage(mailbox, options.idempotency_id, msg_id, now_ms + window_ms)
            mailbox.after_commit(self._on_stored, mailbox, due_ms, msg_id, done)
        return msg_id

    def _put(self, mailbox: Mailbox, message: StoredMessage, due_ms: int) -> None:
        """Stage the rows of a message."""
        row_key, delay_id = self._row_key(mailbox, due_ms), message.expires_ms
        record = pack_message(row_key, message)
        rows: Rows = {(Table.DELAYED, row_key): record}
        if delay_id:
            rows |= _id_row(
                mailbox, delay_id, Delay(due_ms, unpack_delayed_key(row_key)[2], _task_of(message))
            )
            _set_expiry(mailbox, delay_id, due_ms, is_set=True)
        _count(mailbox, 1, record)
        stage_rows(mailbox, rows)

    def _row_key(self, mailbox: Mailbox, due_ms: int) -> bytes:
        """An unused key. If the clock was set back before the start, the sequence repeats old numbers."""
        while True:
            row_key = delayed_key(mailbox.id, due_ms, next(self.sequence))
            if mailbox.backend.store.get(Table.DELAYED, row_key) is None:
                return row_key

    def _on_stored(
        self, failure: Mq9Error | None, mailbox: Mailbox, due_ms: int, msg_id: int, done: SendDone
    ) -> None:
        if failure is None:
            self.writer.counters.sends += 1
            if not mailbox.is_removed:
                self._schedule(mailbox, due_ms)
        done(failure, msg_id, False)

    # --- Canceling and moving -------------------------------------------------------------------------------------

    @staticmethod
    def lookup(mailbox: Mailbox, delay_id: int) -> Delay | None:
        """What is known about a delay id, also if it is not durable."""
        key = delay_id_key(mailbox.id, delay_id)
        row = read_row(mailbox, Table.DELAY_ID, key)
        return None if row is None else _delays.decode(unseal(key, row))

    def find(self, mailbox: Mailbox, delay_id: int) -> Delay:
        """`lookup`, but it raises MESSAGE_NOT_FOUND."""
        delay = self.lookup(mailbox, delay_id)
        if delay is None:
            raise error("MESSAGE_NOT_FOUND")
        return delay

    def read(self, mailbox: Mailbox, delay_id: int) -> StoredMessage:
        """A message that is not due. Raises MESSAGE_NOT_FOUND."""
        return unpack_message(*self._read(mailbox, self.find(mailbox, delay_id)))

    def cancel(self, mailbox: Mailbox, delay_id: int, done: Done) -> None:
        """Remove a message that is not due. A second request succeeds too. Raises MESSAGE_NOT_FOUND."""
        delay = self.find(mailbox, delay_id)
        if not delay.due_ms:
            mailbox.backend.commit.then(done)
            return
        ends_ms = 0 if delay.task else self.mailboxes.clock.wall_ms() + self.writer.dedup_window_ms
        row_key, record = self._read(mailbox, delay)
        with mailbox.backend.commit.atomic():
            self._remove(
                mailbox, row_key, record, delay_id, Delay(task=delay.task, ends_ms=ends_ms)
            )
            self.mailboxes.large_objects.release_messages(mailbox, (-delay_id,))
            if ends_ms:
                _set_expiry(mailbox, delay_id, ends_ms, is_set=True)
            mailbox.after_ack_commit(self._on_changed, mailbox, 0, done)

    def move(self, mailbox: Mailbox, delay_id: int, due_ms: int, done: Done) -> None:
        """Change the due time of a message. Raises MESSAGE_NOT_FOUND before any change."""
        row_key, record = self._read(mailbox, self.find(mailbox, delay_id))
        message = unpack_message(row_key, record)
        with mailbox.backend.commit.atomic():
            self._remove(mailbox, row_key, record, delay_id, None)
            self._put(mailbox, message, due_ms)
            mailbox.after_ack_commit(self._on_changed, mailbox, due_ms, done)

    @staticmethod
    def _read(mailbox: Mailbox, delay: Delay) -> tuple[bytes, bytes]:
        """The DELAYED row."""
        row_key = delayed_key(mailbox.id, delay.due_ms, delay.sequence)
        record = read_row(mailbox, Table.DELAYED, row_key) if delay.due_ms else None
        if record is None:
            raise error("MESSAGE_NOT_FOUND")
        return row_key, record

    @staticmethod
    def _remove(
        mailbox: Mailbox, row_key: bytes, record: bytes, delay_id: int, rest: Delay | None
    ) -> None:
        """Delete the rows of a message. `rest` stays in its DELAY_ID row."""
        rows: Rows = {(Table.DELAYED, row_key): None}
        if delay_id:
            rows |= _id_row(mailbox, delay_id, rest)
            _set_expiry(mailbox, delay_id, unpack_delayed_key(row_key)[1], is_set=False)
        _count(mailbox, -1, record)
        stage_rows(mailbox, rows)

    def _on_changed(
        self, failure: Mq9Error | None, mailbox: Mailbox, due_ms: int, done: Done
    ) -> None:
        """After a failure, the old row exists, and may have become due meanwhile."""
        if not mailbox.is_removed and (failure is not None or due_ms):
            self._schedule(
                mailbox, due_ms if failure is None else self.mailboxes.clock.wall_ms() + _RETRY_MS
            )
        elif not mailbox.delayed and mailbox.delay.timer is not None:
            # a timer keeps the mailbox in memory
            mailbox.delay.timer.cancel()
            mailbox.delay.timer = None
        done(failure)

    def on_expiry(self, mailbox: Mailbox, delay_id: int) -> None:
        """The time in an EXPIRY row has come. If that is a due time, the mailbox is loaded now, and has promoted the message."""
        delay = self.lookup(mailbox, delay_id)
        if delay is not None and 0 < delay.ends_ms <= self.mailboxes.clock.wall_ms():
            stage_rows(mailbox, _id_row(mailbox, delay_id, None))

    # --- Promoting ------------------------------------------------------------------------------------------------

    def _schedule(self, mailbox: Mailbox, due_ms: int) -> None:
        """Start the timer of the mailbox for `due_ms`, unless it has an earlier one."""
        if mailbox.delay.timer is not None:
            if mailbox.delay.due_ms <= due_ms:
                return
            mailbox.delay.timer.cancel()
        clock = self.mailboxes.clock
        mailbox.delay.due_ms = due_ms
        wait_s = max(0, due_ms - clock.wall_ms()) / 1000
        mailbox.delay.timer = self.mailboxes.timers.at(
            clock.monotonic_s() + wait_s, self._on_due, mailbox
        )

    def on_time_jumped(self) -> None:
        """Start all timers again, because the time until a message is due has changed."""
        for mailbox in list(self.mailboxes.active.values()):
            if mailbox.delay.timer is not None:
                mailbox.delay.timer.cancel()
                mailbox.delay.timer = None
                self._schedule(mailbox, mailbox.delay.due_ms)

    def _on_due(self, mailbox: Mailbox) -> int:
        mailbox.delay.timer = None
        return 0 if mailbox.is_removed else self.promote_due(mailbox)

    def promote_due(self, mailbox: Mailbox) -> int:
        """Promote the messages that are due, and start the timer for the next one. Returns their number."""
        promoted = 0
        start, stop = mailbox_range(mailbox.id)
        now_ms = self.mailboxes.clock.wall_ms()
        due_stop = start + pack_u64(now_ms + 1)
        store = mailbox.backend.store
        rows = store.scan(Table.DELAYED, start, due_stop, _PROMOTE_MAX)
        for row_key, record in rows:
            if row_key in mailbox.staged.promotions or is_staged(mailbox, Table.DELAYED, row_key):
                continue
            mailbox.staged.promotions.add(row_key)
            try:
                message = unpack_message(row_key, record)
            except StorageError as failure:
                self.mailboxes.report_damage(mailbox, failure)
                continue
            task = _task_of(message)
            with mailbox.backend.commit.atomic():
                self._remove(
                    mailbox, row_key, record, message.expires_ms, Delay(task=task) if task else None
                )
                self._promote(mailbox, row_key, message, now_ms)
            promoted += 1
        if len(rows) == _PROMOTE_MAX:
            # More messages may be due. A scan returns the same rows again until the commit has deleted them.
            mailbox.backend.commit.then(self._promote_more, mailbox, promoted)
            return promoted
        next_rows = store.scan(Table.DELAYED, due_stop, stop, 1)
        if next_rows:
            self._schedule(mailbox, unpack_delayed_key(next_rows[0][0])[1])
        return promoted

    def _promote_more(self, failure: Mq9Error | None, mailbox: Mailbox, promoted: int) -> None:
        if not mailbox.is_removed:
            wait_ms = 0 if promoted and failure is None else _RETRY_MS
            self._schedule(mailbox, self.mailboxes.clock.wall_ms() + wait_ms)

    def _promote(
        self, mailbox: Mailbox, row_key: bytes, message: StoredMessage, now_ms: int
    ) -> None:
        """Stage the visible message in place of the delayed one. The sender already has its reply."""
        writer, new = self.writer, from_delayed(mailbox, message)
        options, task, delay_id = new.options, _task_of(message), message.expires_ms
        # the caller of a task knows its deadline
        begin_ms = unpack_delayed_key(row_key)[1] if task else now_ms
        msg_id = 0
        replaced = None
        current = writer.current_for_key(mailbox, options.key) if options.key else None
        if current is None or not writer.reply_if_unchanged(mailbox, current, new, ignore_result):
            replaced = writer.stage_replacement(mailbox, current)
            writer.stage(mailbox, new, now_ms, now_ms - begin_ms)
            msg_id = mailbox.last_id
        if options.reference and msg_id:
            self.mailboxes.large_objects.rename(mailbox, -delay_id, msg_id)
        elif options.reference:
            self.mailboxes.large_objects.release_messages(mailbox, (-delay_id,))
        mailbox.after_commit(self._on_promoted, mailbox, row_key, options.key, msg_id, replaced)
        if task:
            self._on_task_due(mailbox, task, options.tier, msg_id)

    def _on_promoted(
        self,
        failure: Mq9Error | None,
        mailbox: Mailbox,
        row_key: bytes,
        key: bytes,
        msg_id: int,
        replaced: MessageRef | None,
    ) -> None:
        mailbox.staged.promotions.discard(row_key)
        if msg_id:
            self.writer.on_committed(failure, mailbox, key, msg_id, replaced)
        if failure is None:
            self.mailboxes.counters.delayed_promoted += 1
        elif not mailbox.is_removed:
            # the row is still in the store: retry
            self._schedule(mailbox, self.mailboxes.clock.wall_ms() + _RETRY_MS)


def _task_of(message: StoredMessage) -> bytes:
    """The task that a delayed message opens, or empty."""
    task = task_in(message.header)
    return task if is_task_id(task) else b""


def _id_row(mailbox: Mailbox, delay_id: int, delay: Delay | None) -> Rows:
    key = delay_id_key(mailbox.id, delay_id)
    return {
        (Table.DELAY_ID, key): None if delay is None else seal(key, msgspec.msgpack.encode(delay))
    }


def _set_expiry(mailbox: Mailbox, delay_id: int, time_ms: int, *, is_set: bool) -> None:
    stage = mailbox.backend.put_expiry if is_set else mailbox.backend.delete_expiry
    stage(time_ms, ExpiryKind.DELAYED, delay_id_key(mailbox.id, delay_id))


def _count(mailbox: Mailbox, sign: int, record: bytes) -> None:
    mailbox.delayed += sign
    mailbox.size_bytes += sign * len(record)
    if not mailbox.is_state_dirty:
        mailbox.backend.mark_dirty(mailbox)
