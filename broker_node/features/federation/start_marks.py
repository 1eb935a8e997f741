"""Remembers which inputs of a peer have started a subtask, also after its deletion.

An *input* is the message that starts a subtask. A peer numbers the inputs of a stream, and repeats
a batch of them until it has the receipt. While the subtask exists, guests.py recognizes a repeated
input by the task. After its deletion, only the *mark* keeps the input from starting it again.

A mark is one row for each peer, stream and mailbox. `started` lists the started inputs of the
latest batch. `last` stands for all numbers before that batch, which the sender has removed from its
queue. Refusals need no entry, so the gate and the content policy can refuse without a commit.

A repeated input whose task is gone starts nothing, and its proxy learns that the subtask is lost. A
refused input of the latest batch is checked again after a lost receipt.
"""

from typing import Final

from broker_node.core import Request
from broker_node.features.federation.inbox import Inbox
from broker_node.features.federation.own_tasks import calling_peer
from broker_node.features.federation.rows import mark_key, peer_in, stage_row
from broker_node.features.federation.task_wire import Position
from mq9.common.config.limits import PARCEL_MESSAGES_MAX
from mq9.errors import RequestError, error

# Ordinary messages for the same mailbox can have the same stream, and can overtake the inputs, so
# the two need separate marks. No stream has this bit, which gives the mark of the inputs its key.
_SUBTASKS_BIT: Final = 1 << 63


class StartMark:
    """The mark for the stream of one input.

    It is a copy of the row, which another request can change. So a request that has waited must
    read the mark again.
    """

    def __init__(self, request: Request, position: Position) -> None:
        """Read the mark. Raises only errors after which the input waits at its sender."""
        self._partition = request.partition
        self._inbox = request.partition.parts[Inbox]
        self._position = position
        peer = calling_peer(request).decode()
        stream = position.stream | _SUBTASKS_BIT
        self._key = mark_key(self._partition.durable, peer, stream, request.argument)
        try:
            value = self._inbox.row_to_change(self._key)
        except RequestError as failure:  # This kind of error would refuse the input for good.
            raise error("UNAVAILABLE", reason=failure.text) from failure
        self._size = 0 if value is None else len(self._key) + len(value)
        self._mark = self._inbox.read_mark(self._key, value)

    @property
    def is_repeated(self) -> bool:
        """Whether this input has started a subtask, or belongs to an earlier batch."""
        number = self._position.number
        return number <= self._mark.last or number in self._mark.started

    def stage(self) -> None:
        """Add the input to the mark, in the atomic block that starts its subtask."""
        if self.is_repeated:
            return
        mark = self._mark
        backend = self._partition.durable
        mark.last = max(mark.last, self._position.first - 1)
        numbers = (*mark.started, self._position.number)
        mark.started = sorted(each for each in numbers if each > mark.last)
        if len(mark.started) > PARCEL_MESSAGES_MAX:  # No valid batch is so long.
            mark.last = mark.started.pop(0)
        mark.used_ms = self._partition.clock.wall_ms()
        mark.has_stored = True  # Without this, the inbox would delete the mark early.
        size = stage_row(backend, self._key, mark)
        self._inbox.count(peer_in(self._key), size - self._size)
        # The stored row is stale until the commit, so other requests for it get UNAVAILABLE.
        self._inbox.active.add(self._key)
        backend.commit.then(lambda _: self._inbox.active.discard(self._key))
