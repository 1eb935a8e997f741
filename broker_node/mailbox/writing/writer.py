"""SEND: turns an admitted message (admission.py) into rows, and replies when they are durable.

All checks that can reject a message come before the first change. After that only the commit can fail.
Readers see a message after its commit has returned.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.base.loops import (
    PLAIN_RECORD_BYTES,
    count_plain,
    pack_messages,
    pack_plain_message,
)
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import KeyedMessage, Mailbox, MessageRef
from broker_node.mailbox.reading.fair_index import digest_in, stage_key, stage_key_removal
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.writing.admission import NewMessage
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.replaced import mark_replaced
from broker_node.mailbox.writing.retention import Retention
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    ExpiryKind,
    compaction_key,
    compaction_value,
    message_key,
    unpack_compaction_value,
)
from broker_node.storage.records import LONG_HEADER, pack_message, seal, unpack_message, unseal
from mq9.errors import Mq9Error, error
from mq9.features import FAIR_KEYS
from mq9.limits import COMMIT_OPS_MAX, TASK_DEDUP_WINDOW_S
from mq9.nats.frames import Publish
from mq9.protocol.headers import (
    TASK_START,
    is_for_archive,
    lines,
    plain_idempotency_id,
    without_idempotency_id,
)
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import NEW_TASK, Trait, has_only_trait
from mq9.protocol.priority import NORMAL

# The result of a SEND: (error or None, msg_id, duplicate). The msg_id of a delayed message is DELAYED_ID.
SendDone = Callable[[Mq9Error | None, int, bool], None]
# The result of a burst of SENDs: (error or None, first msg_id, messages).
BurstDone = Callable[[Mq9Error | None, int, list[Publish]], None]
DELAYED_ID: Final = -1
ROWS_MAX: Final = COMMIT_OPS_MAX // 4  # messages in one commit
_MESSAGE: Final = Table.MESSAGE  # reading a member of an enum is slow
_NOTHING: Final = KeyedMessage(MessageRef(NORMAL, 0, 0), b"", b"", staged=False)
_OTHER_MAILBOXES: Final = "See `mq9 mailbox ls` for the others: dead letters and the messages of sessions are never evicted"
# one search in place of two
_names_storage_or_key: Final = lines("mq9-storage", "mq9-fair-key").search
is_plain: Final = has_only_trait(Trait.PLAIN)


def stage_plain(
    mailbox: Mailbox, create_ms: int, header: bytes, reply: bytes, payload: bytes
) -> int:
    """Put a message without options into the open batch, and return its id. Its completion must decrement `staged_ops`."""
    mailbox.last_ms = create_ms
    mailbox.last_id = msg_id = mailbox.last_id + 1
    row_key = message_key(mailbox.id, NORMAL, msg_id)
    batch = mailbox.backend.commit.batch
    if len(header) < LONG_HEADER:
        record = pack_plain_message(row_key, create_ms, header, reply, payload)
    else:
        record = pack_message(
            row_key, StoredMessage(create_ms, 0, header, b"", b"", reply, payload)
        )
    batch.tables[_MESSAGE][row_key] = record
    batch.bytes_staged += len(record)
    mailbox.size_bytes += len(record)
    mailbox.counts[NORMAL] += 1
    mailbox.staged_ops += 1
    if not mailbox.is_state_dirty:
        mailbox.backend.mark_dirty(mailbox)
    return msg_id


class MessageWriter:
    """Stores messages in the mailboxes of one partition."""

    def __init__(
        self, mailboxes: Mailboxes, fetcher: Fetcher, deleter: MessageDeleter, retention: Retention
    ) -> None:
        self.mailboxes = mailboxes
        self.retention = retention
        self.room = mailboxes.room
        self.ids = mailboxes.ids
        self.fetcher = fetcher
        self.deleter = deleter
        self.counters = mailboxes.counters
        self.dedup_window_ms = mailboxes.settings.dedup_window_s * 1000
        self.task_dedup_window_ms = max(self.dedup_window_ms, TASK_DEDUP_WINDOW_S * 1000)

    def send(self, mailbox: Mailbox, message: NewMessage, done: SendDone) -> None:
        """Store one message. Calls `done` when it is durable, is a duplicate, or could not be stored.

        `DelayQueue` handles `options.delay_ms`. Raises STORAGE_FULL, MAILBOX_FULL or UNAVAILABLE before any change.
        """
        options = message.options
        if options.idempotency_id and self.reply_if_duplicate(
            mailbox, options.idempotency_id, done
        ):
            return
        current = self.current_for_key(mailbox, options.key) if options.key else None
        self.check_room(
            mailbox, len(message.payload) + len(message.header), current, len(message.payload)
        )
        self._store(mailbox, message, current, done)

    def accept(self, mailbox: Mailbox, message: NewMessage, done: SendDone = ignore_result) -> None:
        """Store the message of a transfer or of an open task, even if the mailbox has become full."""
        options = message.options
        if options.idempotency_id and self.reply_if_duplicate(
            mailbox, options.idempotency_id, done
        ):
            return
        self._store(
            mailbox,
            message,
            self.current_for_key(mailbox, options.key) if options.key else None,
            done,
        )

    def _store(
        self, mailbox: Mailbox, message: NewMessage, current: KeyedMessage | None, done: SendDone
    ) -> None:
        """`current` is the message that has the key now."""
        options, replaced, now_ms = message.options, None, self.mailboxes.clock.wall_ms()
        if current is not None:
            if self.reply_if_unchanged(mailbox, current, message, done):
                return
            replaced = self.stage_replacement(mailbox, current)
        stored = self.stage(mailbox, message, now_ms)
        msg_id = mailbox.last_id
        if options.idempotency_id:
            window_ms = (
                self.task_dedup_window_ms if options.task == NEW_TASK else self.dedup_window_ms
            )
            self.ids.stage(mailbox, options.idempotency_id, msg_id, now_ms + window_ms)
        mailbox.staged_ops += 1  # as in `after_commit`, with one call less
        if mailbox.waiters.windows and is_plain(options):
            mailbox.backend.commit.then(self._on_stored_for_windows, mailbox, msg_id, stored, done)
        else:
            mailbox.backend.commit.then(
                self._on_stored, mailbox, options.key, msg_id, replaced, done
            )

    def send_burst(
        self, mailbox: Mailbox, burst: list[Publish], id_owner: bytes, done: BurstDone
    ) -> int:
        """Store the first messages of `burst` together, which takes a fraction of the time. Returns how many. `id_owner`: to whom
        their idempotency ids belong.

        `send` must process the next one, because it has options, is a duplicate or has no room. If the result is not 0, calls
        `done` with an error or None, the first msg_id, and the messages.
        """
        backend, commit = mailbox.backend, mailbox.backend.commit
        # Only a store in memory needs the size, and the sum takes time.
        size = (
            sum([len(message.payload) for message in burst]) if backend.in_memory is not None else 0
        )
        if not self.room.is_open(mailbox, size):
            return 0
        now_ms = self.mailboxes.clock.wall_ms()
        first_id = mailbox.last_id + 1
        with commit.atomic():
            count = self._stage_ids(mailbox, burst, id_owner, now_ms + self.dedup_window_ms)
            if not count:
                return 0
            burst = burst[:count]
            mailbox.last_ms = create_ms = max(mailbox.last_ms, now_ms)
            rows = commit.batch.tables[Table.MESSAGE]
            size = pack_messages(rows, mailbox.id, NORMAL, first_id, create_ms, burst)
            mailbox.last_id += count
            mailbox.counts[NORMAL] += count
            mailbox.size_bytes += size
            commit.batch.bytes_staged += size
            if not mailbox.is_state_dirty:
                backend.mark_dirty(mailbox)
            mailbox.after_commit(self._on_burst_stored, mailbox, first_id, burst, done)
            if len(rows) > ROWS_MAX:
                commit.seal()
        return count

    def _stage_ids(
        self, mailbox: Mailbox, burst: list[Publish], id_owner: bytes, until_ms: int
    ) -> int:
        """How many messages at the start of `burst` are new, have room, and have no options except an idempotency id.
        Stages these ids."""
        room_messages, room_bytes = self.room.left(mailbox)
        if room_messages < len(burst) or mailbox.size_bytes > mailbox.backend.crowded_bytes:
            self.retention.prepare(mailbox, len(burst))
            room_messages, room_bytes = self.room.left(mailbox)
        burst = burst[: max(room_messages, 0)]
        next_id = mailbox.last_id + 1
        position = 0
        while position < len(burst):
            count, size, start, ends = count_plain(burst, position, room_bytes)
            if not count:  # there may be other headers, for example of a trace
                message = burst[position]
                size = len(message.header) + len(message.payload)
                idempotency_id = (
                    plain_idempotency_id(message.header) if size <= room_bytes else None
                )
                if idempotency_id is None:
                    break
                count, start, ends = 1, idempotency_id[:-1], idempotency_id[-1:]
                size += PLAIN_RECORD_BYTES + len(message.reply)
            staged = (
                self.ids.stage_new(mailbox, id_owner + start, ends, next_id + position, until_ms)
                if ends
                else count
            )
            position += staged
            room_bytes -= size
            if staged < count:
                break
        return position

    def _on_burst_stored(
        self,
        failure: Mq9Error | None,
        mailbox: Mailbox,
        first_id: int,
        burst: list[Publish],
        done: BurstDone,
    ) -> None:
        self.on_committed(failure, mailbox, b"", first_id + len(burst) - 1, None)
        if failure is None:
            self.counters.sends += len(burst)
        done(failure, first_id, burst)

    def stage(
        self, mailbox: Mailbox, new: NewMessage, now_ms: int, age_ms: int = 0
    ) -> StoredMessage:
        """Put the rows of one message into the open batch. Its id is then `mailbox.last_id`.

        `age_ms` of its time to live are over. The caller passes `on_committed` to `mailbox.after_commit`.
        """
        options, header = new.options, new.header
        tier, expires_ms = options.tier, options.ttl_ms and now_ms - age_ms + options.ttl_ms
        if expires_ms and mailbox.rules is not None and not header.startswith(TASK_START):
            expires_ms = 0
        fields = (
            max(mailbox.last_ms, now_ms),
            expires_ms,
            header,
            options.key,
            options.tags,
            new.reply,
            new.payload,
        )
        message = tuple.__new__(StoredMessage, fields)  # in half of the time of its constructor
        has_lines = header and _names_storage_or_key(header)
        if has_lines and is_for_archive(header):
            self._keep(mailbox)
        mailbox.last_id = msg_id = mailbox.last_id + 1
        mailbox.last_ms = message.create_ms
        row_key = message_key(mailbox.id, tier, msg_id)
        record = pack_message(row_key, message)
        size = len(record)
        batch = mailbox.backend.commit.batch
        batch.tables[_MESSAGE][row_key] = record
        batch.bytes_staged += size
        if (
            has_lines
            and (digest := digest_in(header))
            and self.mailboxes.owner.feature_level >= FAIR_KEYS
        ):
            stage_key(mailbox, tier, msg_id, digest)
        if message.expires_ms:
            mailbox.backend.put_expiry(message.expires_ms, ExpiryKind.MESSAGE, row_key)
        if message.key:
            row = compaction_key(mailbox.id, message.key)
            batch.put(Table.KEY, row, seal(row, compaction_value(tier, msg_id)))
            mailbox.staged.keys[message.key] = KeyedMessage(
                MessageRef(tier, msg_id, size, message.expires_ms),
                message.header,
                message.payload,
                staged=True,
            )
        mailbox.counts[tier] += 1
        mailbox.size_bytes += size
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        return message

    def _keep(self, mailbox: Mailbox) -> None:
        """From now on, the mailbox keeps such messages. Those in memory cannot be kept, for example dead letters."""
        definition = mailbox.definition
        if not (definition.archive or definition.has_archived or definition.memory):
            mailbox.define(msgspec.structs.replace(definition, has_archived=True))
            self.mailboxes.stage_definition(mailbox)

    def on_committed(
        self,
        failure: Mq9Error | None,
        mailbox: Mailbox,
        key: bytes,
        msg_id: int,
        replaced: MessageRef | None,
    ) -> None:
        """The commit of a staged message has returned: make the message visible, unless the commit failed."""
        if failure is not None:
            return
        mailbox.visible_id = msg_id
        if key:
            staged = mailbox.staged.keys.get(key)
            if staged is not None and staged.row.msg_id == msg_id:
                del mailbox.staged.keys[key]
            if replaced is not None:
                # they have begun during the commit
                if self._continue_attempts(mailbox, replaced.msg_id, b""):
                    mailbox.after_ack_commit(ignore_result)
                self.deleter.on_deleted(mailbox, replaced)
        if mailbox.waiters.long_polls or mailbox.waiters.has_subscribers:
            self.fetcher.wake(mailbox)

    def _on_stored(
        self,
        failure: Mq9Error | None,
        mailbox: Mailbox,
        key: bytes,
        msg_id: int,
        replaced: MessageRef | None,
        done: SendDone,
    ) -> None:
        mailbox.staged_ops -= 1
        self.on_committed(failure, mailbox, key, msg_id, replaced)
        if failure is None:
            self.counters.sends += 1
        done(failure, msg_id, False)

    def _on_stored_for_windows(
        self,
        failure: Mq9Error | None,
        mailbox: Mailbox,
        msg_id: int,
        message: StoredMessage,
        done: SendDone,
    ) -> None:
        """`_on_stored` for a message that waiting windows can get without a search."""
        mailbox.staged_ops -= 1
        if failure is None:
            mailbox.visible_id = msg_id
            self.fetcher.on_stored(mailbox, msg_id, message)
            self.counters.sends += 1
        done(failure, msg_id, False)

    def check_room(
        self,
        mailbox: Mailbox,
        size: int,
        replaced: KeyedMessage | None = None,
        payload_bytes: int = 0,
    ) -> None:
        """Raise STORAGE_FULL, LIMIT_EXCEEDED or MAILBOX_FULL if `size` bytes have no room, even in place of `replaced`, and of
        messages that are not needed any more."""
        if self.room.fits(mailbox, size):
            return
        mailbox.check_not_stream()
        if mailbox.rules is not None and replaced is None:
            mailbox.rules.check_room(payload_bytes)
        if not (self.room.has_storage(mailbox, size) or self.retention.replace(mailbox, size)):
            raise self._no_storage(mailbox)
        messages, size_bytes = (1, size) if replaced is None else (0, size - replaced.row.size)
        messages_left, bytes_left = self.room.left(mailbox)
        if (messages and messages_left <= 0) or size_bytes > bytes_left:
            self.retention.make_room(mailbox, messages, size_bytes)

    def check_bytes(self, mailbox: Mailbox, size: int) -> None:
        """`check_room` for bytes that are no new message."""
        self.check_room(mailbox, size, _NOTHING)

    def check_overdraft(self, mailbox: Mailbox, size: int, share: float = 1) -> None:
        """`check_bytes` for the work of an accepted task, which may use this `share` of the overdraft."""
        if self.room.fits_overdraft(mailbox, size, share) or self.retention.replace(mailbox, size):
            self.count_overdraft(mailbox, size)
            return
        failure = (
            self.retention.full(mailbox, size)
            if self.room.has_storage(mailbox, size)
            else self._no_storage(mailbox)
        )
        failure.text += ". The overdraft for accepted tasks is used up too"
        raise failure

    def check_floor(self, mailbox: Mailbox, size: int, fraction: float) -> None:
        """Raise STORAGE_FULL unless each disk keeps this part of its reserve with so many bytes.

        This is the only limit for the allowance of a task, and for its outcome.
        """
        backend = mailbox.backend
        if backend.is_memory or self.room.is_above_floor(backend, size, fraction):
            return
        if not self.retention.replace(mailbox, size):
            failure = backend.refuse()
            failure.text += ". The overdraft for accepted tasks is used up too"
            raise failure

    def count_overdraft(self, mailbox: Mailbox, size: int) -> None:
        """An accepted task stores so many bytes."""
        if size > self.room.left(mailbox)[1] or not self.room.has_storage(mailbox, size):
            self.counters.overdraft_bytes += size

    def _no_storage(self, mailbox: Mailbox) -> Mq9Error:
        """The error for a full disk or account."""
        account = mailbox.definition.account
        code = (
            self.mailboxes.full_accounts.get(account, "STORAGE_FULL")
            if mailbox.backend.is_writable
            else "STORAGE_FULL"
        )
        mailbox.backend.has_refused |= code == "STORAGE_FULL"
        failure = error(
            code,
            reason=f"bytes in all mailboxes of {account}; retry when messages are deleted or have expired",
        )
        quota = self.room.of_quota(mailbox)
        if (
            code != "STORAGE_FULL"
            and quota is not None
            and mailbox.size_bytes < quota.used_bytes // 2
        ):
            failure.text += f". This mailbox has {mailbox.size_bytes} of {quota.used_bytes} bytes. {_OTHER_MAILBOXES}"
        elif code == "STORAGE_FULL" and not _fills_its_disk(mailbox):
            return failure  # Its tasks are not the cause, so advice about them would mislead.
        elif tasks := self.retention.explain_tasks(mailbox):
            failure.text += f". This mailbox has {mailbox.size_bytes} bytes. {tasks}"
        return failure

    # --- Idempotent sends -----------------------------------------------------------------------------------------

    def reply_if_duplicate(self, mailbox: Mailbox, idempotency_id: bytes, done: SendDone) -> bool:
        """If a message with this id exists, reply with its msg_id and return True."""
        found = self.ids.find(mailbox, idempotency_id)
        if found is None:
            return False
        msg_id, is_staged = found
        self.counters.duplicates += 1
        if is_staged:  # the first message may not be durable yet, so the reply waits for its commit
            mailbox.backend.commit.then(done, msg_id, True)
        else:
            done(None, msg_id, True)
        return True

    # --- Compaction keys ------------------------------------------------------------------------------------------

    def current_for_key(self, mailbox: Mailbox, key: bytes) -> KeyedMessage | None:
        """The newest message with the key, staged or stored, or None."""
        staged = mailbox.staged.keys.get(key)
        return staged if staged is not None else self.stored_for_key(mailbox, key)

    def reply_if_unchanged(
        self, mailbox: Mailbox, current: KeyedMessage, message: NewMessage, done: SendDone
    ) -> bool:
        """If the current message of the key has the same content, reply with its id and return True."""
        row, header, payload, staged = current
        if (
            row.tier != message.options.tier
            or payload != message.payload
            or without_idempotency_id(header) != without_idempotency_id(message.header)
        ):
            return False
        self.counters.duplicates += 1
        if staged:
            mailbox.backend.commit.then(done, row.msg_id, True)
        else:
            done(None, row.msg_id, True)
        return True

    def stage_replacement(
        self, mailbox: Mailbox, current: KeyedMessage | None
    ) -> MessageRef | None:
        """Remove the current message of a key with the open batch, where the caller stages the new one. Running attempts
        continue: see replaced.py."""
        if current is None:
            return None
        self.counters.replaced_by_key += 1
        digest = digest_in(current.header)
        with mailbox.backend.commit.atomic():
            self._continue_attempts(mailbox, current.row.msg_id, digest)
            self.deleter.stage(mailbox, current.row)
        if current.staged:  # the deleter finds only stored rows
            stage_key_removal(mailbox, current.row.tier, current.row.msg_id, digest)
        return current.row

    def _continue_attempts(self, mailbox: Mailbox, msg_id: int, digest: bytes) -> bool:
        """Store the running attempts of a replaced message. Returns whether there are new ones."""
        running = mark_replaced(mailbox, self.fetcher.groups, msg_id, digest)
        for group, delivery in running:
            self.fetcher.leases.store_leased(mailbox, group, delivery)
        return bool(running)

    def stored_for_key(self, mailbox: Mailbox, key: bytes) -> KeyedMessage | None:
        """The stored message with the key, or None if there is none or it has expired."""
        store = mailbox.backend.store
        row_key = compaction_key(mailbox.id, key)
        row = store.get(Table.KEY, row_key)
        if row is None:
            return None
        tier, msg_id = unpack_compaction_value(unseal(row_key, row))
        message_row_key = message_key(mailbox.id, tier, msg_id)
        record = store.get(Table.MESSAGE, message_row_key)
        if record is None:
            return None
        message = unpack_message(message_row_key, record)
        if message.expires_ms and message.expires_ms <= self.mailboxes.clock.wall_ms():
            return None
        ref = MessageRef(tier, msg_id, len(record), message.expires_ms)
        return KeyedMessage(ref, message.header, message.payload, staged=False)


def _fills_its_disk(mailbox: Mailbox) -> bool:
    """Whether a mailbox has at least a quarter of what all programs store on its disk."""
    stat = mailbox.backend.store.stat()
    return 4 * mailbox.size_bytes >= stat.disk_total_bytes - stat.disk_free_bytes
