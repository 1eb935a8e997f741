"""TASKGROUP.CREATE.{address}: create a group for a number of tasks.

A repeated request finds the same group by its idempotency id.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.commands.request import Request
from mq9.common.config.features import TASK_GROUPS
from mq9.common.config.limits import TASK_GROUP_TASKS_MAX
from mq9.errors import error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class TaskGroupCreateRequest(msgspec.Struct):
    """The body of TASKGROUP.CREATE."""

    count: int | None = None


_requests: Final = msgspec.json.Decoder(TaskGroupCreateRequest)


def handle(request: Request) -> None:
    """Reply: `{error, group, duplicate}`, once the group is durable."""
    count = decode(_requests, request.payload).count
    if count is None or not 1 <= count <= TASK_GROUP_TASKS_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"a task group has 1 to {TASK_GROUP_TASKS_MAX} tasks (count)"
        )
    mailbox = request.mailbox()
    request.partition.check_level(TASK_GROUPS, "task groups")
    group, is_duplicate = request.partition.tasks.groups.create(
        mailbox, request.request_id(), count, request.account.name
    )
    mailbox.backend.commit.then(
        request.finish, success(group=group.decode(), duplicate=is_duplicate)
    )
