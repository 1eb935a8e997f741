"""Requests that wait for events of tasks: TASK.GET, TASK.STREAM and TASKGROUP.GET with `max_wait_ms`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from broker_node.mailbox.mailboxes import Done, Mailboxes
from broker_node.mailbox.model import ConnectionId, Mailbox
from broker_node.mailbox.task_store import TaskStore
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.mailbox.timers import Timer


@dataclass(slots=True, eq=False)
class TaskWatch:
    """One request that waits."""

    mailbox: Mailbox
    task: bytes
    after: int  # for an event with a higher generation
    owner: ConnectionId
    done: Done
    account: str = ""  # the user or network of this connection
    timer: Timer | None = None
    is_for_parts: bool = False  # new parts of live output end the wait too
    has_news: Callable[[], bool] | None = None  # for a request that waits for something else than an event of one task


class TaskWatches:
    """The waiting requests of one partition."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore) -> None:
        self._store = store
        store.on_committed = self.on_changed
        self._mailboxes = mailboxes
        self._by_owner: dict[ConnectionId, dict[TaskWatch, None]] = {}

    def wait(self, watch: TaskWatch, wait_ms: int) -> None:
        """Call `done` as soon as the task has an event after `after`, has ended or does not exist, or after `wait_ms`."""
        if not wait_ms or self._has_news(watch):
            watch.done(None)
            return
        self._mailboxes.waits.begin(watch.owner, watch.account)
        deadline_s = self._mailboxes.clock.monotonic_s() + wait_ms / 1000
        watch.timer = self._mailboxes.timers.at(deadline_s, self._finish, watch, None)
        watch.mailbox.task_watches.setdefault(watch.task, {})[watch] = None
        self._by_owner.setdefault(watch.owner, {})[watch] = None

    def on_changed(self, mailbox: Mailbox, task: bytes) -> None:
        """A change of the task is durable."""
        watches = mailbox.task_watches.get(task)
        if not watches:
            return
        for watch in list(watches):
            if self._has_news(watch):
                self._finish(watch, None)

    def on_parts(self, mailbox: Mailbox, task: bytes) -> None:
        """The task has new parts of live output."""
        for watch in [each for each in mailbox.task_watches.get(task, ()) if each.is_for_parts]:
            if watch in mailbox.task_watches.get(task, ()):  # the reply to another request may have closed its connection
                self._finish(watch, None)

    def on_disconnected(self, owner: ConnectionId) -> None:
        """A connection closed: its requests end without a reply."""
        for watch in list(self._by_owner.get(owner, ())):
            self._drop(watch)

    def on_removed(self, mailbox: Mailbox) -> None:
        """A mailbox was removed with its tasks."""
        for watches in list(mailbox.task_watches.values()):
            for watch in list(watches):
                self._finish(watch, error("MAILBOX_NOT_FOUND", name=mailbox.name))

    def close(self) -> None:
        """The partition closes: reject all requests, so that their clients retry."""
        for watches in list(self._by_owner.values()):
            for watch in list(watches):
                self._finish(watch, error("UNAVAILABLE", reason="the broker is stopping"))

    def _finish(self, watch: TaskWatch, failure: Mq9Error | None) -> None:
        self._drop(watch)
        watch.done(failure)

    def _drop(self, watch: TaskWatch) -> None:
        assert watch.timer is not None
        watch.timer.cancel()
        owner, by_task = watch.owner, watch.mailbox.task_watches
        del by_task[watch.task][watch], self._by_owner[owner][watch]
        if not by_task[watch.task]:
            del by_task[watch.task]
        if not self._by_owner[owner]:
            del self._by_owner[owner]
        self._mailboxes.waits.end(owner, watch.account)

    def _has_news(self, watch: TaskWatch) -> bool:
        if watch.has_news is not None:
            return watch.has_news()
        head = self._store.durable_head(watch.mailbox, watch.task)
        return head is None or head.has_ended or head.generation > watch.after
