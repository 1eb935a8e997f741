"""TASK.RESUME.{address}.{task}: let all worker versions try a paused task again."""

from __future__ import annotations

from functools import partial

from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from mq9.errors import Mq9Error
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, resumed}`, once the new state is durable."""
    tasks, mailbox = request.partition.tasks, request.mailbox()
    task = tasks.get(mailbox, task_in(request))
    with mailbox.backend.commit.atomic():
        is_resumed = tasks.versions.resume(mailbox, task.id)
        mailbox.after_ack_commit(partial(_reply, request, is_resumed=is_resumed))


def _reply(request: Request, failure: Mq9Error | None, *, is_resumed: bool) -> None:
    if failure is not None:
        request.fail(failure)
    else:
        request.respond(success(resumed=is_resumed))
