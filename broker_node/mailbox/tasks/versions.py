"""Decides which workers may run a task.

A worker must know the journal format of the task, and must not have a version that has paused it. A
paused task keeps its message, which the group reserves for other versions (state/reserved.py).
For a short time after a wait, the worker that has the run in memory is preferred.
docs/design/replay.md#worker-versions has the reasons.
"""

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.declines import waits_for_others
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.state.delivery import NO_CONNECTION, Delivery, Lease, WorkerVersion
from broker_node.mailbox.state.fetch_request import responding_polls
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.parking import polls_of_worker
from broker_node.mailbox.state.reserved import WorkerRequirements
from broker_node.mailbox.state.task_record import Task, TaskEvent, TaskRecord
from broker_node.mailbox.state.wait_terms import Pause
from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.common.config.limits import (
    DECLINED_TASK_WAIT_MS,
    PAUSED_VERSIONS_KEPT,
    STICKY_MS,
    STICKY_STEPS_MIN,
)
from mq9.protocol.task_states import TaskState


def terms_of(record: TaskRecord) -> WorkerRequirements:
    """Return what a worker needs to run this task."""
    return (
        WorkerRequirements()
        if record.log is None
        else WorkerRequirements(record.log.journal, frozenset(record.log.refused))
    )


def releases_of(mailbox: Mailbox, group: Group) -> set[WorkerVersion]:
    """Return the releases of the group's workers that wait for messages or hold some."""
    waiting = {
        poll.params.release for poll in responding_polls(mailbox) if poll.params.group == group.name
    }
    working = {
        lease.release
        for owner, leases in group.leases.items()
        if owner != NO_CONNECTION
        for lease in leases
    }
    return waiting | working


class WorkerVersions:
    """Applies the terms of the tasks of one partition."""

    def __init__(self, fetcher: Fetcher, store: TaskStore) -> None:
        self._fetcher = fetcher
        self._clock = fetcher.mailboxes.clock
        self._store = store

    def reserve_for_others(
        self,
        mailbox: Mailbox,
        record: TaskRecord,
        *,
        group: Group,
        delivery: Delivery,
        lease: Lease,
    ) -> bool:
        """Withhold a message from this lease if another worker must or should get it.

        Returns whether the message is withheld.
        """
        terms = terms_of(record)
        if not terms.admit(lease.worker, lease.release, lease.owner):
            group.delay([delivery])
            group.reserve(delivery, terms)
            return True

        # The previous worker can spare a continued task a long replay, if it is ready for it.
        log = record.log
        if record.continued is None or log is None:
            return False
        if log.count < STICKY_STEPS_MIN or not log.journal:
            return False
        previous_worker = record.attempts[-1].worker
        left_ms = record.updated_ms + STICKY_MS - self._clock.wall_ms()
        if left_ms <= 0 or previous_worker in ("", lease.worker):
            return False
        requests = (poll.params for poll in polls_of_worker(mailbox, previous_worker))
        if not any(each.worker and not each.presence.is_silent for each in requests):
            return False
        self._fetcher.leases.delay(mailbox, group, [delivery], left_ms / 1000)
        group.reserve(delivery, terms._replace(worker=previous_worker))
        return True

    def reserve_declined(
        self,
        mailbox: Mailbox,
        record: TaskRecord,
        *,
        group: Group,
        delivery: Delivery,
        lease: Lease,
    ) -> bool:
        """Withhold a task from a worker that could not open it, while another one may.

        Returns whether the message is withheld.
        """
        decline = (group.declines or {}).get(delivery.msg_id)
        if decline is None or lease.owner not in decline.owners:
            return False
        if not waits_for_others(mailbox, group, decline, self._clock.wall_ms()):
            return False
        # The broker looks twice, so that a moment without the other worker does not end the wait.
        self._fetcher.leases.delay(mailbox, group, [delivery], DECLINED_TASK_WAIT_MS / 2000)
        group.reserve(delivery, terms_of(record)._replace(declined=decline.owners))
        return True

    def pause(
        self,
        mailbox: Mailbox,
        record: TaskRecord,
        pause: Pause,
        *,
        group: Group,
        delivery: Delivery,
    ) -> None:
        """Take the message of a task from its worker, and reserve it for other versions.

        The caller has an atomic block, and then stages the task with an event.
        """
        log, attempt = record.ensure_log(), record.attempts[-1]
        # A connected version is never forgotten: it would pause the task again and again.
        connected = {release.version for release in releases_of(mailbox, group)}
        older = [each for each in log.refused[:-PAUSED_VERSIONS_KEPT] if each in connected]
        log.refused = (*older, *log.refused[-PAUSED_VERSIONS_KEPT:], attempt.version)
        record.begin_pause(pause, self._clock.wall_ms())
        delivery.count -= 1  # A pause does not count toward a dead letter.
        self._fetcher.leases.store(mailbox, group, delivery)
        group.delay([delivery])
        group.reserve(delivery, terms_of(record))
        self._fetcher.wake(mailbox)

    def resume(self, mailbox: Mailbox, task_id: bytes, *, by: str = "") -> bool:
        """Let all versions try a task again, in an atomic block. Returns whether it was paused."""
        self.load_groups(mailbox)
        task = self._store.find(mailbox, task_id)
        if task is None or task.record.pause is None:
            return False
        self.end_pause(mailbox, task, reason="", by=by)
        return True

    def load_groups(self, mailbox: Mailbox) -> None:
        """Load the groups before a task is read for `end_pause`, as loading can change tasks."""
        if not mailbox.groups_loaded:
            self._fetcher.groups.load(mailbox)

    def end_pause(self, mailbox: Mailbox, task: Task, *, reason: str, by: str) -> None:
        """Stage a paused task as submitted, and offer it to all versions. Needs an atomic block."""
        task.record.ensure_log().refused = ()
        self._store.stage(mailbox, task, TaskEvent(TaskState.SUBMITTED, reason=reason, by=by))
        group = mailbox.groups.get(task.record.group or "")
        if group is not None and group.is_reserved(task.current):
            group.unreserve([group.separate_by_id()[task.current]])
        self._fetcher.wake(mailbox)
