"""Where the partition of a replicated shard stages its changes: a `Commit`, like a GroupCommit.

When the batch of the broker is closed, everything that is staged here becomes one entry of the
shard. The completions run when all in-sync replicas have stored the entry. They fail when the
broker stops serving the shard.

While the leader is busy (`Leader.is_busy`), the changes are *held*: they skip the commits of the
broker until the earlier entries are committed, and then form one entry instead of several.
"""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Final

from broker_node.base.callbacks import ignore_result
from broker_node.storage.commit import (
    BeforeBatchClose,
    CommitStats,
    Completion,
    OnFailure,
    complete,
)
from broker_node.storage.interface import Batch
from mq9.common.config import limits
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.cluster.replication.leader import Leader

_WAITING_MAX: Final = limits.COMMIT_OPS_MAX // 4  # as in storage/commit.py
# A larger entry saves nothing more, and its completions would hold the event loop for long.
_HELD_BYTES_MAX: Final = 128 * 1024


class ShardCommit:
    """The changes of one shard that are not in an entry yet."""

    def __init__(self, leader: Leader) -> None:
        self.batch = Batch()
        self._before_batch_close: BeforeBatchClose = ignore_result
        self.is_ended = False
        self._leader = leader
        self._waiting: list[Completion] = []
        self._counted_bytes = 0  # the part of the batch that `Host.uncommitted_bytes` includes
        # The leader will close the batch: with the next commit of the broker, unless it is held.
        self._is_scheduled = False
        self._is_held = False

    def set_hooks(self, before_batch_close: BeforeBatchClose, on_failure: OnFailure) -> None:
        """See `Commit.set_hooks`.

        `on_failure` is never called: after a failure, the shard gets a new partition instead.
        """
        self._before_batch_close = before_batch_close

    @property
    def stats(self) -> CommitStats:
        """Counters of the broker's commits."""
        return self._leader.host.commit.stats

    @property
    def staged_bytes(self) -> int:
        """Bytes of the shard that are not committed yet."""
        return self._leader.pending_bytes + self.batch.bytes_staged

    def then(self, done: Callable[..., None], *args: Any) -> None:
        """Call `done(error_or_None, *args)` once all staged changes are committed, or failed."""
        waiting, size_bytes, leader = self._waiting, self.batch.bytes_staged, self._leader
        waiting.append((done, args))
        leader.host.uncommitted_bytes += size_bytes - self._counted_bytes
        self._counted_bytes = size_bytes
        if self._is_scheduled:
            if size_bytes > limits.COMMIT_BYTES_MAX or len(waiting) > _WAITING_MAX:
                self.close_batch()
            elif self._is_held and size_bytes > _HELD_BYTES_MAX:
                self.release()
        elif self.is_ended:
            self.end()  # This fails the new completion at once.
        else:
            self._is_scheduled = True
            if leader.pending and size_bytes <= _HELD_BYTES_MAX and leader.is_busy():
                self._is_held = True
            else:
                leader.host.schedule_batch_close(leader)

    def release(self) -> None:
        """Let held changes go into the next commit of the broker."""
        if self._is_held:
            self._is_held = False
            self._leader.host.schedule_batch_close(self._leader)

    @property
    def is_settled(self) -> bool:
        """See `Commit.is_settled`. After the end, the next leader decides what is committed."""
        is_staging = self._waiting or self.batch.bytes_staged
        return not (is_staging or self._leader.pending or self.is_ended)

    def when_settled(self, done: Callable[..., None], *args: Any) -> None:
        """See `Commit.when_settled`."""
        if self._is_scheduled:
            self._waiting.append((done, args))
        elif self.batch.bytes_staged or self.is_ended:
            self.then(done, *args)
        else:
            self._leader.pending[-1].waiting.append((done, args))

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits for the next entry."""
        return not self._waiting

    def atomic(self) -> AbstractContextManager[None]:
        """See `Commit.atomic`. The batch of the shard is closed only with that of the broker."""
        return self._leader.host.commit.atomic()

    def close_batch(self) -> None:
        """See `Commit.close_batch`."""
        self.release()
        self._leader.host.commit.close_batch()

    def have_replicas_space(self) -> bool:
        """See `Commit.have_replicas_space`."""
        return self._leader.has_capacity()

    def have_replicas_reserve(self) -> bool:
        """See `Commit.have_replicas_reserve`."""
        leader = self._leader
        return leader.has_capacity() or not any(map(leader.lacks_space, leader.view.isr))

    def followers(self) -> Collection[str]:
        """See `Commit.followers`."""
        return self._leader.replicas.keys()

    def in_sync_followers(self) -> Collection[str]:
        """See `Commit.in_sync_followers`."""
        return [node for node in self._leader.view.isr if node in self._leader.replicas]

    def take(self) -> tuple[Batch, list[Completion]]:
        """Return everything that is staged, and start a new batch."""
        self._before_batch_close()
        return self._take()

    def _take(self) -> tuple[Batch, list[Completion]]:
        staged = self.batch, self._waiting
        self._leader.host.uncommitted_bytes -= self._counted_bytes
        self.batch = Batch()
        self._waiting = []
        self._counted_bytes = 0
        self._is_scheduled = self._is_held = False
        return staged

    def end(self) -> None:
        """Fail everything that is staged, now and later, because the partition has closed."""
        self.is_ended = True
        _, waiting = self._take()
        complete(waiting, outcome_unknown())


def outcome_unknown() -> Mq9Error:
    """Return the error for changes that another leader may keep or undo."""
    return error(
        "UNAVAILABLE",
        reason="the mailbox moved to another broker; "
        "it is not known whether the request was processed, retry",
    )
