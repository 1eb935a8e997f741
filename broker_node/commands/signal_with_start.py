"""A SEND with mq9-signal: signals the task with this msg_id, and opens it if there is none.

A new task gets the signal in the commit that opens it.
"""

import dataclasses
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.commands.content import mark_task
from broker_node.commands.handlers.task_signal import (
    TaskSignalRequest,
    check_content,
    parse_signal,
    stage_signal,
)
from broker_node.commands.request import Request
from broker_node.mailbox.tasks.labels import is_chosen
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.writing.admission import CLIENT, NewMessage, Offer
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import without
from mq9.protocol.options import NEW_TASK
from mq9.protocol.replies import success
from mq9.protocol.requests import decode
from mq9.protocol.task_states import TaskState

_HEADER: Final = "mq9-signal"
_ORIGIN: Final = dataclasses.replace(CLIENT, name="a task with a signal", can_review=False)


class _SignalHeader(TaskSignalRequest, forbid_unknown_fields=True):
    """The JSON in mq9-signal. `id` is the idempotency id of the signal."""

    id: str | None = None


_decoder: Final = msgspec.json.Decoder(_SignalHeader)


def take_signal(request: Request, offer: Offer) -> Signal:
    """Remove the signal from a prepared message, and return it. Raises an Mq9Error."""
    options = offer.options
    if options.task != NEW_TASK or not is_chosen(options.idempotency_id) or options.alternatives:
        reason = "needs `mq9-task: new` and mq9-msg-id, without a task group or alternatives"
        raise error("INVALID_HEADER", name=_HEADER, reason=reason)
    try:
        body = decode(_decoder, options.signal)
    except Mq9Error as failure:
        raise error("INVALID_HEADER", name=_HEADER, reason=failure.text) from None
    offer.origin, offer.header = _ORIGIN, without(offer.header, _HEADER)
    return parse_signal(request, body, request.owned_id((body.id or "").strip().encode()))


def send_with_signal(request: Request, message: NewMessage, signal: Signal) -> None:
    """Open the task with the signal. A concurrent request can open it first: see `on_sent`."""
    mailbox = request.mailbox()
    tags = check_content(request, mailbox, message.header, signal)

    def on_opened(failure: Mq9Error | None, fields: dict[str, Any]) -> None:
        if failure is None and "signal" in fields:
            mark_task(request, mailbox, fields["task"].encode(), tags)
        on_sent(request, signal, failure, fields)

    request.partition.sends.send(mailbox, message, on_opened, signal=signal)


def on_sent(
    request: Request, signal: Signal, failure: Mq9Error | None, fields: dict[str, Any]
) -> None:
    """Reply to the SEND. If it has found an earlier task, give that task the signal first."""
    if failure is not None or "signal" in fields:  # A new task has the signal already.
        request.finish(failure, success(**fields))
        return
    try:
        request.partition.check_open()
        if "task" not in fields:
            raise error(
                "INVALID_HEADER", name="mq9-msg-id", reason="a message without a task has this id"
            )
        mailbox, task_id = request.mailbox(), fields["task"].encode()
        moved_to = request.partition.tasks.get(mailbox, task_id).record.moved_to
        if moved_to:
            refuse = partial(_refuse_as_moved, request, fields["task"], moved_to)
            request.partition.transfers.when_delivered(mailbox, moved_to, refuse)
            return
        with mailbox.backend.commit.atomic():
            number, _ = stage_signal(request, mailbox, task_id, signal)
            mailbox.backend.commit.then(request.finish, success(**fields, signal=number))
    except Mq9Error as refusal:
        request.fail(refusal)


def _refuse_as_moved(request: Request, task: str, address: bytes, failure: Mq9Error | None) -> None:
    """Reject the request with the task's new address, at which AGENT.SEND repeats it."""
    if failure is None:
        failure = error("TASK_ENDED", task=task, state=TaskState.REJECTED)
        failure.fields["moved_to"] = address.decode("utf-8", "replace")
    request.fail(failure)
