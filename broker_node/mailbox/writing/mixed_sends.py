"""Stores a burst of SENDs to different mailboxes of this broker in one step.

This is a shortcut: all messages share one atomic block and one callback, and `stage_part` stages
the usual ones in C. It takes only messages without options, except an idempotency id, for durable
mailboxes that are in use and have capacity. Any other message ends the burst, and `MessageWriter`
decides about it.

In a cluster, the mailboxes can belong to several partitions, which commit separately. So a burst
has *parts*: consecutive messages for the same partition.

One `MixedSends` serves all partitions. C hands the first unusual message to Python, so C has no
rule that Python lacks.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

import msgspec

from broker_node.access.rules.principal import Actor
from broker_node.base.loops import PLAIN_RECORD_BYTES, stage_part
from broker_node.mailbox.capacity import CapacityLimits
from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.idempotency import IdempotencyIds, NewIds
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.writing.writer import ROWS_MAX, stage_plain
from broker_node.storage.commit import Commit
from broker_node.storage.interface import Table
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Sent
from mq9.protocol.headers import plain_idempotency_id
from mq9.protocol.message import StoredMessage

log = logging.getLogger("mq9.broker")

_MESSAGE: Final = Table.MESSAGE  # reading a member of an enum is slow

# The result of one part: (error or None, ids of the messages, messages).
type Done[Message] = Callable[[Mq9Error | None, list[int], list[Message]], None]


class SendTarget(Protocol):
    """The mailbox that a subject names."""

    @property
    def command(self) -> object:
        """The command in the subject."""

    @property
    def argument(self) -> bytes:
        """The address, without an owner token."""

    @property
    def owner_hash(self) -> bytes | None:
        """The hash of the owner token; None if the client needs none."""


class BurstSender(msgspec.Struct, gc=False):
    """The client of a burst."""

    # Returns the target of a subject that the client may use without another check, or None.
    find: Callable[[bytes], SendTarget | None]
    command: object  # the SEND command, to compare with `SendTarget.command`
    id_owner: bytes  # the prefix of the client's idempotency ids
    actor: Actor


def may_take(mailbox: Mailbox) -> bool:
    """Whether a mailbox is durable and not crowded. `MessageWriter` relieves a crowded one."""
    backend = mailbox.backend
    return not backend.is_memory and mailbox.size_bytes <= backend.crowded_bytes


class MixedSends:
    """Stores messages in the durable mailboxes of all partitions of a broker."""

    def __init__(self, host: PartitionHost, commit: Commit) -> None:
        """Create the sender. The atomic blocks of `commit` apply to all partitions."""
        self._commit = commit
        self._active: Mapping[bytes, Mailbox] = host.active
        self._clock = host.clock
        self._counters = host.counters
        self._ids = IdempotencyIds(host.clock)
        self._window_ms = 1000 * host.settings.dedup_window_s
        self._capacity = CapacityLimits(host)

    def send[Message: Sent](
        self, burst: list[Message], sender: BurstSender, done: Done[Message]
    ) -> int:
        """Store the first messages of `burst`, and return how many were taken. Never raises.

        `done` is called once for each part. The next message needs `MessageWriter.send`. In a
        cluster, the caller must have checked that the lease of the broker is valid.
        """
        total = count = self.send_part(burst, sender, done)
        while count and total < len(burst):
            count = self.send_part(burst[total:], sender, done)
            total += count
        return total

    def send_part[Message: Sent](
        self, burst: list[Message], sender: BurstSender, done: Done[Message]
    ) -> int:
        """Like `send`, but stop after the first part."""
        try:
            with self._commit.atomic():
                return self._send(burst, sender, done)
        except Exception:
            # A bug must not send the burst on to the handler of SEND, which would take a staged
            # message for a stored one. So the whole burst fails.
            log.exception("a bug in a SEND")
            self._counters.errors += 1
            done(error("INTERNAL"), [], burst)
            return len(burst)

    def _send[Message: Sent](
        self, burst: list[Message], sender: BurstSender, done: Done[Message]
    ) -> int:
        """Stage one part: in C as far as possible, and then in Python. Returns its length."""
        now_ms = self._clock.wall_ms()
        until_ms = now_ms + self._window_ms
        mailboxes, msg_ids = stage_part(
            burst,
            (sender.find, sender.command),
            (partial(self._ids.plain_entries, sender.id_owner, until_ms), until_ms),
            self._active,
            self._capacity.limits_for_c(),
            now_ms,
        )
        if len(mailboxes) < len(burst):
            self._stage_others(burst[len(mailboxes) :], sender, now_ms, mailboxes, msg_ids)
        if not mailboxes:
            return 0
        backend, part = mailboxes[0].backend, burst[: len(mailboxes)]
        if backend.audit is not None:
            backend.audit.add_sends(sender.actor, mailboxes, msg_ids, part)
        backend.commit.then(self._on_stored, mailboxes, msg_ids, now_ms, part, done)
        # `then` counts the whole part as one change, so limit the size of the batch here.
        if len(backend.commit.batch.tables[_MESSAGE]) > ROWS_MAX:
            backend.commit.close_batch()
        return len(part)

    def _stage_others[Message: Sent](
        self,
        rest: list[Message],
        sender: BurstSender,
        now_ms: int,
        mailboxes: list[Mailbox],
        msg_ids: list[int],
    ) -> None:
        """Continue where `stage_part` has stopped, and append to `mailboxes` and `msg_ids`."""
        new_ids = NewIds(self._ids, sender.id_owner, now_ms + self._window_ms)
        for message in rest:
            mailbox = self._find(sender, message.subject, now_ms)
            if mailbox is None:
                return
            if mailboxes and mailboxes[0].backend is not mailbox.backend:
                return  # The message begins the next part.
            if not self._stage(mailbox, message, new_ids, now_ms):
                return
            mailboxes.append(mailbox)
            msg_ids.append(mailbox.last_id)

    def _find(self, sender: BurstSender, subject: bytes, now_ms: int) -> Mailbox | None:
        """Return the mailbox of a SEND, if it is durable, in use, and open to this client."""
        target = sender.find(subject)
        if target is None or target.command is not sender.command:
            return None
        mailbox = self._active.get(target.argument)
        if mailbox is None or not may_take(mailbox):
            return None
        if mailbox.expires_ms <= now_ms:
            return None
        if mailbox.last_ms > now_ms:
            return None  # The part has one create time, and create times must never decrease.
        return mailbox if target.owner_hash is None or mailbox.is_owner(target.owner_hash) else None

    def _stage(self, mailbox: Mailbox, message: Sent, new_ids: NewIds, now_ms: int) -> bool:
        """Stage a message. Returns False if it does not fit, has options, or is a duplicate."""
        header = message.header
        size = PLAIN_RECORD_BYTES + len(message.reply) + len(header) + len(message.payload)
        if not self._capacity.fits(mailbox, size):
            return False
        if header:
            idempotency_id = plain_idempotency_id(header)
            if idempotency_id is None:  # The message has options.
                return False
            if idempotency_id and not new_ids.add(mailbox, idempotency_id, mailbox.last_id + 1):
                return False
        stage_plain(mailbox, now_ms, header, message.reply, message.payload)
        return True

    def _on_stored[Message: Sent](
        self,
        failure: Mq9Error | None,
        targets: list[Mailbox],
        msg_ids: list[int],
        create_ms: int,
        part: list[Message],
        done: Done[Message],
    ) -> None:
        """Make the messages of a committed part visible, serve waiting readers, and reply."""
        for position, mailbox in enumerate(targets):
            mailbox.staged_ops -= 1
            if failure is None:
                mailbox.visible_id = msg_id = msg_ids[position]
                if mailbox.waiters.windows:
                    message = part[position]
                    plain = StoredMessage(
                        create_ms, 0, message.header, b"", b"", message.reply, message.payload
                    )
                    mailbox.backend.readers.on_stored(mailbox, msg_id, plain)
                elif mailbox.waiters.long_polls or mailbox.waiters.has_subscribers:
                    mailbox.backend.readers.wake(mailbox)
        if failure is None:
            self._counters.sends += len(part)
        done(failure, msg_ids, part)
