"""MSG.DELETE.{address}.{msg_id}: delete one message for all readers."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.commands.letter_outcomes import stage_deletion
from broker_node.commands.request import Request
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
    if request.event is not None:
        request.event.set_ids((int(last),))
    partition = request.partition
    mailbox = request.mailbox()
    is_sent_on = _is_sent_on(request.payload)

    def fail(failure: Mq9Error) -> None:
        if partition.has_moved():
            # The request has changed nothing, so the next leader can run it.
            request.broker.process(request)
        else:
            done(failure)

    def stage() -> None:
        with mailbox.backend.commit.atomic():
            stage_deletion(request, mailbox, int(last), done, is_sent_on=is_sent_on)
            request.record(reply)

    partition.run_when_visible(mailbox, stage, fail)
