"""Lets the periodic timers of a broker share their wake-ups.

On an idle broker, waking the event loop costs more CPU time than most timers need for their work.
The loop wakes every LOOP_TICK_S anyway, to measure its lag (latency.py). So the other periodic
timers end at the same moments.
"""

from typing import Final

from mq9.common.config.limits import LOOP_TICK_S

_GRID_MS: Final = round(LOOP_TICK_S * 1000)


def aligned_delay_s(now_s: float, period_s: float) -> float:
    """Return the delay for the next run of a periodic timer. `now_s` is the monotonic time.

    The delay ends at the nearest multiple of LOOP_TICK_S, so a timer that is on time keeps its
    period. A period that is no such multiple is returned as it is.
    """
    period_ms = round(period_s * 1000)
    if period_ms < _GRID_MS or period_ms % _GRID_MS:
        return period_s
    # uvloop adds the delay to the present millisecond. Fractions would round some timers apart.
    now_ms = int(now_s * 1000)
    due_ms = round((now_ms + period_ms) / _GRID_MS) * _GRID_MS
    return (due_ms - now_ms) / 1000
