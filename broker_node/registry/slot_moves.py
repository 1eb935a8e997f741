"""Loads and drops the agents of slots in steps, so that a change of leader does not hold the event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_AGENTS_PER_TURN: Final = 200  # after loading or dropping so many, the next slot waits for the next turn of the loop


class SlotMoves:
    """The slots whose agents the table lacks, or still has. Each function for a slot returns the number of its agents."""

    def __init__(self, drop_slot: Callable[[int], int], call_soon: Callable[[Callable[[], None]], object]) -> None:
        """`drop_slot` must remove the slot from `leaving`."""
        self.arriving: dict[int, Callable[[], int]] = {}  # slots that are not loaded yet, each with the function for that
        self.leaving: set[int] = set()  # slots of other brokers whose agents are still in the table
        self._drop_slot = drop_slot
        self._call_soon = call_soon
        self._waiting: list[Callable[[], None]] = []
        self._has_next_turn = False
        self._is_closed = False

    def then(self, call: Callable[[], None]) -> None:
        """Call it when the table has exactly the agents of the slots that this broker leads."""
        if self.arriving or self.leaving:
            self._waiting.append(call)
        else:
            call()

    def step(self) -> None:
        """Move some slots now, and the others in the next turns."""
        agents = 0
        while (self.arriving or self.leaving) and agents < _AGENTS_PER_TURN:
            agents += self.arriving.popitem()[1]() if self.arriving else self._drop_slot(min(self.leaving))
        if (self.arriving or self.leaving) and not self._has_next_turn:
            self._has_next_turn = True
            self._call_soon(self._on_turn)

    def _on_turn(self) -> None:
        self._has_next_turn = False
        if not self._is_closed:
            self.step()
        while self._waiting and not (self._has_next_turn or self._is_closed):
            self._waiting.pop(0)()

    def close(self) -> None:
        """Move nothing any more."""
        self._is_closed = True
