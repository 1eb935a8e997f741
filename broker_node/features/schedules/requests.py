"""What the SCHEDULE commands share: the name in a request, and the schedule in a reply."""

import re
from typing import Final

import msgspec

from broker_node.core import Request
from broker_node.features.schedules.corrections import clock_problem
from broker_node.features.schedules.store import Schedule
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.limits import SCHEDULE_NAME_BYTES_MAX
from mq9.errors import error
from mq9.protocol.requests import decode

_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")


class NameRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of SCHEDULE.REMOVE and SCHEDULE.RUN."""

    name: str | None = None


_decoder: Final = msgspec.json.Decoder(NameRequest)


def parse_name(request: Request, name: str | None) -> bytes:
    """The name of the schedule, which the audit log gets too.

    It becomes the value of a header. Raises INVALID_REQUEST.
    """
    name = name or "default"
    if len(name.encode()) > SCHEDULE_NAME_BYTES_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"name is longer than {SCHEDULE_NAME_BYTES_MAX} bytes"
        )
    if _CONTROL.search(name):
        raise error("INVALID_REQUEST", reason="name contains a control character")
    if request.event is not None:
        request.event.detail = name
    return name.encode()


def name_in_body(request: Request) -> bytes:
    """Return the name of the schedule in a request that has no other fields."""
    return parse_name(request, decode(_decoder, request.payload).name)


def next_ms(schedule: Schedule, clock: Clock) -> int:
    """The real time of the next run; 0 if there is none."""
    if schedule.is_paused:
        return 0
    return schedule.next_ms if schedule.times.is_real else shown_ms(clock, schedule.next_ms)


def describe(name: bytes, schedule: Schedule, clock: Clock) -> dict[str, object]:
    """A schedule as clients get it."""
    times = schedule.times
    problem = schedule.problem or clock_problem(schedule, clock.real_ms())
    fields: dict[str, object] = {
        "name": name.decode(),
        "cron": schedule.text,
        "every": _seconds(times.every_ms),
        "at": _seconds(times.at_ms),
        "timezone": times.zone,
        "missed": schedule.missed,
        "paused": schedule.is_paused,
        "next_ms": next_ms(schedule, clock),
        "last_ms": schedule.last_ms,
        "runs": schedule.runs,
        "problem": problem,
    }
    if schedule.skips_overlap:
        fields["overlap"] = "skip"
    if schedule.skips_overlap or schedule.skipped:
        fields["skipped"] = schedule.skipped
    return fields


def _seconds(time_ms: int) -> float:
    """Return seconds for JSON, as an integer if they are whole."""
    return time_ms / 1000 if time_ms % 1000 else time_ms // 1000
