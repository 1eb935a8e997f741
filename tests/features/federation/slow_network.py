"""A network with a limited speed between two sites, on their test clocks."""

from collections import deque
from collections.abc import Callable
from typing import Final

from broker_node.features.federation.link import FederationLink
from tests.features.federation.linked_sites import Wire

STEP_S: Final = 0.04
SLOW: Final = 32_000  # bytes per second: 256 kbit/s
_ENVELOPE_BYTES: Final = 100  # NATS and TLS add about so much to each chunk.


class SlowNetwork:
    """All wires share one queue of unlimited length in each direction."""

    def __init__(self, *wires: Wire, bytes_per_s: float = SLOW, delay_s: float = STEP_S) -> None:
        self.bytes_per_s = bytes_per_s
        self.now_s = 0.0
        self.carried_bytes = [0, 0]  # by the side that has written them
        self.delay_s = delay_s
        self._wires = wires
        self._free_s = [0.0, 0.0]
        self._queues: list[deque[tuple[float, FederationLink, bytes]]] = [deque(), deque()]

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self._step()

    def seconds_until(self, is_reached: Callable[[], object], limit_s: float = 600) -> float:
        start_s = self.now_s
        while not is_reached():
            assert self.now_s - start_s < limit_s, "the condition was not reached"
            self._step()
        return self.now_s - start_s

    def _step(self) -> None:
        sites = self._wires[0].sites
        for side in (0, 1):
            sites[side].loop.advance(0)
            self._accept(side)
            sites[side].loop.advance(STEP_S)
        self.now_s += STEP_S
        for queue in self._queues:
            while queue and queue[0][0] <= self.now_s + STEP_S / 2:
                _, link, chunk = queue.popleft()
                link.feed(chunk)

    def _accept(self, side: int) -> None:
        for wire in self._wires:
            chunks = wire.ends[side].chunks
            while chunks:
                chunk = chunks.popleft()
                self.carried_bytes[side] += len(chunk)
                duration_s = (len(chunk) + _ENVELOPE_BYTES) / self.bytes_per_s
                self._free_s[side] = max(self._free_s[side], self.now_s) + duration_s
                arrival_s = self._free_s[side] + self.delay_s
                self._queues[side].append((arrival_s, wire.ends[1 - side].link, chunk))
