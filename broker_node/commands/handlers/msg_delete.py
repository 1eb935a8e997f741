"""MSG.DELETE.{address}.{msg_id}: delete one message for all readers."""

from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.base.callbacks import Done
from broker_node.commands.letter_outcomes import (
    rejection_for,
    send_rejection,
    stage_deletion,
    stage_end_of_review,
)
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.writing.letter_outcomes import LetterOutcome
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

_DIGITS_MAX: Final = 19  # of an id below 2**63


class DeleteRequest(msgspec.Struct):
    """The body of MSG.DELETE."""

    returned: bool = False  # The client has resumed the task of this letter, so it rejects nothing.


_decoder: Final = msgspec.json.Decoder(DeleteRequest)


def handle(request: Request) -> None:
    """Reply: `{error:"", deleted:true}`, once the deletion is durable."""
    reply = success(deleted=True)
    delete(request, reply, partial(request.finish, reply=reply))


def _is_sent_on(body: bytes) -> bool:
    """Return the field `returned`. The published protocol permits any body."""
    try:
        return decode(_decoder, body).returned
    except Mq9Error:
        return False


def delete(request: Request, reply: bytes, done: Done) -> None:
    """Delete the message that the subject names, once all earlier messages are visible.

    `reply` is recorded with the deletion. Raises INVALID_REQUEST or MAILBOX_NOT_FOUND.
    """
    address, _, last = request.argument.rpartition(b".")
    if not address or not last.isdigit() or len(last) > _DIGITS_MAX:
        raise error("INVALID_REQUEST", reason="the subject must end in .{mail_address}.{msg_id}")
    msg_id = int(last)
    if request.event is not None:
        request.event.set_ids((msg_id,))
    mailbox = request.mailbox()
    deletion = _Deletion(request, msg_id, reply, done)
    request.partition.run_when_visible(mailbox, partial(deletion.begin, mailbox), deletion.fail)


class _Deletion(NamedTuple):
    """One request. For the letter of a held task, it can wait for the leader of that task."""

    request: Request
    msg_id: int
    reply: bytes
    done: Done

    def begin(self, mailbox: Mailbox) -> None:
        request, partition = self.request, self.request.partition
        is_sent_on = _is_sent_on(request.payload)
        if is_sent_on or (rejection := rejection_for(request, mailbox, self.msg_id)) is None:
            self._stage(mailbox, is_sent_on=is_sent_on)
            return
        then = partial(self._on_rejected, mailbox)
        audit = partition.audit
        send_rejection(partition, rejection, then if audit is None else audit.bind(then))

    def fail(self, failure: Mq9Error) -> None:
        if self.request.partition.has_moved():
            # The request has changed nothing here, so the next leader can run it.
            self.request.broker.process(self.request)
        else:
            self.done(failure)

    def _stage(self, mailbox: Mailbox, *, is_sent_on: bool = False) -> None:
        with mailbox.backend.commit.atomic():
            stage_deletion(self.request, mailbox, self.msg_id, self.done, is_sent_on=is_sent_on)
            self.request.record(self.reply)

    def _on_rejected(
        self, earlier: Mailbox, failure: Mq9Error | None, outcome: LetterOutcome | None
    ) -> None:
        partition = self.request.partition
        # During the wait, the mailbox can move, be removed, or be dropped from memory.
        mailbox = None if partition.has_moved() else partition.mailboxes.lookup(earlier.address)
        if failure is not None or mailbox is None or mailbox.id != earlier.id:
            self.fail(failure or error("MAILBOX_NOT_FOUND", name=earlier.name))
        elif outcome is None:
            partition.run_when_visible(mailbox, partial(self._stage, mailbox), self.fail)
        else:
            partition.run_when_visible(mailbox, partial(self._finish, mailbox, outcome), self.fail)

    def _finish(self, mailbox: Mailbox, outcome: LetterOutcome) -> None:
        with mailbox.backend.commit.atomic():
            refusal = stage_end_of_review(self.request, mailbox, self.msg_id, outcome)
            mailbox.backend.commit.then(lambda failure: self.done(failure or refusal))
            if refusal is None:
                self.request.record(self.reply)
