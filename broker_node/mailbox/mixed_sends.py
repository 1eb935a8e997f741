"""Consecutive SENDs of one client to different mailboxes, which are stored in one step.

It only processes messages without options, except an idempotency id, for mailboxes that are in use and have room. Anything else
ends the run, and `MessageWriter` decides. In a cluster, each mailbox has its own partition, so each message is a run of one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

import msgspec

from broker_node.mailbox.idempotency import NewIds
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.mailbox.writer import ROWS_MAX, MessageWriter, stage_plain
from mq9.access.principal import Actor
from mq9.errors import Mq9Error, error
from mq9.loops import PLAIN_RECORD_BYTES, stage_sends
from mq9.nats.frames import Publish
from mq9.protocol.headers import plain_idempotency_id
from mq9.protocol.message import StoredMessage
from mq9.storage.interface import Table

log = logging.getLogger("mq9.broker")

_MESSAGE: Final = Table.MESSAGE  # reading a member of an enum is slow

# The result: (error or None, ids of the messages, messages).
Done = Callable[[Mq9Error | None, list[int], list[Publish]], None]


class Target(Protocol):
    """The mailbox that a subject names."""

    @property
    def command(self) -> object:
        """The command in the subject."""

    @property
    def argument(self) -> bytes:
        """The address, without an owner token."""

    @property
    def owner_hash(self) -> bytes | None:
        """Of the owner token; None if the client needs none."""


class Sender(msgspec.Struct, gc=False):
    """The client of a run."""

    find: Callable[[bytes], Target | None]  # what it may do with a subject without another check
    command: object  # the SEND among the commands
    id_owner: bytes  # to whom its idempotency ids belong
    actor: Actor


class MixedSends:
    """Stores messages in the durable mailboxes of a partition."""

    def __init__(self, writer: MessageWriter, backend: StorageBackend) -> None:
        self._writer = writer
        self._backend = backend

    def send(self, run: list[Publish], sender: Sender, done: Done) -> int:
        """Store the first messages of `run`, and call `done` if there are any. Returns how many; `MessageWriter.send` must
        process the next one. Never raises."""
        try:
            with self._backend.commit.atomic():
                return self._send(run, sender, done) if self._backend.is_writable else 0
        except Exception:  # not with the handler, which would take a staged message for a stored one
            log.exception("a bug in a SEND")
            self._writer.counters.errors += 1
            done(error("INTERNAL"), [], run)
            return len(run)

    def _send(self, run: list[Publish], sender: Sender, done: Done) -> int:
        writer, backend, mailboxes = self._writer, self._backend, self._writer.mailboxes
        commit, now_ms = backend.commit, mailboxes.clock.wall_ms()
        rows, until_ms = commit.batch.tables[_MESSAGE], now_ms + writer.dedup_window_ms
        has_shares = writer.full_accounts or backend.in_memory is not None
        targets, msg_ids, size_bytes = stage_sends(
            run,
            (sender.find, sender.command),
            (partial(writer.ids.plain_entries, sender.id_owner, until_ms), until_ms),
            (mailboxes.active, backend, rows, backend.dirty_mailboxes),
            (0 if has_shares else writer.max_messages, min(writer.max_bytes, backend.crowded_bytes)),
            now_ms,
        )
        commit.batch.bytes_staged += size_bytes
        if len(targets) < len(run):
            new_ids = NewIds(writer.ids, sender.id_owner, until_ms)
            for message in run[len(targets) :]:
                mailbox = self._find(sender, message.subject, now_ms)
                if mailbox is None or not self._stage(mailbox, message, new_ids, now_ms):
                    break
                targets.append(mailbox)
                msg_ids.append(mailbox.last_id)
            if not targets:
                return 0
            run = run[: len(targets)]
        if mailboxes.audit is not None:
            mailboxes.audit.add_sends(sender.actor, targets, msg_ids, run)
        commit.then(self._on_stored, targets, msg_ids, now_ms, run, done)
        if len(rows) > ROWS_MAX:
            commit.seal()
        return len(run)

    def _find(self, sender: Sender, subject: bytes, now_ms: int) -> Mailbox | None:
        """The mailbox of a message, if it is in use, and the client may send messages to it."""
        target = sender.find(subject)
        if target is None or target.command is not sender.command:
            return None
        mailbox = self._writer.mailboxes.active.get(target.argument)
        if mailbox is None or mailbox.backend is not self._backend or mailbox.definition.stream:
            return None
        if mailbox.expires_ms <= now_ms or mailbox.last_ms > now_ms:
            return None
        return mailbox if target.owner_hash is None or mailbox.is_owner(target.owner_hash) else None

    def _stage(self, mailbox: Mailbox, message: Publish, new_ids: NewIds, now_ms: int) -> bool:
        """Stage a message. False: it has no room, has other options, or is not new."""
        header = message.header
        size_bytes = mailbox.size_bytes + PLAIN_RECORD_BYTES + len(message.reply) + len(header) + len(message.payload)
        if not self._has_room(mailbox, size_bytes, len(message.payload)):
            return False
        if header:
            idempotency_id = plain_idempotency_id(header)
            if idempotency_id is None or (idempotency_id and not new_ids.add(mailbox, idempotency_id, mailbox.last_id + 1)):
                return False
        stage_plain(mailbox, now_ms, header, message.reply, message.payload)
        return True

    def _has_room(self, mailbox: Mailbox, size_bytes: int, payload_bytes: int) -> bool:
        """Whether the mailbox may have one more message and this size, and its account the payload."""
        writer, backend = self._writer, mailbox.backend
        if mailbox.limited_messages >= writer.max_messages or size_bytes > writer.max_bytes:
            return False
        if mailbox.size_bytes > backend.crowded_bytes:
            return False  # messages that are not needed any more can make room
        account = mailbox.definition.account
        if writer.full_accounts and account in writer.full_accounts:
            return False
        return backend.has_room(account, payload_bytes)

    def _on_stored(
        self,
        failure: Mq9Error | None,
        targets: list[Mailbox],
        msg_ids: list[int],
        create_ms: int,
        run: list[Publish],
        done: Done,
    ) -> None:
        for position, mailbox in enumerate(targets):
            mailbox.staged_ops -= 1
            if failure is None:
                mailbox.visible_id = msg_id = msg_ids[position]
                if mailbox.windows:
                    message = run[position]
                    plain = StoredMessage(create_ms, 0, message.header, b"", b"", message.reply, message.payload)
                    self._writer.fetcher.on_stored(mailbox, msg_id, plain)
                elif mailbox.long_polls or mailbox.has_subscribers:
                    self._writer.fetcher.wake(mailbox)
        if failure is None:
            self._writer.counters.sends += len(run)
        done(failure, msg_ids, run)
