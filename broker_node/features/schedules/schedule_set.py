"""SCHEDULE.SET.{address}: create a schedule, or replace the one with the given name."""

from datetime import datetime
from functools import partial
from typing import Final, get_args

import msgspec
from msgspec.structs import replace

from broker_node.core import (
    Mailbox,
    Offer,
    Origin,
    Request,
    admit,
    headers_block,
    invalid_header,
    item_payload,
    parse_cron,
    parse_zone,
)
from broker_node.features.schedules.requests import describe, next_ms, parse_name
from broker_node.features.schedules.schedules import Schedules
from broker_node.features.schedules.store import Missed, Schedule, ScheduledMessage, Times
from broker_node.features.schedules.unnamed import check_replaces_no_other
from mq9.common.base.clock import Clock
from mq9.common.base.time_zones import time_zone
from mq9.common.config.limits import (
    HEADERS_BYTES_MAX,
    SCHEDULE_AHEAD_S_MAX,
    SCHEDULE_EVERY_S_MIN,
    SCHEDULE_NAME_BYTES_MAX,
)
from mq9.errors import error
from mq9.protocol.broker_headers import SCHEDULE_LINES
from mq9.protocol.duration import milliseconds
from mq9.protocol.headers import value, without_lines
from mq9.protocol.replies import success
from mq9.protocol.requests import SendItem, decode, milliseconds_since

_UPCOMING: Final = 5  # times in the reply
_EARLIEST_AT_S: Final = 1e9  # in the year 2001; a smaller number is a duration by mistake
_OWN_HEADER_BYTES: Final = SCHEDULE_NAME_BYTES_MAX + 64  # mq9-schedule, mq9-due and mq9-scheduled
_REJECTED_HEADERS: Final = frozenset(
    (
        "mq9-delay",
        "mq9-session",
        "mq9-context",
        "mq9-alternatives",
        "mq9-task-group",
        "mq9-schedule",
        "mq9-due",
    )
)
_NO_FILE: Final = "a schedule cannot send a file (mq9-object): an object belongs to one message"
SCHEDULE: Final = Origin(
    name="a schedule",
    permits=("new task", "archive"),
    grant="send",
    policy="request",
    is_request=True,
    is_counted=True,
    is_for_source=True,
    can_review=False,
    refusals={
        "open task": invalid_header("mq9-task", "a schedule can open new tasks, and nothing else"),
        "file": partial(error, "INVALID_REQUEST", reason=_NO_FILE),
        "memory": invalid_header("mq9-storage", "`memory` is not possible in a schedule"),
    },
)


class MessageItem(msgspec.Struct, forbid_unknown_fields=True):
    """`message` of SCHEDULE.SET: an item of `sends` without `to`."""

    payload: str = ""
    encoding: str | None = None
    headers: dict[str, str] | None = None


class SetRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of SCHEDULE.SET. `every` is in seconds, and `at` in seconds since 1970."""

    name: str | None = None
    cron: str | None = None
    every: float | None = None
    at: float | None = None
    timezone: str | None = None
    missed: str | None = None
    overlap: str | None = None
    message: MessageItem | None = None


_decoder: Final = msgspec.json.Decoder(SetRequest)
_POLICIES: Final[dict[str, Missed]] = {name: name for name in get_args(Missed)}


def handle(request: Request) -> None:
    """Reply: `{error, schedule, is_new, upcoming}`, once the schedule is durable."""
    body = decode(_decoder, request.payload)
    mailbox = request.mailbox()
    clock = request.partition.clock
    name = parse_name(request, body.name)
    missed = _POLICIES.get((body.missed or "once").lower())
    if missed is None:
        raise error("INVALID_REQUEST", reason="missed must be once, all or skip")
    account = request.account.name
    wanted = Schedule(_parse_times(body, clock), (body.cron or "").strip(), missed, account=account)
    message = _scheduled_message(request, mailbox, body.message or MessageItem())
    wanted = replace(wanted, skips_overlap=_skips_overlap(body, message))
    schedules = request.partition.parts[Schedules]
    if not body.name:
        check_replaces_no_other(schedules.store, mailbox, name, wanted, message)
    schedule, is_new = schedules.set(mailbox, name, wanted, message)
    reply = success(
        schedule=describe(name, schedule, clock), is_new=is_new, upcoming=_upcoming(schedule, clock)
    )
    request.record(reply)
    mailbox.backend.commit.then(partial(request.finish, reply=reply))


def _skips_overlap(body: SetRequest, message: ScheduledMessage) -> bool:
    """Return whether `overlap` is `skip`. Raises INVALID_REQUEST."""
    overlap = (body.overlap or "allow").lower()
    if overlap == "allow":
        return False
    if overlap != "skip":
        raise error("INVALID_REQUEST", reason="overlap must be allow or skip")
    if not value(message.header, "mq9-task"):
        reason = "overlap can be skip only if each run opens a task; for messages, use a key"
        raise error("INVALID_REQUEST", reason=reason)
    return True


def _parse_times(body: SetRequest, clock: Clock) -> Times:
    """Return the times of a schedule, or raise INVALID_REQUEST.

    Empty values count as absent, so that a client can send back a schedule from a reply.
    """
    given = [each for each in (body.cron, body.every, body.at) if each]
    if len(given) != 1:
        raise error(
            "INVALID_REQUEST",
            reason="a schedule needs exactly one of cron, every and at, and not empty or 0",
        )
    zone = parse_zone(body.timezone or "UTC")
    if body.cron:
        return Times(cron=parse_cron(body.cron), zone=zone)
    if body.every:
        if not SCHEDULE_EVERY_S_MIN <= body.every <= SCHEDULE_AHEAD_S_MAX:
            reason = f"every must be from {SCHEDULE_EVERY_S_MIN} to {SCHEDULE_AHEAD_S_MAX} seconds"
            raise error("INVALID_REQUEST", reason=reason)
        return Times(every_ms=milliseconds(body.every), zone=zone)
    at_s = body.at or 0
    if at_s < _EARLIEST_AT_S:
        raise error(
            "INVALID_REQUEST", reason="at is a time in seconds since 1970, and not a duration"
        )
    # A decimal fraction may be a little too small as a float.
    at_ms = milliseconds_since(at_s + 0.0001)
    if at_ms > clock.real_ms() + SCHEDULE_AHEAD_S_MAX * 1000:
        raise error(
            "INVALID_REQUEST",
            reason=f"at is more than {SCHEDULE_AHEAD_S_MAX} seconds in the future",
        )
    return Times(at_ms=at_ms, zone=zone)


def _scheduled_message(request: Request, mailbox: Mailbox, item: MessageItem) -> ScheduledMessage:
    """The message, if the client could send it now.

    Each run checks the grants and the content again.
    """
    header = _parse_headers(item.headers or {})
    payload = item_payload(SendItem("", item.payload, item.encoding))
    author = request.author
    is_owner = bool(request.owner_hash)
    offer = Offer(
        SCHEDULE,
        mailbox,
        mailbox.address,
        header=header,
        reply=b"",
        payload=payload,
        author=author,
        request=request,
        is_owner=is_owner,
    )
    admitted = admit(request.partition.mailboxes, offer)
    return ScheduledMessage(admitted.header, payload, author, is_owner)


def _parse_headers(headers: dict[str, str]) -> bytes:
    """Return the header block of a scheduled message.

    It has no mq9-msg-id, which would make each later run a duplicate of the first one.
    """
    for name in headers:
        if name.lower() in _REJECTED_HEADERS:
            raise error("INVALID_HEADER", name=name.lower(), reason="not possible in a schedule")
    header = headers_block(
        {name: value for name, value in headers.items() if name.lower() != "mq9-msg-id"}
    )
    if len(header) > HEADERS_BYTES_MAX - _OWN_HEADER_BYTES:
        raise error(
            "INVALID_REQUEST",
            reason=f"the headers are longer than {HEADERS_BYTES_MAX - _OWN_HEADER_BYTES} bytes",
        )
    return without_lines(header, SCHEDULE_LINES)  # in other spellings


def _upcoming(schedule: Schedule, clock: Clock) -> list[str]:
    """The next times in the zone of the schedule, with which a person can check an expression."""
    times = schedule.times
    time_ms = next_ms(schedule, clock)
    texts: list[str] = []
    while time_ms:
        texts.append(datetime.fromtimestamp(time_ms // 1000, time_zone(times.zone)).isoformat())
        if len(texts) == _UPCOMING:
            break
        time_ms = times.after(time_ms, time_ms)
    return texts
