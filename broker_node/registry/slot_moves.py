"""Loads and drops the agents of slots in steps, so that a new leader does not block its loop.

A slot moves as a whole, and can have thousands of agents. `_ahead` counts the moved agents as a
debt, of which each iteration of the loop pays AGENTS_PER_SLICE. So a large slot is followed by
several iterations that move nothing, which a commit and the renewal of the lease need.
"""

from collections.abc import Callable
from typing import Final

AGENTS_PER_SLICE: Final = 100  # on average: about 4 ms
# A command may load its slot early up to this debt. All slots at once would cost a large broker
# its lease.
AGENTS_AHEAD_MAX: Final = 2000


class SlotMoves:
    """The slots whose agents the table lacks, or still has.

    The functions that load or drop a slot return the number of its agents.
    """

    def __init__(
        self, drop_slot: Callable[[int], int], call_soon: Callable[[Callable[[], None]], object]
    ) -> None:
        """`drop_slot` must remove the slot from `leaving`."""
        # slots that are not loaded yet, each with the function for that
        self.arriving: dict[int, Callable[[], int]] = {}
        self.leaving: set[int] = set()  # slots of other brokers whose agents are still in the table
        self._drop_slot = drop_slot
        self._call_soon = call_soon
        self._waiting: list[Callable[[], None]] = []
        self._ahead = 0  # moved agents that the iterations so far do not cover
        self._is_scheduled = False
        self._is_closed = False

    def is_moving(self) -> bool:
        """Return whether the table differs from the slots that this broker leads."""
        return bool(self.arriving or self.leaving)

    def then(self, call: Callable[[], None]) -> None:
        """Call `call` as soon as no slot is moving."""
        if self.is_moving():
            self._waiting.append(call)
        else:
            call()

    def load_now(self, slot: int) -> bool:
        """Load an arriving slot for a command, and return True.

        If too many agents have just moved, return False, and make the slot the next one to load.
        """
        load = self.arriving.pop(slot)
        if self._ahead >= AGENTS_AHEAD_MAX:
            self.arriving[slot] = load
            return False
        self._ahead += load()
        return True

    def step(self) -> None:
        """Move some slots now, and the others in the next iterations."""
        while self.is_moving() and self._ahead < AGENTS_PER_SLICE:
            if self.arriving:
                _, load = self.arriving.popitem()
                self._ahead += load()
            else:
                self._ahead += self._drop_slot(min(self.leaving))
        if not self.is_moving():
            self._ahead = 0
        elif not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._on_next_iteration)

    def _on_next_iteration(self) -> None:
        self._is_scheduled = False
        self._ahead = max(self._ahead - AGENTS_PER_SLICE, 0)
        if not self._is_closed:
            self.step()
        while self._waiting and not (self._is_scheduled or self._is_closed):
            self._waiting.pop(0)()

    def close(self) -> None:
        """Move nothing any more."""
        self._is_closed = True
