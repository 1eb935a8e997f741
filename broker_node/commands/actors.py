"""Who has changed a task, and whether a request still concerns the task that its sender saw."""

from typing import Final

import msgspec

from broker_node.commands.request import Request
from broker_node.mailbox.state.approvals import record_of
from broker_node.mailbox.state.task_record import Task
from mq9.errors import error
from mq9.protocol.requests import decode


class TaskConditionRequest(msgspec.Struct):
    """The body of TASK.RESUME and TASK.DELETE."""

    if_generation: int | None = None


_decoder: Final = msgspec.json.Decoder(TaskConditionRequest)


def generation_in(request: Request) -> int | None:
    """Return the `if_generation` of a request that has no other field."""
    return decode(_decoder, request.payload).if_generation


def actor_of(request: Request) -> str:
    """Return the name of the authenticated user of a request, or an empty text."""
    return record_of(request.author, "", 0).user


def check_unchanged(
    task: Task, *, if_generation: int | None = None, if_retries: int | None = None
) -> None:
    """Raise TASK_CHANGED if the task has had another event, or another retry, than the sender saw.

    `if_retries` suits a task that is at work, whose generation grows with each report of progress.
    """
    record = task.record
    if if_generation not in (None, record.generation) or if_retries not in (None, record.retries):
        raise error("TASK_CHANGED", task=task.id.decode(), generation=record.generation)
