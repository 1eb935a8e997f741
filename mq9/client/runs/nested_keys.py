"""The idempotency keys of steps inside a step. docs/design/replay.md#recovery has the reasons.

Each try of the outer step must give a nested call the same key. The calls of the step's own
function keep their order, but their arguments can vary, so their key comes from their position. The
calls of its branches have no order, so their key comes from their arguments.
"""

import asyncio
import hashlib
from collections import defaultdict
from contextvars import ContextVar

# The id of the thread that waits for this call on the event loop, or 0 if there is none.
calling_thread: ContextVar[int] = ContextVar("calling_thread", default=0)


class NestedKeys:
    """Derives the keys of the steps that one try of a step calls."""

    def __init__(self, key: str, positions: dict[str, int]) -> None:
        """`positions` has the positions of the calls of earlier tries, and gets the new ones."""
        self.positions = positions
        self.thread: int | None = None  # The thread of the try, if its function has no `async`.
        self._key = key
        self._task = asyncio.current_task()
        self._counts: defaultdict[tuple[str, str], int] = defaultdict(int)
        # The position of the latest call with each name.
        self._latest: defaultdict[str, int] = defaultdict(int)
        self._taken: set[tuple[str, int]] = set()

    def next_key(self, name: str, arguments: bytes) -> str:
        """Return the idempotency key for the next nested call."""
        has_place = asyncio.current_task() is self._task or calling_thread.get() == self.thread
        digest = hashlib.sha256(arguments).hexdigest()
        self._counts[name, digest] += 1
        by_input = self._derived(name, digest, self._counts[name, digest])
        if not has_place:
            return by_input
        return self._derived(name, "", self._position(name, by_input))

    def _position(self, name: str, call: str) -> int:
        """Return the position that an earlier try gave this call, or else the next free one.

        A try that skips finished items must not give their keys to the next items.
        """
        position = self.positions.get(call, self._latest[name] + 1)
        while (name, position) in self._taken:
            position += 1
        self._taken.add((name, position))
        self._latest[name] = position
        self.positions.setdefault(call, position)
        return position

    def _derived(self, name: str, digest: str, number: int) -> str:
        text = f"{self._key}\n{name}\n{digest}\n{number}"
        return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]
