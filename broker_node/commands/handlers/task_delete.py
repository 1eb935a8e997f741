"""TASK.DELETE.{address}.{task}: remove an ended task with its messages, subtasks and copies."""

from functools import partial

from broker_node.base.callbacks import Done
from broker_node.base.scans import Scan
from broker_node.commands.actors import check_unchanged, generation_in
from broker_node.commands.request import Request, id_in
from broker_node.commands.task_names import task_in
from broker_node.mailbox.tasks.erasure import STEP_ROWS
from mq9.errors import NotFound, NotLoaded, error


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the deletion is durable.

    What the task has left in other mailboxes is removed in the background.
    """
    id_in(request.argument)  # This rejects a subject without an id before anything else.
    partition, mailbox, request_id = request.partition, request.mailbox(), request.request_id()
    # A caller can use one idempotency id for several tasks, so a known id alone proves nothing.
    may_be_repeat = request_id and not _exists(request)
    if may_be_repeat and partition.writer.reply_if_duplicate(
        mailbox, request_id, lambda failure, *_: request.finish(failure)
    ):
        return
    task = task_in(request)
    scan = delete(
        request, task, request.finish, request_id=request_id, if_generation=generation_in(request)
    )
    partition.run_after_task(
        mailbox, task, partial(partition.run_scan, request, mailbox, scan), request.fail
    )


def _exists(request: Request) -> bool:
    try:
        return request.partition.tasks.store.find(request.mailbox(), task_in(request)) is not None
    except NotFound:
        return False


def delete(
    request: Request,
    task_id: bytes,
    done: Done,
    *,
    request_id: bytes = b"",
    if_generation: int | None = None,
) -> Scan:
    """Delete a task in steps. Raises an Mq9Error before any change if that is not possible now."""
    partition, tasks, mailbox = request.partition, request.partition.tasks, request.mailbox()
    task = tasks.get(mailbox, task_id)
    if task.record.has_ended and not tasks.store.has_durable_events(mailbox, task):
        # It has ended while this scan waited. The erasure would be put off until after the reply.
        commit = mailbox.backend.commit
        yield NotLoaded(lambda resume, _account: commit.then(resume))
        mailbox = request.mailbox()
        task = tasks.get(mailbox, task_id)
    check_unchanged(task, if_generation=if_generation)
    if not task.record.has_ended:
        raise error("INVALID_REQUEST", reason="the task has not ended; cancel it first")
    tasks.cleanups.check_ended(mailbox, task)
    with mailbox.backend.commit.atomic():
        has_more = tasks.erasure.step(mailbox, task)
        if request_id and partition.writer.ids.find(mailbox, request_id) is None:
            expires_ms = partition.clock.wall_ms() + partition.writer.dedup_window_ms
            partition.writer.ids.stage(mailbox, request_id, 0, expires_ms)
    while has_more:
        yield STEP_ROWS
        mailbox = request.mailbox()
        rest = tasks.store.find(mailbox, task_id)
        has_more = rest is not None and tasks.erasure.step(mailbox, rest)
    mailbox.backend.commit.then(done)
