"""Group commit: all changes that arrive during one commit share the next one, and its fsync.

No request gets its reply before its changes are durable.

Usage. Put the rows of one change into `commit.batch`, then call `then(done, ...)` once. The rows
staged before a `then` are one atomic change. `then` may *close* the batch, which means to queue it
for the disk and to open a new one, so read `commit.batch` again for each change. Inside
`with commit.atomic():` no batch is closed, so several changes with their `then` calls become one.

`done` is a *completion*. `done(error, *args)` runs on the event loop after the commit has
returned, in the order of the `then` calls. `error` is None if the change is durable.

Failures. A change usually depends on the changes staged before it, through counts and ids. When a
commit fails, everything that is staged at that moment therefore fails too. First the hook
`on_failure(error)` runs, which must reset the state in memory to the content of the store. Then
the completions run in order. After STORAGE_FULL, later changes may succeed. After STORAGE_FAILED,
the store rejects all of them.

Where a commit runs. An *inline* commit runs on the loop's thread, and blocks the loop for one
fsync. On a fast disk, that costs less than a thread switch. On a slow disk, the writer thread
commits. In the mode `auto`, the measured fsync times decide (`GroupCommit._choose_thread`).

This module does not know asyncio: the caller passes two functions of its loop.
"""

import logging
import math
import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, Final, Protocol

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.holdings import holds
from broker_node.base.latency import Cause, Latency
from broker_node.storage.interface import Batch, Store
from mq9.common.base.clock import Clock
from mq9.common.config import limits
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.storage")

Completion = tuple[Callable[..., None], tuple[Any, ...]]
BeforeBatchClose = Callable[[], None]
OnFailure = Callable[[Mq9Error], None]


class Settling(Protocol):
    """The part of a `Commit` with which a reader waits for the changes that it has seen."""

    @property
    def is_settled(self) -> bool:
        """Whether everything that has been staged is committed, so that no failure can undo it."""

    def when_settled(self, done: Callable[..., None], *args: Any) -> None:
        """Like `then`, for a reader, if not `is_settled`.

        It causes no commit of its own. It closes no batch, so it is safe in the middle of a change.
        """


class Commit(Settling, Protocol):
    """Where changes are staged: a GroupCommit, or in a cluster the ShardCommit of one shard."""

    batch: Batch

    def set_hooks(self, before_batch_close: BeforeBatchClose, on_failure: OnFailure) -> None:
        """Set the hooks of the component that keeps state in memory beside the store, once.

        `before_batch_close` runs immediately before a batch is closed. It stages the rows that are
        written once per batch. `on_failure` runs after a failed commit, before the completions.
        """

    @property
    def stats(self) -> CommitStats:
        """Counters of the commits."""

    @property
    def staged_bytes(self) -> int:
        """Bytes that are not durable yet."""

    def then(self, done: Callable[..., None], *args: Any) -> None:
        """Run `done(error_or_None, *args)` once everything staged so far is durable, or failed."""

    def atomic(self) -> AbstractContextManager[None]:
        """Return a context in which all staged rows are one change, of any size. It can nest."""

    def close_batch(self) -> object:
        """Close the open batch, because it is full. In an atomic block, close it at the end."""

    def have_replicas_space(self) -> bool:
        """Whether the other brokers that must store a change have space for new messages."""

    def have_replicas_reserve(self) -> bool:
        """Whether these brokers can store a change at least in their disk reserve."""

    def followers(self) -> Collection[str]:
        """Return the other brokers that have a replica, or are getting one."""

    def in_sync_followers(self) -> Collection[str]:
        """Return the followers that must store a change before it is committed."""


# The most completions for one transaction. One change has about four rows.
_WAITING_MAX: Final = limits.COMMIT_OPS_MAX // 4
_DISK: Final = Cause.DISK  # Each commit needs it, and reading a member of an enum is slow.
_IDLE: Final = -1  # As a threshold, every batch exceeds it: see GroupCommit.
_MANY_BYTES: Final = 4 * 1024 * 1024  # between two calls of `on_many_bytes`
_EWMA_WEIGHT: Final = 0.05  # of a new sample in an exponentially weighted moving average
# Samples are capped, so that one stall of the disk does not outweigh twenty fast syncs.
_SAMPLE_S_MAX: Final = 10 * limits.INLINE_COMMIT_S_MAX
# The sync time of a larger commit is scaled down to this many changes. Such a commit may take
# longer, because the loop has needed even more time to stage it.
_SAMPLE_CHANGES: Final = 512
# Likewise for the comparison with other brokers, so that a large commit is no sign of a slow disk.
_SAMPLE_BYTES: Final = 256 * 1024
# Commits return to the loop only below this fraction of the limit, so that they do not alternate.
_INLINE_AGAIN: Final = 0.5
# A replicated broker moves to the writer thread if commits fill more than the first share of its
# time, and returns below the second.
_BUSY_SHARE_MAX: Final = 0.5
_BUSY_SHARE_INLINE_AGAIN: Final = 0.4

SYNC_BUCKETS_S: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
)
CHANGES_BUCKETS: Final = (1, 4, 16, 64, 256, 1024, 4096, 16384, 65536)


@dataclass(slots=True)
class CommitStats:
    """Counters of the commits since the start.

    The lists `*_counts` are histograms that are not cumulative. Their last bucket is unbounded.
    """

    commits: int = 0  # durable transactions
    failures: int = 0  # failed transactions
    changes: int = 0  # rows written or deleted
    bytes: int = 0  # of keys and values
    completions: int = 0  # `then` calls that ended without an error
    # The time in commits. During an inline commit, the loop does nothing else.
    commit_sum_s: float = 0.0
    busy_ewma: float = 0.0  # share of the time in which a commit runs, 0 to 1
    sync_last_s: float = 0.0  # the part of a commit that waits for the disk
    sync_ewma_s: float = 0.0  # scaled to at most _SAMPLE_CHANGES changes
    sync_sum_s: float = 0.0
    inline: bool = True  # the next commit runs on the loop's thread
    sync_counts: list[int] = field(default_factory=lambda: [0] * (len(SYNC_BUCKETS_S) + 1))
    changes_counts: list[int] = field(default_factory=lambda: [0] * (len(CHANGES_BUCKETS) + 1))

    def on_committed(self, batch: Batch, completions: int, sync_s: float) -> None:
        """Count one durable transaction."""
        changes = len(batch)
        self.commits += 1
        self.changes += changes
        self.bytes += batch.bytes_staged
        self.completions += completions
        self.sync_last_s = sync_s
        self.sync_sum_s += sync_s
        sample_s = sync_s if changes <= _SAMPLE_CHANGES else sync_s * _SAMPLE_CHANGES / changes
        self.sync_ewma_s += _EWMA_WEIGHT * (min(sample_s, _SAMPLE_S_MAX) - self.sync_ewma_s)
        self.sync_counts[bisect_left(SYNC_BUCKETS_S, sync_s)] += 1
        self.changes_counts[bisect_left(CHANGES_BUCKETS, changes)] += 1


class _ClosedBatch(msgspec.Struct):
    """The changes of one transaction and the completions that wait for it."""

    batch: Batch
    waiting: list[Completion]


class _AtomicBlock(AbstractContextManager[None]):
    """The context manager of all atomic blocks of one GroupCommit.

    This is a reusable class, because the audit log needs a block for each SEND, and a generator
    with `contextmanager` would take longer.
    """

    __slots__ = ("_commit",)

    def __init__(self, commit: GroupCommit) -> None:
        self._commit = commit

    def __enter__(self) -> None:
        self._commit.atomic_blocks += 1

    def __exit__(self, *_: object) -> None:
        self._commit.on_atomic_end()


@holds(for_requests="_waiting _queue _queued_bytes atomic_blocks after_completions")
class GroupCommit:
    """The only way to write to a store. At most one commit runs at a time.

    Everything except `_run_writer_thread` runs on the loop's thread. A batch takes this way:

        open (`batch`) -> closed (`_queue`) -> being committed -> `_finish` runs its completions

    `then` runs for each message, so one comparison with `_close_above_bytes` answers two questions.
    While no commit is scheduled, the threshold is _IDLE, which even an empty batch exceeds, so the
    first `then` schedules a commit. Otherwise the threshold is the size of a full batch.
    """

    def __init__(
        self,
        store: Store,
        clock: Clock,
        *,
        call_soon: Callable[[Callable[[], None]], object],
        call_soon_threadsafe: Callable[[Callable[[], None]], object],
        mode: str = "auto",
        is_replicated: bool = False,
    ) -> None:
        """Create the group commit of a store. `mode` is `auto`, `inline` or `thread`.

        `is_replicated` says that other brokers wait for this loop, and not only for its disk.
        """
        self.batch = Batch()
        self.stats = CommitStats(inline=mode != "thread")
        # Records the time of each commit. The broker and its replication add their own waits.
        self.latency = Latency(clock)
        # Writes buffered replies to the sockets. The connections set this function.
        self.flush_output: Callable[[], None] = ignore_result
        # The completions of a durable commit add functions here, which run once after all of them.
        self.after_completions: dict[Callable[[], None], None] = {}  # an ordered set
        # Receives each durable batch, after its completions.
        self.on_committed: Callable[[Batch], None] = ignore_result
        # Runs each time that a further _MANY_BYTES are durable.
        self.on_many_bytes: Callable[[], object] = ignore_result
        self._many_bytes_at = _MANY_BYTES  # the value of `stats.bytes` at which it runs next
        self._before_batch_close: BeforeBatchClose = ignore_result
        self._on_failure: OnFailure = ignore_result
        self._is_replicated = is_replicated
        self._started_s = 0.0  # start of the last commit
        self._running_since_s = math.inf  # the same, only while it runs
        self._commit_s = 0.0  # duration of the last commit
        self._scaled_sync_s = 0.0  # of the last commit with rows: see `wait_s`
        # when the loop received the result of the last commit
        self._finished_s = clock.monotonic_s()
        self._store = store
        self._clock = clock
        self._call_soon = call_soon
        self._call_soon_threadsafe = call_soon_threadsafe
        self._is_auto = mode == "auto"
        self._waiting: list[Completion] = []  # the completions of the open batch
        self._queue: deque[_ClosedBatch] = deque()  # oldest first
        self._last_queued: list[Completion] = []  # of the newest batch in `_queued_bytes`
        self._queued_bytes = 0  # of the queue and of the running commit
        self._close_above_bytes = _IDLE
        self.atomic_blocks = 0  # how many are open
        self._atomic = _AtomicBlock(self)
        self._is_batch_close_due = False  # The batch is full, but an atomic block is still open.
        self._closed = False
        self._on_paused: Callable[[], None] | None = None  # None: no pause
        self._is_held = False  # the pause has begun, and `resume` must start the next commit
        self._thread: threading.Thread | None = None
        self._to_thread: SimpleQueue[_ClosedBatch | None] = SimpleQueue()
        self._from_thread: deque[tuple[_ClosedBatch, Mq9Error | None]] = deque()

    def set_hooks(
        self,
        before_batch_close: BeforeBatchClose = ignore_result,
        on_failure: OnFailure = ignore_result,
    ) -> None:
        """See `Commit.set_hooks`. The hooks are set late, because their owner needs the commit."""
        self._before_batch_close = before_batch_close
        self._on_failure = on_failure

    # --- Staging ----------------------------------------------------------------------------------

    def then(self, done: Callable[..., None], *args: Any) -> None:
        """Run `done(error_or_None, *args)` once everything staged so far is durable, or failed."""
        waiting = self._waiting
        waiting.append((done, args))
        if self.batch.bytes_staged > self._close_above_bytes or len(waiting) > _WAITING_MAX:
            self._schedule_or_close_batch()

    @property
    def staged_bytes(self) -> int:
        """Bytes that are not durable yet. Above STAGED_BYTES_MAX, senders should not be read."""
        return self._queued_bytes + self.batch.bytes_staged

    @property
    def is_settled(self) -> bool:
        """See `Commit.is_settled`. Some rows are staged only at the end, so a completion counts."""
        return not (self._waiting or self._queued_bytes or self.batch.bytes_staged)

    def when_settled(self, done: Callable[..., None], *args: Any) -> None:
        """See `Commit.when_settled`."""
        if self._queued_bytes and not (self._waiting or self.batch.bytes_staged):
            self._last_queued.append((done, args))
        elif self._close_above_bytes == _IDLE:
            self.then(done, *args)
        else:
            self._waiting.append((done, args))

    def atomic(self) -> AbstractContextManager[None]:
        """See `Commit.atomic`. No commit starts in the block, as nothing else runs on the loop."""
        return self._atomic

    def have_replicas_space(self) -> bool:
        """Return True, because a single store has no replicas."""
        return True

    def have_replicas_reserve(self) -> bool:
        """Return True, because a single store has no replicas."""
        return True

    def followers(self) -> Collection[str]:
        """Return no brokers, because a single store has no replicas."""
        return ()

    def in_sync_followers(self) -> Collection[str]:
        """Return no brokers, because a single store has no replicas."""
        return ()

    def on_atomic_end(self) -> None:
        """End an atomic block. After the outermost one, close the batch if that was put off."""
        self.atomic_blocks -= 1
        if self._is_batch_close_due and not self.atomic_blocks:
            self._is_batch_close_due = False
            self.close_batch()

    def close_batch(self) -> None:
        """Queue the open batch and open a new one. In an atomic block, do so at its end."""
        if self.atomic_blocks:
            self._is_batch_close_due = True
            return
        self._before_batch_close()
        self._queue_batch()

    def _schedule_or_close_batch(self) -> None:
        """The slow path of `then`: the commit is closed or idle, or the batch is full."""
        if self._closed:
            self._reject_staged()
        elif self._close_above_bytes == _IDLE:
            self._close_above_bytes = limits.COMMIT_BYTES_MAX
            self._call_soon(self._on_iteration_end)
        else:
            self.close_batch()

    def _queue_batch(self) -> None:
        self._queue.append(_ClosedBatch(self.batch, self._waiting))
        self._last_queued = self._waiting
        self._queued_bytes += self.batch.bytes_staged
        self.batch = Batch()
        self._waiting = []

    # --- Committing -------------------------------------------------------------------------------

    def _on_iteration_end(self) -> None:
        """Commit after the loop has processed its input.

        Earlier replies go out first, so that clients can work on them during the commit.
        """
        self.flush_output()
        self._commit_next()

    def _commit_next(self) -> None:
        """Start the next commit: of the oldest closed batch, or else of the open one."""
        if self._closed:
            return  # close() has committed everything
        if self._on_paused is not None:
            self._is_held = True
            self._on_paused()
            return
        if not self._queue:
            if not self._waiting and not self.batch.bytes_staged:
                self._close_above_bytes = _IDLE
                return
            self.close_batch()
        self._start()

    def _start(self) -> None:
        """Commit the oldest closed batch, inline or on the writer thread."""
        closed_batch = self._queue.popleft()
        if self.stats.inline:
            self._finish(closed_batch, self._commit(closed_batch.batch), has_blocked=True)
            return
        if self._thread is None:
            self._thread = threading.Thread(
                target=self._run_writer_thread, name="mq9-commit", daemon=True
            )
            self._thread.start()
        self._to_thread.put(closed_batch)

    def _commit(self, batch: Batch) -> Mq9Error | None:
        """Commit on the calling thread, and return the error for the completions, if any."""
        started_s = self._started_s = self._running_since_s = self._clock.monotonic_s()
        try:
            self._store.commit(batch)
        except Mq9Error as failure:
            return failure
        except Exception:
            # A bug must end neither the loop nor the thread, and the completions need an error.
            log.exception("a commit failed with an unexpected error")
            return error("INTERNAL")
        finally:
            self._running_since_s = math.inf
            self._commit_s = self._clock.monotonic_s() - started_s
            self.stats.commit_sum_s += self._commit_s
        return None

    def _finish(
        self, closed_batch: _ClosedBatch, failure: Mq9Error | None, *, has_blocked: bool = False
    ) -> None:
        """Process the result of a commit. `has_blocked` says that it ran inline.

        The order is for latency. The writer thread gets the next commit first, so that the disk
        does not wait for the completions. An inline commit is only scheduled, and runs after them.
        The statistics come last, so that no reply waits for them.
        """
        batch = closed_batch.batch
        self._queued_bytes -= batch.bytes_staged
        if closed_batch.waiting is self._last_queued:
            self._last_queued = []
        # Read the times before the next commit starts, because the writer thread overwrites them.
        sync_s, commit_s = self._store.sync_s, self._commit_s
        # A quick commit without rows is an idle tick, and explains no delay.
        if batch.bytes_staged or commit_s >= limits.LONG_WAIT_S_MIN:
            end_s = self._started_s + commit_s
            self.latency.add(_DISK, self._started_s, end_s, blocks=has_blocked)
        if failure is not None:
            self.stats.failures += 1
            self._fail_staged(failure, closed_batch.waiting)
        if not self._closed:
            self._schedule_next()
        if failure is not None:
            return

        complete(closed_batch.waiting, None)
        while self.after_completions:
            self.after_completions.popitem()[0]()
        if not self._closed:
            self.flush_output()  # The replies go out before the loop reads more input.

        if not batch.bytes_staged:
            self.stats.completions += len(closed_batch.waiting)
            return
        self.stats.on_committed(batch, len(closed_batch.waiting), sync_s)
        self._scaled_sync_s = sync_s * min(1.0, _SAMPLE_BYTES / batch.bytes_staged)
        self.on_committed(batch)
        if self.stats.bytes >= self._many_bytes_at and not self._closed:
            self._many_bytes_at = self.stats.bytes + _MANY_BYTES
            self.on_many_bytes()
        self._choose_thread(commit_s)

    def _schedule_next(self) -> None:
        """Start or schedule the next commit; become idle when nothing is staged."""
        if not self._queue and not self._waiting and not self.batch.bytes_staged:
            self._close_above_bytes = _IDLE
        elif self.stats.inline:
            # Between two inline commits, the loop must be able to read its sockets.
            self._call_soon(self._on_iteration_end)
        else:
            self._commit_next()

    def _choose_thread(self, commit_s: float) -> None:
        """Decide where the next commit runs.

        An inline commit costs least, but a slow disk would block the loop. A fast disk that is busy
        most of the time blocks it too, which matters when other brokers wait for this loop. Between
        the limits for leaving the loop and for returning to it, the last decision stays.
        """
        if not self._is_auto:
            return
        stats = self.stats
        now_s = self._clock.monotonic_s()
        if now_s > self._finished_s:
            busy_sample = min(commit_s / (now_s - self._finished_s), 1.0)
            stats.busy_ewma += _EWMA_WEIGHT * (busy_sample - stats.busy_ewma)
        self._finished_s = now_s

        busy = stats.busy_ewma if self._is_replicated else 0.0
        sync_s, sync_s_max = stats.sync_ewma_s, limits.INLINE_COMMIT_S_MAX
        if sync_s > sync_s_max or busy > _BUSY_SHARE_MAX:
            stats.inline = False
        elif sync_s < _INLINE_AGAIN * sync_s_max and busy < _BUSY_SHARE_INLINE_AGAIN:
            stats.inline = True

    def _fail_staged(self, failure: Mq9Error, waiting: list[Completion]) -> None:
        """Fail `waiting`, and everything staged later, which depends on the lost changes."""
        self._queue_batch()
        later = list(self._queue)
        self._queue.clear()
        self._last_queued = []
        self._queued_bytes = 0
        self._reset_memory(failure)
        complete(waiting, failure)
        for closed_batch in later:
            complete(closed_batch.waiting, failure)

    def _reject_staged(self) -> None:
        """Fail the open batch, which was staged after `close`. Earlier ones still commit."""
        waiting, self._waiting = self._waiting, []
        self.batch = Batch()
        failure = error("UNAVAILABLE", reason="the broker is stopping")
        self._reset_memory(failure)
        complete(waiting, failure)

    def _reset_memory(self, failure: Mq9Error) -> None:
        """Run the failure hook, and only log its error.

        The hook reads the store, so it can fail too. The completions must run anyway.
        """
        try:
            self._on_failure(failure)
        except Mq9Error as problem:
            log.critical("the state in memory may differ from the store: %s", problem.text)

    # --- The health of the disk -------------------------------------------------------------------

    def stuck_s(self) -> float:
        """Return the age of the running commit, or 0 if work can explain it. Any thread may ask."""
        age_s = self._clock.monotonic_s() - self._running_since_s
        return age_s if age_s > limits.BUSY_DELAY_S else 0.0

    def wait_s(self) -> float:
        """Return how long the disk needs for a small commit, by the last and the running one."""
        return max(self._scaled_sync_s, self.stuck_s())

    # --- Pausing ----------------------------------------------------------------------------------

    def pause(self, on_paused: Callable[[], None]) -> None:
        """Start no commit until `resume`.

        `on_paused` runs when the present commit has ended, and may use the store.
        """
        self._on_paused = on_paused
        self.then(ignore_result)  # An idle commit must reach `_commit_next` too.

    def resume(self) -> None:
        """Commit what was staged during the pause."""
        self._on_paused = None
        if self._is_held:
            self._is_held = False
            self._call_soon(self._on_iteration_end)

    # --- The writer thread ------------------------------------------------------------------------

    def _run_writer_thread(self) -> None:
        """Commit each batch from the loop, until None arrives."""
        while (closed_batch := self._to_thread.get()) is not None:
            self._from_thread.append((closed_batch, self._commit(closed_batch.batch)))
            try:
                self._call_soon_threadsafe(self._collect)
            except RuntimeError:
                log.debug("the loop is closed; close() collects the last commit")

    def _collect(self) -> None:
        """Process the results of the writer thread, on the loop's thread."""
        while self._from_thread:
            self._finish(*self._from_thread.popleft())

    # --- Closing ----------------------------------------------------------------------------------

    def close(self) -> None:
        """Commit everything that is staged, and run its completions. The store stays open."""
        if self._closed:
            return
        if self._waiting or self.batch:
            self.close_batch()
        self._closed = True
        self._close_above_bytes = _IDLE  # Each later `then` takes the slow path, which rejects it.
        if self._thread is not None:
            self._to_thread.put(None)
            self._thread.join()
            self._collect()
        while self._queue:
            closed_batch = self._queue.popleft()
            self._finish(closed_batch, self._commit(closed_batch.batch))


def when_all_settled(commits: Iterable[Settling], done: Done) -> None:
    """Call `done` when what a reader has seen is committed, or with UNAVAILABLE if it is undone."""
    unsettled = [commit for commit in commits if not commit.is_settled]
    results: list[Mq9Error | None] = []

    def on_settled(failure: Mq9Error | None) -> None:
        results.append(failure)
        if len(results) < len(unsettled):
            return
        reason = "a change that the reply would show has failed, retry"
        done(error("UNAVAILABLE", reason=reason) if any(results) else None)

    if not unsettled:
        done(None)
    for commit in unsettled:
        commit.when_settled(on_settled)


def complete(waiting: list[Completion], failure: Mq9Error | None) -> None:
    """Run completions in order."""
    for done, args in waiting:
        try:
            done(failure, *args)
        except Exception:  # a bug in one completion must not keep the others from running
            log.exception("a completion failed")
