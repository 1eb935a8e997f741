"""Delayed messages: stored immediately, visible when they are due.

A delayed message gets its msg_id only when it becomes visible, which is called *promotion*. Until
then, a random *delay id* names it. Where a msg_id is expected, as in `SendDone`, an idempotency id
or the link to a file, the negated delay id stands in for it. A message in an old row has no delay
id, and DELAYED_ID stands in.

Each mailbox with delayed messages has one timer, for the earliest. After a restart, the timer
starts when the mailbox is loaded. Loading also promotes the messages that are due, before a newer
message can get an id.

    table     key                          value
    DELAYED   mailbox, due time, sequence  the message; `expires_ms` holds its delay id, or 0
    DELAY_ID  mailbox, delay id            `DelayRow`
    DELAY_ID  mailbox, debounce id         `DelayRow` with `latest`, while that message is delayed
    EXPIRY    the due time                 none; makes the reclaimer load the mailbox
    EXPIRY    `DelayRow.ends_ms`              none; ends the DELAY_ID row of a canceled message

A promotion, a move and a cancellation all change the DELAYED row and the DELAY_ID row. Each sees
what the others have staged (staged_rows.py), so the first one wins.

A delay id has 63 bits. One that encoded the due time would save a row, but change on every move. A
delayed task exists at once, and its time to live starts when it is due.

A debounce id is a hash of the user and the key, outside the range of delay ids. A new message
cancels the old one in its own commit. The key has its own header, because programs rely on several
delayed messages with one `mq9-key` all becoming due.
"""

import hashlib
import itertools
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox, MessageRef
from broker_node.mailbox.staged_rows import Rows, is_staged, read_row, stage_rows
from broker_node.mailbox.writing.admission import NewMessage, from_delayed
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
from broker_node.storage.records import (
    pack_message,
    unpack_message,
    verified_payload,
    with_checksum,
)
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.headers import task_in
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import is_task_id

# messages of one mailbox that are promoted in one step
_PROMOTE_MAX: Final = internal_bound("mailbox.delay_queue.promote", 48)
_RETRY_MS: Final = 1000
# A negated delay id fits into the entry of an idempotency id, and differs from DELAYED_ID.
_DELAY_IDS: Final = range(2, 1 << 63)


class DelayRow(msgspec.Struct, array_like=True, frozen=True):
    """A DELAY_ID row. Stored as a msgpack array: append fields with defaults.

    If the message opens a task, the row stays as long as the task.
    """

    # This field and the next are in the DELAYED key. 0: the message is not delayed any more.
    due_ms: int = 0
    sequence: int = 0
    task: bytes = b""  # the task that the message opens
    ends_ms: int = 0  # of a canceled message: until then, a repeated cancellation succeeds
    debounce_id: int = 0  # of a delayed message with mq9-debounce
    latest: int = 0  # only in the row of a debounce id: the delay id of its message


_delays: Final = msgspec.msgpack.Decoder(DelayRow)


def delay_fields(msg_id: int) -> dict[str, object]:
    """Return the fields of the reply to a SEND, for a msg_id or a result of `DelayQueue.send`."""
    is_negated_delay_id = msg_id < DELAYED_ID
    if is_negated_delay_id:
        return {"msg_id": DELAYED_ID, "delay_id": f"{-msg_id:016x}"}
    return {"msg_id": msg_id}


class DelayQueue:
    """Stores and promotes the delayed messages of one partition."""

    def __init__(
        self,
        mailboxes: Mailboxes,
        writer: MessageWriter,
        on_task_due: Callable[[Mailbox, bytes, int, int], None],
        on_task_replaced: Callable[[Mailbox, bytes], None],
    ) -> None:
        """`on_task_due` gets the mailbox, task, tier and msg_id, in the block of a promotion.

        `on_task_replaced` must cancel a delayed task.
        """
        self.mailboxes = mailboxes
        self.writer = writer
        self._on_task_due = on_task_due
        self._on_task_replaced = on_task_replaced
        # Start above the numbers of earlier processes. `_row_key` handles a clock that went back.
        self.sequence = itertools.count(mailboxes.clock.wall_ms() << 20)

    # --- Storing ----------------------------------------------------------------------------------

    def send(self, mailbox: Mailbox, new: NewMessage, done: SendDone) -> int:
        """Store one delayed message. Raises the same errors as `MessageWriter.send`.

        Returns the negated delay id, and passes the same to `done` as the msg_id. Returns 0 for a
        duplicate.
        """
        options = new.options
        if options.idempotency_id and self.reply_if_duplicate(
            mailbox, options.idempotency_id, done
        ):
            return 0
        self.writer.check_capacity(mailbox, len(new.payload) + len(new.header))
        return self._store(mailbox, new, done)

    def accept(self, mailbox: Mailbox, new: NewMessage) -> int:
        """Like `send`, for the message of a transfer, which is stored even in a full mailbox."""
        options = new.options
        if options.idempotency_id and self.writer.reply_if_duplicate(
            mailbox, options.idempotency_id, ignore_result
        ):
            return 0
        return self._store(mailbox, new, ignore_result)

    def reply_if_duplicate(self, mailbox: Mailbox, idempotency_id: bytes, done: SendDone) -> bool:
        """Like `MessageWriter.reply_if_duplicate`, but `done` can get a negated delay id."""
        found = self.writer.ids.find(mailbox, idempotency_id, has_delay_id=True)
        if found is None:
            return False
        return self.writer.reply_if_duplicate(
            mailbox, idempotency_id, lambda failure, *_: done(failure, found[0], True)
        )

    def _store(self, mailbox: Mailbox, new: NewMessage, done: SendDone) -> int:
        now_ms, writer, options = self.mailboxes.clock.wall_ms(), self.writer, new.options
        due_ms = now_ms + options.delay_ms
        delay_id = _DELAY_IDS[secrets.randbelow(len(_DELAY_IDS))]
        msg_id = -delay_id
        message = StoredMessage(
            create_ms=now_ms,
            expires_ms=delay_id,  # The field is free, because a time to live starts at promotion.
            header=new.header,
            key=options.key,
            tags=options.tags,
            reply=new.reply,
            payload=new.payload,
        )
        debounce_id = _debounce_id(new) if options.debounce else 0
        with mailbox.backend.commit.atomic():
            if debounce_id:
                self._cancel_latest(mailbox, debounce_id)
            self._put(mailbox, message, due_ms, debounce_id)
            if options.idempotency_id:
                is_task = bool(_task_of(message))
                window_ms = writer.task_dedup_window_ms if is_task else writer.dedup_window_ms
                writer.ids.stage(mailbox, options.idempotency_id, msg_id, now_ms + window_ms)
            mailbox.after_commit(self._on_stored, mailbox, due_ms, msg_id, done)
        return msg_id

    def _cancel_latest(self, mailbox: Mailbox, debounce_id: int) -> None:
        """Cancel the message or task with this debounce id, if one is still delayed."""
        row = self.lookup(mailbox, debounce_id)
        if row is None:
            return
        delay = self.lookup(mailbox, row.latest)
        if delay is None or not delay.due_ms:
            return
        if delay.task:
            self._on_task_replaced(mailbox, delay.task)
        else:
            self.cancel(mailbox, row.latest, ignore_result)

    def _put(self, mailbox: Mailbox, message: StoredMessage, due_ms: int, debounce_id: int) -> None:
        """Stage the rows of a delayed message."""
        row_key, delay_id = self._row_key(mailbox, due_ms), message.expires_ms
        record = pack_message(row_key, message)
        rows: Rows = {(Table.DELAYED, row_key): record}
        if delay_id:
            _, _, sequence = unpack_delayed_key(row_key)
            delay = DelayRow(due_ms, sequence, _task_of(message), debounce_id=debounce_id)
            rows |= _id_row(mailbox, delay_id, delay)
            _put_expiry(mailbox, delay_id, due_ms)
        if debounce_id:
            rows |= _id_row(mailbox, debounce_id, DelayRow(latest=delay_id))
        _count(mailbox, messages=1, size=len(record))
        stage_rows(mailbox, rows)

    def _row_key(self, mailbox: Mailbox, due_ms: int) -> bytes:
        """Return an unused key. The sequence repeats old numbers if the clock was set back."""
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

    # --- Canceling and moving ---------------------------------------------------------------------

    @staticmethod
    def lookup(mailbox: Mailbox, delay_id: int) -> DelayRow | None:
        """Return the row of a delay id, even if it is not durable yet, or None."""
        key = delay_id_key(mailbox.id, delay_id)
        row = read_row(mailbox, Table.DELAY_ID, key)
        return None if row is None else _delays.decode(verified_payload(key, row))

    def find(self, mailbox: Mailbox, delay_id: int) -> DelayRow:
        """Like `lookup`, but raise MESSAGE_NOT_FOUND in place of returning None."""
        delay = self.lookup(mailbox, delay_id)
        if delay is None or delay_id not in _DELAY_IDS:
            raise error("MESSAGE_NOT_FOUND")
        return delay

    def read(self, mailbox: Mailbox, delay_id: int) -> StoredMessage:
        """Return a message that is not due yet. Raises MESSAGE_NOT_FOUND."""
        return unpack_message(*self._read(mailbox, self.find(mailbox, delay_id)))

    def cancel(self, mailbox: Mailbox, delay_id: int, done: Done) -> None:
        """Remove a message that is not due yet. A retry succeeds too. Raises MESSAGE_NOT_FOUND."""
        delay = self.find(mailbox, delay_id)
        if not delay.due_ms:  # The message is not delayed any more.
            mailbox.backend.commit.then(done)
            return
        # The DELAY_ID row stays for retries: with its task, or else for the deduplication window.
        ends_ms = 0 if delay.task else self.mailboxes.clock.wall_ms() + self.writer.dedup_window_ms
        row_key, record = self._read(mailbox, delay)
        with mailbox.backend.commit.atomic():
            self._remove(
                mailbox, row_key, record, delay_id, DelayRow(task=delay.task, ends_ms=ends_ms)
            )
            self.mailboxes.large_objects.release_messages(mailbox, (-delay_id,))
            if ends_ms:
                _put_expiry(mailbox, delay_id, ends_ms)
            mailbox.after_ack_commit(self._on_changed, mailbox, 0, done)

    def move(self, mailbox: Mailbox, delay_id: int, due_ms: int, done: Done) -> None:
        """Change the due time of a message. Raises MESSAGE_NOT_FOUND before any change."""
        delay = self.find(mailbox, delay_id)
        row_key, record = self._read(mailbox, delay)
        message = unpack_message(row_key, record)
        with mailbox.backend.commit.atomic():
            self._remove(mailbox, row_key, record, delay_id, None)
            self._put(mailbox, message, due_ms, delay.debounce_id)
            mailbox.after_ack_commit(self._on_changed, mailbox, due_ms, done)

    @staticmethod
    def _read(mailbox: Mailbox, delay: DelayRow) -> tuple[bytes, bytes]:
        """Return the key and the record of the DELAYED row. Raises MESSAGE_NOT_FOUND."""
        row_key = delayed_key(mailbox.id, delay.due_ms, delay.sequence)
        record = read_row(mailbox, Table.DELAYED, row_key) if delay.due_ms else None
        if record is None:
            raise error("MESSAGE_NOT_FOUND")
        return row_key, record

    def _remove(
        self,
        mailbox: Mailbox,
        row_key: bytes,
        record: bytes,
        delay_id: int,
        remainder: DelayRow | None,
    ) -> None:
        """Delete the rows of a delayed message. A `remainder` stays as its DELAY_ID row."""
        rows: Rows = {(Table.DELAYED, row_key): None}
        if delay_id:
            with suppress(StorageError):  # A corrupt row must not keep its message from leaving.
                delay = self.lookup(mailbox, delay_id)
                if delay is not None and delay.debounce_id:
                    rows |= _id_row(mailbox, delay.debounce_id, None)
            rows |= _id_row(mailbox, delay_id, remainder)
            _, due_ms, _ = unpack_delayed_key(row_key)
            _delete_expiry(mailbox, delay_id, due_ms)
        _count(mailbox, messages=-1, size=-len(record))
        stage_rows(mailbox, rows)

    def _on_changed(
        self, failure: Mq9Error | None, mailbox: Mailbox, due_ms: int, done: Done
    ) -> None:
        """Adjust the timer after a move to `due_ms`, or after a cancellation (`due_ms` is 0)."""
        if failure is not None and not mailbox.is_removed:
            # The old row still exists, and may have become due meanwhile.
            self._schedule(mailbox, self.mailboxes.clock.wall_ms() + _RETRY_MS)
        elif due_ms and not mailbox.is_removed:
            self._schedule(mailbox, due_ms)
        elif not mailbox.delayed and mailbox.delay.timer is not None:
            # A needless timer would keep the mailbox in memory.
            mailbox.delay.timer.cancel()
            mailbox.delay.timer = None
        done(failure)

    def on_expiry(self, mailbox: Mailbox, delay_id: int) -> None:
        """Handle an EXPIRY row: delete the DELAY_ID row of a canceled message if its time is over.

        A due time needs nothing here. The reclaimer has loaded the mailbox, and loading promotes.
        """
        delay = self.lookup(mailbox, delay_id)
        if delay is not None and 0 < delay.ends_ms <= self.mailboxes.clock.wall_ms():
            stage_rows(mailbox, _id_row(mailbox, delay_id, None))

    # --- Promoting --------------------------------------------------------------------------------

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
        """Promote the due messages, start the timer for the next one, and return their number."""
        promoted = 0
        start, stop = mailbox_range(mailbox.id)
        now_ms = self.mailboxes.clock.wall_ms()
        due_stop = start + pack_u64(now_ms + 1)
        store = mailbox.backend.store
        rows = store.scan(Table.DELAYED, start, due_stop, _PROMOTE_MAX)
        for row_key, record in rows:
            if row_key in mailbox.staged.promotions or is_staged(mailbox, Table.DELAYED, row_key):
                continue  # A promotion, a move or a cancellation has already taken this row.
            mailbox.staged.promotions.add(row_key)
            try:
                message = unpack_message(row_key, record)
            except StorageError as failure:
                self.mailboxes.report_corruption(mailbox, failure)
                continue
            task = _task_of(message)
            delay_id, remainder = message.expires_ms, DelayRow(task=task) if task else None
            with mailbox.backend.commit.atomic():
                self._remove(mailbox, row_key, record, delay_id, remainder)
                self._promote(mailbox, row_key, message, now_ms)
            promoted += 1
        if len(rows) == _PROMOTE_MAX:
            # More may be due, but a scan returns the same rows until the commit has deleted them.
            mailbox.backend.commit.then(self._promote_more, mailbox, promoted)
            return promoted
        next_rows = store.scan(Table.DELAYED, due_stop, stop, 1)
        if next_rows:
            next_key, _ = next_rows[0]
            _, next_due_ms, _ = unpack_delayed_key(next_key)
            self._schedule(mailbox, next_due_ms)
        return promoted

    def _promote_more(self, failure: Mq9Error | None, mailbox: Mailbox, promoted: int) -> None:
        if not mailbox.is_removed:
            wait_ms = 0 if promoted and failure is None else _RETRY_MS
            self._schedule(mailbox, self.mailboxes.clock.wall_ms() + wait_ms)

    def _promote(
        self, mailbox: Mailbox, row_key: bytes, message: StoredMessage, now_ms: int
    ) -> None:
        """Stage the visible message in place of the delayed one. The sender has its reply."""
        writer, new = self.writer, from_delayed(mailbox, message)
        options, task, delay_id = new.options, _task_of(message), message.expires_ms
        # A task's time to live starts at the due time, even if the promotion is late, because its
        # caller knows the deadline.
        begin_ms = unpack_delayed_key(row_key)[1] if task else now_ms
        msg_id = 0  # stays 0 if the mailbox has the same message under the same key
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
            # The row is still in the store, so try again.
            self._schedule(mailbox, self.mailboxes.clock.wall_ms() + _RETRY_MS)


def _debounce_id(new: NewMessage) -> int:
    """Return a hash of the user and the debounce key, which is greater than all delay ids."""
    user = "" if new.author is None else new.author.name
    digest = hashlib.blake2b(msgspec.msgpack.encode((user, new.options.debounce)), digest_size=8)
    return int.from_bytes(digest.digest()) | _DELAY_IDS.stop


def _task_of(message: StoredMessage) -> bytes:
    """Return the id of the task that a delayed message opens, or empty."""
    task = task_in(message.header)
    return task if is_task_id(task) else b""


def _id_row(mailbox: Mailbox, delay_id: int, delay: DelayRow | None) -> Rows:
    """Return the change that writes a DELAY_ID row, or deletes it if `delay` is None."""
    key = delay_id_key(mailbox.id, delay_id)
    return {
        (Table.DELAY_ID, key): None
        if delay is None
        else with_checksum(key, msgspec.msgpack.encode(delay))
    }


def _put_expiry(mailbox: Mailbox, delay_id: int, time_ms: int) -> None:
    mailbox.backend.put_expiry(time_ms, ExpiryKind.DELAYED, delay_id_key(mailbox.id, delay_id))


def _delete_expiry(mailbox: Mailbox, delay_id: int, time_ms: int) -> None:
    mailbox.backend.delete_expiry(time_ms, ExpiryKind.DELAYED, delay_id_key(mailbox.id, delay_id))


def _count(mailbox: Mailbox, *, messages: int, size: int) -> None:
    """Add delayed messages and their bytes to the state of the mailbox."""
    mailbox.delayed += messages
    mailbox.size_bytes += size
    if not mailbox.is_state_dirty:
        mailbox.backend.mark_dirty(mailbox)
