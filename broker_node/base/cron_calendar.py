"""The times of a cron expression on a calendar without a zone: cronsim, and the forms of Quartz that it does not know.

These are the days `15W`, `L-2` and `L-2W`, and a seventh field with years.
"""

from __future__ import annotations

import calendar
import re
from collections.abc import Iterator
from datetime import MAXYEAR, date, datetime, time
from functools import lru_cache
from typing import Final

from cronsim import CronSim, CronSimError

YEARS: Final = range(1970, 2200)  # as in Quartz
_match_day: Final = re.compile(r"(0?[1-9]|[12][0-9]|3[01])W|L-([012]?[0-9]|30)W?").fullmatch
_match_years: Final = re.compile(
    r"(?:\*|([0-9]{4})(?:-([0-9]{4}))?)(?:/(0*[1-9][0-9]*))?"
).fullmatch
_SEARCH_YEARS: Final = 40  # the longest time until February 29 is on the same weekday again
_SATURDAY: Final = 5
_SUNDAY: Final = 6


class Calendar(CronSim):
    """An expression with six or seven fields, and the time after which it searches. Raises CronSimError."""

    def __init__(self, expression: str, after: datetime) -> None:
        fields = expression.split()
        self._years = _years(fields.pop()) if len(fields) == 7 else None
        items = fields[3].split(",")
        self._moving_days = [match for item in items if (match := _match_day(item))]
        self._moved_days: set[int] = set()  # their numbers in the month that `_first_day` tries
        # `L` takes their place, because the library needs a day that each month has
        if self._moving_days:
            fields[3] = ",".join("L" if _match_day(item) else item for item in items)
        super().__init__(" ".join(fields), after)
        if self._moving_days and "L" not in items:
            self.days.discard(self.LAST)

    def match_dom(self, d: date) -> bool:
        return d.day in self._moved_days or super().match_dom(d)

    def first(self) -> datetime | None:
        """The first time; None if there is none."""
        self.tick()
        while (day := self._first_day(self.dt.date())) is not None:
            self.dt = max(self.dt, datetime.combine(day, time()))
            while self.dt.date() == day:
                if not (self.advance_hour() or self.advance_minute() or self.advance_second()):
                    return self.dt
        return None

    def _first_day(self, start: date) -> date | None:
        """The first matching day from `start`.

        The library would try each day of 50 years. But months with the same first weekday and length match on the same days, so
        one month of each of these 28 kinds is enough.
        """
        tried: set[tuple[int, int]] = set()
        for month in self._months(start.replace(day=1)):
            kind = calendar.monthrange(month.year, month.month)
            if kind in tried:
                continue
            self._moved_days = {_day_in_month(each, *kind) for each in self._moving_days}
            for number in range(max(start, month).day, kind[1] + 1):
                if self.match_day(day := date(month.year, month.month, number)):
                    return day
            if month >= start:
                tried.add(kind)
        return None

    def _months(self, start: date) -> Iterator[date]:
        """The first days of the months of the expression, from `start`."""
        months = sorted(self.months)
        for year in (
            sorted(self._years)
            if self._years
            else range(start.year, min(start.year + _SEARCH_YEARS, MAXYEAR) + 1)
        ):
            if year >= start.year:
                yield from (
                    date(year, month, 1)
                    for month in months
                    if year > start.year or month >= start.month
                )


def is_extended(expression: str) -> bool:
    """Whether cronsim alone cannot read the expression."""
    fields = expression.split()
    return len(fields) == 7 or any(map(_match_day, fields[3].split(",")))


def _day_in_month(item: re.Match[str], first_weekday: int, last: int) -> int:
    """0: the month is too short. `W` is the nearest day from Monday to Friday that is in the same month."""
    day = int(item[1]) if item[1] else last - int(item[2])
    if not 1 <= day <= last:
        return 0
    weekday = (first_weekday + day - 1) % 7
    if item[0].endswith("W") and weekday == _SATURDAY:
        return day - 1 if day > 1 else day + 2
    if item[0].endswith("W") and weekday == _SUNDAY:
        return day + 1 if day < last else day - 2
    return day


@lru_cache(maxsize=256)
def _years(field: str) -> frozenset[int]:
    years: set[int] = set()
    for item in field.split(","):
        match = _match_years(item)
        if match is None:
            raise CronSimError("Bad year")
        low = int(match[1] or YEARS[0])
        high = int(match[2] or (low if match[1] and not match[3] else YEARS[-1]))
        if not YEARS[0] <= low <= high <= YEARS[-1]:
            raise CronSimError("Bad year")
        years.update(range(low, high + 1, int(match[3] or 1)))
    return frozenset(years)
