"""Cron expressions in time zones: checks them, and finds their times.

cron_calendar.py finds the next time on a calendar without a zone. This module converts it to a moment, because the conversion of
cronsim can return a time in the past during a repeated hour, and treats expressions with six fields differently.

    the expression                             when the clocks skip its time     when the clocks repeat its time
    has a rhythm: `0 * * * *`, `*/5 2 * * *`   no run                            a run each time
    names times of the day: `30 2 * * *`       one run, at the end of the gap    one run, the first time
"""

from __future__ import annotations

import calendar
import re
from bisect import bisect_left
from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import cache
from importlib.resources import files
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSimError

from broker_node.base.cron_calendar import YEARS, Calendar, is_extended
from mq9.errors import Mq9Error, error
from mq9.limits import CRON_CHARS_MAX

_SHORTHANDS: Final = {
    "@YEARLY": "0 0 1 1 *",
    "@ANNUALLY": "0 0 1 1 *",
    "@MONTHLY": "0 0 1 * *",
    "@WEEKLY": "0 0 * * 0",
    "@DAILY": "0 0 * * *",
    "@MIDNIGHT": "0 0 * * *",
    "@HOURLY": "0 * * * *",
}
# Each field with the number of its values, and what it may contain.
_FIELDS: Final = {
    "second": (60, "0-59"),
    "minute": (60, "0-59"),
    "hour": (24, "0-23"),
    "day of the month": (31, "1-31, or such as L, L-2, 15W or LW"),
    "month": (12, "1-12 or jan-dec"),
    "day of the week": (7, "0-7 or mon-sun, or such as mon#2 or friL"),
    "year": (len(YEARS), f"{YEARS[0]}-{YEARS[-1]}"),
}
_HOUR, _DAY, _MONTH, _WEEKDAY = 2, 3, 4, 5  # positions of fields
_NAMES: Final = (
    "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY", "SUNDAY", "JANUARY",
    "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST", "SEPTEMBER", "OCTOBER",
    "NOVEMBER", "DECEMBER",
)  # fmt: skip
_NUMBERS: Final = {
    _WEEKDAY: {name[:3]: number for number, name in enumerate(_NAMES[:7], 1)},
    _MONTH: {name[:3]: number for number, name in enumerate(_NAMES[7:], 1)},
}
_match_range: Final = re.compile(
    r"([0-9]+|[A-Z]{3})-([0-9]+|[A-Z]{3})(?:/(0*[1-9][0-9]*))?"
).fullmatch
_WORD: Final = re.compile(r"[A-Z]{4,9}")
_STEP: Final = re.compile(r"/([0-9]+)")
_UNTIL_SUNDAY: Final = re.compile(r"(?<!SUN)(?<!0)-(?:SUN|0)\b")
_NUMBERED_DAY: Final = re.compile(r"(?<![#/0-9])[0-9]")
# The database has these zones, but they are not what people mean: they have no daylight saving time.
_MISLEADING_ZONES: Final = {"est": "America/New_York", "mst": "America/Denver"}
# consecutive times of a rhythm that the clocks skip; then it only names times that do not exist
_GAPS_MAX: Final = 4
_SECOND: Final = timedelta(seconds=1)
_SOME_DAY: Final = datetime(2000, 1, 1)  # noqa: DTZ001  # a time on the calendar


class Cron:
    """An expression from `parse_cron` in a zone from `parse_zone`. All times are seconds since 1970."""

    def __init__(self, expression: str, zone: str) -> None:
        self._expression = expression
        self._zone = ZoneInfo(zone)
        minutes = expression.split()[1]
        self._has_rhythm = (
            "*" in minutes or "/" in minutes or len(Calendar(expression, _SOME_DAY).hours) == 24
        )

    def after(self, time_s: int) -> int:
        """The first time after `time_s`; 0 if there is none."""
        local = self._local(time_s)
        first, second = self._moments(local)
        if first == second:
            return self._find(local, time_s)
        change_s = self._change_between(first, second)  # the clocks show this time twice
        if time_s >= change_s:
            return self._find(local if self._has_rhythm else self._local(change_s - 1), time_s)
        found = self._find(local, time_s)
        if self._has_rhythm and not 0 < found < change_s:
            return self._find(self._local(change_s) - _SECOND, time_s)
        return found

    def latest(self, first_s: int, until_s: int) -> int:
        """The last time up to `until_s`. `first_s` is a time of the expression, and not later."""
        high_s = until_s
        while 0 < (following := self.after(first_s)) <= high_s:
            middle_s = (following + high_s) // 2
            later = self.after(middle_s)
            first_s, high_s = (later, high_s) if 0 < later <= high_s else (following, middle_s)
        return first_s

    def _find(self, local: datetime, time_s: int) -> int:
        """The moment after `time_s` of the first match after `local`."""
        for _ in range(_GAPS_MAX):
            match = Calendar(self._expression, local).first()
            if match is None:
                break
            first, second = self._moments(match)
            if first <= second:
                return first if first > time_s else second
            change_s = self._change_between(second, first)  # the clocks skip this time
            if not self._has_rhythm:
                return change_s
            local = self._local(change_s) - _SECOND
        return 0

    def _local(self, time_s: int) -> datetime:
        return datetime.fromtimestamp(time_s, self._zone).replace(tzinfo=None, fold=0)

    def _moments(self, local: datetime) -> tuple[int, int]:
        """The moment of a local time with the offset before a change of the clocks, and with the offset after it."""
        first, second = (
            int(local.replace(tzinfo=self._zone, fold=fold).timestamp()) for fold in (0, 1)
        )
        return first, second

    def _change_between(self, low_s: int, high_s: int) -> int:
        """The first second with the offset that the zone has at `high_s`."""
        offset_s = self._offset_s(high_s)
        return low_s + bisect_left(
            range(low_s, high_s), True, key=lambda time_s: self._offset_s(time_s) == offset_s
        )

    def _offset_s(self, time_s: int) -> int:
        return calendar.timegm(self._local(time_s).timetuple()) - time_s


def parse_cron(text: str, *, has_quartz_forms: bool = True) -> str:
    """The expression as `Calendar` reads it: with six fields, or seven if it names years. Raises INVALID_REQUEST."""
    if len(text) > CRON_CHARS_MAX:
        raise error("INVALID_REQUEST", reason=f"cron is longer than {CRON_CHARS_MAX} characters")
    words = _words(text)
    fields = [
        _WORD.sub(_short_name, word) for word in (["0", *words] if len(words) == 5 else words)
    ]
    if problem := _ambiguity(fields):
        raise _wrong(text, problem)
    fields[_DAY], fields[_WEEKDAY] = (
        "*" if field == "?" else field for field in (fields[_DAY], fields[_WEEKDAY])
    )
    fields[_WEEKDAY] = _UNTIL_SUNDAY.sub("-7", fields[_WEEKDAY])
    plain = [
        ",".join(_plain_item(position, item) for item in field.split(","))
        for position, field in enumerate(fields)
    ]
    for position, field in enumerate(fields):
        if problem := _field_problem(position, field, plain[position]):
            note = (
                ""
                if len(words) == 5
                else f"; the first of {'six' if len(words) == 6 else 'seven'} fields is the second"
            )
            raise _wrong(text, problem + note)
    expression = " ".join(plain[:6] if plain[6:] == ["*"] else plain)
    if not has_quartz_forms and (plain != fields or is_extended(expression)):
        raise _wrong(
            text, "the forms of Quartz are not possible here, and a range goes from low to high"
        )
    try:
        Calendar(expression, _SOME_DAY)
    except CronSimError:
        raise _wrong(text, "it never runs, because these months do not have this day") from None
    return expression


def _ambiguity(fields: list[str]) -> str:
    """Why programs or people read these fields in different ways; empty if they do not."""
    weekdays = fields[_WEEKDAY]
    if (
        ("?" in fields or len(fields) == 7)
        and _NUMBERED_DAY.search(weekdays)
        and weekdays not in ("1-7", "1/1")
    ):
        return "with `?` or a year, some programs count Sunday as 1 and others as 0: use names such as mon-fri, mon#2 or friL"
    if "L" in weekdays.split(","):
        return "as a day of the week, L is Saturday for some programs and Sunday for others: use a name such as sat or friL"
    fields = [*fields[:_WEEKDAY], _UNTIL_SUNDAY.sub("-7", weekdays)]
    wraps = [
        [item for item in field.split(",") if _wrapping(position, item)]
        for position, field in enumerate(fields)
    ]
    if wraps[_HOUR] and (wraps[_DAY] or wraps[_WEEKDAY]):
        return "the ranges of the hours and of the days both go from high to low, which can mean one long period: list the days"
    # months differ in length, and Quartz ignores a step after a name
    for position in (_DAY, _MONTH, _WEEKDAY):
        if any("/" in item and (position == _DAY or item[0].isalpha()) for item in wraps[position]):
            return f"programs differ in the step of {fields[position].lower()!r}, which goes from high to low: list the values"
    return ""


def _wrapping(position: int, item: str) -> tuple[range, int, int, int] | None:
    """For a range from high to low, such as `22-2`: the values of its field, its start, its end, and its step."""
    match = _match_range(item) if position <= _WEEKDAY else None
    if match is None:
        return None
    count = list(_FIELDS.values())[position][0]
    values = range(count) if position < _DAY else range(1, count + 1)
    start, end = (
        int(each) if each.isdigit() else _NUMBERS.get(position, {}).get(each, -1)
        for each in match.groups()[:2]
    )
    if position == _WEEKDAY and match[1] == "SUN":  # it is the first day too
        return None
    return (
        (values, start, end, int(match[3] or 1))
        if start > end and start in values and end in values
        else None
    )


def _plain_item(position: int, item: str) -> str:
    """An item of a list in the form of cronsim, if Quartz has another one."""
    if item.startswith("/"):
        return f"*{item}"
    if position == _WEEKDAY and item.endswith("L") and item[:-1] in _NUMBERS[_WEEKDAY]:
        return f"{_NUMBERS[_WEEKDAY][item[:-1]]}L"
    wrapping = _wrapping(position, item)
    if wrapping is None:
        return item
    values, start, end, step = wrapping
    again = values[0] + (start - values.stop) % step
    ending = f"/{step}" if "/" in item else ""
    return f"{start}-{values[-1]}{ending}" + (f",{again}-{end}{ending}" if again <= end else "")


def _words(text: str) -> list[str]:
    """Five to seven fields in upper case."""
    words = text.lstrip("\ufeff").upper().split()
    first = words[0] if words else ""
    if len(words) == 1 and first in _SHORTHANDS:
        return _SHORTHANDS[first].split()
    if first.startswith("@"):
        raise _wrong(
            text,
            f"the short forms are {', '.join(_SHORTHANDS).lower()}; for an interval, use `every`",
        )
    if first.startswith(("TZ=", "CRON_TZ=")):
        raise _wrong(text, "give the zone as `timezone`")
    if len(words) not in (5, 6, 7):
        fields = "minute, hour, day of the month, month, day of the week"
        raise _wrong(
            text,
            f"it needs 5 fields ({fields}), or also a second before and a year after them; it has {len(words)}",
        )
    return words


def _short_name(word: re.Match[str]) -> str:
    return word[0][:3] if any(name.startswith(word[0]) for name in _NAMES) else word[0]


def _field_problem(position: int, field: str, plain: str) -> str:
    """What is wrong with one field, which `_plain_item` has changed to `plain`; empty if nothing is."""
    name, (count, values) = list(_FIELDS.items())[position]
    try:
        Calendar(
            " ".join(plain if index == position else "*" for index in range(len(_FIELDS))),
            _SOME_DAY,
        )
    except CronSimError:
        return f"the {name} is {field.lower()!r}, and must be {values}"
    # the library would use only the first value
    if any(int(step) > count for step in _STEP.findall(field)):
        return f"the step of the {name} is larger than {count}; for an interval, use `every`"
    return ""


def _wrong(text: str, problem: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=f"cron {text!r}: {problem}")


@cache
def _zones() -> dict[str, str]:
    """The names of all zones, by their names in lower case."""
    return {
        name.lower(): name
        for name in files("tzdata").joinpath("zones").read_text(encoding="utf-8").split()
    }


def parse_zone(text: str) -> str:
    """The name of a zone as the IANA database spells it. Raises INVALID_REQUEST."""
    text = text.strip()[:64]
    wanted, zones = text.lower().replace(" ", "_"), _zones()
    if wanted in zones and wanted not in _MISLEADING_ZONES:
        return zones[wanted]
    by_city = {
        name.rpartition("/")[2]: zone
        for name, zone in zones.items()
        if "/" in name and not name.startswith("etc/")
    }
    similar = [
        by_city[city] for city in get_close_matches(wanted.rpartition("/")[2], by_city, 1, 0.8)
    ]
    advice = _MISLEADING_ZONES.get(wanted) or (similar[0] if similar and len(wanted) > 3 else "")
    ending = (
        f"did you mean {advice}?"
        if advice
        else "abbreviations and offsets do not say when daylight saving time begins"
    )
    raise error(
        "INVALID_REQUEST",
        reason=f"timezone {text!r} is not a name such as Europe/Berlin or UTC; {ending}",
    )
