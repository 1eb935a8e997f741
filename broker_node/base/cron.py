"""Cron expressions in time zones: checks them, and finds their times.

A *local time* is what the clocks of a zone show, and a *moment* is in seconds since 1970.
cron_calendar.py finds the next local time. This module converts it to a moment, because the
conversion of cronsim can return a time in the past during a repeated hour, and treats expressions
with six fields differently.

At a change of the clocks, an expression either has a *rhythm* (`0 * * * *`, `*/5 2 * * *`), or
names times of the day (`30 2 * * *`):

    the expression    if the clocks skip its time       if the clocks repeat its time
    has a rhythm      no run                            a run each time
    names times       one run, at the end of the gap    one run, the first time

cronsim has no dependencies, and follows Debian's cron. But unlike in Debian, `0 */2 * * *` names
times of the day, and loses no run to daylight saving time. The search advances by months, so an
expression that never matches cannot stall the broker.
"""

import calendar
import re
from bisect import bisect_left
from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import cache
from importlib.resources import files
from typing import Final

from cronsim import CronSimError

from broker_node.base.cron_calendar import YEARS, Calendar, is_extended
from mq9.common.base.time_zones import time_zone
from mq9.common.config.limits import CRON_CHARS_MAX
from mq9.errors import Mq9Error, error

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
# The database has these zones, but people mean others: these have no daylight saving time.
_MISLEADING_ZONES: Final = {"est": "America/New_York", "mst": "America/Denver"}
# If the clocks skip this many consecutive times of a rhythm, it names no time that exists.
_GAPS_MAX: Final = 4
_NEVER: Final = 0  # in place of a moment: the expression has no further time
_SECOND: Final = timedelta(seconds=1)
_SOME_DAY: Final = datetime(2000, 1, 1)  # noqa: DTZ001  # a time on the calendar


class Cron:
    """An expression from `parse_cron` in a zone from `parse_zone`. All times are moments."""

    def __init__(self, expression: str, zone: str) -> None:
        self._expression = expression
        self._zone = time_zone(zone)
        minutes = expression.split()[1]
        self._has_rhythm = (
            "*" in minutes or "/" in minutes or len(Calendar(expression, _SOME_DAY).hours) == 24
        )

    def after(self, time_s: int) -> int:
        """Return the first time after `time_s`, or 0 if there is none."""
        local = self._local(time_s)
        first, second = self._moments(local)
        if first == second:
            return self._find(local, time_s)

        # `time_s` is in a period that the clocks show twice, before and after `change_s`.
        change_s = self._change_between(first, second)
        if time_s >= change_s:
            if self._has_rhythm:
                return self._find(local, time_s)
            # Named times have had their run in the first pass, so continue after the period.
            return self._find(self._local(change_s - 1), time_s)
        found = self._find(local, time_s)
        is_in_first_pass = _NEVER < found < change_s
        if self._has_rhythm and not is_in_first_pass:
            # A rhythm runs again in the second pass, so search from its beginning.
            return self._find(self._local(change_s) - _SECOND, time_s)
        return found

    def latest(self, first_s: int, until_s: int) -> int:
        """Return the last time up to `until_s`. `first_s` is a time of the expression up to then.

        This is a binary search, because there can be very many times in between.
        """
        # `low_s` is always a time of the expression, and the result is at most `high_s`.
        low_s, high_s = first_s, until_s
        while True:
            following = self.after(low_s)
            if not _NEVER < following <= high_s:
                return low_s
            middle_s = (following + high_s) // 2
            later = self.after(middle_s)
            if _NEVER < later <= high_s:
                low_s = later
            else:
                low_s, high_s = following, middle_s

    def _find(self, local: datetime, time_s: int) -> int:
        """Return the moment of the first match after `local`, or _NEVER.

        If the clocks show the match twice, this is its first moment that is after `time_s`.
        """
        for _ in range(_GAPS_MAX):
            match = Calendar(self._expression, local).first()
            if match is None:
                break
            first, second = self._moments(match)
            if first <= second:
                return first if first > time_s else second
            change_s = self._change_between(second, first)  # The clocks skip this time.
            if not self._has_rhythm:
                return change_s
            local = self._local(change_s) - _SECOND
        return _NEVER

    def _local(self, time_s: int) -> datetime:
        return datetime.fromtimestamp(time_s, self._zone).replace(tzinfo=None, fold=0)

    def _moments(self, local: datetime) -> tuple[int, int]:
        """Return the moments of a local time with the offsets before and after a clock change.

        They are equal on ordinary days. The first is earlier if the clocks repeat the time, and
        later if they skip it.
        """
        first, second = (
            int(local.replace(tzinfo=self._zone, fold=fold).timestamp()) for fold in (0, 1)
        )
        return first, second

    def _change_between(self, low_s: int, high_s: int) -> int:
        """Return the first second with the offset that the zone has at `high_s`."""
        offset_s = self._offset_s(high_s)
        return low_s + bisect_left(
            range(low_s, high_s), True, key=lambda time_s: self._offset_s(time_s) == offset_s
        )

    def _offset_s(self, time_s: int) -> int:
        return calendar.timegm(self._local(time_s).timetuple()) - time_s


def parse_cron(text: str, *, has_quartz_forms: bool = True) -> str:
    """Check an expression, and return it as `Calendar` reads it. Raises INVALID_REQUEST.

    The result has six fields, beginning with the second, or seven if it names years.

    Forms of Quartz are rewritten where possible, such as `22-2` to `22-23,0-2`. Only `15W`, `L-2`,
    `L-2W` and years stay as written. Ambiguous forms are rejected, because a misread expression
    silently runs on the wrong day. JetStream schedules have no such forms, as in nats-server.
    """
    if len(text) > CRON_CHARS_MAX:
        raise error("INVALID_REQUEST", reason=f"cron is longer than {CRON_CHARS_MAX} characters")
    words = _words(text)
    with_seconds = ["0", *words] if len(words) == 5 else words
    fields = [_WORD.sub(_short_name, word) for word in with_seconds]
    if problem := _ambiguity(fields):
        raise _cron_error(text, problem)

    for position in (_DAY, _WEEKDAY):
        if fields[position] == "?":
            fields[position] = "*"
    fields[_WEEKDAY] = _UNTIL_SUNDAY.sub("-7", fields[_WEEKDAY])
    plain = [
        ",".join(_plain_item(position, item) for item in field.split(","))
        for position, field in enumerate(fields)
    ]
    for position, field in enumerate(fields):
        if problem := _field_problem(position, field, plain[position]):
            raise _cron_error(text, problem + _hint_at_seconds(len(words)))

    is_every_year = plain[6:] == ["*"]
    expression = " ".join(plain[:6] if is_every_year else plain)
    if not has_quartz_forms and (plain != fields or is_extended(expression)):
        raise _cron_error(
            text, "the forms of Quartz are not possible here, and a range goes from low to high"
        )
    try:
        Calendar(expression, _SOME_DAY)
    except CronSimError:
        raise _cron_error(
            text, "it never runs, because these months do not have this day"
        ) from None
    return expression


def _hint_at_seconds(field_count: int) -> str:
    """Return what an error adds if the writer may have taken the first field for the minute."""
    if field_count == 5:
        return ""
    number = "six" if field_count == 6 else "seven"
    return f"; the first of {number} fields is the second"


def _ambiguity(fields: list[str]) -> str:
    """Return why programs or people read these fields in different ways; empty if they agree."""
    weekdays = fields[_WEEKDAY]
    looks_like_quartz = "?" in fields or len(fields) == 7
    is_every_day = weekdays in ("1-7", "1/1")
    if looks_like_quartz and _NUMBERED_DAY.search(weekdays) and not is_every_day:
        return (
            "with `?` or a year, some programs count Sunday as 1 and others as 0: use names such "
            "as mon-fri, mon#2 or friL"
        )
    if "L" in weekdays.split(","):
        return (
            "as a day of the week, L is Saturday for some programs and Sunday for others: use a "
            "name such as sat or friL"
        )
    fields = [*fields[:_WEEKDAY], _UNTIL_SUNDAY.sub("-7", weekdays)]
    wraps = [
        [item for item in field.split(",") if _wrapping_range(position, item)]
        for position, field in enumerate(fields)
    ]
    if wraps[_HOUR] and (wraps[_DAY] or wraps[_WEEKDAY]):
        return (
            "the ranges of the hours and of the days both go from high to low, which can mean "
            "one long period: list the days"
        )
    # Months differ in length, and Quartz ignores a step after a name.
    for position in (_DAY, _MONTH, _WEEKDAY):
        if any("/" in item and (position == _DAY or item[0].isalpha()) for item in wraps[position]):
            return (
                f"programs differ in the step of {fields[position].lower()!r}, which goes from "
                "high to low: list the values"
            )
    return ""


def _wrapping_range(position: int, item: str) -> tuple[range, int, int, int] | None:
    """Parse a range from high to low, such as `22-2`. Returns None for any other item.

    The result has all values of the field, and the start, the end and the step of the range.
    """
    match = _match_range(item) if position <= _WEEKDAY else None
    if match is None:
        return None
    count = list(_FIELDS.values())[position][0]
    values = range(count) if position < _DAY else range(1, count + 1)
    start, end = (
        int(each) if each.isdigit() else _NUMBERS.get(position, {}).get(each, -1)
        for each in match.groups()[:2]
    )
    if position == _WEEKDAY and match[1] == "SUN":  # Sunday is also the first day of the week.
        return None
    if start > end and start in values and end in values:
        return values, start, end, int(match[3] or 1)
    return None


def _plain_item(position: int, item: str) -> str:
    """Return an item of a list in the form that cronsim reads, if it has a form of Quartz."""
    if item.startswith("/"):
        return f"*{item}"
    if position == _WEEKDAY and item.endswith("L") and item[:-1] in _NUMBERS[_WEEKDAY]:
        return f"{_NUMBERS[_WEEKDAY][item[:-1]]}L"
    wrapping = _wrapping_range(position, item)
    if wrapping is None:
        return item

    # Split the range where it wraps around. The step continues across that point.
    values, start, end, step = wrapping
    step_text = f"/{step}" if "/" in item else ""
    before_wrap = f"{start}-{values[-1]}{step_text}"
    first_after_wrap = values[0] + (start - values.stop) % step
    if first_after_wrap > end:
        return before_wrap
    return f"{before_wrap},{first_after_wrap}-{end}{step_text}"


def _words(text: str) -> list[str]:
    """Return the five to seven fields of an expression, in upper case. Raises INVALID_REQUEST."""
    words = text.lstrip("\ufeff").upper().split()
    first = words[0] if words else ""
    if len(words) == 1 and first in _SHORTHANDS:
        return _SHORTHANDS[first].split()
    if first.startswith("@"):
        raise _cron_error(
            text,
            f"the short forms are {', '.join(_SHORTHANDS).lower()}; for an interval, use `every`",
        )
    if first.startswith(("TZ=", "CRON_TZ=")):
        raise _cron_error(text, "give the zone as `timezone`")
    if len(words) not in (5, 6, 7):
        fields = "minute, hour, day of the month, month, day of the week"
        raise _cron_error(
            text,
            f"it needs 5 fields ({fields}), or also a second before and a year after them; it has "
            f"{len(words)}",
        )
    return words


def _short_name(word: re.Match[str]) -> str:
    """Shorten the name of a day or a month to three letters, and leave other words alone."""
    return word[0][:3] if any(name.startswith(word[0]) for name in _NAMES) else word[0]


def _field_problem(position: int, field: str, plain: str) -> str:
    """Return what is wrong with one field; empty if nothing is.

    `plain` is the field after `_plain_item`.
    """
    name, (count, values) = list(_FIELDS.items())[position]
    only_this_field = [plain if index == position else "*" for index in range(len(_FIELDS))]
    try:
        Calendar(" ".join(only_this_field), _SOME_DAY)
    except CronSimError:
        return f"the {name} is {field.lower()!r}, and must be {values}"
    # With such a step, the library would silently use only the first value.
    if any(int(step) > count for step in _STEP.findall(field)):
        return f"the step of the {name} is larger than {count}; for an interval, use `every`"
    return ""


def _cron_error(text: str, problem: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=f"cron {text!r}: {problem}")


@cache
def _zones() -> dict[str, str]:
    """Return the names of all zones, keyed by their lower-case form."""
    return {
        name.lower(): name
        for name in files("tzdata").joinpath("zones").read_text(encoding="utf-8").split()
    }


def parse_zone(text: str) -> str:
    """Return the name of a zone as the IANA database spells it. Raises INVALID_REQUEST."""
    text = text.strip()[:64]
    wanted, zones = text.lower().replace(" ", "_"), _zones()
    if wanted in zones and wanted not in _MISLEADING_ZONES:
        return zones[wanted]
    by_city = {
        name.rpartition("/")[2]: zone
        for name, zone in zones.items()
        if "/" in name and not name.startswith("etc/")
    }
    cities = get_close_matches(wanted.rpartition("/")[2], by_city, n=1, cutoff=0.8)
    if wanted in _MISLEADING_ZONES:
        ending = f"did you mean {_MISLEADING_ZONES[wanted]}?"
    elif cities and len(wanted) > 3:
        ending = f"did you mean {by_city[cities[0]]}?"
    else:
        ending = "abbreviations and offsets do not say when daylight saving time begins"
    raise error(
        "INVALID_REQUEST",
        reason=f"timezone {text!r} is not a name such as Europe/Berlin or UTC; {ending}",
    )
