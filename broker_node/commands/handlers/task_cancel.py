"""TASK.CANCEL.{address}.{task}: end a task whose caller no longer needs the result."""

from typing import Final

import msgspec

from broker_node.commands.actors import actor_of, check_unchanged
from broker_node.commands.content import screen_reason
from broker_node.commands.request import Request
from broker_node.commands.task_names import audit_first_message, task_in
from mq9.protocol.reason import short_reason
from mq9.protocol.requests import TaskCancelRequest, decode


class ConditionalCancelRequest(TaskCancelRequest, forbid_unknown_fields=True):
    """With `if_retries`, the request succeeds only if it is the one that cancels the task."""

    if_retries: int | None = None


_decoder: Final = msgspec.json.Decoder(ConditionalCancelRequest)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the new state is durable.

    The worker gets TASK_ENDED for its next request.
    """
    body = decode(_decoder, request.payload)
    task = task_in(request)
    audit_first_message(request, task)
    mailbox, tasks = request.mailbox(), request.partition.tasks
    if body.if_retries is not None:
        check_unchanged(tasks.get_open(mailbox, task), if_retries=body.if_retries)
    reason = screen_reason(request, mailbox, short_reason(body.reason or ""), [task])
    tasks.cancel(mailbox, task, reason, request.finish, by=actor_of(request))
    request.record()
