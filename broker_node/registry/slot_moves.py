"""Loads and drops the agents of slots in steps, so that a change of leader does not hold the event loop.

A slot moves at once, and can have thousands of agents. Then the next turns of the loop move none, because a commit and the
renewal of the lease need several turns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

AGENTS_PER_TURN: Final = 200  # on average: about 5 ms
# by which commands may exceed that; all slots at once would cost a large broker its lease
AGENTS_AHEAD_MAX: Final = 2000


class SlotMoves:
    """The slots whose agents the table lacks, or still has. Each function for a slot returns the number of its agents."""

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
        self._ahead = 0  # moved agents that the turns so far do not cover
        self._has_next_turn = False
        self._is_closed = False

    def is_moving(self) -> bool:
        """False if the table has exactly the agents of the slots that this broker leads."""
        return bool(self.arriving or self.leaving)

    def then(self, call: Callable[[], None]) -> None:
        """Call it when no slot is moving."""
        if self.is_moving():
            self._waiting.append(call)
        else:
            call()

    def load_now(self, slot: int) -> bool:
        """Load an arriving slot for a command. False: too many agents have just moved, and the slot comes next."""
        load = self.arriving.pop(slot)
        if self._ahead >= AGENTS_AHEAD_MAX:
            self.arriving[slot] = load
            return False
        self._ahead += load()
        return True

    def step(self) -> None:
        """Move some slots now, and the others in the next turns."""
        while self.is_moving() and self._ahead < AGENTS_PER_TURN:
            self._ahead += (
                self.arriving.popitem()[1]()
                if self.arriving
                else self._drop_slot(min(self.leaving))
            )
        if not self.is_moving():
            self._ahead = 0
        elif not self._has_next_turn:
            self._has_next_turn = True
            self._call_soon(self._on_turn)

    def _on_turn(self) -> None:
        self._has_next_turn = False
        self._ahead = max(self._ahead - AGENTS_PER_TURN, 0)
        if not self._is_closed:
            self.step()
        while self._waiting and not (self._has_next_turn or self._is_closed):
            self._waiting.pop(0)()

    def close(self) -> None:
        """Move nothing any more."""
        self._is_closed = True
