"""TASK.DECIDE.{address}.{task}: a paused call gets the recorded outcome, or runs as a new one.

This is no field of TASK.RESUME, because it needs another grant: a caller may resume its task, but
must not choose which work is repeated. For the same reason, this command also waives the clean-up
of an ended task.
"""

from functools import partial
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.commands.actors import actor_of, check_unchanged
from broker_node.commands.handlers.task_retry import commit_once
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from mq9.common.config.features import SETTLED_CLEANUPS
from mq9.errors import error
from mq9.protocol.repairs import Decision, OperatorDecision
from mq9.protocol.requests import decode
from mq9.protocol.task_states import ENDED_WITHOUT_RESULT


class TaskDecideRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.DECIDE. `if_generation` is that at which the operator saw the task."""

    decision: OperatorDecision
    if_generation: int


_decoder: Final = msgspec.json.Decoder(TaskDecideRequest)


def handle(request: Request) -> None:
    """Reply: `{error, state, generation}`, once the decision is durable."""
    body = decode(_decoder, request.payload)
    task = task_in(request)
    if request.event is not None:
        request.event.detail = body.decision
    if body.decision == "waive":
        request.partition.check_level(SETTLED_CLEANUPS, "waivers of a compensation")
        change = partial(_waive, request, task, body.if_generation)
    else:
        change = partial(_decide, request, task, body.decision, body.if_generation)
    commit_once(request, task, change)


def _waive(request: Request, task_id: bytes, if_generation: int, done: Done) -> None:
    mailbox, tasks = request.mailbox(), request.partition.tasks
    task = tasks.get(mailbox, task_id)
    check_unchanged(task, if_generation=if_generation)
    if task.record.state not in ENDED_WITHOUT_RESULT:
        reason = f"nothing is left to waive: the task is {task.record.state}"
        raise error("INVALID_REQUEST", reason=reason)
    tasks.cleanups.waive(mailbox, task, actor_of(request))
    mailbox.backend.commit.then(done)


def _decide(
    request: Request, task: bytes, decision: Decision, if_generation: int, done: Done
) -> None:
    mailbox, tasks = request.mailbox(), request.partition.tasks
    if request.event is not None:
        # The id of a task is a permission, so the audit log names its message.
        request.event.set_ids((tasks.get(mailbox, task).current,))
    tasks.decisions.decide(
        mailbox, task, decision, if_generation=if_generation, by=actor_of(request)
    )
    mailbox.after_ack_commit(done)
