"""The last day of a broker or a cluster, for the charts of the console.

They show the messages per second, and how many wait.

The history is only in memory, and has a fixed size. Samples are added to intervals that begin at
multiples of their length. So all brokers have the same intervals, and one that has restarted can
take those that it has missed from the others.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

# Counters of a broker; a point has their mean change per second.
RATES: Final = ("sent", "delivered", "acknowledged", "tasks_completed", "tasks_failed")
LEVELS: Final = ("ready",)  # a point has the largest value
POINTS: Final = 120  # of each span
SPANS_S: Final = (600, 3600, 6 * 3600, 24 * 3600)


class _Interval(NamedTuple):
    number: int  # its beginning, in lengths of an interval since 1970
    samples: int
    sums: tuple[float, ...]  # of RATES
    peaks: tuple[int, ...]  # of LEVELS


class History:
    """Gets the counters of all brokers every few seconds."""

    def __init__(self) -> None:
        self._spans: dict[int, deque[_Interval]] = {
            span_s: deque(maxlen=POINTS) for span_s in SPANS_S
        }
        self._before: dict[str, Mapping[str, Any]] = {}

    def add(
        self, now_s: float, brokers: Mapping[str, Mapping[str, Any]], levels: Mapping[str, int]
    ) -> None:
        """Add a sample.

        `brokers` has RATES and `uptime_s` of each broker that has replied, by an id that changes
        with each start.
        """
        pairs = [(self._before[name], now) for name, now in brokers.items() if name in self._before]
        pairs = [(before, now) for before, now in pairs if now["uptime_s"] > before["uptime_s"]]
        self._before = dict(brokers)
        if not pairs:
            return
        rates = tuple(
            sum(
                (now[name] - before[name]) / (now["uptime_s"] - before["uptime_s"])
                for before, now in pairs
            )
            for name in RATES
        )
        peaks = tuple(levels[name] for name in LEVELS)
        for span_s, intervals in self._spans.items():
            new = _Interval(int(now_s // (span_s // POINTS)), 1, rates, peaks)
            # somebody has set the clock back
            while intervals and intervals[-1].number > new.number:
                intervals.pop()
            intervals.append(
                _joined(intervals.pop(), new)
                if intervals and intervals[-1].number == new.number
                else new
            )

    def points(self, now_s: float, span_s: int) -> list[dict[str, float]]:
        """The intervals of a span that have samples, the oldest first.

        `time` is their beginning, in seconds since 1970.
        """
        step_s = span_s // POINTS
        return [
            {
                "time": each.number * step_s,
                **{
                    name: round(total / each.samples, 3)
                    for name, total in zip(RATES, each.sums, strict=True)
                },
                **dict(zip(LEVELS, each.peaks, strict=True)),
            }
            for each in self._spans[span_s]
            if each.number > now_s // step_s - POINTS
        ]


def _joined(one: _Interval, other: _Interval) -> _Interval:
    sums = tuple(a + b for a, b in zip(one.sums, other.sums, strict=True))
    return _Interval(
        one.number, one.samples + other.samples, sums, tuple(map(max, one.peaks, other.peaks))
    )
