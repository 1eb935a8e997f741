"""Tells a worker whether to keep its task or to give it up: the field `queue` of TASK.GET."""

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.reading.ready import has_ready
from broker_node.mailbox.state.fetch_request import responding_polls
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.state.wait_terms import SIGNAL, SLEEP
from broker_node.mailbox.tasks.subtasks import has_submitted_subtask
from broker_node.mailbox.tasks.tree import Node, read_nodes
from broker_node.mailbox.tasks.versions import terms_of
from mq9.common.config.limits import SUBTASKS_MAX
from mq9.protocol.task_states import ASKING, TaskState


def has_backlog(fetcher: Fetcher, mailbox: Mailbox, task: Task) -> bool:
    """Whether a free worker of the group of the task would get a message now."""
    group = None if task.record.group is None else fetcher.groups.find(mailbox, task.record.group)
    if group is None:
        return False
    fair = fetcher.taker.fair
    return has_ready(mailbox, group, fair) and fair.paused_until_s(mailbox, group) is None


def has_successor(mailbox: Mailbox, task: Task) -> bool:
    """Whether another worker that may run the task asks its group for messages.

    A worker that only holds messages does not count, because it may be shutting down too.
    """
    record = task.record
    if not record.attempts:
        return False
    current_worker = (record.attempts[-1].worker, record.attempts[-1].version)
    terms = terms_of(record)
    requests = (poll.params for poll in responding_polls(mailbox))
    return any(
        each.group == record.group
        and (each.worker, each.release.version) != current_worker
        and terms.admit(each.worker, each.release, each.owner)
        for each in requests
    )


def is_blocked(mailbox: Mailbox, task: Task) -> bool:
    """Whether a descendant may wait for a long time, or for the worker of the task."""
    family = task.record.family
    if family is None or not family.descendants or task.record.has_ended:
        return False
    is_called = has_submitted_subtask(mailbox)
    after = 0
    while nodes := read_nodes(mailbox, task.id, after, SUBTASKS_MAX):
        if any(_blocks(node, mailbox, is_called=is_called) for node in nodes):
            return True
        after = nodes[-1].id
    return False


def _blocks(node: Node, mailbox: Mailbox, *, is_called: bool) -> bool:
    """Whether one descendant may wait for a long time, or for a worker of this mailbox.

    `is_called` says that a subtask waits for a worker of the mailbox. The parent of that subtask
    may occupy the worker that this node waits for.
    """
    if node.state is TaskState.SUBMITTED:
        return is_called or node.address == mailbox.address
    return node.state in ASKING or node.wait in (SLEEP, SIGNAL)
