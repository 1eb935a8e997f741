"""A queue of the outbox for one lane (task_wire.py).

It sends like any other queue, but its rows never become dead letters, because the parent would wait
for ever. An input that is refused, purged or expired ends its subtask instead, in the same commit.
"""

from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.features.federation.peer import Peer
from broker_node.features.federation.queue import Queue, Row
from broker_node.features.federation.remote_tasks import RemoteTasks
from broker_node.features.federation.replies import too_old
from broker_node.features.federation.rows import QueueRow, Waiting
from broker_node.features.federation.task_wire import start_in
from broker_node.features.federation.wire import Call, describe
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.features.federation.outbox import Outbox

_PURGED: Final = "an operator has purged the queue for its cluster"


class TaskQueue(Queue):
    """Tells the proxy of a subtask if its input does not arrive."""

    def __init__(self, outbox: Outbox, peer: Peer, key: bytes, row: QueueRow) -> None:
        super().__init__(outbox, peer, key, row)
        self._proxies = outbox.partition.parts[RemoteTasks].proxies

    def _ends_ms(self, message: Waiting | None) -> int:
        """Let an input expire at once if its proxy does not need it any more."""
        start = None if message is None else start_in(message.header)
        if start is not None and self._proxies.is_withdrawn(self.address, start):
            return 0
        return super()._ends_ms(message)

    def _send(self, call: Call, rows: list[Row]) -> None:
        for row in rows:
            if row.message is not None and (start := start_in(row.message.header)):
                self._proxies.on_leaving(self.address, start)
        super()._send(call, rows)

    def _on_batch_failed(self, rows: list[Row], failure: Mq9Error) -> None:
        """Refuse the rows if the peer has no lanes, as release 0.11 below feature level 10."""
        if failure.code == "UNKNOWN_COMMAND":
            reason = describe(too_old(self._peer, "a subtask"))
            self._remove(rows, {row.number: reason for row in rows})
        else:
            super()._on_batch_failed(rows, failure)

    def _remove(
        self,
        rows: list[Row],
        reasons: dict[int, str],
        *,
        obstacle: str = "",
        is_expired: bool = False,
    ) -> None:
        """Delete rows, and give their reasons to the proxies instead of `refused.PEER`.

        A refused row is in no counter: the peer has not accepted it, and it is no dead letter.
        """
        then = self._begin_removal(obstacle)
        counted = len(rows) if is_expired else len(rows) - len(reasons)
        dead_letters = 0
        done = partial(self._on_removed, counted, dead_letters, then, is_expired)
        with self._backend.commit.atomic():
            self._stage_deletion(rows, done)
            for row in rows:
                if is_expired or row.number in reasons:
                    self._on_undelivered(row, reasons.get(row.number, ""))

    def _stage_purge(self, rows: list[Row]) -> None:
        with self._backend.commit.atomic():
            super()._stage_purge(rows)
            for row in rows:
                self._on_undelivered(row, _PURGED + self._doubt(row.number))

    def _on_undelivered(self, row: Row, refusal: str) -> None:
        """End the subtask of an input. Notes and parts of files have no proxy."""
        if row.message is None:
            return
        start = start_in(row.message.header)
        if start is not None:
            self._proxies.on_undelivered(self.address, start, refusal)
