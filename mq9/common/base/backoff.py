"""Exponential backoff: the pause between attempts doubles after each failure, up to a limit."""

from typing import Final

_DOUBLINGS_MAX: Final = 64  # reaches each limit, and keeps the power within a float


def next_pause(previous: float, first: float, limit: float) -> float:
    """Return twice the previous pause, but at least `first` and at most `limit`.

    `previous` is 0 before the first failure. All values have the same unit.
    """
    return min(max(2 * previous, first), limit)


def pause_after(failures: int, first: float, limit: float) -> float:
    """Return the pause after this many consecutive failures."""
    doublings = min(max(failures - 1, 0), _DOUBLINGS_MAX)
    return min(first * 2.0**doublings, limit)
