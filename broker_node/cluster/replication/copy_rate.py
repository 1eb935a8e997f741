"""Limits the bytes that all leaders of this broker send in snapshots (`ClusterConfig.copy_bytes_per_s`)."""

from __future__ import annotations

from typing import Final

# unused time that later parts may use: waiting parts are sent only at ticks
SAVED_S_MAX: Final = 0.2


class CopyRate:
    """A part may be sent when the earlier ones are paid for, however large it is."""

    def __init__(self) -> None:
        self._owed_bytes = 0.0
        self._counted_s = 0.0

    def take(self, size_bytes: int, bytes_per_s: int, now_s: float) -> bool:
        """Whether a part of this size may be sent now. A rate of 0 is no limit."""
        paid_bytes, self._counted_s = (now_s - self._counted_s) * bytes_per_s, now_s
        self._owed_bytes = (
            max(self._owed_bytes - paid_bytes, -SAVED_S_MAX * bytes_per_s) if bytes_per_s else 0.0
        )
        if self._owed_bytes > 0:
            return False
        self._owed_bytes += size_bytes
        return True
