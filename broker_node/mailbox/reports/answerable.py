"""Finds the open questions of one mailbox that a user may answer.

The id of a task permits much more than an answer. So a user who may only send finds a task only if
a question names that user, if the user has submitted the task, or already knows its id.
"""

from collections.abc import Generator
from typing import Any, Final

import msgspec

from broker_node.access.control import AccessControl, Need
from broker_node.access.rules.principal import Author
from broker_node.mailbox.audit_log import name_of
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.open_questions import QUESTIONS_MAX
from broker_node.mailbox.state.approvals import is_approver, is_user
from broker_node.mailbox.state.task_record import OWN_NODE, TaskRecord
from broker_node.mailbox.tasks.tree import Node, open_questions, question_fields, read_node
from mq9.common.base.clock import Clock
from mq9.common.config.limits import TREE_PAGE_BYTES

_NODE_ROWS: Final = 4  # Reading and judging one question is as much work as so many rows.


def admits(node: Node, user: Author | None) -> bool:
    """Whether the open question of a node has no approvers, or the user is one of them."""
    if node.ask is None or not node.ask.approvers:
        return True
    # The names in a question of another cluster are those of its users.
    return not _is_remote(node) and is_approver(user, node.ask.approvers)


def _is_remote(node: Node) -> bool:
    return node.via is not None or b"@" in node.address


class AnswerableQuestions:
    """The view of one user, who may send to the mailbox."""

    def __init__(
        self, access: AccessControl, clock: Clock, mailbox: Mailbox, user: Author, known_id: bytes
    ) -> None:
        """`known_id` is the id of the task that the user has named, or empty."""
        self.size_bytes = 0  # Of all questions that were returned.
        self._access = access
        self._clock = clock
        self._mailbox = mailbox
        self._user = user
        self._known_id = known_id
        has_secret_address = name_of(mailbox) != mailbox.address
        may_learn_address = not has_secret_address or self._may("manage", name_of(mailbox))
        self._may_list = may_learn_address and self._may("receive", mailbox.address)

    def fields_of(self, task: bytes, record: TaskRecord) -> Generator[int, None, dict[str, Any]]:
        """Scan whose result has `questions` and perhaps `more_questions`, or nothing."""
        questions: list[msgspec.Raw] = []
        for node_id in list(open_questions(record)):
            node = read_node(self._mailbox, task, record, node_id)
            if node is not None and node.question and self._is_shown(task, record, node):
                is_full = len(questions) == QUESTIONS_MAX or self.size_bytes >= TREE_PAGE_BYTES
                if questions and is_full:
                    return {"questions": questions, "more_questions": True}
                json = msgspec.json.encode(question_fields(node, self._clock, record))
                questions.append(msgspec.Raw(json))
                self.size_bytes += len(json)
            yield _NODE_ROWS
        return {"questions": questions} if questions else {}

    def _is_shown(self, task: bytes, record: TaskRecord, node: Node) -> bool:
        if not admits(node, self._user):
            return False
        if task == self._known_id:
            return True

        # The question of a descendant appears only once, if possible at the task that has asked.
        approvers = node.ask.approvers if node.ask is not None else ()
        is_local_descendant = node.id != OWN_NODE and not _is_remote(node)
        may_answer_there = is_local_descendant and self._may("send", node.address)
        if may_answer_there and (approvers or self._may("receive", node.address)):
            return False
        caller = record.opening.author
        is_own = caller is not None and caller.name == self._user.name and is_user(self._user)
        return bool(approvers) or self._may_list or (is_own and not record.opening.ancestors)

    def _may(self, operation: str, where: bytes) -> bool:
        return self._access.refusal_of_requester(self._user, [Need(operation, where)]) is None
