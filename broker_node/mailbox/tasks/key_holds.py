"""Lets a task keep its place of `key_limit` between two runs.

A place normally belongs to a message, and is free once that is acknowledged. A task that waits or
asks keeps it if the mailbox has `hold_key`, or if it only waits to try a step again.

The caller of each function has an atomic block, and then stages the task.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import digest_of
from broker_node.mailbox.reading.held_places import HeldPlaces
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.state.wait_terms import Wait
from broker_node.mailbox.tasks.steps import Step
from broker_node.mailbox.tasks.task_store import TaskStore

# A worker counts its backoff from the reply to its failure, which a failover can delay.
_REPLY_MS: Final = 60_000


def note_backoffs(task: Task, steps: list[Step]) -> None:
    """Record when the failed ones among these steps are tried again."""
    for step in steps:
        if step.kind == "failure":
            task.record.extend_backoff(step.due_ms)


def hold_place(mailbox: Mailbox, task: Task, wait: Wait | None) -> None:
    """Keep the place of a task that begins to wait or asks, if it is entitled to.

    Call this before its message is acknowledged, which would give the place to the next task.
    """
    record, definition = task.record, mailbox.definition
    has_backoff = bool(record.attempts) and record.backoff_ms > record.attempts[-1].started_ms
    is_backoff = (
        has_backoff and wait is not None and 0 < wait.until_ms <= record.backoff_ms + _REPLY_MS
    )
    if not (definition.key_limit and (is_backoff or definition.hold_key)):
        return
    digest = digest_of(mailbox, *record.messages[0])
    if digest and record.group is not None and record.held_key is None:
        record.hold_key(record.group, digest)
        HeldPlaces(mailbox, record.group).change(digest, task.id, is_held=True)


def advance_waiting_message(mailbox: Mailbox, task: Task) -> None:
    """Let a message go first that came before the question of a task that holds a place.

    The group would not reach this message otherwise, because its key is blocked.
    """
    record = task.record
    TaskStore.put_first(mailbox, task)
    mailbox.hints.continued_id = mailbox.last_id
    if (group := mailbox.groups.get(record.group or "")) is not None:
        tier, msg_id = record.messages[0]
        group.tiers[tier].holder_id = min(group.tiers[tier].holder_id, msg_id - 1)


def release_place(mailbox: Mailbox, task: Task) -> None:
    """Free the held place of a task that has ended, or whose next message has a place."""
    name, digest = task.record.release_key()
    HeldPlaces(mailbox, name).change(digest, task.id, is_held=False)
    group = mailbox.groups.get(name)
    if group is not None and group.fair is not None:
        group.fair.offer_place(digest)
