"""Idempotent producers: their ids, and the order of their batches.

Such a producer numbers its records with *sequences*. Each record gets an idempotency id from its
sequence, so that a repeated one is not stored. One more idempotency id of the mailbox contains, in
place of a msg_id, the producer's *position*: its round, and the sequence that it must send next. A
batch that begins after this sequence is *early*, and must wait for the missing one.

After a refused batch, some clients continue behind it, and others use its sequences again. Both
work, because its sequences count as sent, and none of its ids is known. If a part of it is stored,
the later ids of the producer get a new *round*.

The position is kept for a day. A batch that is missing for a minute counts as abandoned.

A producer id is the time plus 31 random bits. A producer that is younger than both the mailbox and
a day must start at sequence 0.

See docs/design/protocols.md#kafka.
"""

import secrets
from typing import Final

from broker_node.core import Done, Mailbox, Partition
from broker_node.protocols.kafka.batches import Batch, Refusal
from broker_node.protocols.kafka.headers import ID_START
from broker_node.protocols.kafka.messages import ErrorCode
from mq9.common.base.clock import Clock, stored_ms
from mq9.common.config.limits import KAFKA_GAP_S, KAFKA_GAPS_MAX, KAFKA_PRODUCER_KEPT_S

_SEQUENCES: Final = 1 << 31  # then they begin with 0 again
_RANDOM_BITS: Final = 31  # below the second in which the producer has got its id
ID_BYTES_MAX: Final = len(ID_START) + 72  # with the rest of its line, and of its header block


def new_producer(now_ms: int) -> int:
    """Return a producer id, which contains the time. Brokers need not agree on it."""
    now_s = now_ms // 1000
    return (now_s << _RANDOM_BITS) | secrets.randbits(_RANDOM_BITS)


class SequenceGaps:
    """Remembers since when batches have waited for an earlier batch of their producer.

    Some clients give up a batch without telling the broker.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_s: dict[tuple[bytes, int], float] = {}  # by producer and missing sequence

    def check(self, producer: bytes, expected: int, *, is_early: bool) -> None:
        """Raise Refusal for an early batch, until the missing one is KAFKA_GAP_S overdue."""
        now_s = self._clock.monotonic_s()
        since_s = self._since_s.pop((producer, expected), now_s)
        if is_early and now_s - since_s < KAFKA_GAP_S:
            self._since_s[producer, expected] = since_s
            if len(self._since_s) > KAFKA_GAPS_MAX:
                del self._since_s[next(iter(self._since_s))]
            # This is a plain retryable error. After OUT_OF_ORDER_SEQUENCE_NUMBER, a client may
            # number its records again, which changes their ids.
            raise Refusal(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                "an earlier batch of this producer must be stored first",
            )


class Sequence:
    """The position of a producer in a mailbox. It is valid for one iteration of the event loop."""

    def __init__(
        self, partition: Partition, mailbox: Mailbox, owner: bytes, batch: Batch, gaps: SequenceGaps
    ) -> None:
        """Find the position of the batch's producer.

        Raises Refusal if an earlier batch is missing. `owner` is the prefix of the user's
        idempotency ids.
        """
        self._partition = partition
        self._mailbox = mailbox
        self._batch = batch
        # With the address, this id has a row of its own. An entry of a full row could not change.
        self._id = b"%bkafka-producer.%x.%x.%b." % (
            owner,
            batch.producer,
            batch.epoch,
            mailbox.address,
        )
        self._round, expected = divmod(self._find_position(), _SEQUENCES)
        # How many records the mailbox knows, from the beginning of the batch on. Sequences wrap
        # around, so a difference in the upper half is a negative one.
        known = (expected - batch.sequence) % _SEQUENCES
        is_early = known > _SEQUENCES // 2
        gaps.check(self._id, expected, is_early=is_early)
        self._known = 0 if is_early else known

    def _find_position(self) -> int:
        found = self._partition.writer.ids.find(self._mailbox, self._id)
        if found is not None:
            return found[0]
        # If the mailbox can have forgotten the producer, it accepts any sequence.
        return 0 if self._is_new() else self._batch.sequence

    @property
    def is_repeated(self) -> bool:
        """Whether the mailbox has got records of the batch."""
        return self._known > 0

    def _is_new(self) -> bool:
        """Whether the mailbox would know the producer if it had got any record of it."""
        clock = self._partition.clock
        definition = self._mailbox.definition
        born_ms = (self._batch.producer >> _RANDOM_BITS) * 1000
        is_younger_than_mailbox = stored_ms(clock, born_ms) > definition.created_ms
        is_still_kept = clock.real_ms() - born_ms < KAFKA_PRODUCER_KEPT_S * 1000
        return is_younger_than_mailbox and is_still_kept and not definition.memory

    def record_id(self, index: int) -> bytes:
        """The idempotency id of a record. Those of 16 records share a row."""
        batch = self._batch
        round_part = b"r%x" % self._round if self._round else b""
        sequence = (batch.sequence + index) % _SEQUENCES
        return b"%b%x.%x%b.%x" % (ID_START, batch.producer, batch.epoch, round_part, sequence)

    def pass_over(self, done: Done, *, is_partly_stored: bool) -> None:
        """Skip the sequences of a refused batch, which its client will not repeat."""
        if is_partly_stored:
            self._round += 1
        self.advance(self._batch.length, done)

    def advance(self, count: int, done: Done) -> None:
        """Stage the next expected sequence, after `count` records of the batch."""
        count = max(count, self._known)  # A repeated batch must not move the position back.
        expected = (self._batch.sequence + count) % _SEQUENCES
        position = self._round * _SEQUENCES + expected
        until_ms = self._partition.clock.wall_ms() + KAFKA_PRODUCER_KEPT_S * 1000
        self._partition.writer.ids.stage(self._mailbox, self._id, position, until_ms)
        self._mailbox.after_commit(done)
