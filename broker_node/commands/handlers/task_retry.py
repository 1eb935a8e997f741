"""TASK.RETRY.{address}.{task}: run a failed, canceled or rejected task again, under the same id.

The task gets a new message with its input, and by default keeps its recorded steps, so that the
replay continues where it has stopped. With `from_step`, that step and all later ones are dropped.
For a task that a guard has quarantined, the request is its release (tasks/reviews.py).
TASK.CORRECT, TASK.DECIDE and TASK.BULK use the functions of this module too.
"""

from collections.abc import Callable, Generator
from functools import partial
from typing import Annotated, Final, NamedTuple

import msgspec

from broker_node.base.callbacks import Done
from broker_node.base.scans import Scan
from broker_node.commands.actors import actor_of
from broker_node.commands.handlers.task_update import reply_with_state
from broker_node.commands.quarantine import check_reviewer
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.state.task_record import StepLog, Task
from broker_node.mailbox.tasks.labels import check_rerun
from broker_node.mailbox.tasks.ledger import evicted
from broker_node.mailbox.tasks.step_log import drop_steps
from broker_node.mailbox.tasks.steps import may_have_answer, number_of, read_steps
from broker_node.mailbox.tasks.undone_steps import UndoneSteps
from broker_node.mailbox.writing.admission import NewMessage, Offer, Origin, admit
from broker_node.storage.object_rows import ObjectRow, message_link_key
from mq9.common.config.limits import SCAN_ROW_BYTES, STEP_PAGE_MAX
from mq9.errors import error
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
    is_running=True,
    is_clean=True,
    is_counted=True,
)

# Results of `_first_dropped`. Steps are numbered from 1.
_KEEP_ALL: Final = 0
_DROP_ALL: Final = 1


class TaskRetryRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.RETRY."""

    if_generation: int | None = None
    # The name or the number of the first step that runs again. An empty name stands for all steps.
    from_step: str | Annotated[int, msgspec.Meta(ge=1, le=1 << 53)] | None = None


class RetryPlan(NamedTuple):
    """How a task runs again."""

    if_generation: int | None = None
    from_step: str | int | None = None
    corrected: NewMessage | None = None  # It replaces the input: see task_correct.py.


class _FoundStep(NamedTuple):
    """The result of the search for the step that `from_step` names."""

    number: int = 0  # The number of the first step with this name; 0 if there is none.
    generation: int | None = None  # The task's generation when the search began.
    undone: UndoneSteps | None = None  # Only for a task with a clean-up or with subtasks.


_decoder: Final = msgspec.json.Decoder(TaskRetryRequest)


def handle(request: Request) -> None:
    """Reply: `{error, state, generation}`, once the new state is durable."""
    body = decode(_decoder, request.payload)
    task = task_in(request)
    found = request.partition.tasks.store.find(request.mailbox(), task)
    if found is not None and found.record.quarantine:
        commit_once(request, task, partial(_release, request, task, body.if_generation))
    else:
        retry_and_reply(request, task, RetryPlan(body.if_generation, body.from_step))


def _release(request: Request, task_id: bytes, if_generation: int | None, done: Done) -> None:
    """Give a held task to its workers. Needs an atomic block."""
    mailbox, tasks = request.mailbox(), request.partition.tasks
    task = tasks.get(mailbox, task_id)
    if not task.record.quarantine or if_generation not in (None, task.record.generation):
        raise error("TASK_CHANGED", task=task_id.decode(), generation=task.record.generation)
    check_reviewer(request, task)
    tasks.reviews.release(mailbox, task, actor_of(request))
    mailbox.backend.commit.then(done)


def retry_and_reply(request: Request, task: bytes, plan: RetryPlan) -> None:
    """Find the step at which the task begins, retry it, and end the request."""
    if plan.from_step:
        scan = _search_and_commit(request, task, plan, plan.from_step)
        request.partition.run_scan(request, request.mailbox(), scan)
    else:
        commit_once(request, task, partial(_stage, request, task, plan, _FoundStep()))


def retry(request: Request, task: bytes, from_step: str | None, done: Done) -> Scan:
    """Retry one task of a bulk operation. Raises an Mq9Error before any change."""
    found = _FoundStep()
    if from_step:
        found = yield from _search(request, task, from_step)
    mailbox = request.mailbox()
    with mailbox.backend.commit.atomic():
        _stage(request, task, RetryPlan(from_step=from_step), found, done)


def _search_and_commit(request: Request, task: bytes, plan: RetryPlan, step: str | int) -> Scan:
    found = yield from _search(request, task, step)
    commit_once(request, task, partial(_stage, request, task, plan, found))


def _search(request: Request, task: bytes, step: str | int) -> Generator[int, None, _FoundStep]:
    """Read the steps until one has this name, or all of them if a clean-up may concern them.

    An ended task gets no new steps, so the result holds as long as the generation stays the same.
    """
    store = request.partition.tasks.store
    record = store.get_durable(request.mailbox(), task)
    generation, undone = record.generation, UndoneSteps.of(record)
    number, after = step if isinstance(step, int) else 0, 0
    while True:
        # Between two iterations, the mailbox can be removed, or dropped from memory.
        mailbox = request.mailbox()
        record = store.get_durable(mailbox, task)
        rows, after = read_steps(mailbox, task, record.log or StepLog(0), after, STEP_PAGE_MAX)
        if not number:
            number = number_of(rows, str(step))
        if undone is not None:
            undone.add(rows)
        yield len(rows) + sum(map(len, rows)) // SCAN_ROW_BYTES
        is_last_page = not after
        if is_last_page or (number and undone is None):
            return _FoundStep(number, generation, undone)


def request_id_for(request: Request, task: bytes) -> bytes:
    """Return the request's idempotency id, or empty.

    It includes the task and the command, because a client can use one key for several of them.
    """
    key, command = request.request_id(), request.command.name
    if not key:
        return b""
    # Release 0.7 has stored the ids of retries without the command.
    suffix = b"" if command == "TASK.RETRY" else b"\n" + command.encode()
    return b"%b\n%b%b" % (key, task, suffix)


def commit_once(request: Request, task: bytes, change: Callable[[Done], None]) -> None:
    """Stage a change unless the request is a repetition, and reply with the state of the task."""
    partition, mailbox = request.partition, request.mailbox()
    done = partial(reply_with_state, request, mailbox, task, [])
    request_id = request_id_for(request, task)
    commit = partial(partition.sends.commit_with, mailbox, (), request_id, change, done)
    partition.run_when_visible(mailbox, commit, request.fail)


def check_retry(task: Task, if_generation: int | None) -> None:
    """Raise an error unless the task is in a state from which it can run again."""
    record = task.record
    if not record.has_ended or if_generation not in (None, record.generation):
        raise error("TASK_CHANGED", task=task.id.decode(), generation=record.generation)
    if record.state is TaskState.COMPLETED or record.moved_to:
        raise error("TASK_ENDED", task=task.id.decode(), state=record.state)
    if record.erase_after is not None:
        raise error("TASK_NOT_FOUND", task=task.id.decode())
    if record.is_trimmed:
        raise evicted(task.id, "steps")
    if record.cancel_after is not None:
        raise error("UNAVAILABLE", reason="the subtasks are being canceled; retry")


def _first_dropped(task: Task, from_step: str | int | None, found: _FoundStep) -> int:
    """Return the number of the first step to drop, or _KEEP_ALL. Raises for an unknown step."""
    if from_step is None:
        # A clean-up has undone what the steps did, so their results are no longer true.
        return _DROP_ALL if task.record.cleanup else _KEEP_ALL
    if not from_step:
        return _DROP_ALL
    check_retry(task, found.generation)  # The task must not have changed since the search.
    if isinstance(from_step, int):
        log = task.record.log
        if log is None or not any(first <= from_step <= last for first, last in log.ranges):
            raise error(
                "INVALID_REQUEST", reason=f"the task has no step with the number {from_step}"
            )
        return from_step
    if not found.number:
        raise error(
            "INVALID_REQUEST",
            reason=short_reason(f"the task has no step with the name {from_step!r}"),
        )
    return found.number


def input_offer(request: Request, task: Task, origin: Origin) -> Offer:
    """Return the stored input of a task as a new message. Raises INVALID_REQUEST if it is gone."""
    mailbox, tasks = request.mailbox(), request.partition.tasks
    first = tasks.inputs.find(mailbox, task)
    place = task.record.first_message
    is_being_stored = first is None and place is not None and place[1] > mailbox.visible_id
    if is_being_stored:  # Another retry has just replaced the input.
        raise error("UNAVAILABLE", reason="the input of the task is being stored; retry")
    link = None if first is None else tasks.inputs.link_of(mailbox, task, first)
    if first is None or (link is None and object_in(first.message.header)):
        raise error(
            "INVALID_REQUEST",
            reason="the broker does not have the input of the task; submit it again",
        )
    old = first.message
    # The new message lives as long as the old one did. A time to live of 0 means for ever.
    ttl_ms = max(old.expires_ms - old.create_ms, 1) if old.expires_ms else 0
    options = SendOptions(first.tier, ttl_ms=ttl_ms, tags=old.tags)
    return Offer(
        origin,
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


def _stage(
    request: Request, task_id: bytes, plan: RetryPlan, found: _FoundStep, done: Done
) -> None:
    """Check the task, stage its new message, and open it again. Needs an atomic block."""
    partition, mailbox, corrected = request.partition, request.mailbox(), plan.corrected
    tasks = partition.tasks
    new_bytes = 0 if corrected is None else len(corrected.header) + len(corrected.payload)
    # This comes first, because making space can evict the task or its input.
    partition.writer.check_overdraft(mailbox, new_bytes)
    tasks.cleanups.ask_descendants(mailbox, task_id)
    task = tasks.get(mailbox, task_id)
    check_retry(task, plan.if_generation)
    check_rerun(mailbox, task)
    if task.record.task_group:
        tasks.groups.check_rerun(mailbox, task)
    first_dropped = _first_dropped(task, plan.from_step, found)
    _check_cleanups(request, task, first_dropped, found.undone or UndoneSteps())

    if corrected is None:
        options, reason = _store_same_input(request, task), ""
    else:
        options, reason = corrected.options, "its input was corrected"
        _store_corrected_input(request, task, corrected)
    place = options.tier, mailbox.last_id
    # This applies even to a task without steps, which still needs new keys and new subtasks.
    if first_dropped != _KEEP_ALL:
        drop_steps(mailbox, task.record.ensure_log(), first_dropped, partition.clock.wall_ms())
        task.record.use_new_keys()
    if corrected is not None and (log := task.record.log) is not None:
        log.has_corrected_input = may_have_answer(mailbox, task.id, log)
        log.corrected_at = log.last if log.ranges else 0
    task.record.retire_cleanup()
    tasks.reruns.begin(mailbox, task, place, options.ttl_ms, reason=reason, by=actor_of(request))
    if corrected is not None:
        tasks.sessions.copy_input(mailbox, task, corrected)
    mailbox.backend.commit.then(done)


def _check_cleanups(request: Request, task: Task, first_dropped: int, undone: UndoneSteps) -> None:
    """Raise an error if the retry would repeat work that a clean-up has not undone."""
    drops_steps = first_dropped != _KEEP_ALL
    request.partition.tasks.cleanups.check_retry(
        request.mailbox(),
        task,
        repeats_steps=drops_steps and first_dropped <= undone.last_step,
        repeats_subtasks=drops_steps and first_dropped <= undone.last_subtask,
    )


def _store_same_input(request: Request, task: Task) -> SendOptions:
    """Stage a copy of the input, and return its options. The copy shares the original's object."""
    mailbox, writer = request.mailbox(), request.partition.writer
    offer = input_offer(request, task, _ORIGIN)
    offer.header = request.partition.returns.mark_rerun(mailbox, task, offer.header)
    writer.accept(mailbox, admit(writer.mailboxes, offer))
    if offer.link is not None:
        objects = writer.mailboxes.large_objects
        key = message_link_key(mailbox.id, mailbox.last_id)
        objects.attach(mailbox, key, objects.hold(mailbox, offer.link))
    return offer.options


def _store_corrected_input(request: Request, task: Task, message: NewMessage) -> None:
    """Stage a new input, which takes over its upload. Its files replace those of the task."""
    partition, mailbox, link = request.partition, request.mailbox(), message.link
    objects = partition.mailboxes.large_objects
    if link is not None:
        # This raises an error if the upload has got another owner while the request waited.
        objects.find_upload(mailbox, link.digest, link.parts)
    partition.writer.accept(mailbox, message)
    if link is not None:
        objects.attach(mailbox, message_link_key(mailbox.id, mailbox.last_id), link)
    files = [objects.hold(mailbox, each) for each in message.files]
    partition.tasks.store.set_files(mailbox, task, ObjectRow.FILE, files)
