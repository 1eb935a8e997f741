"""TASK.RETRY.{address}.{task}: run a task that has failed, or was canceled or rejected, again under its id."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from broker_node.commands.handlers.task_update import reply_with_state
from broker_node.commands.request import Request, id_in
from broker_node.mailbox.mailboxes import Done
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.task_store import Task, TaskState
from broker_node.mailbox.writing.admission import Offer, Origin, admit
from broker_node.storage.object_rows import ObjectRow, message_link_key
from mq9.errors import error
from mq9.features import SUBTASKS
from mq9.protocol.headers import SendOptions, object_in
from mq9.protocol.requests import decode

_ORIGIN: Final = Origin(name="a task that runs again", permits=None, grant="send", policy="again", is_clean=True, is_counted=True)


class TaskRetryRequest(msgspec.Struct):
    """TASK.RETRY."""

    if_generation: int | None = None


_decoder: Final = msgspec.json.Decoder(TaskRetryRequest)


def handle(request: Request) -> None:
    """Reply: `{error, state, generation}`, once the new state is durable."""
    body = decode(_decoder, request.payload)
    partition, task, mailbox = request.partition, id_in(request.argument), request.mailbox()
    partition.check_level(SUBTASKS, "tasks that run again")
    change, done = partial(_stage, request, mailbox, task, body), partial(reply_with_state, request, mailbox, task, [])
    commit = partial(partition.sends.commit_with, mailbox, (), request.request_id(), change, done)
    partition.run_when_visible(mailbox, commit, request.fail)


def _check(task: Task, if_generation: int | None) -> None:
    head = task.head
    if not head.has_ended or if_generation not in (None, head.generation):
        raise error("TASK_CHANGED", task=task.id.decode(), generation=head.generation)
    if head.state is TaskState.COMPLETED or head.moved_to:
        raise error("TASK_ENDED", task=task.id.decode(), state=head.state)
    if head.task_group:
        raise error("INVALID_REQUEST", reason="a task of a task group cannot run again; submit its input again")
    if head.cancel_after is not None:
        raise error("UNAVAILABLE", reason="the subtasks are being canceled; retry")


def _stage(request: Request, mailbox: Mailbox, task_id: bytes, body: TaskRetryRequest, done: Done) -> None:
    tasks, writer, objects = request.partition.tasks, request.partition.writer, request.partition.mailboxes.large_objects
    writer.check_room(mailbox, 0)  # first, because it can delete the task or its input
    task = tasks.get(mailbox, task_id)
    _check(task, body.if_generation)
    first = tasks.first_message(mailbox, task)
    link = None if first is None else tasks.reruns.link_of_input(mailbox, task, first)
    if first is None or (link is None and object_in(first.message.header)):
        raise error("INVALID_REQUEST", reason="the broker does not have the input of the task; submit it again")
    old = first.message
    options = SendOptions(first.tier, ttl_ms=old.expires_ms and max(old.expires_ms - old.create_ms, 1), tags=old.tags)
    offer = Offer(
        _ORIGIN, mailbox, mailbox.address, old.header, old.reply, old.payload, request.author, options=options,
        is_owner=bool(request.owner_hash), link=link, files=tasks.store.files(mailbox, task, ObjectRow.FILE),
    )  # fmt: skip
    writer.accept(mailbox, admit(writer.mailboxes, offer))
    if link is not None:
        objects.attach(mailbox, message_link_key(mailbox.id, mailbox.last_id), objects.hold(mailbox, link))
    tasks.reruns.begin(mailbox, task, first.tier, mailbox.last_id, options.ttl_ms)
    mailbox.backend.commit.then(done)
