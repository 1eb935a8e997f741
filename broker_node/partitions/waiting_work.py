"""Finds the consumer groups of a mailbox that could get a message now, but have no worker that asks for it."""

from __future__ import annotations

from math import inf
from typing import Final, NamedTuple

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fetch_batch import responding_polls
from broker_node.mailbox.reading.ready import has_ready
from broker_node.mailbox.reports.unread import REDRIVE_GROUP
from broker_node.partitions.partition import Partition

NO_GROUP: Final = ""  # stands for the first group of a mailbox that has none yet

# Changes when a group takes a message for the first time, finishes one, or begins a pause, whose end must not wait for that of
# the webhook. It does not change when the group gets the same message again without a pause.
Progress = tuple[int, ...]


class Work(NamedTuple):
    """The state of a mailbox."""

    waiting: dict[str, Progress]  # the groups that need a worker
    # other messages can need one soon, without a commit: if a worker disconnects, or a pause ends
    has_workers: bool
    due_s: float = inf  # when `rate_limit` permits the next message of another group


def find_work(partition: Partition, mailbox: Mailbox) -> Work:
    """A worker that waits for messages is awake, also if it has no room for the next one now. Raises DATA_DAMAGED."""
    groups, fair = partition.groups, partition.fetcher.taker.fair
    if not mailbox.groups_loaded:
        groups.load(mailbox)
    readers = [group for group in mailbox.groups.values() if group.name.encode() != REDRIVE_GROUP]
    if not readers:
        has_reader = bool(mailbox.waiters.long_polls) or mailbox.waiters.has_subscribers
        if has_reader or not mailbox.messages:
            return Work({}, has_reader and mailbox.messages > 0)
        return Work({NO_GROUP: (mailbox.last_id - mailbox.messages,)}, has_workers=False)
    asking = {poll.params.group for poll in responding_polls(mailbox)}
    is_subscribed = groups.reader.mailboxes.events.is_subscribed
    waiting: dict[str, Progress] = {}
    has_workers, due_s = False, inf
    for group in readers:
        has_workers = has_workers or group.unacked_count > 0
        if not has_ready(mailbox, group, fair):
            continue
        if group.name in asking or (
            mailbox.waiters.has_subscribers and is_subscribed(mailbox, group.name)
        ):
            has_workers = True
        elif (until_s := fair.paused_until_s(mailbox, group)) is not None:
            has_workers, due_s = True, min(due_s, until_s)
        else:
            ended = group.fair.ended if group.fair is not None else 0
            waiting[group.name] = (
                group.unacked_count,
                ended,
                group.pauses,
                *[cursor.last_delivered_id for cursor in group.tiers],
            )
    return Work(waiting, has_workers, due_s)
