"""Reports how far a backup or a restore is, and ends it at its deadline."""

import math
import time
from collections.abc import Callable
from typing import Final

from mq9.errors import error

_QUIET_S: Final = 2.0  # A backup that is faster reports only its result.
_REPORTED_BYTES_MIN: Final = 1024 * 1024  # A smaller step is not worth a line.
_INTERVAL_S: Final = 10.0  # between two reports of one step

# Gets the name of a step, its finished bytes, and an estimate of all its bytes.
Report = Callable[[str, int, int], None]


class BackupProgress:
    """The progress of one backup. Its steps can run on several threads."""

    def __init__(
        self,
        report: Report = lambda *_: None,
        deadline_s: float = math.inf,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._report = report
        self._deadline_s = deadline_s
        self._now_s = now_s
        self._started_s = now_s()

    def begin(self, step: str, total_bytes: int) -> Callable[[int], None]:
        """Begin a step, and return the function that counts its bytes. Both raise UNAVAILABLE."""
        done_bytes, due_s = 0, _QUIET_S

        def advance(size_bytes: int) -> None:
            nonlocal done_bytes, due_s
            done_bytes += size_bytes
            elapsed_s = self._now_s() - self._started_s
            if elapsed_s > self._deadline_s:
                reason = f"the backup has passed its deadline of {self._deadline_s:g} s"
                raise error("UNAVAILABLE", reason=f"{reason} while {step}")
            if elapsed_s >= due_s and total_bytes >= _REPORTED_BYTES_MIN:
                due_s = elapsed_s + _INTERVAL_S
                self._report(step, done_bytes, max(done_bytes, total_bytes))

        advance(0)
        return advance
