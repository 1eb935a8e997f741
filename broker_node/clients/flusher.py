"""Writes the queued frames of the connections, and limits the memory of all their buffers.

Adding up the buffers visits every connection, which is too slow for each iteration of the event
loop. So each check leaves an *allowance*, the distance to the limit. Connections report the bytes
that may stay in a buffer, and the next check happens only when these exceed the allowance.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks

if TYPE_CHECKING:
    from broker_node.clients.connection import Connection


@holds(for_requests="_dirty")
@dataclass(slots=True, weakref_slot=True)
class Flusher:
    """Flushes connections at the end of each loop iteration, and before and after a commit."""

    _hooks: LoopHooks
    # Returns the bytes of unsent frames and of incomplete input, by connection.
    _buffers: Callable[[], dict[Connection, int]]
    _bytes_max: int  # of all buffers together
    added_bytes: int = 0  # input, and output for full sockets, since the last check
    _allowance_bytes: int = 0  # the next check is due when more than this has been added
    _dirty: list[Connection] = field(default_factory=list)
    _is_scheduled: bool = False

    def add(self, connection: Connection) -> None:
        """Flush a connection when this iteration of the event loop ends."""
        if not self._is_scheduled:
            self._schedule()
        self._dirty.append(connection)

    def on_input(self, size_bytes: int) -> None:
        """Count input, which its session may have to keep in a buffer."""
        self.added_bytes += size_bytes
        if self.added_bytes > self._allowance_bytes and not self._is_scheduled:
            self._schedule()

    def flush(self) -> None:
        """Write the queued frames now."""
        if not self._dirty:
            return
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            connection.flush()

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._hooks.call_soon(self._on_iteration_end)

    def _on_iteration_end(self) -> None:
        self._is_scheduled = False
        self.flush()
        if self.added_bytes > self._allowance_bytes:
            self._limit_buffers()

    def _limit_buffers(self) -> None:
        """If all buffers together are too large, close the largest ones down to half the limit."""
        buffers = self._buffers()
        total = sum(buffers.values())
        if total > self._bytes_max:
            for connection in sorted(buffers, key=buffers.__getitem__, reverse=True):
                connection.drop_as_slow(buffers[connection])
                total -= buffers[connection]
                if total < self._bytes_max // 2:
                    break
        self.added_bytes = 0
        # The minimum keeps the checks rare when the buffers stay close to the limit.
        self._allowance_bytes = max(self._bytes_max - total, self._bytes_max // 16)
