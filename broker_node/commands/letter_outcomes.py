"""Deletes a message for a client, and tells later who has removed a dead letter (`outcomes_of`)."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from broker_node.access.rules.principal import OPERATOR_NAME
from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.operations.own_letters import drop_letters_of
from broker_node.mailbox.operations.returns import tier_of
from broker_node.mailbox.reports.unread import REDRIVE_GROUP
from broker_node.mailbox.tasks.reviews import REJECT, Rejection, held_task_of
from broker_node.mailbox.writing.letter_outcomes import (
    LetterOutcome,
    Removal,
    find_outcome,
    record_outcome,
    removal_of,
)
from broker_node.partitions.partition import Partition
from broker_node.storage.layout import slot_of
from mq9.common.base.clock import shown_ms
from mq9.common.config.features import RETURNED_LETTERS
from mq9.errors import Mq9Error, NotFound, error
from mq9.protocol.headers import header_dict
from mq9.protocol.replies import success

_ROWS_PER_LETTER: Final = 5  # One look-up for each tier, and one for the outcome.
_decode_outcome: Final = msgspec.msgpack.Decoder(LetterOutcome | None).decode


def stage_deletion(
    request: Request, mailbox: Mailbox, msg_id: int, done: Done, *, is_sent_on: bool
) -> None:
    """Delete a message, in an atomic block. Raises MESSAGE_NOT_FOUND or INVALID_REQUEST.

    `is_sent_on` says that the message is a letter which the client has returned or released.
    """
    partition = request.partition
    header = partition.deleter.delete(mailbox, msg_id, done)
    partition.tasks.reviews.report_deletion(mailbox, header)
    drop_letters_of(partition.writer, mailbox, msg_id)
    removal = removal_of(header, is_sent_on=is_sent_on)
    record_outcome(partition.mailboxes, mailbox, msg_id, removal, _user_of(request))


def rejection_for(request: Request, mailbox: Mailbox, msg_id: int) -> Rejection | None:
    """Return the request to the task of this letter, if it is a held task of another shard.

    Only the leader of that task knows whether a release has come first.
    """
    partition = request.partition
    if partition.shard is None or partition.feature_level < RETURNED_LETTERS:
        return None
    header = partition.sends.stored_header(mailbox, msg_id)
    if b"mq9-dead-letter-task" not in header:  # This spares most messages the parsing.
        return None
    headers = header_dict(header)
    task, origin = held_task_of(headers), headers.get("mq9-dead-letter-from", "").encode()
    if not task or mailbox.backend.has_address(origin):
        return None
    return Rejection(origin, task, mailbox.address, _user_of(request))


def send_rejection(
    partition: Partition,
    rejection: Rejection,
    done: Callable[[Mq9Error | None, LetterOutcome | None], None],
) -> None:
    """Reject a held task. `done` gets the end of its review, or None if that is unknown."""

    def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
        done(failure, None if failure else _decode_outcome(reply))

    mailboxes = partition.mailboxes
    slot = slot_of(rejection.address, mailboxes.slots)
    mailboxes.owner.request_slot(slot, REJECT, msgspec.msgpack.encode(rejection), on_reply)


def stage_end_of_review(
    request: Request, mailbox: Mailbox, msg_id: int, outcome: LetterOutcome
) -> Mq9Error | None:
    """Delete the letter of a task whose review has ended, in an atomic block.

    Returns the error for the client if somebody else has ended it.
    """
    partition = request.partition
    with suppress(NotFound):  # The note of the task was faster.
        partition.deleter.delete(mailbox, msg_id, ignore_result)
    record_outcome(partition.mailboxes, mailbox, msg_id, outcome.removal, outcome.user)
    is_own = (outcome.removal, outcome.user) == (Removal.REJECTED, _user_of(request))
    return None if is_own else error("MESSAGE_NOT_FOUND")


def _user_of(request: Request) -> str:
    return "" if request.author is None else request.author.name


def reply_with_outcomes(request: Request, msg_ids: list[int]) -> Scan:
    """Reply: `{error, outcomes: [{msg_id, stored, action?, text?, user?, time_ms?}]}`."""
    outcomes = []
    for msg_id in msg_ids:
        # Between two iterations, the mailbox can be removed, or dropped from memory.
        outcomes.append(_describe(request.partition, request.mailbox(), msg_id))
        yield _ROWS_PER_LETTER
    request.respond(success(outcomes=outcomes))


def _describe(partition: Partition, mailbox: Mailbox, msg_id: int) -> dict[str, object]:
    tier = tier_of(mailbox, msg_id) if 0 < msg_id <= mailbox.visible_id else None
    fields: dict[str, object] = {"msg_id": msg_id, "stored": tier is not None}
    if tier is not None:
        if _is_left_over(partition, mailbox, tier, msg_id):
            fields["action"] = Removal.RETURNED
    elif (outcome := find_outcome(partition.mailboxes, mailbox, msg_id)) is not None:
        time_ms = shown_ms(partition.clock, outcome.time_ms)
        fields.update(
            action=outcome.removal, text=_text_of(outcome), user=outcome.user, time_ms=time_ms
        )
    return fields


def _is_left_over(partition: Partition, mailbox: Mailbox, tier: int, msg_id: int) -> bool:
    """Return whether a redrive has sent a stored letter back, but has not deleted it."""
    group = partition.groups.find(mailbox, REDRIVE_GROUP.decode())
    # With `max_deliver`, the group also acknowledges a letter that it has failed to return.
    if group is None or mailbox.definition.max_deliver:
        return False
    return group.has_reached(tier, msg_id) and msg_id not in group.separate_by_id()


def _text_of(outcome: LetterOutcome) -> str:
    if outcome.removal is Removal.WITHDRAWN:
        return "its task has already ended"
    who = "the operator" if outcome.user == OPERATOR_NAME else outcome.user or "somebody"
    return f"{who} has already {outcome.removal} it"
