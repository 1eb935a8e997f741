"""Limits the bytes that all leaders of a broker send in snapshots (`copy_bytes_per_s`)."""

from typing import Final

# Later parts may use this much unused time, because waiting parts are sent only at ticks.
SAVED_S_MAX: Final = 0.2


class CopyRate:
    """A token bucket that allows debt: any part may go once the earlier ones are paid for."""

    def __init__(self) -> None:
        self._owed_bytes = 0.0  # negative for credit
        self._counted_s = 0.0

    def take(self, size_bytes: int, bytes_per_s: int, now_s: float) -> bool:
        """Return whether a part may be sent now, and if so count it. A rate of 0 is no limit."""
        paid_bytes = (now_s - self._counted_s) * bytes_per_s
        self._counted_s = now_s
        if bytes_per_s:
            credit_bytes_max = SAVED_S_MAX * bytes_per_s
            self._owed_bytes = max(self._owed_bytes - paid_bytes, -credit_bytes_max)
        else:
            self._owed_bytes = 0.0
        if self._owed_bytes > 0:
            return False
        self._owed_bytes += size_bytes
        return True
