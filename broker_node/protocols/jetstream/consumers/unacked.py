"""The messages that a consumer has delivered, and that no client has acknowledged.

    open        It waits for its acknowledgement until a deadline.
    due         It is still open, but its deadline has passed, so it waits for another delivery.
    exhausted   It has reached `max_deliver`. It is not delivered again, but can be acknowledged.
    finished    It was acknowledged or removed, and is forgotten.

A *sequence* numbers the messages of the stream. The *consumer sequence* counts the deliveries, also
repeated ones. This module knows no store and no clock.
"""

from bisect import bisect_right
from collections import OrderedDict
from heapq import heapify, heappop, heappush
from itertools import islice, takewhile
from math import inf
from operator import attrgetter

import msgspec

from broker_node.protocols.jetstream.consumers.sequences import Sequences
from mq9.common.config.limits import CONSUMER_UNACKED_MAX


class Delivered(msgspec.Struct, frozen=True, order=True, gc=False):
    """Consecutive messages that were sent together.

    A message that changes gets an object of its own. Times are monotonic.
    """

    due_s: float  # It orders the heap of deadlines, and is infinite for an exhausted message.
    first: int
    last: int
    offset: int  # A message's sequence plus this is the consumer sequence of its first delivery.
    deliveries: int
    sent_s: float  # `ack_wait` counts from this time. It is infinite if a client chose `due_s`.


class Unacked:
    """The position of a consumer, and the messages before it that are not finished.

    No message is in both `open` and `exhausted`, and `due` is a subset of `open`. The keys of
    `open` ascend, because only first deliveries add keys. `saved` is at most `after`.
    """

    def __init__(self, after: int) -> None:
        # The messages up to this sequence were delivered, or are not for this consumer.
        self.after = after
        self.consumer_seq = 0
        # The result of `floor` when no message was open. With -1, it is unknown. The first open
        # message does not show it, because a filter can have skipped the sequences before that one.
        self.settled = -1, 0
        self.open: dict[int, Delivered] = {}
        self.exhausted: OrderedDict[int, Delivered] = OrderedDict()
        self.due = Sequences()
        self.redelivered = 0  # The number of unfinished messages with more than one delivery.
        self.saved = after  # The stored position. Only messages up to it have rows.
        self.changed: set[int] = set()  # The rows of these messages are out of date.
        self._answered = after  # Nothing has happened to later messages since their first delivery.
        # A heap. It also has objects that no message uses any more, which `expire` skips.
        self._deadlines: list[Delivered] = []

    def __len__(self) -> int:
        return len(self.open) + len(self.exhausted)

    def get(self, seq: int) -> Delivered | None:
        return self.open.get(seq) or self.exhausted.get(seq)

    def floor(self) -> tuple[int, int]:
        """The consumer sequence and the stream sequence up to which everything is finished."""
        if not self.open:
            return self.consumer_seq, self.after
        first, message = next(iter(self.open.items()))
        consumer_seq = first + message.offset - 1
        if consumer_seq == self.settled[0]:
            return self.settled  # The floor has not moved since no message was open.
        return consumer_seq, first - 1

    def skip_to(self, seq: int) -> None:
        """Advance the position to a sequence up to which a purge has removed all messages."""
        floor_consumer_seq, floor_seq = self.floor()
        self.after = max(self.after, seq)
        self.settled = floor_consumer_seq, max(floor_seq, seq)

    # --- Deliveries -------------------------------------------------------------------------------

    def on_delivered(self, first: int, last: int, now_s: float, wait_s: float) -> None:
        """Record consecutive new messages that were sent, and need acknowledgements."""
        if not self.open:
            self.settled = self.consumer_seq, self.after
            self.open.clear()  # This frees the memory of an empty dict.
            self._deadlines.clear()
        offset = self.consumer_seq + 1 - first
        message = Delivered(now_s + wait_s, first, last, offset, 1, now_s)
        if first == last:
            self.open[first] = message
        else:
            self.open.update(dict.fromkeys(range(first, last + 1), message))
        self.after = last
        self.consumer_seq = last + offset
        self._add_deadline(message)

    def on_redelivered(self, seq: int, now_s: float, wait_s: float) -> None:
        self.consumer_seq += 1
        if self.open[seq].deliveries == 1:
            self.redelivered += 1
        self.postpone(seq, now_s + wait_s, now_s, more_deliveries=1)

    def postpone(
        self, seq: int, due_s: float, sent_s: float = inf, more_deliveries: int = 0
    ) -> None:
        """Set the time of the next delivery of an open message."""
        old = self.open[seq]
        message = Delivered(due_s, seq, seq, old.offset, old.deliveries + more_deliveries, sent_s)
        self.open[seq] = message
        self.changed.add(seq)
        self._answered = max(self._answered, seq)
        self.due.discard(seq)
        self._add_deadline(message)

    def exhaust(self, seq: int) -> int:
        """Never deliver an open message again. Returns its deliveries."""
        self.postpone(seq, inf)
        message = self.exhausted[seq] = self.open.pop(seq)
        if len(self.exhausted) > CONSUMER_UNACKED_MAX:
            oldest = next(iter(self.exhausted))
            self.finish([oldest])
        return message.deliveries

    def finish(self, seqs: list[int]) -> list[int]:
        """Forget messages, and return those that were unfinished, in ascending order."""
        needs_bookkeeping = self.redelivered or self.due.count or self.exhausted
        take = self._take if needs_bookkeeping else self.open.pop
        finished = [seq for seq in seqs if take(seq, None) is not None]
        if finished:
            finished.sort()
            self._answered = max(self._answered, finished[-1])
            if finished[0] <= self.saved:  # The messages up to `saved` have rows to delete.
                self.changed.update(takewhile(self.saved.__ge__, finished))
        return finished

    def _take(self, seq: int, default: None) -> Delivered | None:
        """Remove an unfinished message in any state. The parameters are those of `dict.pop`."""
        message = self.open.pop(seq, default) or self.exhausted.pop(seq, default)
        if message is not None:
            if message.deliveries > 1:
                self.redelivered -= 1
            self.due.discard(seq)
        return message

    def up_to(self, last: int, limit: int) -> list[int]:
        """Return at most `limit` unfinished messages up to a sequence, the exhausted ones first."""
        first_open = next(iter(self.open), 0)
        count_max = max(0, min(limit, last + 1 - first_open))
        found = list(islice(self.open, count_max))
        del found[bisect_right(found, last) :]
        if not self.exhausted:
            return found
        exhausted = islice(filter(last.__ge__, self.exhausted), limit)
        return [*exhausted, *found][:limit]

    # --- Time -------------------------------------------------------------------------------------

    def _add_deadline(self, message: Delivered) -> None:
        heappush(self._deadlines, message)
        is_mostly_stale = len(self._deadlines) > 2 * len(self.open) + 64
        if is_mostly_stale:
            self._deadlines = list(dict.fromkeys(self.open.values()))
            heapify(self._deadlines)

    def next_deadline_s(self) -> float:
        """Return a time before which no message becomes due."""
        if not self.open:
            self._deadlines.clear()
        return self._deadlines[0].due_s if self._deadlines else inf

    def last_deadline_s(self) -> float:
        """Until this time, a client may be working on a message."""
        return max(map(attrgetter("due_s"), self.open.values()), default=-inf)

    def expire(self, now_s: float, limit: int) -> list[int]:
        """Let about `limit` messages become due, and return them."""
        expired: list[int] = []
        while limit > 0 and self.next_deadline_s() <= now_s:
            message = heappop(self._deadlines)
            expired += [
                seq
                for seq in range(message.first, message.last + 1)
                if self.open.get(seq) is message
            ]
            limit -= 1 + message.last - message.first
        self.due.add_all(expired)
        return expired

    # --- Rows -------------------------------------------------------------------------------------

    def restore(self, message: Delivered) -> None:
        """Add a message from its row. The sequences must ascend."""
        if message.deliveries > 1:
            self.redelivered += 1
        if message.due_s == inf:
            self.exhausted[message.first] = message
        else:
            self.open[message.first] = message
            heappush(self._deadlines, message)

    @property
    def unsaved(self) -> int:
        """An upper bound for the number of rows that are missing or out of date."""
        return len(self.changed) + min(len(self.open), self.after - self.saved)

    def take_changes(self, until: int) -> set[int]:
        """Advance `saved` at least to `until`, and return the messages whose rows must change.

        `saved` can stay before the latest deliveries: most are acknowledged soon, and then never
        need a row.
        """
        changed, self.changed = self.changed, set()
        start = self.saved
        end = max(start, self._answered, until) if self.open else self.after
        self.saved = end
        passes_open_messages = start < end and next(iter(self.open), inf) <= end
        if passes_open_messages:
            # These get their first rows. The loop runs over the smaller of the two collections.
            passed = range(start + 1, end + 1)
            if end - start < len(self.open):
                changed.update(self.open.keys() & passed)
            else:
                changed.update(filter(passed.__contains__, self.open))
        return changed
