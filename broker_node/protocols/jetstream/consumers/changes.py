"""Passes the new and the removed messages of a stream to its consumers.

A few consumers get each change at once. For more, the changes are collected by filter, and passed
on in rounds, which alternate with other work. A consumer gets all changes of a round together, so
its backlog always is that of some moment of the stream. The longer a round takes, the more messages
the next one passes on with the same work.

Users alternate in the rounds. CONSUMER.INFO and `no_wait` requests wait for the round. Thousands of
overlapping filters delay the other consumers of the stream.
"""

from collections import defaultdict
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Final

from broker_node.core import holds
from broker_node.protocols.jetstream.consumers.filter_tree import Node
from broker_node.protocols.jetstream.consumers.scheduling import Work, finish_later
from broker_node.protocols.jetstream.consumers.sequences import Sequences
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.common.config.bounds import internal_bound

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer
    from broker_node.protocols.jetstream.consumers.consumers import Consumers

FEW_CONSUMERS: Final = 4  # So many are simply examined one by one.
# The subjects whose filters are not looked up yet, in all streams of a broker. They take 50 MB.
SUBJECTS_MAX: Final = 50_000
# A search that visits so many nodes of the filter tree is left to the round.
_NODES_AT_ONCE: Final = internal_bound("jetstream.changes.nodes_at_once", 32)
# `Consumers.items` counts the waiting subjects under this account. No user has its name.
_ACCOUNT: Final = "$changes"
_REPLY_ROWS: Final = 20  # The `Work` of one waiting call.


class _Change:
    """Messages that are new, and messages that are gone. One can be both."""

    __slots__ = ("added", "removed")

    def __init__(self) -> None:
        self.added = Sequences()
        self.removed = Sequences()

    def include(self, other: _Change) -> int:
        """Merge another change into this one, and return the amount of work."""
        self.added.update(other.added)
        self.removed.update(other.removed)
        return 1 + other.added.blocks + other.removed.blocks


class _Round:
    """The changes since the previous round began."""

    def __init__(self) -> None:
        self.by_filter: defaultdict[Node, _Change] = defaultdict(_Change)
        # The filters of these subjects are not looked up yet.
        self.by_subject: defaultdict[bytes, _Change] = defaultdict(_Change)
        self.trimmed = 0  # A limit has removed all messages up to this sequence.
        self.purged = 0  # A purge has removed all messages up to this sequence.
        self.purges: set[bytes] = set()  # The filters of the purges that have ended.
        # There were too many subjects, so all consumers must search their backlogs again.
        self.is_incomplete = False
        self.waiting: list[Callable[[], None]] = []  # They are called after this round.


@holds(for_requests="waiting")
class Changes:
    """The changes of one stream that have not reached all its consumers.

    At most one round runs, and `_next` collects the changes meanwhile. While `is_behind` is true,
    even a few consumers get their changes in rounds, so that none overtakes an earlier one.
    """

    def __init__(self, owner: Consumers) -> None:
        self._owner = owner
        self._stream = owner.stream
        self._next: _Round | None = None
        self._passed_seq = 0  # The value of `last_seq` while rounds run.
        # The stream has no message up to this sequence, but the store may have their rows.
        self.purged = 0
        self.is_behind = False  # A round runs or is scheduled, so a consumer may lack a change.
        self.waiting = 0  # The number of calls that `then` has deferred.

    def refer_weakly(self, owner: Consumers) -> None:
        """See `Stream.end_cycles`."""
        self._owner = owner
        self._stream = owner.stream

    @property
    def last_seq(self) -> int:
        """The sequence up to which all consumers have got the messages."""
        return self._passed_seq if self.is_behind else self._stream.last_seq

    def then(self, call: Callable[[], None]) -> None:
        """Call a function when the consumers have all changes so far, or the stream is closed."""
        if self.is_behind:
            self.waiting += 1
            self._round(self._passed_seq).waiting.append(call)
        else:
            call()

    def on_stored(self, first: int, last: int) -> None:
        """Record new messages.

        Consecutive messages with one subject are one change. If no consumer has a filter, the
        subjects do not matter.
        """
        subject = b""
        if not self._owner.filtered:
            self._add(subject, first, last)
            return
        for seq in range(first, last + 1):
            message = self._stream.read(seq)
            if message is not None and message.reply != subject:
                if first < seq:
                    self._add(subject, first, seq - 1)
                subject = message.reply  # A stream stores the subject in this field.
                first = seq
        self._add(subject, first, last)

    def _add(self, subject: bytes, first: int, last: int) -> None:
        """Pass on consecutive new messages of one subject, at once or in the next round."""
        owner = self._owner
        is_wanted = False
        if self.is_behind or len(owner.by_name) > FEW_CONSUMERS:
            for change in self._changes_of(subject, first - 1):
                change.added.add_range(first, last)
                is_wanted = True
        else:
            for consumer in owner.by_name.values():
                if consumer.filter.is_all or consumer.filter.matches(subject):
                    consumer.backlog.add_range(max(first, consumer.unacked.after + 1), last)
                    consumer.on_stored()
                    is_wanted = True
        if not is_wanted and self._stream.config.retention == "interest":
            owner.cleaner.release_soon(range(first, last + 1))

    def on_removed(self, seq: int, subject: bytes) -> None:
        if self.is_behind or len(self._owner.by_name) > FEW_CONSUMERS:
            for change in self._changes_of(subject, self._stream.last_seq):
                change.removed.add(seq)
        else:
            for consumer in self._owner.by_name.values():
                consumer.on_removed(seq)

    def on_purged(self, last: int, *, is_trimmed: bool) -> None:
        if not self._owner.by_name:
            self.purged = last
        elif is_trimmed:
            self._round(self._stream.last_seq).trimmed = last
        else:
            self._round(self._stream.last_seq).purged = last

    def after_purge(self, pattern: bytes) -> None:
        self._round(self._stream.last_seq).purges.add(pattern)

    def _changes_of(self, subject: bytes, seq_before: int) -> list[_Change]:
        """Return the entries of the next round that must record a change of this subject.

        These are the entries of its filters if they are found quickly, or else one for the subject.
        """
        has_waiting_subjects = self._next is not None and self._next.by_subject
        if not has_waiting_subjects:
            nodes = list(islice(self._owner.tree.including(subject), _NODES_AT_ONCE))
            if len(nodes) < _NODES_AT_ONCE:
                return [self._round(seq_before).by_filter[node] for node in nodes if node.consumers]
        next_round = self._round(seq_before)
        if subject not in next_round.by_subject:
            items = self._owner.items
            if items.of(_ACCOUNT) >= SUBJECTS_MAX:
                next_round.is_incomplete = True
                return []
            items.add(_ACCOUNT)
        return [next_round.by_subject[subject]]

    def _round(self, seq_before: int) -> _Round:
        """Return the next round, and schedule it if necessary.

        `seq_before` is the last sequence of the stream before the change that the caller records.
        """
        if not self.is_behind:
            self.is_behind = True
            self._passed_seq = seq_before
            finish_later(self._stream, self._run())
        if self._next is None:
            self._next = _Round()
        return self._next

    # --- Rounds -----------------------------------------------------------------------------------

    def _run(self) -> Work:
        """Run rounds until no change waits."""
        try:
            while (current := self._next) is not None:
                self._next = None
                last_seq = self._stream.last_seq
                yield from self._look_up_filters(current)
                if current.is_incomplete:
                    yield from self._refill()
                else:
                    yield from self._pass_on(current)
                for last in sorted({current.trimmed, current.purged} - {0}):
                    yield from self._drop_until(last, is_reported=last == current.trimmed)
                for pattern in current.purges:
                    yield from self._skip_purged(pattern, last_seq)
                self._passed_seq = last_seq
                self._owner.cleaner.run_soon()
                for call in current.waiting:
                    self.waiting -= 1
                    call()
                    yield _REPLY_ROWS
        finally:
            self.is_behind = False
            self._owner.cleaner.run_soon()

    def _look_up_filters(self, current: _Round) -> Work:
        """Move the changes of a round from `by_subject` to `by_filter`."""
        owner = self._owner
        while current.by_subject:
            subject, change = current.by_subject.popitem()
            owner.items.add(_ACCOUNT, -1)
            if self._next is not None and self._next.is_incomplete:
                current.is_incomplete = True  # The consumers must search their backlogs anyway.
            if not current.is_incomplete:
                for node in owner.tree.including(subject):
                    yield current.by_filter[node].include(change) if node.consumers else 1
            if self._stream.config.retention == "interest":
                owner.cleaner.unneeded.update(change.added)
            yield 1

    def _drop_until(self, last: int, *, is_reported: bool) -> Work:
        self.purged = max(self.purged, last)
        for consumer in list(self._owner.with_messages):
            yield from consumer.drop_until(last, is_reported=is_reported)

    def _skip_purged(self, pattern: bytes, last_seq: int) -> Work:
        """Advance the consumers past the messages that a purge has removed.

        A consumer continues at the first message of the stream, or of the purged subjects if it has
        no others.
        """
        if self._stream.is_closed:
            return
        before_first = min(self._stream.first_seq() - 1, last_seq)
        purged = Filter([pattern or b">"])
        for node in self._owner.tree.overlapping(pattern or b">"):
            yield 1
            for consumer in list(node.consumers):
                filters = consumer.config.filters
                has_only_purged_subjects = pattern and filters and all(map(purged.matches, filters))
                consumer.skip_purged(last_seq if has_only_purged_subjects else before_first)
                yield 2 + len(filters)

    def _refill(self) -> Work:
        for consumer in list(self._owner.by_name.values()):
            consumer.refill()
            yield 2

    def _pass_on(self, current: _Round) -> Work:
        """Give each consumer the changes of all its filters together."""
        by_consumer: defaultdict[Consumer, list[_Change]] = defaultdict(list)
        while current.by_filter:
            node, change = current.by_filter.popitem()
            for consumer in node.consumers:
                by_consumer[consumer].append(change)
            yield 1 + len(node.consumers) // 8
        while by_consumer:
            consumer, changes = by_consumer.popitem()
            if len(changes) == 1:
                change = changes[0]
            else:
                change = _Change()  # Other consumers share the changes of the filters.
                for part in changes:
                    yield change.include(part)
            yield from consumer.follow(change.added, change.removed)
