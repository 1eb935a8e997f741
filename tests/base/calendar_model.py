"""The times of cron expressions without a cron library: look at a wall clock every quarter of an hour."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

QUARTER: Final = timedelta(minutes=15)  # the offsets of all zones are multiples of it
START_S: Final = int(datetime(2027, 1, 1, tzinfo=UTC).timestamp())
END_S: Final = int(datetime(2028, 1, 1, tzinfo=UTC).timestamp())
# The clocks change at 2:00 and 3:00, at midnight, and by half an hour.
ZONES: Final = ("Europe/Berlin", "America/Santiago", "Australia/Lord_Howe")


class Rule(NamedTuple):
    """An expression as a person reads it."""

    matches: Callable[[datetime], bool]
    has_rhythm: bool = False


RULES: Final = {
    "30 2 * * *": Rule(lambda t: (t.hour, t.minute) == (2, 30)),
    "0 15 2 * * sun": Rule(lambda t: (t.hour, t.minute, t.isoweekday()) == (2, 15, 7)),
    "0 0 * * 7": Rule(lambda t: (t.hour, t.minute, t.isoweekday()) == (0, 0, 7)),
    "45 1,23 * * sat-sun": Rule(
        lambda t: t.hour in (1, 23) and t.minute == 45 and t.isoweekday() >= 6
    ),
    "0 7 * * mon-fri": Rule(lambda t: (t.hour, t.minute) == (7, 0) and t.isoweekday() <= 5),
    "0 12 13 * fri": Rule(
        lambda t: (t.hour, t.minute) == (12, 0) and (t.day == 13 or t.isoweekday() == 5)
    ),
    "0 0 L * *": Rule(lambda t: (t.hour, t.minute) == (0, 0) and (t + timedelta(days=1)).day == 1),
    "0,30 2,3 * * *": Rule(lambda t: t.hour in (2, 3) and t.minute in (0, 30)),
    "0 */2 * * *": Rule(lambda t: t.hour % 2 == 0 and t.minute == 0),
    "@hourly": Rule(lambda t: t.minute == 0, has_rhythm=True),
    "45 0-23 * * *": Rule(lambda t: t.minute == 45, has_rhythm=True),
    "*/15 0-2,23 * * sat,sun": Rule(
        lambda t: t.hour in (0, 1, 2, 23) and t.isoweekday() >= 6, has_rhythm=True
    ),
}


@cache
def _wall_clock(zone: str) -> list[tuple[int, datetime]]:
    moments = range(START_S, END_S + 32 * 86_400, QUARTER.seconds)
    return [
        (time_s, datetime.fromtimestamp(time_s, ZoneInfo(zone)).replace(tzinfo=None))
        for time_s in moments
    ]


@cache
def changes_s(zone: str) -> list[int]:
    """When the clocks of the zone change."""
    clock = _wall_clock(zone)
    return [time_s for (_, before), (time_s, local) in pairwise(clock) if local - before != QUARTER]


@cache
def _first_reached(zone: str) -> list[tuple[int, datetime]]:
    """Each time of the calendar, with the moment in which the clock reaches or passes it for the first time."""
    found = _wall_clock(zone)[:1]
    for time_s, local in _wall_clock(zone):
        while found[-1][1] < local:
            found.append((time_s, found[-1][1] + QUARTER))
    return found


@cache
def times_s(expression: str, zone: str) -> list[int]:
    """The times after START_S, until a month after END_S. A rhythm runs whenever the clock shows its time."""
    matches, has_rhythm = RULES[expression]
    clock = _wall_clock(zone) if has_rhythm else _first_reached(zone)
    return sorted({time_s for time_s, local in clock[1:] if matches(local)})
