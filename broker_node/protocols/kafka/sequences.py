"""Idempotent producers: their ids, and the order of their batches (docs/design/protocols.md#kafka).

Each record has an idempotency id, so that a repeated one is not stored. One more idempotency id of the mailbox contains, in place
of a msg_id, the sequence that the producer must send next.

After a refused batch, some clients continue behind it, and others use its sequences again. Both work, because its sequences count
as sent, and none of its ids is known. If a part of it is stored, the later ids of the producer get a new *round*.
"""

from __future__ import annotations

import secrets
from typing import Final

from broker_node.core import Done, Mailbox, Partition
from broker_node.protocols.kafka.batches import Batch, Refusal
from broker_node.protocols.kafka.headers import ID_START
from broker_node.protocols.kafka.messages import ErrorCode
from mq9.clock import Clock, stored_ms
from mq9.limits import KAFKA_GAP_S, KAFKA_GAPS_MAX, KAFKA_PRODUCER_KEPT_S

_SEQUENCES: Final = 1 << 31  # then they begin with 0 again
_RANDOM_BITS: Final = 31  # below the second in which the producer has got its id
ID_BYTES_MAX: Final = len(ID_START) + 72  # with the rest of its line, and of its header block


def new_producer(now_ms: int) -> int:
    """An id that contains the time. Brokers need not agree on it."""
    return now_ms // 1000 << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)


class SequenceGaps:
    """Remembers since when batches have waited for an earlier batch of their producer.

    Some clients give up a batch without telling the broker.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_s: dict[tuple[bytes, int], float] = {}

    def check(self, producer: bytes, expected: int, *, is_early: bool) -> None:
        """Raise Refusal if a batch must wait."""
        now_s = self._clock.monotonic_s()
        since_s = self._since_s.pop((producer, expected), now_s)
        if is_early and now_s - since_s < KAFKA_GAP_S:
            self._since_s[producer, expected] = since_s
            if len(self._since_s) > KAFKA_GAPS_MAX:
                del self._since_s[next(iter(self._since_s))]
            # After OUT_OF_ORDER_SEQUENCE_NUMBER, a client may number its records again, which changes their ids.
            raise Refusal(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                "an earlier batch of this producer must be stored first",
            )


class Sequence:
    """Where a producer is in a mailbox. Valid for one turn of the event loop."""

    def __init__(
        self, partition: Partition, mailbox: Mailbox, owner: bytes, batch: Batch, gaps: SequenceGaps
    ) -> None:
        """Find the position of the batch's producer.

        Raises Refusal if an earlier batch is missing. `owner` is the prefix of the user's
        idempotency ids.
        """
        self._partition, self._mailbox, self._batch = partition, mailbox, batch
        # With the address, it has a row of its own. An entry of a full row could not change.
        self._id = b"%bkafka-producer.%x.%x.%b." % (
            owner,
            batch.producer,
            batch.epoch,
            mailbox.address,
        )
        found = partition.writer.ids.find(mailbox, self._id)
        self._round, expected = divmod(
            found[0] if found is not None else 0 if self._is_new() else batch.sequence, _SEQUENCES
        )
        # records from the beginning of the batch on
        known = (expected - batch.sequence) % _SEQUENCES
        is_early = known > _SEQUENCES // 2
        gaps.check(self._id, expected, is_early=is_early)
        self._known = 0 if is_early else known

    @property
    def is_repeated(self) -> bool:
        """Whether the mailbox has got records of the batch."""
        return self._known > 0

    def _is_new(self) -> bool:
        """Whether the mailbox would know the producer if it had got any record of it."""
        clock, definition = self._partition.clock, self._mailbox.definition
        age_ms = clock.real_ms() - (self._batch.producer >> _RANDOM_BITS) * 1000
        is_younger = stored_ms(clock, clock.real_ms() - age_ms) > definition.created_ms
        return is_younger and age_ms < KAFKA_PRODUCER_KEPT_S * 1000 and not definition.memory

    def record_id(self, index: int) -> bytes:
        """The idempotency id of a record. Those of 16 records share a row."""
        batch, part = self._batch, b"r%x" % self._round if self._round else b""
        return b"%b%x.%x%b.%x" % (
            ID_START,
            batch.producer,
            batch.epoch,
            part,
            (batch.sequence + index) % _SEQUENCES,
        )

    def pass_over(self, done: Done, *, is_partly_stored: bool) -> None:
        """Skip the sequences of a refused batch, which its client will not repeat."""
        self._round += is_partly_stored
        self.advance(self._batch.length, done)

    def advance(self, count: int, done: Done) -> None:
        """Stage the next expected sequence, after `count` records of the batch."""
        expected = (
            self._round * _SEQUENCES + (self._batch.sequence + max(count, self._known)) % _SEQUENCES
        )
        until_ms = self._partition.clock.wall_ms() + KAFKA_PRODUCER_KEPT_S * 1000
        self._partition.writer.ids.stage(self._mailbox, self._id, expected, until_ms)
        self._mailbox.after_commit(done)
