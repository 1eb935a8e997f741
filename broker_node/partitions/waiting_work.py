"""Finds the consumer groups that could get a message now, but have no worker that asks for it."""

from math import inf
from typing import Final, NamedTuple

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.ready import has_ready
from broker_node.mailbox.reports.unread import REDRIVE_GROUP
from broker_node.mailbox.state.fetch_request import responding_polls
from broker_node.mailbox.state.group import Group
from broker_node.partitions.partition import Partition

NO_GROUP: Final = ""  # stands for the first group of a mailbox that has none yet

# A value that changes when a group makes progress: it takes a message for the first time, finishes
# one, or begins a pause, whose end must not wait for the backoff of a webhook. It does not change
# when the group gets the same message again without a pause.
Progress = tuple[int, ...]


class WaitingWork(NamedTuple):
    """Which groups of a mailbox need a worker, and whether that can change without a commit."""

    waiting: dict[str, Progress]  # the groups that need a worker, by name
    # More messages can need a worker without a commit: if a worker disconnects, or a pause ends.
    has_workers: bool
    due_s: float = inf  # when `rate_limit` permits the next message of another group


def find_work(partition: Partition, mailbox: Mailbox) -> WaitingWork:
    """Return the groups of a mailbox that need a worker. Raises DATA_DAMAGED.

    A worker that waits for messages counts as awake, even if it cannot take the next one now.
    """
    if pause := mailbox.definition.current_pause(partition.clock):
        return WaitingWork({}, has_workers=bool(pause.until_ms))  # Its end needs no commit.
    groups, fair = partition.groups, partition.fetcher.taker.fair
    if not mailbox.groups_loaded:
        groups.load(mailbox)
    groups.fixed_tags.catch_up(mailbox)
    readers = [group for group in mailbox.groups.values() if group.name.encode() != REDRIVE_GROUP]
    if not readers:
        return _work_without_groups(mailbox)

    asking = {poll.params.group for poll in responding_polls(mailbox)}
    is_subscribed = groups.reader.mailboxes.events.is_subscribed
    waiting: dict[str, Progress] = {}
    has_workers, due_s = False, inf
    for group in readers:
        if group.unacked_count > 0:
            has_workers = True
        if not has_ready(mailbox, group, fair):
            continue
        is_asking = group.name in asking
        if is_asking or (mailbox.waiters.has_subscribers and is_subscribed(mailbox, group.name)):
            has_workers = True
            continue
        paused_until_s = fair.paused_until_s(mailbox, group)
        if paused_until_s is None:
            waiting[group.name] = _progress_of(group)
        else:
            has_workers = True
            due_s = min(due_s, paused_until_s)
    return WaitingWork(waiting, has_workers, due_s)


def _work_without_groups(mailbox: Mailbox) -> WaitingWork:
    """Return the work of a mailbox whose first worker has yet to create its group."""
    if not mailbox.messages:
        return WaitingWork({}, has_workers=False)
    if mailbox.waiters.long_polls or mailbox.waiters.has_subscribers:
        return WaitingWork({}, has_workers=True)
    removed_messages = mailbox.last_id - mailbox.messages
    return WaitingWork({NO_GROUP: (removed_messages,)}, has_workers=False)


def _progress_of(group: Group) -> Progress:
    ended = group.fair.ended if group.fair is not None else 0
    matched = group.filters.reached if group.filters is not None else 0
    delivered_ids = [cursor.last_delivered_id for cursor in group.tiers]
    return (group.unacked_count, ended, matched, group.pauses, *delivered_ids)
