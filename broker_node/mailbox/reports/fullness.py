"""Finds the mailboxes and the byte quotas that will soon refuse work.

A busy mailbox is always nearly full of acknowledged messages and finished tasks. So only *needed*
bytes count: those that the broker cannot reclaim. The mailboxes of a quota are on many brokers.
Each reports its part, and `total_backlog` adds them.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.mailbox.model import Definition, Mailbox
from broker_node.storage.interface import Table
from broker_node.storage.layout import SEQUENCE_BITS, shard_range
from broker_node.storage.records import verified_payload
from mq9.common.config.bounds import internal_bound
from mq9.errors import StorageError

if TYPE_CHECKING:
    from broker_node.mailbox.reports.waiting import Partition
    from mq9.common.base.clock import Clock

# The percentage of a limit that is reported. It must be above TRIM_FRACTION, from which a mailbox
# is in `StorageBackend.large`.
ALERT_PERCENT: Final = 85
MAILBOXES_MAX: Final = 1000  # At most this many mailboxes are reported.
ROUND_S: Final = 2.0  # The minimum time from the beginning of one round to the next.
REST: Final = 100  # After a round, the walk rests this many times as long as it has worked.
_ROWS_PER_TICK: Final = 500
_MAILBOX_ROWS: Final = 20  # Computing the needed bytes of a mailbox takes as long as these rows.
_CHUNK: Final = internal_bound("mailbox.fullness.chunk", 100)
_decode_definition: Final = msgspec.msgpack.Decoder(Definition).decode


class QuotaNeed(NamedTuple):
    """How much of a quota cannot be reclaimed."""

    needed_bytes: int
    limit_bytes: int

    @property
    def percent(self) -> int:
        return 100 * self.needed_bytes // max(self.limit_bytes, 1)


class FullnessReporter:
    """Examines some mailboxes in each `step`. `mailboxes` and `quotas` show the last round."""

    def __init__(self, partitions: Callable[[], Iterable[Partition]], clock: Clock) -> None:
        # The used percentage of each almost full mailbox, by id.
        self.mailboxes: dict[int, int] = {}
        # This broker's part of each quota that is almost used up, by owner.
        self.quotas: dict[str, QuotaNeed] = {}
        self._partitions = partitions
        self._now_s = clock.monotonic_s
        self._walk: Iterator[int] | None = None
        self._walked: list[Partition] = []
        self._next_round_s = 0.0
        self._worked_s = 0.0  # The time spent on this round.

    def step(self) -> None:
        """Continue the round, or begin one if it is due."""
        now_s = self._now_s()
        if self._walk is None and now_s < self._next_round_s:
            return
        partitions = list(self._partitions())
        # Start again if the partitions have changed, because a closed one must load no mailbox.
        if self._walk is None or partitions != self._walked:
            self._next_round_s, self._worked_s = now_s + ROUND_S, 0.0
            self._walk, self._walked = self._round(partitions), partitions
        try:
            rows = 0
            while rows < _ROWS_PER_TICK:
                rows += next(self._walk)
        except StopIteration, StorageError:
            # The next request for a corrupt mailbox reports the corruption.
            self._walk, self._walked = None, []
        end_s = self._now_s()
        self._worked_s += end_s - now_s
        self._next_round_s = max(self._next_round_s, end_s + REST * self._worked_s)

    def _round(self, partitions: list[Partition]) -> Iterator[int]:
        """Make a new report, and yield how many rows each step has read."""
        found: dict[int, int] = {}
        for partition in partitions:
            yield from self._find_mailboxes(partition, found)
        self.mailboxes = found
        if not partitions:
            self.quotas = {}
            return

        quotas = list(partitions[0].mailboxes.quotas.used_above(ALERT_PERCENT / 100))
        needed = Counter({account: 0 for quota in quotas for account in quota.accounts})
        if needed:
            for partition in partitions:
                yield from _count_needed(partition, needed)
        self.quotas = {
            each.owner: QuotaNeed(sum(needed[name] for name in each.accounts), each.limit_bytes)
            for each in quotas
        }

    def _find_mailboxes(self, partition: Partition, found: dict[int, int]) -> Iterator[int]:
        """Add the almost full mailboxes of a partition to `found`.

        Only a mailbox in memory can grow, and its backend knows the large ones. Those of the last
        report are loaded again if necessary, so that they stay in the report.
        """
        mailboxes, shard = partition.mailboxes, partition.mailboxes.durable.shard
        known = {
            number for number in self.mailboxes if shard is None or number >> SEQUENCE_BITS in shard
        }
        for number in known.union(mailboxes.durable.large, mailboxes.memory.large):
            mailbox = (
                mailboxes.by_mailbox_id(mailboxes.durable, number)
                if number in known
                else mailboxes.by_id.get(number)
            )
            if mailbox is not None:
                mailbox.backend.note_size(mailbox)  # It may have become small.
                percent = _alarming_percent(partition, mailbox) if len(found) < MAILBOXES_MAX else 0
                if percent:
                    found[number] = percent
            yield 1


def _alarming_percent(partition: Partition, mailbox: Mailbox) -> int:
    """Return the needed percentage of the mailbox's limit, or 0 if it has enough capacity."""
    # Streams and the queues of MQTT have their own rules for old messages.
    if mailbox.definition.stream or mailbox.definition.is_hidden:
        return 0
    capacity = partition.mailboxes.capacity
    of_bytes = 100 * mailbox.size_bytes // capacity.bytes_max
    if of_bytes >= ALERT_PERCENT:
        of_bytes = 100 * partition.retention.needed_bytes(mailbox) // capacity.bytes_max
    of_messages = 100 * mailbox.limited_messages // capacity.messages_max
    if of_messages >= ALERT_PERCENT:
        of_messages = 100 * partition.retention.needed_messages(mailbox) // capacity.messages_max
    percent = max(of_bytes, of_messages)
    return percent if percent >= ALERT_PERCENT else 0


def _count_needed(partition: Partition, needed: Counter[str]) -> Iterator[int]:
    """Add the needed bytes of all mailboxes whose accounts are in `needed`."""
    backend = partition.mailboxes.durable
    start, stop = shard_range(backend.shard)
    while rows := backend.store.scan(Table.MAILBOX, start, stop, _CHUNK):
        start = rows[-1][0] + b"\0"
        yield len(rows)
        for key, row in rows:
            with suppress(StorageError):  # One corrupt mailbox must not hide the others.
                definition = _decode_definition(verified_payload(key, row))
                if definition.account not in needed:
                    continue
                mailbox = partition.mailboxes.by_mailbox_id(backend, definition.mailbox)
                if mailbox is not None:
                    needed[definition.account] += partition.retention.needed_bytes(mailbox)
                    yield _MAILBOX_ROWS
