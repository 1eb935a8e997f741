"""TASK.ANSWER.{address}.{task}: answer an open question of a task, or of one of its descendants."""

from __future__ import annotations

import re
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import msgspec

from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.answers import Answer
from broker_node.mailbox.tasks.task_store import OWN_NODE, Task
from broker_node.mailbox.tasks.tree import latest_node, open_questions, own_node
from broker_node.mailbox.writing.admission import Offer, Origin, admit
from mq9.errors import Mq9Error, error
from mq9.features import SUBTASKS
from mq9.protocol.address import new_secret
from mq9.protocol.requests import decode

_ID: Final = re.compile(r"([0-7][0-9a-f]{15})?\.([0-9]{1,15})")
_ORIGIN: Final = Origin(
    name="an answer", permits=("open task",), grant=None, policy="request", can_review=False
)
_HEADER: Final = (
    b"NATS/1.0\r\nmq9-task: %b\r\nmq9-if-generation: %d\r\nmq9-type: json\r\nmq9-msg-id: %b\r\n\r\n"
)
# the content policy could take them for a card number
_NO_DIGITS: Final = bytes.maketrans(b"0123456789", b"ghijklmnop")


class TaskAnswerRequest(msgspec.Struct):
    """TASK.ANSWER."""

    answer: Any
    id: str | None = None


_decoder: Final = msgspec.json.Decoder(TaskAnswerRequest)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the task that has asked has stored the answer."""
    body = decode(_decoder, request.payload)
    partition, mailbox, request_id = request.partition, request.mailbox(), request.request_id()
    partition.check_level(SUBTASKS, "answers with TASK.ANSWER")
    task = partition.tasks.get(mailbox, task_in(request))
    node_id, generation = _parse_id(body.id) if body.id else (_oldest(request, mailbox, task), None)
    node = (
        own_node(mailbox, task.id, task.head)
        if node_id == OWN_NODE
        else latest_node(mailbox, task.id, node_id)
    )
    if node is None:
        raise error("INVALID_REQUEST", reason="the task has no question with this id")
    # No task has the generation 0. So for a question that is not open, only a repeated request succeeds.
    is_open = node_id in open_questions(task.head) and generation in (None, node.asked_at)
    name = (
        blake2b(node.task + request_id, digest_size=12).hexdigest().encode()
        if request_id
        else new_secret()
    )
    header = _HEADER % (node.task, node.asked_at if is_open else 0, name.translate(_NO_DIGITS))
    payload = msgspec.json.encode(body.answer)
    for address in dict.fromkeys((mailbox.address, node.address)):
        offer = Offer(
            _ORIGIN, mailbox, address, header, b"", payload, author=request.author, request=request
        )
        header = admit(partition.mailboxes, offer).header
    answer = Answer(node.address, node.task, header, payload, node_id != OWN_NODE)
    done = partial(_on_answered, request, task, answer)

    def send() -> None:
        try:
            partition.answers.send(mailbox, answer, done)
        except Mq9Error as failure:
            done(failure)

    if request_id and not body.id and is_open:
        _remember(request, mailbox, node_id)
        partition.run_after_commit(mailbox, send, request.fail)
    else:
        send()


def _parse_id(text: str) -> tuple[int, int]:
    found = _ID.fullmatch(text)
    if found is None:
        raise error(
            "INVALID_REQUEST", reason="id must be that of a question in TASK.STREAM or TASK.TREE"
        )
    return int(found[1], 16) if found[1] else OWN_NODE, int(found[2])


def _oldest(request: Request, mailbox: Mailbox, task: Task) -> int:
    """The node for a request without `id`. A repeated request must not answer the next question too."""
    known = (
        request.partition.writer.ids.find(mailbox, request.request_id())
        if request.request_id()
        else None
    )
    return next(iter(open_questions(task.head)), OWN_NODE) if known is None else known[0]


def _remember(request: Request, mailbox: Mailbox, node: int) -> None:
    writer = request.partition.writer
    if writer.ids.find(mailbox, request.request_id()) is None:
        writer.ids.stage(
            mailbox,
            request.request_id(),
            node,
            request.partition.clock.wall_ms() + writer.dedup_window_ms,
        )


def _on_answered(request: Request, task: Task, answer: Answer, failure: Mq9Error | None) -> None:
    """The errors of a descendant contain its id, which is a permission."""
    if (
        failure is not None
        and answer.is_for_descendant
        and failure.code in ("TASK_CHANGED", "TASK_ENDED", "TASK_NOT_FOUND")
    ):
        failure = error("TASK_CHANGED", task=task.id.decode(), generation=task.head.generation)
    request.finish(failure)
