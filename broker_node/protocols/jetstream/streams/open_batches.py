"""The batches of a stream that have begun and not ended.

They exist only in the memory of the leader. This module counts that memory, and abandons a batch
whose client is silent. ../api/atomic_batches.py and ../api/fast_batches.py process the messages.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.core import Timer
from broker_node.protocols.jetstream.streams.advisories import advise
from broker_node.protocols.jetstream.streams.drafts import Publication
from broker_node.protocols.jetstream.streams.host import StreamHost
from mq9.common.config.limits import STREAM_BATCH_IDLE_S, STREAM_STEP_ROWS

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

_BATCH_BYTES: Final = 2048  # the memory of a batch without messages, rounded up


class BatchKey(NamedTuple):
    """Names a batch. No other user can add to it, or end it."""

    is_atomic: bool
    user: str
    id: bytes


@dataclass(slots=True)
class Batch:
    """An atomic batch, or a fast one."""

    key: BatchKey
    account: str
    size_bytes: int = 0  # of memory
    active_s: float = 0.0  # the time of its last message
    timer: Timer | None = None
    publications: list[Publication] = field(default_factory=list)  # of an atomic batch
    # Only a fast batch uses the other fields.
    last: int = 0  # the number of its last message
    confirmed: int = 0  # the number in its last confirmation
    flow: int = 0  # how many messages the next confirmation needs
    seq: int = 0  # the sequence of its last message in the stream

    @property
    def name(self) -> str:
        """The id, for replies."""
        return self.key.id.decode("utf-8", "replace")


class OpenBatches:
    """The open batches of one stream.

    From `begin` to `end`, a batch has a timer, and counts in `atomic` or `fast` and in the host's
    `batch_bytes`. These two dictionaries have only accounts with open batches.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream_name = stream.name
        self._account = stream.account
        self._partition = stream.partition
        self._batches: dict[BatchKey, Batch] = {}
        self.atomic: dict[str, int] = {}  # how many each account has
        self.fast: dict[str, int] = {}

    def find(self, key: BatchKey) -> Batch | None:
        """Return the open batch for a new message, and restart its idle time."""
        batch = self._batches.get(key)
        if batch is not None:
            batch.active_s = self._partition.clock.monotonic_s()
        return batch

    def begin(self, key: BatchKey, account: str) -> Batch | None:
        """A new batch. None if the account has no memory left."""
        batch = Batch(key, account, active_s=self._partition.clock.monotonic_s())
        if not self.grow(batch, _BATCH_BYTES):
            return None
        self._batches[key] = batch
        self._count(batch, 1)
        self._watch(batch)
        return batch

    def grow(self, batch: Batch, size_bytes: int) -> bool:
        """Count more memory for a batch. False if its account has none left."""
        shares = self._partition.parts[StreamHost].batch_bytes
        if not shares.has_capacity(batch.account, size_bytes):
            return False
        shares.add(batch.account, size_bytes)
        batch.size_bytes += size_bytes
        return True

    def end(self, batch: Batch, reason: str = "") -> None:
        """Forget a batch, if it is open.

        With a reason, an advisory reports that an atomic batch is abandoned.
        """
        if self._batches.get(batch.key) is not batch:
            return
        del self._batches[batch.key]
        self._count(batch, -1)
        self._partition.parts[StreamHost].batch_bytes.add(batch.account, -batch.size_bytes)
        if batch.timer is not None:
            batch.timer.cancel()
        if reason and batch.key.is_atomic:
            name = self._stream_name
            kind = "advisory.v1.stream_batch_abandoned"
            advise(
                self._partition,
                f"ADVISORY.STREAM.BATCH_ABANDONED.{name}",
                kind,
                stream=name,
                batch=batch.name,
                reason=reason,
            )

    def close(self) -> None:
        """End all batches, because the stream closes."""
        self._partition.parts[StreamHost].steps.run_all(self._account, self._end_all())

    def _end_all(self) -> Iterator[int]:
        for count, batch in enumerate(list(self._batches.values()), 1):
            self.end(batch)
            if not count % STREAM_STEP_ROWS:
                yield 0

    def _count(self, batch: Batch, difference: int) -> None:
        counts = self.atomic if batch.key.is_atomic else self.fast
        count = counts.pop(batch.account, 0) + difference
        if count:
            counts[batch.account] = count

    def _watch(self, batch: Batch) -> None:
        """End a batch that has been idle for too long, or check it again at its deadline."""
        deadline_s = batch.active_s + STREAM_BATCH_IDLE_S
        if deadline_s <= self._partition.clock.monotonic_s():
            self.end(batch, "timeout")
        else:
            batch.timer = self._partition.timers.at(deadline_s, self._watch, batch)
