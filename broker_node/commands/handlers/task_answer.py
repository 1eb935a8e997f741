"""TASK.ANSWER.{address}.{task}: answer an open question of a task, or of one of its descendants.

An answer is a message to the task that has asked, with the generation at which it asked as a
condition. So it can never reach a later question. Without an id, it approves only the first
question (unseen_answers.py).

The answer for a descendant is a direct request and not a note, because the person must learn if
the default of the question came first.
"""

import base64
import binascii
import re
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import msgspec

from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.operations.answers import Answer
from broker_node.mailbox.state.approvals import CLAIM_HEADER, CLAIM_RULE, is_claim
from broker_node.mailbox.state.task_record import OWN_NODE, Task
from broker_node.mailbox.tasks.late_answers import LATEST_QUESTION, is_explained
from broker_node.mailbox.tasks.tree import Node, latest_node, node_name, open_questions, own_node
from broker_node.mailbox.tasks.unseen_answers import missing_id, needs_id
from broker_node.mailbox.writing.admission import Offer, Origin, admit
from mq9.common.files.exact_json import verbatim
from mq9.errors import Mq9Error, error, from_reply
from mq9.protocol.address import new_secret
from mq9.protocol.headers import with_lines
from mq9.protocol.requests import decode

# The id of a question is `{node}.{generation}`. The node is empty for the task itself.
_QUESTION_ID: Final = re.compile(r"([0-7][0-9a-f]{15})?\.([0-9]{1,15})")
_ORIGIN: Final = Origin(
    name="an answer", permits=("open task",), grant=None, policy="request", can_review=False
)
_ERRORS_WITH_TASK_ID: Final = ("TASK_CHANGED", "TASK_ENDED", "TASK_NOT_FOUND")
_HEADER: Final = (
    b"NATS/1.0\r\nmq9-task: %b\r\nmq9-if-generation: %d\r\n%b\r\nmq9-msg-id: %b\r\n\r\n"
)
_SEALED_ANSWER: Final = re.compile(rb'\{"\$sealed":"(1 [0-9a-f]{16}) ([A-Za-z0-9+/=]+)"\}')
# The id of an answer has no digits, because the content policy could take them for a card number.
_NO_DIGITS: Final = bytes.maketrans(b"0123456789", b"ghijklmnop")
_NO_GENERATION: Final = 0  # No task has this generation.


class TaskAnswerRequest(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The body of TASK.ANSWER. Without `id`, it answers the oldest open question."""

    answer: Any
    id: str | None = None
    on_behalf_of: str | None = None


_decoder: Final = msgspec.json.Decoder(TaskAnswerRequest, float_hook=verbatim)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the task that has asked has stored the answer."""
    body = decode(_decoder, request.payload)
    partition, mailbox, request_id = request.partition, request.mailbox(), request.request_id()
    task = partition.tasks.get(mailbox, task_in(request))
    named_node, generation = _question_for(request, mailbox, task, body.id)
    # The cluster of a subtask's parent names the subtask by its node.
    node_id = OWN_NODE if named_node == task.record.opening.node else named_node
    node = _find_node(mailbox, task, node_id)
    form, payload = _as_message(msgspec.json.encode(body.answer), named_node)

    # The answer to a closed question is sent too, with a condition that always fails. It then
    # succeeds only if it is a repetition, which the mailbox recognizes by its idempotency id.
    is_open = node_id in open_questions(task.record) and generation in (None, node.asked_at)
    lacks_id = not body.id and needs_id(
        task.record, node_id, node.question, node.ask, with_lines(b"", form + b"\r\n"), payload
    )
    if_generation = node.asked_at if is_open and not lacks_id else _NO_GENERATION
    address, task_id = node.via or (node.address, node.task)
    answer_id = (
        blake2b(task_id + request_id, digest_size=12).hexdigest().encode()
        if request_id
        else new_secret()
    )
    header = _HEADER % (task_id, if_generation, form, answer_id.translate(_NO_DIGITS))
    header = with_lines(header, _claim_line(body.on_behalf_of))
    header = _screened(request, mailbox, address, header, payload)
    if partition.transfers.is_remote(address):
        question_id = f"{node_name(node_id)}.{if_generation}"
        payload = msgspec.json.encode(
            TaskAnswerRequest(body.answer, question_id, body.on_behalf_of)
        )
    answer = Answer(
        address,
        task_id,
        header,
        payload,
        is_for_descendant=node_id != OWN_NODE,
        sender=request.author,
        actor=request.actor,
        asked_at=generation or LATEST_QUESTION,
    )
    done = partial(_on_answered, request, task, answer, lacks_id=lacks_id)

    def send() -> None:
        try:
            partition.answers.send(mailbox, answer, done)
        except Mq9Error as failure:
            done(failure)

    if request_id and if_generation != _NO_GENERATION:
        # The chosen node must be durable first, so that a repetition finds the same question.
        _remember(request, mailbox, named_node)
        partition.run_after_commit(mailbox, send, request.fail)
    else:
        send()


def _screened(
    request: Request, mailbox: Mailbox, address: bytes, header: bytes, payload: bytes
) -> bytes:
    """Return the header of an answer that has passed the content policies of both mailboxes."""
    for recipient in dict.fromkeys((mailbox.address, address)):
        offer = Offer(
            _ORIGIN,
            mailbox,
            recipient,
            header,
            b"",
            payload,
            author=request.author,
            request=request,
        )
        header = admit(request.partition.mailboxes, offer).header
    return header


def _claim_line(claim: str | None) -> bytes:
    """Return the header line with which a SEND would make this claim, or empty."""
    if not claim:
        return b""
    if not is_claim(claim):
        raise error("INVALID_REQUEST", reason=f"on_behalf_of may have {CLAIM_RULE}")
    return f"{CLAIM_HEADER}: {claim}\r\n".encode()


def _as_message(answer: bytes, node: int) -> tuple[bytes, bytes]:
    """Return the header line that describes an answer, and its payload."""
    sealed = _SEALED_ANSWER.fullmatch(answer)
    if sealed is None or node == OWN_NODE:
        return b"mq9-type: json", answer
    try:
        return b"mq9-sealed: " + sealed[1], base64.b64decode(sealed[2], validate=True)
    except binascii.Error:
        raise error("INVALID_REQUEST", reason="the sealed answer is not base64") from None


def _parse_question_id(text: str) -> tuple[int, int]:
    """Return the node and the generation in the id of a question."""
    found = _QUESTION_ID.fullmatch(text)
    if found is None:
        raise error(
            "INVALID_REQUEST", reason="id must be that of a question in TASK.STREAM or TASK.TREE"
        )
    node_id = int(found[1], 16) if found[1] else OWN_NODE
    return node_id, int(found[2])


def _question_for(
    request: Request, mailbox: Mailbox, task: Task, question_id: str | None
) -> tuple[int, int | None]:
    """Return the node that a request answers, and the generation in its id, if it has one.

    A repeated request gets the node of its first run, or it would answer the next question too.
    That can also happen with an id, which a gateway takes from the question that it has last shown.
    """
    request_id = request.request_id()
    remembered = request.partition.writer.ids.find(mailbox, request_id) if request_id else None
    if not question_id:
        oldest = next(iter(open_questions(task.record)), OWN_NODE)
        return oldest if remembered is None else remembered[0], None
    node, generation = _parse_question_id(question_id)
    if remembered is not None and remembered[0] != node:
        return remembered[0], _NO_GENERATION
    return node, generation


def _find_node(mailbox: Mailbox, task: Task, node_id: int) -> Node:
    """Return the task itself or a descendant. Raises INVALID_REQUEST."""
    if node_id != OWN_NODE:
        node = latest_node(mailbox, task.id, node_id)
        if node is None:
            raise error("INVALID_REQUEST", reason="the task has no question with this id")
        return node
    return own_node(mailbox, task.id, task.record)


def _remember(request: Request, mailbox: Mailbox, node: int) -> None:
    """Store the node under the request's idempotency id, in the place of a message id."""
    writer, request_id = request.partition.writer, request.request_id()
    if writer.ids.find(mailbox, request_id) is None:
        expires_ms = request.partition.clock.wall_ms() + writer.dedup_window_ms
        writer.ids.stage(mailbox, request_id, node, expires_ms)


def _on_answered(
    request: Request, task: Task, answer: Answer, failure: Mq9Error | None, *, lacks_id: bool
) -> None:
    """Reply, without revealing the id of a descendant, which would permit access to it."""
    names_task = (
        failure is not None and failure.code in _ERRORS_WITH_TASK_ID and not is_explained(failure)
    )
    if lacks_id and failure is not None and failure.code == "TASK_CHANGED":
        failure = missing_id()
    elif names_task and answer.is_for_descendant:
        failure = error("TASK_CHANGED", task=task.id.decode(), generation=task.record.generation)
    elif failure is not None and answer.is_for_descendant and is_explained(failure):
        failure = from_reply("TASK_CHANGED", failure.text)  # The ancestor need not have ended.
    request.finish(failure)
