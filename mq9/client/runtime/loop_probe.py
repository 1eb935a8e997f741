"""Finds out from the background thread whether the event loops of the program still run."""

import logging
import time
from asyncio import AbstractEventLoop
from collections.abc import Callable

from mq9.client.runtime.background import call_on

log = logging.getLogger("mq9.client")


class LoopProbe:
    """Asks each loop to run a callback. A loop *hangs* if it has not done so in time."""

    def __init__(self, on_recovered: Callable[[], object]) -> None:
        """Create the probe. A loop that has hung calls `on_recovered` when it runs again."""
        self.hung: set[AbstractEventLoop] = set()
        self._asked_s: dict[AbstractEventLoop, float] = {}  # the loops that have not responded yet
        self._on_recovered = on_recovered

    def check(self, loops: set[AbstractEventLoop], patience_s: float) -> None:
        """Update `hung` for these loops, and probe those again that have responded."""
        now_s, unanswered = time.monotonic(), self._asked_s.copy()
        for ended in unanswered.keys() - loops:
            self._asked_s.pop(ended, None)
        hung = {
            loop for loop in loops & unanswered.keys() if now_s - unanswered[loop] >= patience_s
        }
        if hung - self.hung:
            text = "the event loop has not run for %.0f s, so its agents get no routed work"
            log.warning(text, patience_s)
        self.hung = hung
        for loop in loops - unanswered.keys():
            self._asked_s[loop] = now_s
            call_on(loop, self._on_response, loop)

    def _on_response(self, loop: AbstractEventLoop) -> None:
        """Record that a loop has responded. This runs on the thread of that loop."""
        self._asked_s.pop(loop, None)
        if loop in self.hung:
            self.hung = self.hung - {loop}
            self._on_recovered()
