"""The messages that a consumer has delivered, and that no client has acknowledged. This module knows no store and no clock."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from math import inf

from broker_node.protocols.jetstream.consumers.sequences import Sequences
from mq9.limits import CONSUMER_UNACKED_MAX


@dataclass(slots=True)
class Delivered:
    """One message. `due_s` is monotonic time; it is infinite when the message has reached `max_deliver`."""

    consumer_seq: int  # of its first delivery
    deliveries: int
    due_s: float
    has_row: bool = False


class Unacked:
    """The position of a consumer, and the messages before it that are not finished.

    `changed` contains the messages whose rows are out of date, by sequence: None if the row must be deleted.
    """

    def __init__(self, after: int) -> None:
        self.after = after  # the messages up to this sequence were delivered, or are not for this consumer
        self.consumer_seq = 0  # counts all deliveries
        self.open: OrderedDict[int, Delivered] = OrderedDict()  # by ascending sequence
        self.exhausted: OrderedDict[int, Delivered] = OrderedDict()  # they have reached `max_deliver`
        self.due = Sequences()  # the open ones that wait for their next delivery
        self.redelivered = 0  # how many of all these were delivered more than once
        self.changed: dict[int, Delivered | None] = {}
        self._deadlines: list[tuple[float, int]] = []  # a heap, which also has times that are not valid any more

    def __contains__(self, seq: int) -> bool:
        return seq in self.open or seq in self.exhausted

    def __len__(self) -> int:
        return len(self.open) + len(self.exhausted)

    def floor(self) -> tuple[int, int]:
        """The consumer sequence and the stream sequence up to which everything is finished."""
        consumer_seq, seq = self.consumer_seq, self.after
        if self.open:
            first, message = next(iter(self.open.items()))
            consumer_seq, seq = message.consumer_seq - 1, first - 1
        return consumer_seq, seq if consumer_seq else 0

    def restore(self, seq: int, message: Delivered) -> None:
        """Add a message from its row. The sequences must ascend."""
        self.redelivered += message.deliveries > 1
        if message.due_s == inf:
            self.exhausted[seq] = message
        else:
            self.open[seq] = message
            heappush(self._deadlines, (message.due_s, seq))

    def on_delivered(self, seq: int, due_s: float) -> None:
        """A message was sent with the number `consumer_seq`, for the first time or again."""
        message = self.open.get(seq)
        if message is None:
            message = self.open[seq] = Delivered(self.consumer_seq, 0, due_s)
        message.deliveries += 1
        self.redelivered += message.deliveries == 2
        self.postpone(seq, due_s)

    def on_run_delivered(self, seqs: list[int], due_s: float) -> None:
        """`on_delivered` for new messages. The last one was sent with the number `consumer_seq`."""
        opened, changed, deadlines = self.open, self.changed, self._deadlines
        self._drop_deadlines()
        for number, seq in enumerate(seqs, self.consumer_seq - len(seqs) + 1):
            opened[seq] = changed[seq] = Delivered(number, 1, due_s)
            heappush(deadlines, (due_s, seq))

    def postpone(self, seq: int, due_s: float) -> None:
        """Set the time of the next delivery, if the message is open."""
        message = self.open.get(seq)
        if message is None:
            return
        message.due_s = due_s
        self.changed[seq] = message
        if self.due.count:
            self.due.discard(seq)
        heappush(self._deadlines, (due_s, seq))
        self._drop_deadlines()

    def _drop_deadlines(self) -> None:
        """Keep the times that are not valid any more from filling the heap."""
        if len(self._deadlines) > 2 * len(self.open) + 64:
            self._deadlines[:] = [(each.due_s, number) for number, each in self.open.items()]
            heapify(self._deadlines)

    def finish(self, seq: int) -> Delivered | None:
        """Forget a message, and return it if it was not finished."""
        message = self.open.pop(seq, None) or self.exhausted.pop(seq, None)
        if message is None:
            return None
        self.redelivered -= message.deliveries > 1
        if self.due.count:
            self.due.discard(seq)
        if message.has_row:
            self.changed[seq] = None
        else:
            self.changed.pop(seq, None)
        return message

    def finish_all(self, seqs: list[int]) -> list[int]:
        """`finish` for several messages. Returns those that were not finished."""
        if self.redelivered or self.due.count or self.exhausted:
            return [seq for seq in seqs if self.finish(seq) is not None]
        finished, take, changed = [], self.open.pop, self.changed
        for seq in seqs:
            if (message := take(seq, None)) is not None:
                finished.append(seq)
                if message.has_row:
                    changed[seq] = None
                else:
                    changed.pop(seq, None)
        return finished

    def up_to(self, last: int, limit: int) -> list[int]:
        """The first unfinished messages up to a sequence."""
        found = [seq for seq in self.exhausted if seq <= last][:limit]
        for seq in self.open:
            if seq > last or len(found) == limit:
                break
            found.append(seq)
        return found

    def next_deadline_s(self) -> float:
        """When the next message becomes due; infinite if none will."""
        deadlines = self._deadlines
        if not self.open:
            deadlines.clear()
        while deadlines:
            due_s, seq = deadlines[0]
            message = self.open.get(seq)
            if message is not None and message.due_s == due_s:
                return due_s
            heappop(deadlines)
        return inf

    def expire(self, now_s: float, max_deliver: int, limit: int) -> list[tuple[int, int]]:
        """Let up to `limit` messages become due. Returns those that have reached `max_deliver`, with their deliveries."""
        exhausted = []
        for _ in range(limit):
            if self.next_deadline_s() > now_s:
                break
            seq = heappop(self._deadlines)[1]
            message = self.open[seq]
            if not 0 < max_deliver <= message.deliveries:
                self.due.add(seq)
                continue
            message.due_s = inf
            self.due.discard(seq)
            self.changed[seq] = self.exhausted[seq] = self.open.pop(seq)
            exhausted.append((seq, message.deliveries))
            if len(self.exhausted) > CONSUMER_UNACKED_MAX:
                self.finish(next(iter(self.exhausted)))
        return exhausted
