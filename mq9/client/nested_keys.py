"""The idempotency keys of steps inside a step. docs/decisions/0136 has the reasons."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from contextvars import ContextVar

calling_thread: ContextVar[int] = ContextVar("calling_thread", default=0)  # that waits for this call on the event loop


class NestedKeys:
    """Counts the steps that one try of a step calls."""

    def __init__(self, key: str) -> None:
        self.thread: int | None = None  # that runs the function of the try, if it has no `async`
        self._key = key
        self._task = asyncio.current_task()
        self._counts: Counter[bytes] = Counter()

    def next_key(self, name: str, arguments: bytes) -> str:
        """Calls of the function itself keep their order, and their arguments can vary. Those of its branches have no order."""
        has_place = asyncio.current_task() is self._task or calling_thread.get() == self.thread
        digest = "" if has_place else hashlib.sha256(arguments).hexdigest()
        call = f"{self._key}\n{name}\n{digest}".encode(errors="replace")
        self._counts[call] += 1
        return hashlib.sha256(b"%b\n%d" % (call, self._counts[call])).hexdigest()[:32]
