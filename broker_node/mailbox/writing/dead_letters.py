"""Dead letters: messages that a group must not get again.

They were delivered as often as their mailbox allows, or a worker has rejected them. If the mailbox names a
dead-letter mailbox, the message is moved there. One commit contains the copy, the acknowledgement in the group
and, if no other group may need the message, its removal from the old mailbox.
The dead letter of a task is a copy of its first message.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.mailbox.mailboxes import ignore_result
from broker_node.mailbox.model import Definition, Mailbox, MessageRef, Transfer
from broker_node.mailbox.reading.ack_processor import AckProcessor
from broker_node.mailbox.reading.delivery import DELAYED, Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.writing.admission import DEAD_LETTER, Offer, admit
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.storage.interface import Table
from broker_node.storage.layout import message_key, tier_range
from broker_node.storage.records import message_size
from mq9.clock import Clock, shown_ms
from mq9.errors import Mq9Error
from mq9.protocol.headers import SendOptions, dead_letter_header, task_in
from mq9.protocol.message import Fetched

log = logging.getLogger("mq9.dead_letters")

_RETRY_S: Final = 1.0
# Failures that do not end by themselves.
_FINAL: Final = {
    "INVALID_REQUEST": "its dead-letter mailbox is in another store",
    "FORBIDDEN": "who has created the mailbox may not send this message to its dead-letter mailbox",
    "POLICY_VIOLATION": "the content policy does not permit it in its dead-letter mailbox",
    "INVALID_HEADER": "it has no room for the tags of the content policy",
}


class _Letter(NamedTuple):
    """A dead letter on its way to its mailbox."""

    transfer: Transfer | None  # None: it is not admitted
    has_file: bool
    original: Fetched  # the message that has failed, or the first one of its task


class DeadLetters:
    """Moves dead letters out of the mailboxes of one partition."""

    def __init__(self, ack_processor: AckProcessor, deleter: MessageDeleter, transfers: Transfers, tasks: Tasks) -> None:
        self.mailboxes = ack_processor.mailboxes
        self.ack_processor = ack_processor
        self.deleter = deleter
        self.transfers = transfers
        self.tasks = tasks

    def move(self, mailbox: Mailbox, group: Group, delivery: Delivery, item: Fetched, reason: str) -> None:
        """Remove a message from the group, and move it to the dead-letter mailbox if there is one."""
        source = mailbox.definition
        if not source.dead_letter or self.tasks.find_failure(mailbox, group, delivery) is not None:
            self._stage_removal(mailbox, group, delivery, None)
            return
        tier, msg_id, message, _ = original = self.tasks.input_for(mailbox, item)
        header = dead_letter_header(
            message.header, mailbox.address, reason, item.deliveries, msg_id, _history(group, item, self.mailboxes.clock)
        )
        letter = Offer(
            DEAD_LETTER, mailbox, source.dead_letter.encode(), header, message.reply, message.payload, source.author,
            options=SendOptions(tier, tags=message.tags), account="",
            link=self.mailboxes.large_objects.of_message(mailbox, msg_id),
        )  # fmt: skip
        # With access control, the owner of the old mailbox may send to the new one, and perhaps not read it.
        is_own = not self.mailboxes.access.has_grants() or letter.address == mailbox.address + b".dead"
        definition = Definition(
            0, self.mailboxes.clock.wall_ms(), desc="dead letters", memory=source.memory, archive=source.archive,
            owner_hash=source.owner_hash if is_own else b"", account=source.account, is_provisional=not is_own,
        )  # fmt: skip
        group.delay([delivery])  # until the reply, if the dead-letter mailbox is in another slot
        delivery.lease = None  # its last worker is too late
        done = partial(self._on_checked, mailbox, group, delivery, item)
        try:
            admitted = _Letter(admit(self.mailboxes, letter).transfer(), letter.link is not None, original)
        except Mq9Error as refusal:
            done(_Letter(None, letter.link is not None, original), refusal)
        else:
            self.transfers.check(mailbox, (letter.address,), partial(done, admitted), missing=definition)

    def _on_checked(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, item: Fetched, letter: _Letter, failure: Mq9Error | None
    ) -> None:
        """The dead-letter mailbox can take the message, unless there is a failure."""
        is_current = mailbox.has_group(group) and group.by_id.get(item.msg_id) is delivery and delivery.state == DELAYED
        if self.transfers.is_closed or not is_current or self._is_deleted(mailbox, item):
            return
        transfer, has_file, original = letter
        if has_file and self.mailboxes.large_objects.of_message(mailbox, original.msg_id) is None:
            return  # the commit that deletes the message is running
        if failure is not None and failure.code not in _FINAL:
            # Not the text of the failure: it contains the address of the dead-letter mailbox.
            log.warning("a dead letter of mailbox id %d cannot be moved, will retry: %s", mailbox.id, failure.code)
            self.ack_processor.nack(mailbox, group, [delivery], _RETRY_S)
            return
        with mailbox.backend.commit.atomic():
            if failure is None:
                assert transfer is not None
                self.transfers.stage(mailbox, self.transfers.hold(mailbox, transfer))
            else:
                log.warning("a dead letter of mailbox id %d stays there: %s", mailbox.id, _FINAL[failure.code])
            is_copied = failure is None and (original is item or not self._is_deleted(mailbox, original))
            self._stage_removal(mailbox, group, delivery, original if is_copied else None)

    @staticmethod
    def _is_deleted(mailbox: Mailbox, item: Fetched) -> bool:
        row_key = message_key(mailbox.id, item.tier, item.msg_id)
        is_staged = mailbox.backend.commit.batch.tables[Table.MESSAGE].get(row_key, b"") is None
        message = tier_range(mailbox.id, item.tier, item.msg_id - 1, item.msg_id)
        return is_staged or not mailbox.store.keys(Table.MESSAGE, *message, 1)

    def _stage_removal(self, mailbox: Mailbox, group: Group, delivery: Delivery, copied: Fetched | None) -> None:
        """Acknowledge the message, and delete the one that was copied, if the mailbox has no other group."""
        with mailbox.backend.commit.atomic():
            self.tasks.on_processed(
                mailbox, group, [delivery], failure=_last_error(group, delivery.msg_id) or "delivered too often"
            )
            GroupStore.stage_changes(mailbox, group, group.ack([delivery]))
        self.mailboxes.counters.dead_letters += 1
        if copied is not None and len(mailbox.groups) == 1:
            message = copied.message
            moved = MessageRef(copied.tier, copied.msg_id, message_size(message), message.expires_ms, message.key)
            self.deleter.stage(mailbox, moved)
            mailbox.after_ack_commit(self._on_removed, mailbox, moved)
        else:
            mailbox.after_ack_commit(ignore_result)

    def _on_removed(self, failure: Mq9Error | None, mailbox: Mailbox, moved: MessageRef) -> None:
        if failure is None:
            self.deleter.on_deleted(mailbox, moved)


def _last_error(group: Group, msg_id: int) -> str:
    """The reason of the last failed attempt."""
    stored = group.stored.get(msg_id)
    return stored.attempts[-1][1] if stored is not None and stored.attempts else ""


def _history(group: Group, item: Fetched, clock: Clock) -> bytes:
    """Header lines with the reasons of the failed attempts, and with the task that has failed."""
    task = task_in(item.message.header)
    lines = b"mq9-dead-letter-task: %b\r\n" % task if task else b""
    if _last_error(group, item.msg_id):
        attempts = [
            {"time_ms": shown_ms(clock, time_ms), "reason": reason} for time_ms, reason in group.stored[item.msg_id].attempts
        ]
        error_line = " ".join(_last_error(group, item.msg_id).split())
        lines += f"mq9-dead-letter-error: {error_line}\r\n".encode()
        lines += b"mq9-dead-letter-history: %b\r\n" % msgspec.json.encode(attempts)
    return lines
