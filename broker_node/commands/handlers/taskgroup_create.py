"""TASKGROUP.CREATE.{address}: create a group for a number of tasks.

A repeated request finds the same group by its idempotency id. The broker has none of the inputs
yet, so the client sends a digest, by which a reused id is refused before any task is sent.
"""

from typing import Final

import msgspec

from broker_node.commands.request import Request
from broker_node.mailbox.tasks.task_groups import Batch
from mq9.common.config.features import INPUT_DIGESTS
from mq9.common.config.limits import TASK_GROUP_TASKS_MAX
from mq9.errors import error
from mq9.protocol.input_digest import read_digests
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class TaskGroupCreateRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASKGROUP.CREATE."""

    count: int | None = None
    input_digest: str | None = None
    use_existing: bool | None = None


_requests: Final = msgspec.json.Decoder(TaskGroupCreateRequest)


def handle(request: Request) -> None:
    """Reply: `{error, group, duplicate}`, once the group is durable."""
    body = decode(_requests, request.payload)
    count = body.count
    if count is None or not 1 <= count <= TASK_GROUP_TASKS_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"a task group has 1 to {TASK_GROUP_TASKS_MAX} tasks (count)"
        )
    mailbox = request.mailbox()
    batch = Batch(count, _digests_in(request, body), uses_existing=bool(body.use_existing))
    group, is_duplicate = request.partition.tasks.groups.create(
        mailbox, request.request_id(), batch, request.account.name
    )
    mailbox.backend.commit.then(
        request.finish, success(group=group.decode(), duplicate=is_duplicate)
    )


def _digests_in(request: Request, body: TaskGroupCreateRequest) -> bytes:
    """Return the digests of the inputs; empty until all brokers can store them."""
    try:
        digests = read_digests((body.input_digest or "").encode())
    except ValueError as problem:
        raise error("INVALID_REQUEST", reason=f"input_digest {problem}") from None
    return digests if request.partition.feature_level >= INPUT_DIGESTS else b""
