"""Computes when a schedule runs, for scheduler.py. All times are real times.

The header `Nats-Schedule` has `@at TIME` for one run, `@every DURATION`, or a cron expression with
six fields.
"""

from datetime import datetime
from functools import lru_cache
from typing import Annotated, Final

import msgspec

from broker_node.core import Cron, parse_cron, parse_zone
from broker_node.protocols.jetstream.streams.config import milliseconds
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.storing import Options
from broker_node.protocols.jetstream.streams.stream_headers import duration_in
from mq9.common.config.limits import SCHEDULE_AHEAD_S_MAX, SCHEDULE_EVERY_S_MIN
from mq9.errors import Mq9Error

_AT: Final = b"@at "
_EVERY: Final = b"@every "
_CRON_FIELDS: Final = 6


def is_single(options: Options) -> bool:
    """Whether the schedule has only one run."""
    return options[b"Nats-Schedule"].startswith(_AT)


def next_ms(options: Options, previous_ms: int, now_ms: int) -> int:
    """The time of the run after `previous_ms`.

    A repeating schedule skips missed times. Raises 10189 or 10223.
    """
    pattern = options[b"Nats-Schedule"]
    zone = options.get(b"Nats-Schedule-Time-Zone")
    if zone is not None and pattern.startswith((_AT, _EVERY)):
        raise _invalid("only a cron expression can have a time zone")
    if pattern.startswith(_AT):
        try:
            time = msgspec.convert(
                pattern[len(_AT) :].decode(errors="replace"),
                Annotated[datetime, msgspec.Meta(tz=True)],
            )
            return milliseconds(time)
        except msgspec.ValidationError, OverflowError:
            raise _invalid("@at needs a time such as 2030-01-31T09:00:00Z") from None
    if pattern.startswith(_EVERY):
        every_s = duration_in(pattern[len(_EVERY) :]) or 0
        if not SCHEDULE_EVERY_S_MIN <= every_s <= SCHEDULE_AHEAD_S_MAX:
            raise _invalid("@every needs a duration such as 1h30m, from one second to ten years")
        every_ms = round(1000 * every_s)
        following_ms = previous_ms + every_ms
        return following_ms if following_ms > now_ms else now_ms + every_ms
    time_s = _cron(pattern, zone or b"UTC").after(max(previous_ms, now_ms) // 1000)
    if not time_s:
        raise _invalid("it never runs")
    return 1000 * time_s


@lru_cache(maxsize=256)
def _cron(pattern: bytes, zone: bytes) -> Cron:
    try:
        name = parse_zone(zone.decode(errors="replace"))
    except Mq9Error as failure:
        raise JetStreamError(
            400, 10223, f"message schedules time zone is invalid: {failure.text}"
        ) from None
    if not pattern.startswith(b"@") and len(pattern.split()) != _CRON_FIELDS:
        raise _invalid("a cron expression has six fields, and the first one is the second")
    try:
        # nats-server does not accept the forms of Quartz either.
        return Cron(parse_cron(pattern.decode(errors="replace"), has_quartz_forms=False), name)
    except Mq9Error as failure:
        raise _invalid(failure.text) from None


def _invalid(reason: str) -> JetStreamError:
    return JetStreamError(400, 10189, f"message schedules pattern is invalid: {reason}")
