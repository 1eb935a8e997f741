"""TASK.CORRECT.{address}.{task}: TASK.RETRY with a new input, which is the payload.

The broker cannot know which recorded steps depend on the part of the input that has changed.
Keeping them could use a stale result, and dropping them could repeat a payment. So there is no
default: if the task has recorded work, the request must say which steps stay.
"""

from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.base.subjects import FROM_PEER
from broker_node.commands.content import prepare_session_copy
from broker_node.commands.handlers.task_retry import (
    RetryPlan,
    TaskRetryRequest,
    check_retry,
    input_offer,
    request_id_for,
    retry_and_reply,
)
from broker_node.commands.handlers.task_update import reply_with_state
from broker_node.commands.references import attach_upload, find_input_files
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.writing.admission import Offer, Origin, admit, prepare
from mq9.common.config.limits import HEADERS_BYTES_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol import headers
from mq9.protocol.repairs import RETRY_HEADER
from mq9.protocol.requests import decode

_ORIGIN: Final = Origin(
    name="a corrected input",
    permits=None,
    grant="send",
    policy="request",
    is_clean=True,
    is_counted=True,
    can_review=False,
)
# These headers describe the payload, so they come from the request. The task keeps the others.
_OF_PAYLOAD: Final = ("mq9-type", "mq9-sealed", "mq9-object", "mq9-files")
_NO_CHOICE: Final = (
    "the task has recorded work for its old input, so choose what stays: `keep_steps` reuses all "
    "finished steps with their old results; `from_step` reuses those before that step, and "
    "repeats the others; an empty `from_step` repeats all"
)


class TaskCorrectRequest(TaskRetryRequest, forbid_unknown_fields=True):
    """The JSON in the header mq9-retry of TASK.CORRECT."""

    keep_steps: bool | None = None


_decoder: Final = msgspec.json.Decoder(TaskCorrectRequest)


def handle(request: Request) -> None:
    """Reply: `{error, state, generation}`, once the new state is durable."""
    body = decode(_decoder, headers.value(request.header, RETRY_HEADER))
    partition, task_id, mailbox = request.partition, task_in(request), request.mailbox()
    if _reply_if_repeated(request, task_id):
        return
    task = partition.tasks.get(mailbox, task_id)
    check_retry(task, body.if_generation)
    if task.record.cleanup_of:
        reason = "a compensation task needs the input of the task that it undoes"
        raise error("INVALID_REQUEST", reason=reason)
    _check_choice(request, task, body)

    offer = _corrected_offer(request, task)
    prepare(partition.mailboxes, offer)
    if offer.options.reference:
        attach_upload(request, offer)
    # The search for files can wait, and the checks above hold only for this generation.
    plan = RetryPlan(task.record.generation, body.from_step)
    finish = partial(_admit_and_retry, request, task_id, plan, offer)
    if offer.options.files:
        find_input_files(request, offer, finish)
    else:
        finish()


def _reply_if_repeated(request: Request, task_id: bytes) -> bool:
    """Reply if the request is a repetition, and return whether it is.

    A repetition would fail the checks, because its task is open and its upload has an owner.
    """
    mailbox, request_id = request.mailbox(), request_id_for(request, task_id)

    def reply(failure: Mq9Error | None, _msg_id: int, _is_duplicate: bool) -> None:
        reply_with_state(request, mailbox, task_id, [], failure)

    writer = request.partition.writer
    return bool(request_id) and writer.reply_if_duplicate(mailbox, request_id, reply)


def _check_choice(request: Request, task: Task, body: TaskCorrectRequest) -> None:
    """Raise INVALID_REQUEST unless it is clear which recorded steps stay."""
    if body.keep_steps and body.from_step is not None:
        raise error("INVALID_REQUEST", reason="use either keep_steps or from_step")
    if body.keep_steps and task.record.cleanup:
        reason = "the steps cannot stay, because a compensation task undoes them; use from_step"
        raise error("INVALID_REQUEST", reason=reason)
    has_chosen = body.keep_steps or body.from_step is not None
    if not has_chosen and request.partition.tasks.has_stored_work(request.mailbox(), task.id):
        raise error("INVALID_REQUEST", reason=_NO_CHOICE)


def _corrected_offer(request: Request, task: Task) -> Offer:
    """Return the request's payload as a message, with the options and headers of the old input."""
    old = input_offer(request, task, _ORIGIN)
    if headers.is_sealed(old.header) != headers.is_sealed(request.header):
        reason = "the new input must be sealed if the task is, and only then"
        raise error("INVALID_REQUEST", reason=reason)
    # mq9-from tells the worker who in another cluster has written the old input. The new one is
    # no repetition, so all readers get it.
    kept = headers.without(old.header, *_OF_PAYLOAD, "mq9-from", "mq9-returned")
    given = headers.values(request.header, *_OF_PAYLOAD)
    if request.subject.startswith(FROM_PEER):
        given |= headers.values(request.header, "mq9-from")
    header = headers.with_lines(kept, b"".join(b"%b: %b\r\n" % line for line in given.items()))
    if len(header) > max(HEADERS_BYTES_MAX, len(old.header)):
        raise error("PAYLOAD_TOO_LARGE", size=len(header), limit=HEADERS_BYTES_MAX)
    options = replace(
        old.options, reference=headers.object_in(header), files=headers.files_in(header)
    )
    return replace(
        old,
        header=header,
        payload=request.payload,
        options=options,
        request=request,
        link=None,
        files=(),
    )


def _admit_and_retry(request: Request, task_id: bytes, plan: RetryPlan, offer: Offer) -> None:
    prepare_session_copy(request, offer, task_id)
    corrected = admit(request.partition.mailboxes, offer)
    retry_and_reply(request, task_id, plan._replace(corrected=corrected))
