"""TASK.USAGE.{address}.{task}: claim model calls, and get the usage of a task and its ancestors."""

from typing import Annotated, Final

import msgspec

from broker_node.commands.request import Request, id_in
from broker_node.mailbox.tasks.claims import stored_calls
from mq9.errors import Mq9Error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode, parse_fence
from mq9.protocol.usage import Usage


class UsageRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.USAGE."""

    fence: str
    model_calls: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)] = 0


_decoder: Final = msgspec.json.Decoder(UsageRequest)


def handle(request: Request) -> None:
    """Reply: `{error, usage, stored_calls}`."""
    mailbox, partition, task_id = request.mailbox(), request.partition, id_in(request.argument)
    body = decode(_decoder, request.payload)
    partition.tasks.check_fence(mailbox, task_id, parse_fence(body.fence))
    task = partition.tasks.get(mailbox, task_id)

    def on_usage(failure: Mq9Error | None, usages: list[Usage]) -> None:
        request.finish(failure, success(usage=usages, stored_calls=stored_calls(task)))

    partition.claims.claim(mailbox, task, body.model_calls, on_usage)
