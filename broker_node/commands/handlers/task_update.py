"""TASK.UPDATE.{address}.{task}: change a task, usually as its worker.

One request can report progress, store steps or a snapshot, suspend the task, ask a question or end
the task. This module validates the body, builds a `TaskUpdate`, and applies the content policy.
The update then commits together with the messages in `sends`.
"""

from functools import partial
from typing import Final

from msgspec.structs import replace

from broker_node.commands.content import TaskScreening, screen_task
from broker_node.commands.handlers.msg_ack import lease_ms
from broker_node.commands.live_screening import end_output
from broker_node.commands.references import (
    find_result_files,
    link_of_result,
    link_of_snapshot,
    may_name_files,
    screen_with_files,
)
from broker_node.commands.request import Request, id_in
from broker_node.commands.sends import commit_with_sends
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery_pause import pause_notice
from broker_node.mailbox.state.questions import parse_ask
from broker_node.mailbox.state.wait_terms import Pause, check_name, parse_wait
from broker_node.mailbox.tasks.attempt_log import short_traceback
from broker_node.mailbox.tasks.freeing import parse_free
from broker_node.mailbox.tasks.step_log import JOURNAL_FORMAT
from broker_node.mailbox.tasks.steps import parse_step
from broker_node.mailbox.tasks.update_terms import TaskUpdate
from broker_node.storage.object_rows import ObjectLink
from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import (
    PAUSE_CALL_CHARS_MAX,
    PAUSE_TEXT_BYTES_MAX,
    RUNNING_STEPS_MAX,
    STEPS_MAX,
    TASK_EVENT_BYTES_MAX,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.options import is_task_id
from mq9.protocol.reason import short_reason
from mq9.protocol.replies import success
from mq9.protocol.requests import (
    PauseRequest,
    TaskUpdateRequest,
    decode,
    parse_fence,
    task_update_decoder,
)
from mq9.protocol.task_states import ASKING, ENDED, WORKER_STATES, TaskState

_STATES: Final = {state.value: state for state in TaskState}


def handle(request: Request) -> None:
    """Reply: `{error, state, generation, last_step?, now_ms?}`, once the change is durable."""
    body = decode(task_update_decoder, request.payload)
    task = id_in(request.argument)
    if not is_task_id(task):
        raise error(
            "INVALID_REQUEST", reason="the id of a task has 1 to 64 letters, digits, '-' and '_'"
        )
    mailbox = request.mailbox()
    if body.stopping is not None:
        _hold_cleanup(request, body, mailbox, task)
    elif request.header and may_name_files(request.header):
        commit = partial(_commit, request, body, mailbox, task)
        find_result_files(request, mailbox, task, bytes(body.result), commit)
    else:
        _commit(request, body, mailbox, task, (), ())


def _hold_cleanup(request: Request, body: TaskUpdateRequest, mailbox: Mailbox, task: bytes) -> None:
    """Hold the clean-up of an ended task while its worker is stopping, or let it start."""
    tasks, fence = request.partition.tasks, parse_fence(body.fence)
    if not fence:
        raise error("INVALID_REQUEST", reason="stopping needs the fence of a worker")
    ended = tasks.get(mailbox, task)
    with mailbox.backend.commit.atomic():
        tasks.cleanups.hold(mailbox, ended, fence, is_stopping=bool(body.stopping))
        mailbox.after_ack_commit(request.finish)


def _link_of(
    request: Request, mailbox: Mailbox, task: bytes, update: TaskUpdate
) -> tuple[ObjectLink | None, bytes]:
    """Return the object in the request's header, and for a result also its first bytes.

    The object belongs to the result. Without a result, it belongs to the snapshot, or else to the
    last step.
    """
    is_progress = update.snapshot or update.steps
    if update.result or not is_progress:
        return link_of_result(request, mailbox, task, update.result)
    if not request.header:
        return None, b""
    steps = update.steps or []
    value = update.snapshot or bytes(steps[-1].value)
    return link_of_snapshot(request, mailbox, task, value), b""


def _commit(
    request: Request,
    body: TaskUpdateRequest,
    mailbox: Mailbox,
    task: bytes,
    files: tuple[ObjectLink, ...],
    beginnings: tuple[bytes, ...],
) -> None:
    """Build the update, apply the content policy, and commit it with the request's `sends`.

    `beginnings` are the first bytes of the result's `files`, which the content policy reads.
    """
    partition, update = request.partition, _parse_update(request, body, mailbox)
    update.files = files
    _add_question(request, body, update)
    if body.traceback and update.fence:
        update.traceback = short_traceback(body.traceback)
    if body.steps is not None or body.wait is not None:
        _add_steps_and_wait(request, body, update)
    if body.pause or body.free or body.question_key:
        _add_journal_fields(body, update)
    _add_running_steps(body, update)
    update.link, beginning = _link_of(request, mailbox, task, update)

    if request.broker.access.checks is not None:
        if update.fence and update.ends_run:
            end_output(request, mailbox, [task])

        def add_content(screening: TaskScreening) -> None:
            screen_with_files(request, screening, update, beginning, beginnings)
            _screen(screening, update)
            screening.add_session_copy(task, update)

        update.tags = screen_task(request, mailbox, add_content)

    change = partial(partition.tasks.stage_update, mailbox, task, update)
    changes_journal = update.steps or update.wait or update.pause or update.free
    reply = _reply_with_steps if changes_journal else reply_with_state
    commit_with_sends(request, mailbox, body.sends, change, partial(reply, request, mailbox, task))


def _add_question(request: Request, body: TaskUpdateRequest, update: TaskUpdate) -> None:
    if body.ask is None:
        return
    if update.state not in ASKING:
        raise error("INVALID_REQUEST", reason="ask needs the state input-required or auth-required")
    update.ask = parse_ask(body.ask, request.partition.clock.wall_ms())


def _add_steps_and_wait(request: Request, body: TaskUpdateRequest, update: TaskUpdate) -> None:
    clock = request.partition.clock
    if not update.fence:
        raise error("INVALID_REQUEST", reason="steps and wait need the fence of a worker")
    if len(body.steps or ()) > STEPS_MAX:
        raise error("INVALID_REQUEST", reason=f"more than {STEPS_MAX} steps in one request")
    update.steps = [parse_step(item, clock) for item in body.steps or ()]
    if body.wait is None:
        return
    if update.state in ENDED:
        raise error("INVALID_REQUEST", reason=f"a task cannot wait in the state {update.state}")
    update.wait = parse_wait(body.wait, clock)
    update.signals_after = body.wait.signals_after or 0


def _add_running_steps(body: TaskUpdateRequest, update: TaskUpdate) -> None:
    if body.running is not None and update.fence:
        update.running = tuple(body.running[:RUNNING_STEPS_MAX])
        for name in update.running:
            check_name(name, "the name of a running step")


def _add_journal_fields(body: TaskUpdateRequest, update: TaskUpdate) -> None:
    """Add `question_key`, `free` and `pause` to the update."""
    if not update.fence:
        raise error(
            "INVALID_REQUEST", reason="pause, free and question_key need the fence of a worker"
        )
    if body.question_key and update.state in ASKING:
        check_name(body.question_key, "question_key")
        update.question_key = body.question_key
    if body.free is not None:
        if not update.snapshot or update.state in ENDED:
            raise error(
                "INVALID_REQUEST", reason="free needs a snapshot, and a task that continues"
            )
        update.free = parse_free(body.free)
    if body.pause is not None:
        if update.state or update.wait:
            raise error("INVALID_REQUEST", reason="pause excludes state and wait")
        update.pause = _parse_pause(body.pause, is_raised=body.raised)
        update.reason = _reason_for(update.pause)


def _reason_for(pause: Pause) -> str:
    return f"paused: {short_reason(pause.reason)}"


def _parse_pause(given: PauseRequest, *, is_raised: bool | None) -> Pause:
    call = given.call or ""
    if not call.isascii() or len(call) > PAUSE_CALL_CHARS_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"call in pause may have {PAUSE_CALL_CHARS_MAX} ASCII characters",
        )
    reason, expected, actual = (
        short_reason(text or "", PAUSE_TEXT_BYTES_MAX)
        for text in (given.reason, given.expected, given.actual)
    )
    return Pause(reason, expected, actual, call, is_raised)


def _screen(screening: TaskScreening, update: TaskUpdate) -> None:
    """Add everything except the result to a screening, and replace the reasons that it refuses."""
    steps = update.steps or []
    link = None if update.result else update.link  # The object of a result is screened with it.
    if update.ask is not None and update.ask.sealed:
        screening.add_value("question", update.ask.sealed)
    screening.add_value("question", update.ask.content if update.ask is not None else b"")
    if update.ask is not None and not screening.permits_schema(update.ask.schema):
        update.ask = replace(update.ask, schema=b"")
    if update.ask is not None and not screening.permits_refusal(update.ask.refusal):
        update.ask = update.ask.without_refusal()
    screening.add_value("event", update.event)
    if link is None:
        screening.add_value("snapshot", update.snapshot)
    else:
        screening.add_object("snapshot" if update.snapshot else "step", link)
    for step in steps:
        is_reference = link is not None and not update.snapshot and step is steps[-1]
        screening.add_value("step", b"" if is_reference else bytes(step.value))
        step.error = screening.add_reason(step.error)

    update.traceback = screening.add_reason(update.traceback)
    if (pause := update.pause) is None:
        update.reason = screening.add_reason(update.reason)
        return
    texts = (pause.reason, pause.expected, pause.actual)
    reason, expected, actual = map(screening.add_reason, texts)
    update.pause = replace(pause, reason=reason, expected=expected, actual=actual)
    update.reason = _reason_for(update.pause)


def _parse_update(request: Request, body: TaskUpdateRequest, mailbox: Mailbox) -> TaskUpdate:
    """Return the update with its basic fields."""
    fence = parse_fence(body.fence)
    # A worker proves its right with its fencing token. Anybody else names the generation that it
    # has seen. A request must have exactly one of them.
    has_generation = body.if_generation is not None
    if bool(fence) is has_generation:
        raise error("INVALID_REQUEST", reason="either fence or if_generation is needed")
    allowed = WORKER_STATES if fence else _STATES
    if body.state and body.state not in allowed:
        raise error("INVALID_REQUEST", reason=f"state must be one of {', '.join(sorted(allowed))}")
    event = bytes(body.event)
    if len(event) > TASK_EVENT_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(event), limit=TASK_EVENT_BYTES_MAX)
    return TaskUpdate(
        fence=fence,
        if_generation=-1 if body.if_generation is None else body.if_generation,
        state=_STATES[body.state] if body.state else None,
        reason=short_reason(body.reason) if body.reason else "",
        is_raised=body.raised,
        event=event,
        result=bytes(body.result),
        snapshot=bytes(body.snapshot),
        owner=request.lease_owner,
        lease_ms=lease_ms(request, mailbox, body.ack_wait_ms),
    )


def reply_with_state(
    request: Request, mailbox: Mailbox, task: bytes, tasks: list[str], failure: Mq9Error | None
) -> None:
    """Reply with the state of a task after a change. `tasks` are those that the change opened."""
    if failure is not None:
        request.fail(failure)
        return
    record = request.partition.tasks.store.durable_record(mailbox, task)
    if record is not None and not tasks and not mailbox.definition.pause:
        # Shortcut: the usual reply is formatted directly, without a dict and the JSON encoder.
        request.respond(
            b'{"error":"","state":"%b","generation":%d}'
            % (record.state.encode(), record.generation)
        )
        return
    fields: dict[str, object] = {}
    if record is not None:
        fields.update(state=record.state, generation=record.generation)
    if tasks:
        fields["tasks"] = tasks
    request.respond(success(**fields, **pause_notice(mailbox, request.partition.clock)))


def _reply_with_steps(
    request: Request, mailbox: Mailbox, task: bytes, tasks: list[str], failure: Mq9Error | None
) -> None:
    """Reply like `reply_with_state`, and add the end of the journal and the broker's time."""
    record = (
        request.partition.tasks.store.durable_record(mailbox, task) if failure is None else None
    )
    if record is None or record.log is None:
        reply_with_state(request, mailbox, task, tasks, failure)
        return
    clock = request.partition.clock
    fields: dict[str, object] = {
        "last_step": record.log.last,
        "now_ms": shown_ms(clock, clock.wall_ms()),
        "journal": JOURNAL_FORMAT,
    }
    if tasks:
        fields["tasks"] = tasks
    if mailbox.definition.pause:
        fields.update(pause_notice(mailbox, clock))
    request.respond(success(state=record.state, generation=record.generation, **fields))
