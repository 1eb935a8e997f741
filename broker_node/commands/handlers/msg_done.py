"""MSG.DONE.{address}.{delivery}: the outcome of a window delivery, sent to its reply subject.

The payload is empty, or one of the words that the clients of JetStream send: `msg.ack()`,
`msg.nak()`, `msg.term()` and `msg.in_progress()` have their usual meaning. For a task, any other
payload is its result.

Most plain acknowledgements do not come here, but take the shortcut `acknowledge` in windows.py.
"""

import re
from functools import partial
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.commands.content import TaskScreening, screen_reason, screen_task
from broker_node.commands.handlers.msg_ack import add_ack_to_event, lease_ms
from broker_node.commands.live_screening import end_output
from broker_node.commands.references import (
    find_result_files,
    link_of_result,
    may_name_files,
    screen_with_files,
)
from broker_node.commands.request import Request, id_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.ack_processor import SINGLE, Ack, Outcome
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.questions import as_json
from broker_node.mailbox.tasks.update_terms import TaskUpdate
from broker_node.storage.object_rows import ObjectLink
from mq9.common.config.limits import DELAY_S_MAX, JSON_BODY_BYTES_MAX
from mq9.common.files.json_depth import shallow
from mq9.errors import Forbidden, Mq9Error, error
from mq9.protocol.headers import header_dict
from mq9.protocol.reason import short_reason
from mq9.protocol.task_states import TaskState

_DELIVERY: Final = re.compile(rb"([0-9a-f]{1,16})-([0-9]{1,18})")  # {fencing token}-{message id}
_WORDS: Final = {
    b"+ACK": Outcome.DONE,
    b"-NAK": Outcome.RETRY,
    b"+WPI": Outcome.WORKING,
    b"+TERM": Outcome.DEAD,
}


class _NakOptions(msgspec.Struct):
    """The JSON object that can follow the word -NAK."""

    delay: int = 0  # in nanoseconds


_nak_options: Final = msgspec.json.Decoder(_NakOptions)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the outcome is durable.

    Without a reply subject, the outcome becomes durable with the next commit.
    """
    found = _DELIVERY.fullmatch(id_in(request.argument))
    if found is None:
        raise error("INVALID_REQUEST", reason="the subject is not the reply subject of a message")
    fence, msg_id = int(found[1], 16), int(found[2])
    partition, mailbox = request.partition, request.mailbox()
    group = partition.groups.find_leased(mailbox, fence, msg_id) if fence else None
    if group is None:
        raise partition.fetcher.leases.loss_error(fence, msg_id)
    outcome, delay_s, reason = _parse_outcome(request.payload)
    if request.broker.access.checks is not None and outcome in (Outcome.DONE, Outcome.DEAD):
        end_output(request, mailbox, filter(None, [_task_of(group, msg_id)]))

    may_be_result = outcome is Outcome.DONE and request.payload not in (b"", b"+ACK")
    task = _task_of(group, msg_id) if may_be_result else b""
    if task:
        if request.header and may_name_files(request.header):
            complete = partial(_complete, request, mailbox, task, fence)
            find_result_files(request, mailbox, task, request.payload, complete)
        else:
            _complete(request, mailbox, task, fence, (), ())
        return

    ack = Ack(
        group.name,
        (msg_id,),
        SINGLE,
        outcome,
        delay_s,
        reason,
        fence=fence,
        owner=request.lease_owner,
        is_nack=True,
    )
    if outcome is Outcome.WORKING:
        renewal_ms = _current_lease_ms(group, fence, msg_id) or lease_ms(request, mailbox, None)
        ack = ack._replace(lease_ms=renewal_ms)
    if request.event is not None:
        add_ack_to_event(request.event, ack)
    if reason:
        tasks = [_task_of(group, msg_id)]
        ack = ack._replace(reason=screen_reason(request, mailbox, reason, tasks))
    partition.ack_processor.ack(mailbox, ack, _when_done(request))


def _current_lease_ms(group: Group, fence: int, msg_id: int) -> int:
    """Return the length of the lease that the window has requested; 0 if it is unknown."""
    delivery = group.fenced(fence, msg_id)
    return delivery.lease.length_ms if delivery is not None and delivery.lease is not None else 0


def _when_done(request: Request) -> Done | None:
    """Return the callback for the commit; None if no reply, audit event or trace waits for it."""
    is_awaited = request.reply_to or request.event is not None or request.span is not None
    return request.finish if is_awaited else None


def _parse_outcome(payload: bytes) -> tuple[Outcome, float | None, str]:
    """Return the outcome, the delay before the next attempt, and the reason."""
    word, _, rest = payload.partition(b" ")
    # Shortcut: the first word of a result can be long, and need not be hashed for the lookup.
    outcome = _WORDS.get(word, Outcome.DONE) if len(word) <= len(b"+TERM") else Outcome.DONE
    if outcome is Outcome.DEAD:
        return outcome, None, short_reason(rest.decode("utf-8", "replace"))
    if outcome is not Outcome.RETRY or not rest:
        return outcome, None, ""
    try:
        delay_s = _nak_options.decode(shallow(rest)).delay / 1e9
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise error(
            "INVALID_REQUEST", reason='after -NAK, only {"delay": nanoseconds} is possible'
        ) from None
    if not 0 <= delay_s <= DELAY_S_MAX:
        raise error("INVALID_REQUEST", reason=f"delay must be 0 to {DELAY_S_MAX} seconds")
    return outcome, delay_s, ""


def _task_of(group: Group, msg_id: int) -> bytes:
    """Return the task to which the message belongs in this group; empty if there is none."""
    stored = group.stored.get(msg_id)
    return stored.task if stored is not None else b""


def _complete(
    request: Request,
    mailbox: Mailbox,
    task: bytes,
    fence: int,
    files: tuple[ObjectLink, ...],
    beginnings: tuple[bytes, ...],
) -> None:
    """Complete a task with the payload as its result, or fail it if the content policy objects.

    `beginnings` are the first bytes of the `files`, which the content policy reads.
    """
    update = TaskUpdate(
        fence,
        state=TaskState.COMPLETED,
        result=_result(request),
        owner=request.lease_owner,
        files=files,
    )
    link, beginning = link_of_result(request, mailbox, task, update.result)

    def add_content(screening: TaskScreening) -> None:
        screen_with_files(request, screening, update, beginning, beginnings)
        screening.add_session_copy(task, update)

    refusal: Mq9Error | None = None
    try:
        if request.broker.access.checks is not None:
            update.tags = screen_task(request, mailbox, add_content)
        update.link = link
    except Forbidden as failure:
        # Most clients wait for no reply here. If only the request failed, the lease would expire,
        # and a worker would repeat the work. So the task fails too.
        update.state = TaskState.FAILED
        update.reason = failure.text
        update.result = b""
        refusal = failure.with_traceback(None)  # It would form a cycle with this frame.
        if request.event is not None:
            request.event.result = failure.code
    request.partition.tasks.update(
        mailbox, task, update, lambda failure: request.finish(failure or refusal)
    )


def _result(request: Request) -> bytes:
    """Return the payload as JSON, by the rules of docs/design/clients.md#values."""
    payload = request.payload
    if len(payload) > JSON_BODY_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(payload), limit=JSON_BODY_BYTES_MAX)
    headers: dict[str, str] = {}
    if request.header:
        headers = {name.lower(): value for name, value in header_dict(request.header).items()}
    # With mq9-object, the payload is a reference in JSON, and mq9-type describes the object.
    kind = "json" if "mq9-object" in headers else headers.get("mq9-type", "")
    result = as_json(kind, payload)
    if not result:
        raise error("INVALID_REQUEST", reason="the result of a task is JSON, or text in UTF-8")
    return result
