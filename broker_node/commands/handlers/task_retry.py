"""TASK.RETRY.{address}.{task}: run a task that has failed, or was canceled or rejected, again under its id."""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import Annotated, Final, NamedTuple

import msgspec

from broker_node.base.callbacks import Done
from broker_node.base.scans import Scan
from broker_node.commands.handlers.task_update import reply_with_state
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.labels import check_rerun
from broker_node.mailbox.tasks.ledger import evicted
from broker_node.mailbox.tasks.step_log import StepLog, drop_steps
from broker_node.mailbox.tasks.steps import number_of, read_steps
from broker_node.mailbox.tasks.task_store import Task
from broker_node.mailbox.writing.admission import Offer, Origin, admit
from broker_node.storage.object_rows import ObjectRow, message_link_key
from mq9.errors import error
from mq9.features import RESUMED_TASKS, STEPS, SUBTASKS
from mq9.limits import SCAN_ROW_BYTES, STEP_PAGE_MAX
from mq9.protocol.headers import object_in
from mq9.protocol.options import SendOptions
from mq9.protocol.reason import short_reason
from mq9.protocol.requests import decode
from mq9.protocol.task_states import TaskState

_ORIGIN: Final = Origin(
    name="a task that runs again",
    permits=None,
    grant="send",
    policy="again",
    is_clean=True,
    is_counted=True,
)


class TaskRetryRequest(msgspec.Struct):
    """TASK.RETRY."""

    if_generation: int | None = None
    # a name, or a number
    from_step: str | Annotated[int, msgspec.Meta(ge=1, le=1 << 53)] | None = None


class _Start(NamedTuple):
    """The result of the search for `from_step`."""

    number: int = 0  # of the first step with this name; 0: there is none
    generation: int | None = None  # of the task at the beginning of the search


_decoder: Final = msgspec.json.Decoder(TaskRetryRequest)


def handle(request: Request) -> None:
    """Reply: `{error, state, generation}`, once the new state is durable."""
    body = decode(_decoder, request.payload)
    partition, task, mailbox = request.partition, task_in(request), request.mailbox()
    partition.check_level(SUBTASKS, "tasks that run again")
    if body.from_step and isinstance(body.from_step, str):
        partition.check_level(STEPS, "steps")
        partition.run_scan(
            request, mailbox, _search_and_commit(request, task, body, body.from_step)
        )
    else:
        _commit(request, task, body, _Start())


def retry(request: Request, task: bytes, from_step: str | None, done: Done) -> Scan:
    """Retry one of many tasks. Raises an Mq9Error before any change."""
    start = (yield from _search(request, task, from_step)) if from_step else _Start()
    mailbox = request.mailbox()
    with mailbox.backend.commit.atomic():
        _stage(request, mailbox, task, TaskRetryRequest(from_step=from_step), start, done)


def _search_and_commit(request: Request, task: bytes, body: TaskRetryRequest, name: str) -> Scan:
    _commit(request, task, body, (yield from _search(request, task, name)))


def _search(request: Request, task: bytes, name: str) -> Generator[int, None, _Start]:
    """Read the steps until one has this name. A task that has ended gets no new ones."""
    store = request.partition.tasks.store
    start = _Start(0, store.get_durable(request.mailbox(), task).generation)
    after = 0
    while True:
        mailbox = request.mailbox()  # again, because it can be removed, or dropped from memory
        head = store.get_durable(mailbox, task)
        rows, after = read_steps(mailbox, task, head.log or StepLog(0), after, STEP_PAGE_MAX)
        start = start._replace(number=number_of(rows, name))
        yield len(rows) + sum(map(len, rows)) // SCAN_ROW_BYTES
        if start.number or not after:
            return start


def _commit(request: Request, task: bytes, body: TaskRetryRequest, start: _Start) -> None:
    partition, mailbox = request.partition, request.mailbox()
    change = partial(_stage, request, mailbox, task, body, start)
    done = partial(reply_with_state, request, mailbox, task, [])
    key = request.request_id()
    # a caller can use one key for several tasks and actions
    request_id = key and b"%b\n%b" % (key, task)
    commit = partial(partition.sends.commit_with, mailbox, (), request_id, change, done)
    partition.run_when_visible(mailbox, commit, request.fail)


def _check(task: Task, if_generation: int | None) -> None:
    head = task.head
    if not head.has_ended or if_generation not in (None, head.generation):
        raise error("TASK_CHANGED", task=task.id.decode(), generation=head.generation)
    if head.state is TaskState.COMPLETED or head.moved_to:
        raise error("TASK_ENDED", task=task.id.decode(), state=head.state)
    if head.erase_after is not None:
        raise error("TASK_NOT_FOUND", task=task.id.decode())
    if head.is_trimmed:
        raise evicted(task.id, "steps")
    if head.cancel_after is not None:
        raise error("UNAVAILABLE", reason="the subtasks are being canceled; retry")


def _first_dropped(task: Task, from_step: str | int | None, start: _Start) -> int:
    """The number from which the steps are dropped; 0: all of them stay. Raises an error if the step is unknown."""
    if from_step is None:
        return 1 if task.head.cleanup else 0  # the clean-up has undone what the steps have done
    if not from_step:
        return 1
    if isinstance(from_step, int):
        if task.head.log is None or not any(
            first <= from_step <= last for first, last in task.head.log.ranges
        ):
            raise error(
                "INVALID_REQUEST", reason=f"the task has no step with the number {from_step}"
            )
        return from_step
    _check(task, start.generation)
    if not start.number:
        raise error(
            "INVALID_REQUEST",
            reason=short_reason(f"the task has no step with the name {from_step!r}"),
        )
    return start.number


def _stage(
    request: Request,
    mailbox: Mailbox,
    task_id: bytes,
    body: TaskRetryRequest,
    start: _Start,
    done: Done,
) -> None:
    tasks, writer, objects = (
        request.partition.tasks,
        request.partition.writer,
        request.partition.mailboxes.large_objects,
    )
    writer.check_overdraft(mailbox, 0)  # first, because it can delete the task or its input
    task = tasks.get(mailbox, task_id)
    _check(task, body.if_generation)
    check_rerun(mailbox, task)
    if task.head.task_group:
        request.partition.check_level(RESUMED_TASKS, "retries in task groups")
        tasks.groups.check_rerun(mailbox, task)
    tasks.cleanups.check_retry(mailbox, task, has_chosen_step=body.from_step is not None)
    dropped = _first_dropped(task, body.from_step, start)
    first = tasks.inputs.find(mailbox, task)
    link = None if first is None else tasks.inputs.link_of(mailbox, task, first)
    if first is None or (link is None and object_in(first.message.header)):
        raise error(
            "INVALID_REQUEST",
            reason="the broker does not have the input of the task; submit it again",
        )
    old = first.message
    options = SendOptions(
        first.tier, ttl_ms=old.expires_ms and max(old.expires_ms - old.create_ms, 1), tags=old.tags
    )
    offer = Offer(
        _ORIGIN,
        mailbox,
        mailbox.address,
        old.header,
        old.reply,
        old.payload,
        author=request.author,
        options=options,
        is_owner=bool(request.owner_hash),
        link=link,
        files=tasks.store.files(mailbox, task, ObjectRow.FILE),
    )
    writer.accept(mailbox, admit(writer.mailboxes, offer))
    if link is not None:
        objects.attach(
            mailbox, message_link_key(mailbox.id, mailbox.last_id), objects.hold(mailbox, link)
        )
    # without steps, it still needs new keys and subtasks
    if dropped and request.partition.feature_level >= STEPS:
        drop_steps(mailbox, task.head.ensure_log(), dropped, request.partition.clock.wall_ms())
        task.head.has_new_keys = True
    task.head.retire_cleanup()
    tasks.reruns.begin(mailbox, task, first.tier, mailbox.last_id, options.ttl_ms)
    mailbox.backend.commit.then(done)
