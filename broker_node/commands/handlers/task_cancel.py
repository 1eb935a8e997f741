"""TASK.CANCEL.{address}.{task}: end a task whose caller no longer needs the result."""

from __future__ import annotations

from broker_node.commands.content import screen_reason
from broker_node.commands.request import Request
from broker_node.commands.task_names import audit_first_message, task_in
from mq9.protocol.reason import short_reason
from mq9.protocol.requests import decode, task_cancel_decoder


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the new state is durable.

    The worker gets TASK_ENDED for its next request.
    """
    body = decode(task_cancel_decoder, request.payload)
    task = task_in(request)
    audit_first_message(request, task)
    mailbox = request.mailbox()
    reason = screen_reason(request, mailbox, short_reason(body.reason or ""), [task])
    request.partition.tasks.cancel(mailbox, task, reason, request.finish)
    request.record()
