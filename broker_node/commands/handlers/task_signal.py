"""TASK.SIGNAL.{address}.{task}: send a named value to a task that has not ended."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from broker_node.commands.actors import actor_of, check_unchanged
from broker_node.commands.content import mark_task, screen_value
from broker_node.commands.request import Request
from broker_node.commands.task_names import audit_first_message, task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.state.wait_terms import check_name
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.tasks.overdraft import check_task_capacity
from broker_node.mailbox.tasks.signals import digest_of_id, find_signal
from broker_node.mailbox.writing.admission import Offer, Origin, admit
from broker_node.policy.checks import is_sealed_value
from mq9.common.config.limits import TASK_EVENT_BYTES_MAX
from mq9.errors import error
from mq9.protocol.headers import is_sealed
from mq9.protocol.replies import success
from mq9.protocol.requests import check_utf8, decode

_ORIGIN: Final = Origin(name="a signal", permits=(), grant=None, policy="request", can_review=False)
_HEADER: Final = b"NATS/1.0\r\nmq9-type: json\r\n\r\n"
_ROW_BYTES: Final = 64  # The approximate size of a signal's rows, without its name and value.


class TaskSignalRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.SIGNAL. A missing value means true, but null is a value of its own."""

    name: str
    value: msgspec.Raw = msgspec.Raw(b"true")


class ConditionalSignalRequest(TaskSignalRequest, forbid_unknown_fields=True):
    """A signal for a task that exists, which can be tied to what its sender has seen."""

    if_generation: int | None = None
    if_retries: int | None = None


_decoder: Final = msgspec.json.Decoder(ConditionalSignalRequest)


def handle(request: Request) -> None:
    """Reply: `{error, number, duplicate?}`, once the signal is durable."""
    body = decode(_decoder, request.payload)
    partition, task_id, mailbox = request.partition, task_in(request), request.mailbox()
    audit_first_message(request, task_id)
    signal = parse_signal(request, body, request.request_id())
    # The task's first message must be visible, because it shows whether the task is sealed.
    partition.run_when_visible(
        mailbox, partial(_store, request, mailbox, task_id, signal, body), request.fail
    )


def _store(
    request: Request,
    mailbox: Mailbox,
    task_id: bytes,
    signal: Signal,
    body: ConditionalSignalRequest,
) -> None:
    task = request.partition.tasks.get(mailbox, task_id)
    is_repeated = find_signal(mailbox, task, signal.digest)
    if not is_repeated:
        check_unchanged(task, if_generation=body.if_generation, if_retries=body.if_retries)
    with mailbox.backend.commit.atomic():
        number, is_duplicate = stage_signal(request, mailbox, task_id, signal)
        reply = success(number=number, duplicate=True) if is_duplicate else success(number=number)
        mailbox.backend.commit.then(request.finish, reply)


def parse_signal(request: Request, body: TaskSignalRequest, request_id: bytes) -> Signal:
    """Validate a signal, and return it in its stored form. Raises an Mq9Error."""
    now_ms, digest = request.partition.clock.wall_ms(), digest_of_id(request_id)
    signal = Signal(body.name, bytes(body.value), now_ms, digest, actor_of(request))
    check_name(signal.name, "the name of a signal")
    check_utf8(signal.value, "the value of a signal")
    if len(signal.value) > TASK_EVENT_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(signal.value), limit=TASK_EVENT_BYTES_MAX)
    return signal


def stage_signal(
    request: Request, mailbox: Mailbox, task_id: bytes, signal: Signal
) -> tuple[int, bool]:
    """Stage a signal, and return its number and whether it is a duplicate.

    Needs an atomic block, and raises an Mq9Error before any change.
    """
    partition, tasks = request.partition, request.partition.tasks
    if number := find_signal(mailbox, tasks.get(mailbox, task_id), signal.digest):
        request.broker.counters.duplicates += 1
        return number, True
    task = tasks.get_open(mailbox, task_id)
    tasks.signals.check_count(task)
    tags = check_content(request, mailbox, _first_header(request, mailbox, task), signal)
    check_task_capacity(
        partition.writer, mailbox, task, _ROW_BYTES + len(signal.name) + len(signal.value)
    )
    request.broker.counters.signals += 1
    number = tasks.signals.add(mailbox, task, signal)
    mark_task(request, mailbox, task_id, tags)
    return number, False


def check_content(
    request: Request, mailbox: Mailbox, first_header: bytes, signal: Signal
) -> Sequence[bytes]:
    """Apply the content policy, and return its tags for the task.

    The policy reads a plain signal like an answer: both come from outside, and go to a model.
    """
    if not is_sealed(first_header):
        offer = Offer(
            _ORIGIN,
            mailbox,
            mailbox.address,
            _HEADER,
            b"",
            signal.content,
            author=request.author,
            request=request,
        )
        tags = admit(request.partition.mailboxes, offer).options.tags
        return tags.split(b",") if tags else []
    if not is_sealed_value(signal.value):
        raise error(
            "INVALID_REQUEST",
            reason='the task is sealed, so the value of a signal must be {"$sealed": ...}',
        )
    return screen_value(request, mailbox, "signal", signal.value)


def _first_header(request: Request, mailbox: Mailbox, task: Task) -> bytes:
    """Return the header of the task's first message, which may still be delayed."""
    if task.record.delayed_ms:
        return request.partition.delay_queue.read(mailbox, task.record.delay_id).header
    first = request.partition.tasks.inputs.find(mailbox, task)
    return b"" if first is None else first.message.header
