"""Runs searches of the content policy in a child process (broker_node/policy/search_child.py).

A thread would not do: `re`, the codecs and the JSON decoders hold the GIL for a whole call.
"""

import logging
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

log = logging.getLogger("mq9.policy")

_COMMAND: Final = (sys.executable, "-P", "-m", "broker_node.policy.search_child")
_ATTEMPTS: Final = 2

Search = tuple[Callable[[bytes], Any], bytes]


class SearchProcess:
    """Starts the child for the first search, and again after it has died."""

    def __init__(self, command: Sequence[str] = _COMMAND) -> None:
        self.child: subprocess.Popen[bytes] | None = None
        self._command = command
        self._lock = threading.Lock()
        self._is_failing = False

    def run(self, searches: Sequence[Search]) -> list[Any]:
        """Return the results. This blocks, so the event loop must not call it."""
        with self._lock:
            for _ in range(_ATTEMPTS):
                try:
                    return self._ask(searches)
                except (OSError, EOFError, pickle.UnpicklingError) as failure:
                    self._end_child()
                    if not self._is_failing:
                        log.warning("the process for the content policy has failed: %r", failure)
                    self._is_failing = True
        # A slow broker is better than one that refuses all large messages.
        return [search(content) for search, content in searches]

    def _ask(self, searches: Sequence[Search]) -> list[Any]:
        if self.child is None:
            self.child = subprocess.Popen(  # noqa: S603  # this interpreter, without a shell
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                start_new_session=True,  # After Ctrl-C, the broker still finishes its requests.
            )
        assert self.child.stdin is not None
        assert self.child.stdout is not None
        pickle.dump(searches, self.child.stdin)
        self.child.stdin.flush()
        results: list[Any] = pickle.load(self.child.stdout)  # noqa: S301  # from our own child
        self._is_failing = False
        return results

    def _end_child(self) -> None:
        child, self.child = self.child, None
        if child is not None:
            with suppress(OSError), child:
                child.kill()

    def close(self) -> None:
        """End the child, after its current searches."""
        with self._lock:
            self._end_child()
