"""Removes the rows of removed consumers, and the messages that no consumer needs.

A consumer *releases* a message when it has finished it. With the retention `workqueue`, this
removes the message. With `interest`, the cleaner first asks the other consumers whether they need
it. They can answer only when all are loaded and their backlogs are complete, so until then the
message waits in `Cleaner.unneeded`.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from broker_node.core import Timer
from broker_node.protocols.jetstream.consumers.backlog import fill_all
from broker_node.protocols.jetstream.consumers.changes import FEW_CONSUMERS
from broker_node.protocols.jetstream.consumers.filter_tree import Node
from broker_node.protocols.jetstream.consumers.scheduling import Work, advance, finish
from broker_node.protocols.jetstream.consumers.sequences import Sequences
from broker_node.protocols.jetstream.streams.subjects import ALL
from mq9.common.config.limits import SCAN_ROW_BYTES, STREAM_REMOVED_ROWS, STREAM_STEP_ROWS
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer
    from broker_node.protocols.jetstream.consumers.consumers import Consumers

_RETRY_S: Final = 1.0  # after a failed commit


class Cleaner:
    """The removals of one stream. Each step waits for the commit of the previous one."""

    def __init__(self, owner: Consumers) -> None:
        self._owner = owner
        self._stream = owner.stream
        # `ConsumerRecord.number` of removed consumers that have rows.
        self.removed_numbers: list[int] = []
        self.unneeded = Sequences()  # These messages may be removed if no consumer needs them.
        # A consumer may have delivered messages that its filter does not include any more. Then
        # even a few consumers are asked only about the messages of their present filters.
        self.asks_by_filter = False
        self._search: Work | None = None  # It adds all messages of the stream to `unneeded`.
        self._step: Work | None = None  # A step that continues in the next iteration.
        self._timer: Timer | None = None
        self._is_committing = False

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def refer_weakly(self, owner: Consumers) -> None:
        """See `Stream.end_cycles`."""
        self._owner = owner
        self._stream = owner.stream
        self._search = self._step = None

    def release(self, seqs: list[int]) -> None:
        """Release messages that a consumer has finished.

        If that is quick, stage the removal of those that no other consumer needs now. Otherwise
        leave it to a later step.
        """
        if len(seqs) > STREAM_REMOVED_ROWS or not self._can_decide(max(seqs)):
            self.release_soon(seqs)
            return
        is_unfinished = advance(self._remove_unneeded(seqs))
        if is_unfinished:
            self.release_soon(seqs)

    def release_soon(self, seqs: Iterable[int]) -> None:
        """Release finished messages in a later step, together with other messages."""
        self.unneeded.add_all(seqs)
        self.run_soon()

    def search(self) -> None:
        """Examine all messages if the retention is `interest`: some may not be needed any more."""
        if self._stream.config.retention == "interest":
            self._search = fill_all(self.unneeded, self._stream, ALL, 0)
        self.run_soon()

    def search_for(self, consumer: Consumer) -> Callable[[], None]:
        """Return a function that runs `search` among the messages that a consumer needs now.

        Call that function when the change of the consumer is durable.
        """
        if self._stream.config.retention != "interest" or not consumer.is_filled:
            return self.search
        if consumer.config.opt_start_seq:
            return self.search  # Messages before a later start can have stayed for the consumer.
        backlog = consumer.backlog
        delivered = [*consumer.unacked.open, *consumer.unacked.exhausted]
        # These messages wait for a round, and are not in the backlog yet.
        first_waiting = self._owner.changes.last_seq + 1
        last_waiting = self._stream.last_seq

        def steps() -> Work:
            self.unneeded.update(backlog)
            self.unneeded.add_range(first_waiting, last_waiting)
            for seq in delivered:
                self.unneeded.add(seq)
                yield 1
            self.run_soon()

        return lambda: finish(self._stream, steps())

    def _can_decide(self, seq: int) -> bool:
        """Whether it is known which consumers need the messages up to this one.

        `run_soon` follows when that changes.
        """
        if self._stream.config.retention != "interest":
            return True
        return self._owner.knows_needs and seq <= self._owner.changes.last_seq

    def _remove_unneeded(self, seqs: list[int]) -> Work:
        """Stage the removal of those of the messages that no consumer needs."""
        owner = self._owner
        removable = set(seqs)
        if self._stream.config.retention == "interest":
            additions = owner.tree.additions
            if len(owner.by_name) > FEW_CONSUMERS or self.asks_by_filter:
                yield from self._ask_by_filter(removable)
            else:
                for consumer in owner.by_name.values():
                    removable -= consumer.needed(removable)
            # The consumers can change between two iterations.
            are_answers_outdated = additions != owner.tree.additions or not owner.knows_needs
            if are_answers_outdated:
                self.release_soon(removable)
                return
        if removable and owner.removes_acked:
            self._stream.remove(sorted(removable))
            owner.store.commit.then(self._on_released, removable)

    def _ask_by_filter(self, removable: set[int]) -> Work:
        """Discard from `removable` the messages that a consumer of their subject needs."""
        by_subject: defaultdict[bytes, set[int]] = defaultdict(set)
        for seq in removable:
            if (message := self._stream.read(seq)) is not None:
                by_subject[message.reply].add(seq)
                yield 1 + len(message.payload) // SCAN_ROW_BYTES
        by_filter: defaultdict[Node, set[int]] = defaultdict(set)
        for subject, seqs in by_subject.items():
            for node in self._owner.tree.including(subject):
                if len(node.consumers) > FEW_CONSUMERS:  # These are asked once for all subjects.
                    by_filter[node] |= seqs
                else:
                    yield from _ask(list(node.consumers), seqs, removable)
        for node, seqs in by_filter.items():
            yield from _ask(list(node.consumers), seqs, removable)

    def _on_released(self, failure: Mq9Error | None, seqs: set[int]) -> None:
        if failure is not None:
            self.unneeded.add_all(seqs)
            self.run_soon(_RETRY_S)

    def run_soon(self, delay_s: float = 0.0) -> None:
        """Run a step, if there is something to remove."""
        has_work = self.removed_numbers or self.unneeded.count or self._search or self._step
        if has_work and self._timer is None and not self._stream.is_closed:
            partition = self._stream.partition
            due_s = partition.clock.monotonic_s() + delay_s
            self._timer = partition.timers.at(due_s, self._on_timer)

    def _on_timer(self) -> int:
        self._timer = None
        if not self._is_committing:
            step = self._step or self._clean()
            self._step = None
            if advance(step):
                self._step = step
                self.run_soon()
        return STREAM_REMOVED_ROWS

    def _clean(self) -> Work:
        """Run one step: remove some messages, and some rows of one removed consumer."""
        store = self._owner.store
        if self._can_decide(self.unneeded.first()):
            yield from self._remove_unneeded(self._take_candidates())
        elif not self.removed_numbers:
            return
        cleaned_number = None
        if self.removed_numbers:
            number = self.removed_numbers[-1]
            are_last_rows = store.stage_cleanup(number, STREAM_STEP_ROWS)
            if are_last_rows:
                cleaned_number = number
        self._is_committing = True
        store.commit.then(self._on_cleaned, cleaned_number)

    def _take_candidates(self) -> list[int]:
        """Advance the search, and take the first messages of `unneeded` that can be decided."""
        if self._search is not None:
            has_ended = next(self._search, None) is None
            if has_ended:
                self._search = None
        seqs = self.unneeded.take(STREAM_REMOVED_ROWS)
        while seqs and not self._can_decide(seqs[-1]):
            self.unneeded.add(seqs.pop())
        return seqs

    def _on_cleaned(self, failure: Mq9Error | None, cleaned_number: int | None) -> None:
        self._is_committing = False
        if failure is None and cleaned_number is not None:
            self.removed_numbers.remove(cleaned_number)
        self.run_soon(_RETRY_S if failure is not None else 0.0)


def _ask(consumers: list[Consumer], seqs: set[int], removable: set[int]) -> Work:
    """Discard from `removable` those of the messages that one of the consumers needs."""
    for consumer in consumers:
        seqs = seqs & removable
        if not seqs:
            break
        removable -= consumer.needed(seqs)
        yield 1 + len(seqs) // 16
    yield 1
