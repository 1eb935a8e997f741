"""Requests that wait for events of tasks: TASK.GET, TASK.STREAM and TASKGROUP.GET.

One event can end the waits of many thousands of callers. Their replies must neither stop the
broker, nor fill the buffer of a connection, nor exceed the limits for scans. So a request that
cannot get its reply at once becomes *due*: it keeps its place, and gets its reply in a later slice.

A registered watch either has a timer or is in `_due`, never both.
"""

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from broker_node.base.timers import RUN_MAX
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import ConnectionId, Mailbox
from broker_node.mailbox.state.task_watch import TaskWatch
from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.common.config.limits import TASK_REPLIES_PER_SLICE
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.base.timers import Timer

_BLOCKED_S: Final = 0.01  # The pause after a slice in which no connection could take replies.


class TaskWatches:
    """Keeps the waiting requests of one partition, and replies to them in slices."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore) -> None:
        self._store = store
        self._mailboxes = mailboxes
        self._by_owner: dict[ConnectionId, dict[TaskWatch, None]] = {}
        self._by_reply: dict[tuple[ConnectionId, bytes], TaskWatch] = {}
        # The due requests of each connection. The next connection comes first.
        self._due: OrderedDict[ConnectionId, OrderedDict[TaskWatch, None]] = OrderedDict()
        self._timer: Timer | None = None

    def wait(self, watch: TaskWatch, wait_ms: int) -> None:
        """Call `done` when the watch has news, or after `wait_ms`. Raises LIMIT_EXCEEDED.

        By default, there is news if the task has an event after `after`, has ended, or does not
        exist.
        """
        is_due = not wait_ms or self._has_news(watch)
        if is_due and watch.owner not in self._due and self._can_reply(watch):
            watch.done(None)
            return
        self._mailboxes.waits.begin_watch(watch.account)
        watch.mailbox.waiters.task_watches.setdefault(watch.task, {})[watch] = None
        self._by_owner.setdefault(watch.owner, {})[watch] = None
        self._by_reply[watch.owner, watch.request.reply_to] = watch
        if is_due:
            self._add_due(watch)
        else:
            watch.timer = self._mailboxes.timers.at(
                self._now_s() + wait_ms / 1000, self._on_timeout, watch
            )

    def end(self, owner: ConnectionId, reply_to: bytes) -> None:
        """End the wait of the request with this reply subject, as if its time were over."""
        watch = self._by_reply.get((owner, reply_to))
        if watch is not None:
            self._wake([watch])

    def on_changed(self, mailbox: Mailbox, task: bytes) -> None:
        """Wake the requests for which a durable change of the task is news."""
        if watches := mailbox.waiters.task_watches.get(task):
            self._wake(
                [each for each in watches if each.timer is not None and self._has_news(each)]
            )

    def on_parts(self, mailbox: Mailbox, task: bytes) -> None:
        """Wake the requests for which new parts of live output are news."""
        if watches := mailbox.waiters.task_watches.get(task):
            self._wake(
                [
                    each
                    for each in watches
                    if each.is_for_parts and each.timer is not None and self._has_news(each)
                ]
            )

    def end_waits(self, owner: ConnectionId) -> None:
        """Reject the requests of a connection, so that its client retries."""
        for watch in list(self._by_owner.get(owner, ())):
            self._finish(watch, error("UNAVAILABLE", reason="the broker is stopping"))

    def on_disconnected(self, owner: ConnectionId) -> None:
        """Drop the requests of a closed connection, without a reply."""
        for watch in list(self._by_owner.get(owner, ())):
            self._drop(watch)

    def on_removed(self, mailbox: Mailbox) -> None:
        """Reject the requests for the tasks of a removed mailbox."""
        for watches in list(mailbox.waiters.task_watches.values()):
            for watch in list(watches):
                self._finish(watch, error("MAILBOX_NOT_FOUND", name=mailbox.name))

    def close(self) -> None:
        """Reject all requests, so that their clients retry at the next leader."""
        for owner in list(self._by_owner):
            self.end_waits(owner)

    # --- Replies in slices ------------------------------------------------------------------------

    def _on_timeout(self, watch: TaskWatch) -> int:
        self._wake([watch])
        return RUN_MAX // TASK_REPLIES_PER_SLICE

    def _wake(self, watches: list[TaskWatch]) -> None:
        """End the waits of these requests: reply to the first ones, and make the others due."""
        for position, watch in enumerate(watches):
            # The request is due, or the reply to another one has closed its connection.
            if watch.timer is None:
                continue
            may_go_now = position < TASK_REPLIES_PER_SLICE and watch.owner not in self._due
            if may_go_now and self._can_reply(watch):
                self._finish(watch, None)
            else:
                watch.timer.cancel()
                watch.timer = None
                self._add_due(watch)

    def _can_reply(self, watch: TaskWatch) -> bool:
        return watch.request.is_ready() and self._has_few_scans(watch)

    def _has_few_scans(self, watch: TaskWatch) -> bool:
        return self._mailboxes.scans.has_few(watch.owner, watch.account)

    def _add_due(self, watch: TaskWatch) -> None:
        if watch.owner not in self._due:
            self._due[watch.owner] = OrderedDict()
        self._due[watch.owner][watch] = None
        if self._timer is None:
            self._timer = self._mailboxes.timers.at(self._now_s(), self._reply_to_due)

    def _reply_to_due(self) -> int:
        """Reply to some due requests, one of each connection at a time.

        A connection whose socket is full gets one reply in a slice, because its other traffic can
        keep the socket full. Returns the work of a whole slice, so that other clients are next.
        """
        blocked: set[ConnectionId] = set()
        may_continue = False
        try:
            for _ in range(TASK_REPLIES_PER_SLICE):
                if blocked >= self._due.keys():
                    break
                owner, watches = next(iter(self._due.items()))
                self._due.move_to_end(owner)
                watch = next(iter(watches))
                if self._can_reply(watch):
                    may_continue = True
                    self._finish(watch, None)
                elif owner not in blocked:
                    blocked.add(owner)
                    if self._has_few_scans(watch):
                        self._finish(watch, None)
        finally:
            next_s = self._now_s() + (0 if may_continue else _BLOCKED_S)
            self._timer = (
                self._mailboxes.timers.at(next_s, self._reply_to_due) if self._due else None
            )
        return RUN_MAX

    def _finish(self, watch: TaskWatch, failure: Mq9Error | None) -> None:
        """Reply, unless the reply to another request has closed the connection."""
        if watch in self._by_owner.get(watch.owner, ()):
            self._drop(watch)
            watch.done(failure)

    def _drop(self, watch: TaskWatch) -> None:
        owner, by_task = watch.owner, watch.mailbox.waiters.task_watches
        if watch.timer is not None:
            watch.timer.cancel()
            watch.timer = None
        else:
            del self._due[owner][watch]
            if not self._due[owner]:
                del self._due[owner]
        if self._by_reply.get((owner, watch.request.reply_to)) is watch:
            del self._by_reply[owner, watch.request.reply_to]
        del by_task[watch.task][watch], self._by_owner[owner][watch]
        if not by_task[watch.task]:
            del by_task[watch.task]
        if not self._by_owner[owner]:
            del self._by_owner[owner]
        self._mailboxes.waits.end_watch(watch.account)

    def _has_news(self, watch: TaskWatch) -> bool:
        if watch.has_news is not None:
            return watch.has_news()
        record = self._store.durable_record(watch.mailbox, watch.task)
        return record is None or record.has_ended or record.generation > watch.after

    def _now_s(self) -> float:
        return self._mailboxes.clock.monotonic_s()
