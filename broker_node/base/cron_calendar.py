"""Finds the times of a cron expression on a calendar without a zone.

It extends cronsim with the forms of Quartz that it lacks: a seventh field with years, and the
*moving days* `15W`, `L-2` and `L-2W`, whose number depends on the month.
"""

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
_MONTH_LENGTHS: Final = (31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_SATURDAY: Final = 5
_SUNDAY: Final = 6


class Calendar(CronSim):
    """Searches the first time of an expression after a given one.

    The expression has six or seven fields. Raises CronSimError if it is invalid.
    """

    def __init__(self, expression: str, after: datetime) -> None:
        fields = expression.split()
        self._years = _years(fields.pop()) if len(fields) == 7 else None
        items = fields[3].split(",")
        self._moving_days = [match for item in items if (match := _match_day(item))]
        self._moved_days: set[int] = set()  # their numbers in the month that `_first_day` tries
        # `L` takes the place of the moving days, because the library needs a day that each month
        # has. It is discarded again below, unless the expression has an `L` of its own.
        if self._moving_days:
            fields[3] = ",".join("L" if _match_day(item) else item for item in items)
        super().__init__(" ".join(fields), after)
        if self._moving_days and "L" not in items:
            self.days.discard(self.LAST)

    def match_dom(self, d: date) -> bool:
        return d.day in self._moved_days or super().match_dom(d)

    def first(self) -> datetime | None:
        """Return the first matching time, or None if there is none."""
        self.tick()
        while (day := self._first_day(self.dt.date())) is not None:
            self.dt = max(self.dt, datetime.combine(day, time()))
            while self.dt.date() == day:
                if not (self.advance_hour() or self.advance_minute() or self.advance_second()):
                    return self.dt
        return None

    def _first_day(self, start: date) -> date | None:
        """Return the first matching day from `start` on.

        The library would try each day of 50 years. But months with the same first weekday and
        length match on the same days, so one month of each of these 28 kinds is enough.
        """
        tried: set[tuple[int, int]] = set()
        for month in self._months(start.replace(day=1)):
            kind = _kind_of(month)
            if kind in tried:
                continue
            first_weekday, length = kind
            self._moved_days = {
                _day_in_month(each, first_weekday, length) for each in self._moving_days
            }
            for number in range(max(start, month).day, length + 1):
                day = date(month.year, month.month, number)
                if self.match_day(day):
                    return day
            if month >= start:  # Only a month that was searched completely rules its kind out.
                tried.add(kind)
        return None

    def _months(self, start: date) -> Iterator[date]:
        """Yield the first day of each month of the expression, from `start` on."""
        months = sorted(self.months)
        last_year = min(start.year + _SEARCH_YEARS, MAXYEAR)
        years = sorted(self._years) if self._years else range(start.year, last_year + 1)
        for year in years:
            if year < start.year:
                continue
            for month in months:
                if year > start.year or month >= start.month:
                    yield date(year, month, 1)


def is_extended(expression: str) -> bool:
    """Return whether the expression has a form that cronsim alone cannot read."""
    fields = expression.split()
    return len(fields) == 7 or any(map(_match_day, fields[3].split(",")))


def _kind_of(month: date) -> tuple[int, int]:
    """Return the first weekday and the length, with fewer calls than `calendar.monthrange`."""
    has_leap_day = month.month == calendar.FEBRUARY and calendar.isleap(month.year)
    return month.weekday(), _MONTH_LENGTHS[month.month - 1] + has_leap_day


def _day_in_month(item: re.Match[str], first_weekday: int, last: int) -> int:
    """Return the number of a moving day in one month, or 0 if the month is too short.

    `W` means the nearest day from Monday to Friday that is in the same month.
    """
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
    """Return the years that the seventh field names. Raises CronSimError."""
    years: set[int] = set()
    for item in field.split(","):
        match = _match_years(item)
        if match is None:
            raise CronSimError("Bad year")
        first, last, step = match.groups()
        low = int(first or YEARS[0])
        if last:
            high = int(last)
        elif first and not step:
            high = low  # a single year
        else:
            high = YEARS[-1]
        if not YEARS[0] <= low <= high <= YEARS[-1]:
            raise CronSimError("Bad year")
        years.update(range(low, high + 1, int(step or 1)))
    return frozenset(years)
