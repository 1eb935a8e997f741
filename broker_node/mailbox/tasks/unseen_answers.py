"""Keeps an answer that names no question from approving a later one.

A repeated "yes" looks like a new one. So after the first question of a tree, an approval needs the
id of its question, which only somebody has who has read it (docs/design/approvals.md).
"""

from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.questions import Ask, answer_json
from broker_node.mailbox.state.task_record import OWN_NODE, Task, TaskRecord
from broker_node.mailbox.tasks.tree import open_questions, own_node
from broker_node.mailbox.writing.admission import NewMessage
from mq9.errors import Mq9Error, error
from mq9.protocol.consent import UNSEEN_HEADER, QuestionForm, is_approval
from mq9.protocol.headers import is_sealed, value

_FIRST_QUESTION: Final = 2  # `Family.questions` begins at 1.
_values: Final = msgspec.json.Decoder(float_hook=str)  # No number is too large for this.


def missing_id() -> Mq9Error:
    """Return the refusal of an answer for which `needs_id` is true."""
    return error(
        "INVALID_REQUEST",
        reason="the task has asked before, so an approval needs the id of its question: read the "
        "open question, and answer with its id (on the command line, with --question)",
    )


def needs_id(
    root: TaskRecord, node: int, question: bytes, ask: Ask | None, header: bytes, payload: bytes
) -> bool:
    """Whether this message may answer the open question of a node only with its id."""
    if open_questions(root).get(node, 0) <= _FIRST_QUESTION:
        return False
    if is_sealed(header):  # The broker can read neither the question nor the answer.
        return True
    ask = ask or Ask()
    form = QuestionForm(
        type=ask.type,
        choices=list(map(_decoded, ask.choices)),
        schema=_decoded(ask.schema),
        approvers=ask.approvers,
    )
    return is_approval(_decoded(question), form, _decoded(answer_json(header, payload)))


def check_own_answer(mailbox: Mailbox, task: Task, message: NewMessage, ask: Ask | None) -> None:
    """Raise INVALID_REQUEST if an answer to the task's own question lacks the id that it needs."""
    # A client that has only looked the generation up says so with a header.
    is_unseen = value(message.header, UNSEEN_HEADER) == b"true"
    if message.options.if_generation >= 0 and not is_unseen:
        return
    question = own_node(mailbox, task.id, task.record).question
    if needs_id(task.record, OWN_NODE, question, ask, message.header, message.payload):
        raise missing_id()


def _decoded(json: bytes) -> object:
    try:
        return _values.decode(json)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
