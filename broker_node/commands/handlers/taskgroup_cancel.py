"""TASKGROUP.CANCEL.{address}.{group}: cancel all tasks of a group that have not ended."""

from broker_node.commands.content import screen_reason
from broker_node.commands.request import Request, id_in
from mq9.protocol.reason import short_reason
from mq9.protocol.requests import decode, task_cancel_decoder


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the cancellation is durable.

    From then on, no worker gets a task of the group.
    """
    body = decode(task_cancel_decoder, request.payload)
    group, mailbox = id_in(request.argument), request.mailbox()
    reason = screen_reason(request, mailbox, short_reason(body.reason or ""))
    request.partition.tasks.groups.cancel(mailbox, group, reason, request.finish)
    request.record()
