"""When a task keeps its place of `key_limit` between two runs. The functions need an atomic block that then stages the task."""

from __future__ import annotations

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import digest_of
from broker_node.mailbox.reading.held_places import HeldPlaces
from broker_node.mailbox.tasks.steps import Step
from broker_node.mailbox.tasks.task_store import Task, TaskStore
from broker_node.mailbox.tasks.wait_terms import Wait

# a worker counts its pause from the reply to its failure, which a failover can delay
_REPLY_MS: Final = 60_000


def note_backoffs(task: Task, steps: list[Step]) -> None:
    """A failure with a time is followed by another try."""
    task.head.backoff_ms = max(
        [task.head.backoff_ms, *(step.due_ms for step in steps if step.kind == "failure")]
    )


def hold_place(mailbox: Mailbox, task: Task, wait: Wait | None) -> None:
    """The task begins to wait, or asks. Its message is not acknowledged yet, which gives its place to the next task."""
    head, definition = task.head, mailbox.definition
    has_backoff = bool(head.attempts) and head.backoff_ms > head.attempts[-1].started_ms
    is_backoff = (
        has_backoff and wait is not None and 0 < wait.until_ms <= head.backoff_ms + _REPLY_MS
    )
    if not (definition.key_limit and (is_backoff or definition.hold_key)):
        return
    digest = digest_of(mailbox, *head.messages[0])
    if digest and head.group is not None and head.held_key is None:
        head.held_key = head.group, digest
        HeldPlaces(mailbox, head.group).change(digest, task.id, is_held=True)


def advance_waiting_message(mailbox: Mailbox, task: Task) -> None:
    """The next message of a holder is older than its question. The group would not reach it behind its blocked key."""
    head = task.head
    TaskStore.put_first(mailbox, task)
    mailbox.hints.continued_id = mailbox.last_id
    if (group := mailbox.groups.get(head.group or "")) is not None:
        tier, msg_id = head.messages[0]
        group.tiers[tier].holder_id = min(group.tiers[tier].holder_id, msg_id - 1)


def release_place(mailbox: Mailbox, task: Task) -> None:
    """The task has ended, or its next message has a place."""
    assert task.head.held_key is not None
    (name, digest), task.head.held_key = task.head.held_key, None
    HeldPlaces(mailbox, name).change(digest, task.id, is_held=False)
    group = mailbox.groups.get(name)
    if group is not None and group.fair is not None and group.fair.places is not None:
        group.fair.places.offer(digest)
