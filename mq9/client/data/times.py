"""Durations and points in time as programs write them, and as requests contain them: in seconds.

No IO.
"""

import math
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from numbers import Real
from typing import Final

from mq9.errors import Mq9Error, error

Duration = float | timedelta  # A number is seconds.
Moment = float | datetime  # A number is seconds or milliseconds since 1970.

# This is the year 2001. A smaller number is a duration, and a larger one is not.
MOMENT_S_MIN: Final = 1e9
MOMENT_MS_MIN: Final = 1e12  # From here on, a point in time is in milliseconds.


def seconds(name: str, value: object) -> float:
    """Return a duration in seconds. Raises INVALID_REQUEST, with `name` in its text."""
    number = value.total_seconds() if isinstance(value, timedelta) else _number(value)
    if number is None or number < 0:
        raise _invalid(
            f"{name} must be a number of seconds or a timedelta, and not negative; it is "
            f"{value!r:.60}"
        )
    return int(number) if isinstance(value, timedelta) and not value.microseconds else number


def seconds_list(name: str, value: object) -> list[float]:
    """Several durations in seconds. A single duration is a list of one."""
    if isinstance(value, Iterable) and not isinstance(value, str | bytes | Mapping):
        return [seconds(f"each item of {name}", item) for item in value]
    return [seconds(name, value)]


def moment_s(name: str, value: object) -> float:
    """Return a point in time in seconds since 1970.

    Raises INVALID_REQUEST, with `name` in its text.
    """
    if isinstance(value, datetime):
        if value.utcoffset() is None:  # It would mean another time on each machine.
            raise _invalid(
                f"{name} has no time zone: give the datetime a `tzinfo`, or use `.astimezone()` "
                "for local time"
            )
        return value.timestamp()
    number = _number(value)
    if number is None or number < MOMENT_S_MIN:
        raise _invalid(
            f"{name} must be a datetime with a time zone, or seconds since 1970; it is "
            f"{value!r:.60}"
        )
    return number / 1000 if number >= MOMENT_MS_MIN else number


def due_fields(delay_s: Duration | None, at: Moment | None) -> dict[str, float]:
    """Return the field of a request that says when something is due."""
    if (delay_s is None) == (at is None):
        raise _invalid("pass exactly one of `delay_s` and `at`")
    return {"delay": seconds("delay_s", delay_s)} if at is None else {"at": moment_s("at", at)}


def _number(value: object) -> float | None:
    if isinstance(value, int):
        return None if isinstance(value, bool) else int(value)
    return float(value) if isinstance(value, Real) and math.isfinite(value) else None


def _invalid(reason: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=reason)
