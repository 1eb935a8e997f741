"""The writer turns an admitted message (admission.py) into rows, and replies once they are durable.

A SEND has three stages:

1. Look for a repeated idempotency id, and then check the limits (capacity.py). In this order, a
   retry succeeds even if the mailbox is full. Both precede the first change, so afterwards only the
   commit can fail.
2. Stage the message: assign the next id (`Mailbox.last_id`), and put its rows into the open batch.
3. When the commit returns, advance `Mailbox.visible_id`, wake waiting readers, and reply.

Readers see only ids up to `visible_id`, so they never get a message that a crash could undo.
Between stages 2 and 3, the message counts in `Mailbox.staged_ops`, which keeps the mailbox in
memory.

A duplicate stores nothing, and gets the id of the original. If the original is only staged, the
reply waits for its commit, because a success promises that the message is durable.

A mailbox keeps only the newest message of each compaction key (mq9-key). The new message and the
removal of the old one are in the same commit. A message with the same content as the old one counts
as a duplicate, but only after the check of the capacity.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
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
from broker_node.mailbox.reading.replaced import mark_replaced
from broker_node.mailbox.writing.admission import NewMessage
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.retention import Retention
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    ExpiryKind,
    compaction_key,
    compaction_value,
    message_key,
    unpack_compaction_value,
)
from broker_node.storage.records import (
    LONG_HEADER,
    pack_message,
    unpack_message,
    verified_payload,
    with_checksum,
)
from mq9.common.config.limits import COMMIT_OPS_MAX, TASK_DEDUP_WINDOW_S
from mq9.errors import Mq9Error, error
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

# The result of a SEND: (error or None, msg_id, is_duplicate).
SendDone = Callable[[Mq9Error | None, int, bool], None]
# The result of a burst of SENDs: (error or None, first msg_id, messages).
BurstDone = Callable[[Mq9Error | None, int, list[Publish]], None]
# What `on_committed` needs about a message with a key: (key, msg_id, the message that it replaces).
_KeyChange = tuple[bytes, int, MessageRef | None]
DELAYED_ID: Final = -1  # stands for the msg_id of a delayed message, which gets one when it is due
ROWS_MAX: Final = COMMIT_OPS_MAX // 4  # a burst closes the open batch above this many messages
_MESSAGE: Final = Table.MESSAGE  # reading a member of an enum is slow
# Passed as the replaced message of size 0, this makes `check_capacity` count bytes but no new
# message.
_EMPTY_MESSAGE: Final = KeyedMessage(
    MessageRef(NORMAL, 0, 0), StoredMessage(0, 0, b"", b"", b"", b"", b""), staged=False
)
_OTHER_MAILBOXES: Final = (
    "See `mq9 mailbox ls` for the others: "
    "dead letters and the messages of sessions are never evicted, "
    "and unread results and failed tasks stay for the task_keep_s of their agent"
)
# Most messages have neither header, and one search rules out both.
_names_storage_or_key: Final = lines("mq9-storage", "mq9-fair-key").search
is_plain: Final = has_only_trait(Trait.PLAIN)


def stage_plain(
    mailbox: Mailbox, create_ms: int, header: bytes, reply: bytes, payload: bytes
) -> int:
    """Put a message without options into the open batch, and return its id.

    This counts as a staged change, so the caller must call `Mailbox.end_change` when the commit
    returns, also after a failure.
    """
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
        self.capacity = mailboxes.capacity
        self.ids = mailboxes.ids
        self.fetcher = fetcher
        self.deleter = deleter
        self.counters = mailboxes.counters
        self.dedup_window_ms = mailboxes.settings.dedup_window_s * 1000
        self.task_dedup_window_ms = max(self.dedup_window_ms, TASK_DEDUP_WINDOW_S * 1000)

    def send(self, mailbox: Mailbox, message: NewMessage, done: SendDone) -> None:
        """Store one message, and call `done` when it is durable, is a duplicate, or has failed.

        Raises STORAGE_FULL, MAILBOX_FULL or UNAVAILABLE before any change. This ignores
        `options.delay_ms`: the caller must pass a delayed message to `DelayQueue` instead.
        """
        options = message.options
        if options.idempotency_id and self.reply_if_duplicate(
            mailbox, options.idempotency_id, done
        ):
            return
        current = self.current_for_key(mailbox, options.key) if options.key else None
        self.check_capacity(
            mailbox, len(message.payload) + len(message.header), current, len(message.payload)
        )
        if current is None:
            self._store(mailbox, message, None, done)
        else:
            self._replace(mailbox, message, current, done)

    def accept(self, mailbox: Mailbox, message: NewMessage, done: SendDone = ignore_result) -> None:
        """Store the message of a transfer or of an open task, even if the mailbox is full."""
        options = message.options
        if options.idempotency_id and self.reply_if_duplicate(
            mailbox, options.idempotency_id, done
        ):
            return
        current = self.current_for_key(mailbox, options.key) if options.key else None
        if current is None:
            self._store(mailbox, message, None, done)
        else:
            self._replace(mailbox, message, current, done)

    def _replace(
        self, mailbox: Mailbox, message: NewMessage, current: KeyedMessage, done: SendDone
    ) -> None:
        """Stage a message in place of `current`, which has its key, unless they are equal."""
        if self.reply_if_unchanged(mailbox, current, message, done):
            return
        with mailbox.backend.commit.atomic():  # A full batch must not end between the two.
            self._store(mailbox, message, self.stage_replacement(mailbox, current), done)

    def _store(
        self, mailbox: Mailbox, message: NewMessage, replaced: MessageRef | None, done: SendDone
    ) -> None:
        """Stage a message that has passed all checks. The removal of `replaced` is staged."""
        options = message.options
        now_ms = self.mailboxes.clock.wall_ms()
        stored = self.stage(mailbox, message, now_ms)
        msg_id = mailbox.last_id
        if options.idempotency_id:
            window_ms = (
                self.task_dedup_window_ms if options.task == NEW_TASK else self.dedup_window_ms
            )
            self.ids.stage(mailbox, options.idempotency_id, msg_id, now_ms + window_ms)

        # This is `mailbox.after_commit` inlined, which saves a call for each message.
        mailbox.staged_ops += 1
        if mailbox.waiters.windows and is_plain(options):
            mailbox.backend.commit.then(self._on_stored_for_windows, mailbox, msg_id, stored, done)
        else:
            mailbox.backend.commit.then(
                self._on_stored, mailbox, options.key, msg_id, replaced, done
            )

    def send_burst(
        self, mailbox: Mailbox, burst: list[Publish], id_owner: bytes, done: BurstDone
    ) -> int:
        """Store the first messages of `burst` together, and return how many were taken.

        Compared with `send`, the capacity is checked once, the records are packed in C, and one
        callback serves all messages. The next message needs `send`, because it has options, is a
        duplicate or does not fit.

        `id_owner` is the prefix of the sender's idempotency ids. `done` is called only if at least
        one message was taken.
        """
        backend, commit = mailbox.backend, mailbox.backend.commit
        payload_bytes = 0
        if backend.in_memory is not None:  # A disk does not need the sum, which takes time.
            payload_bytes = sum([len(message.payload) for message in burst])
        if not self.capacity.is_open(mailbox, payload_bytes):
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
            record_bytes = pack_messages(rows, mailbox.id, NORMAL, first_id, create_ms, burst)
            mailbox.last_id += count
            mailbox.counts[NORMAL] += count
            mailbox.size_bytes += record_bytes
            commit.batch.bytes_staged += record_bytes
            if not mailbox.is_state_dirty:
                backend.mark_dirty(mailbox)
            mailbox.after_commit(self._on_burst_stored, mailbox, first_id, burst, done)
            if len(rows) > ROWS_MAX:
                commit.close_batch()
        return count

    def _stage_ids(
        self, mailbox: Mailbox, burst: list[Publish], id_owner: bytes, until_ms: int
    ) -> int:
        """Stage the idempotency ids at the start of `burst`, and return the number of messages.

        Stops at the first message that is a duplicate, does not fit, or has an option other than an
        idempotency id.
        """
        messages_left, bytes_left = self.capacity.left(mailbox)
        if messages_left < len(burst) or mailbox.size_bytes > mailbox.backend.crowded_bytes:
            self.retention.make_space_for_burst(mailbox, len(burst))
            messages_left, bytes_left = self.capacity.left(mailbox)
        burst = burst[: max(messages_left, 0)]
        next_id = mailbox.last_id + 1
        position = 0
        while position < len(burst):
            # The ids of a run differ only in their last character, so they share one row.
            count, size, id_start, id_ends = count_plain(burst, position, bytes_left)
            if not count:
                # `count_plain` knows only the usual headers. Others, such as those of a trace,
                # need not be options, so examine this one message as a run of its own.
                message = burst[position]
                size = len(message.header) + len(message.payload)
                if size > bytes_left:
                    break
                idempotency_id = plain_idempotency_id(message.header)
                if idempotency_id is None:  # The message has options.
                    break
                count, id_start, id_ends = 1, idempotency_id[:-1], idempotency_id[-1:]
                size += PLAIN_RECORD_BYTES + len(message.reply)

            if id_ends:
                new_count = self.ids.stage_new(
                    mailbox, id_owner + id_start, id_ends, next_id + position, until_ms
                )
            else:
                new_count = count  # Messages without an id are never duplicates.
            position += new_count
            bytes_left -= size
            if new_count < count:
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

    def send_admitted(
        self,
        mailbox: Mailbox,
        burst: list[Publish],
        messages: Iterable[NewMessage],
        done: BurstDone,
    ) -> int:
        """Like `send_burst`, for messages with options. `messages` are the first ones of `burst`.

        It stops at a message that causes an error, does not fit, or may be a duplicate. `send` then
        decides about that one.
        """
        commit, first_id = mailbox.backend.commit, mailbox.last_id + 1
        now_ms = self.mailboxes.clock.wall_ms()
        changes: list[_KeyChange] = []
        with commit.atomic():
            with suppress(Mq9Error):
                for message in messages:
                    if not self._stage_if_new(mailbox, message, now_ms, changes):
                        break
            count = mailbox.last_id + 1 - first_id
            if changes:
                mailbox.after_commit(self._on_keys_stored, mailbox, changes)
            if count:
                mailbox.after_commit(self._on_burst_stored, mailbox, first_id, burst[:count], done)
                if len(commit.batch.tables[_MESSAGE]) > ROWS_MAX:
                    commit.close_batch()
        return count

    def _stage_if_new(
        self, mailbox: Mailbox, message: NewMessage, now_ms: int, changes: list[_KeyChange]
    ) -> bool:
        """Stage a message that fits, and certainly is no duplicate. Otherwise return False."""
        key, idempotency_id = message.options.key, message.options.idempotency_id
        if not self.capacity.fits(mailbox, len(message.payload) + len(message.header)):
            return False
        if idempotency_id and self.ids.find(mailbox, idempotency_id):
            return False
        current = self.current_for_key(mailbox, key) if key else None
        if current is not None and current.message.payload == message.payload:
            return False
        replaced = None if current is None else self.stage_replacement(mailbox, current)
        self.stage(mailbox, message, now_ms)
        if key:
            changes.append((key, mailbox.last_id, replaced))
        if idempotency_id:
            self.ids.stage(mailbox, idempotency_id, mailbox.last_id, now_ms + self.dedup_window_ms)
        return True

    def _on_keys_stored(
        self, failure: Mq9Error | None, mailbox: Mailbox, changes: list[_KeyChange]
    ) -> None:
        for key, msg_id, replaced in changes:
            self.on_committed(failure, mailbox, key, msg_id, replaced)

    def stage(
        self, mailbox: Mailbox, new: NewMessage, now_ms: int, age_ms: int = 0
    ) -> StoredMessage:
        """Put the rows of one message into the open batch. Its id is then `mailbox.last_id`.

        `age_ms` is the part of its time to live that has already passed. The caller must pass
        `on_committed` to `mailbox.after_commit`.
        """
        options, header = new.options, new.header
        tier = options.tier
        expires_ms = 0  # never
        # If an extension has rules for the mailbox, they apply the time to live, except to tasks.
        if options.ttl_ms and (mailbox.rules is None or header.startswith(TASK_START)):
            expires_ms = now_ms - age_ms + options.ttl_ms
        fields = (
            max(mailbox.last_ms, now_ms),
            expires_ms,
            header,
            options.key,
            options.tags,
            new.reply,
            new.payload,
        )
        # This takes half the time of the constructor of the named tuple.
        message = tuple.__new__(StoredMessage, fields)
        has_storage_or_key = header and _names_storage_or_key(header)
        if has_storage_or_key and is_for_archive(header):
            self._mark_has_archived(mailbox)

        mailbox.last_id = msg_id = mailbox.last_id + 1
        mailbox.last_ms = message.create_ms
        row_key = message_key(mailbox.id, tier, msg_id)
        record = pack_message(row_key, message)
        size = len(record)
        batch = mailbox.backend.commit.batch
        batch.tables[_MESSAGE][row_key] = record
        batch.bytes_staged += size

        if has_storage_or_key:
            digest = digest_in(header)
            if digest:
                stage_key(mailbox, tier, msg_id, digest)
        if message.expires_ms:
            mailbox.backend.put_expiry(message.expires_ms, ExpiryKind.MESSAGE, row_key)
        if message.key:
            row = compaction_key(mailbox.id, message.key)
            batch.put(Table.KEY, row, with_checksum(row, compaction_value(tier, msg_id)))
            mailbox.staged.keys[message.key] = KeyedMessage(
                MessageRef(tier, msg_id, size, message.expires_ms),
                message,
                staged=True,
            )
        mailbox.counts[tier] += 1
        mailbox.size_bytes += size
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        return message

    def _mark_has_archived(self, mailbox: Mailbox) -> None:
        """Record that the mailbox keeps messages with `mq9-storage: archive`.

        A mailbox in memory has no archive, but can get such a message, for example a dead letter.
        """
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
        """Make a staged message visible, unless its commit has failed."""
        if failure is not None:
            return
        mailbox.visible_id = msg_id
        if key:
            staged = mailbox.staged.keys.get(key)
            if staged is not None and staged.row.msg_id == msg_id:
                del mailbox.staged.keys[key]
            if replaced is not None:
                if old := mailbox.staged.replaced.pop(replaced.msg_id, None):
                    kept = ((replaced.msg_id, old.message),)
                    self.fetcher.reader.snapshots.on_replaced(mailbox, replaced.tier, kept)
                # A worker can have taken the old message while the commit was running.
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
        """Like `_on_stored`, but hand the message to waiting windows, which saves them a read."""
        mailbox.staged_ops -= 1
        if failure is None:
            mailbox.visible_id = msg_id
            self.fetcher.on_stored(mailbox, msg_id, message)
            self.counters.sends += 1
        done(failure, msg_id, False)

    def check_capacity(
        self,
        mailbox: Mailbox,
        size: int,
        replaced: KeyedMessage | None = None,
        payload_bytes: int = 0,
    ) -> None:
        """Ensure that a message of `size` bytes fits, in place of `replaced` if it is given.

        Acknowledged messages and finished tasks are removed if necessary. Raises STORAGE_FULL,
        LIMIT_EXCEEDED or MAILBOX_FULL if that is not enough, and UNAVAILABLE while their removal
        is under way.
        """
        if self.capacity.fits(mailbox, size):
            return
        mailbox.check_takes_messages()
        if mailbox.rules is not None and replaced is None:
            mailbox.rules.check_capacity(payload_bytes)

        # First the limits that the mailbox shares with others: the store and the account.
        if not (
            self.capacity.has_storage(mailbox, size)
            or self.retention.free_for_exchange(mailbox, size)
        ):
            raise self._storage_error(mailbox)

        # Then its own limits. A replacement adds no message, and only the difference in size.
        if replaced is None:
            more_messages, more_bytes = 1, size
        else:
            more_messages, more_bytes = 0, size - replaced.row.size
        messages_left, bytes_left = self.capacity.left(mailbox)
        has_too_many = more_messages and messages_left <= 0
        if has_too_many or more_bytes > bytes_left:
            self.retention.make_space(mailbox, more_messages, more_bytes)

    def check_bytes(self, mailbox: Mailbox, size: int) -> None:
        """Like `check_capacity`, for bytes that do not count as a new message."""
        self.check_capacity(mailbox, size, _EMPTY_MESSAGE)

    def check_overdraft(self, mailbox: Mailbox, size: int, share: float = 1) -> None:
        """Like `check_bytes`, for an accepted task, which may use `share` of the overdraft."""
        if self.capacity.fits_overdraft(mailbox, size, share) or self.retention.free_for_exchange(
            mailbox, size
        ):
            self.count_overdraft(mailbox, size)
            return
        has_storage = self.capacity.has_storage(mailbox, size)
        failure = (
            self.retention.full_error(mailbox, size)
            if has_storage
            else self._storage_error(mailbox)
        )
        failure.text += ". The overdraft for accepted tasks is used up too"
        raise failure

    def check_floor(self, mailbox: Mailbox, size: int, fraction: float) -> None:
        """Raise STORAGE_FULL unless each disk keeps `fraction` of its reserve after `size` bytes.

        This is the only limit for the allowance of a task, and for its outcome.
        """
        backend = mailbox.backend
        if backend.is_memory or self.capacity.is_above_floor(backend, size, fraction):
            return
        if not self.retention.free_for_exchange(mailbox, size):
            failure = backend.refuse()
            failure.text += ". The overdraft for accepted tasks is used up too"
            raise failure

    def count_overdraft(self, mailbox: Mailbox, size: int) -> None:
        """Count the bytes that an accepted task stores, if they exceed a limit."""
        if size > self.capacity.left(mailbox)[1] or not self.capacity.has_storage(mailbox, size):
            self.counters.overdraft_bytes += size

    def _storage_error(self, mailbox: Mailbox) -> Mq9Error:
        """Return the error for a full store or account, with advice on what uses the space."""
        account = mailbox.definition.account
        code = (
            self.mailboxes.full_accounts.get(account, "STORAGE_FULL")
            if mailbox.backend.is_writable
            else "STORAGE_FULL"
        )
        is_store_full = code == "STORAGE_FULL"  # Otherwise the account is at its quota.
        if is_store_full:
            mailbox.backend.has_refused = True
        reason = (
            f"bytes in all mailboxes of {account}; retry when messages are deleted or have expired"
        )
        failure = error(code, reason=reason)

        quota = self.capacity.of_quota(mailbox)
        if is_store_full:
            if not _fills_its_disk(mailbox):
                # Its own tasks are not the cause, so advice about them would mislead.
                if self.retention.has_tasks(mailbox):
                    failure.text += f". {_OTHER_MAILBOXES}"
                return failure
        elif quota is not None and mailbox.size_bytes < quota.used_bytes // 2:
            failure.text += (
                f". This mailbox has {mailbox.size_bytes} of {quota.used_bytes} bytes. "
                f"{_OTHER_MAILBOXES}"
            )
            return failure

        if advice := self.retention.explain_tasks(mailbox):
            failure.text += f". This mailbox has {mailbox.size_bytes} bytes. {advice}"
        return failure

    # --- Idempotent sends -------------------------------------------------------------------------

    def reply_if_duplicate(self, mailbox: Mailbox, idempotency_id: bytes, done: SendDone) -> bool:
        """If a message with this id exists, reply with its msg_id and return True."""
        found = self.ids.find(mailbox, idempotency_id)
        if found is None:
            return False
        msg_id, is_staged = found
        self.counters.duplicates += 1
        if is_staged:  # The original may not be durable yet, so the reply waits for its commit.
            mailbox.backend.commit.then(done, msg_id, True)
        else:
            done(None, msg_id, True)
        return True

    # --- Compaction keys --------------------------------------------------------------------------

    def current_for_key(self, mailbox: Mailbox, key: bytes) -> KeyedMessage | None:
        """Return the newest message with a compaction key, staged or stored, if there is one."""
        staged = mailbox.staged.keys.get(key)
        return staged if staged is not None else self.stored_for_key(mailbox, key)

    def committed_for_key(self, mailbox: Mailbox, key: bytes) -> KeyedMessage | None:
        """Return the message with a compaction key that readers see, if there is one."""
        if key not in mailbox.staged.keys:
            return self.stored_for_key(mailbox, key)
        for msg_id, old in mailbox.staged.replaced.items():
            if old.message.key == key and msg_id <= mailbox.visible_id:
                return old
        return None

    def reply_if_unchanged(
        self, mailbox: Mailbox, current: KeyedMessage, message: NewMessage, done: SendDone
    ) -> bool:
        """If `current` has the same content as `message`, reply with its id and return True."""
        row, old, staged = current
        if (
            row.tier != message.options.tier
            or old.payload != message.payload
            or without_idempotency_id(old.header) != without_idempotency_id(message.header)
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
        """Stage the removal of the message that has a key. The caller then stages the new one.

        Both must be in one atomic block. Attempts that are running on the old message continue:
        see replaced.py.
        """
        if current is None:
            return None
        self.counters.replaced_by_key += 1
        digest = digest_in(current.message.header)
        if current.row.msg_id not in mailbox.staged.deletions:
            mailbox.staged.replaced[current.row.msg_id] = current
        self._continue_attempts(mailbox, current.row.msg_id, digest)
        self.deleter.stage(mailbox, current.row)
        if current.staged:  # The deleter finds the fair key only of a message in the store.
            stage_key_removal(mailbox, current.row.tier, current.row.msg_id, digest)
        return current.row

    def _continue_attempts(self, mailbox: Mailbox, msg_id: int, digest: bytes) -> bool:
        """Store the running attempts of a replaced message, and return whether any were new."""
        running = mark_replaced(mailbox, self.fetcher.groups, msg_id, digest)
        for group, delivery in running:
            self.fetcher.leases.store_leased(mailbox, group, delivery)
        return bool(running)

    def stored_for_key(self, mailbox: Mailbox, key: bytes) -> KeyedMessage | None:
        """Return the stored message with a compaction key, unless there is none or it expired."""
        store = mailbox.backend.store
        row_key = compaction_key(mailbox.id, key)
        row = store.get(Table.KEY, row_key)
        if row is None:
            return None
        tier, msg_id = unpack_compaction_value(verified_payload(row_key, row))
        message_row_key = message_key(mailbox.id, tier, msg_id)
        record = store.get(Table.MESSAGE, message_row_key)
        if record is None:
            return None
        message = unpack_message(message_row_key, record)
        if message.expires_ms and message.expires_ms <= self.mailboxes.clock.wall_ms():
            return None
        ref = MessageRef(tier, msg_id, len(record), message.expires_ms)
        return KeyedMessage(ref, message, staged=False)


def _fills_its_disk(mailbox: Mailbox) -> bool:
    """Return whether a mailbox has at least a quarter of what all programs store on its disk."""
    stat = mailbox.backend.store.stat()
    return 4 * mailbox.size_bytes >= stat.disk_total_bytes - stat.disk_free_bytes
