"""SCHEDULE.PAUSE.{address}: pause a schedule, or resume it."""

from functools import partial
from typing import Final

import msgspec

from broker_node.core import Request
from broker_node.features.schedules.requests import describe, parse_name
from broker_node.features.schedules.schedules import Schedules
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class PauseRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of SCHEDULE.PAUSE. `paused` is true if absent."""

    name: str | None = None
    paused: bool | None = None


_decoder: Final = msgspec.json.Decoder(PauseRequest)


def handle(request: Request) -> None:
    """Reply: `{error, schedule}`, once the change is durable."""
    body = decode(_decoder, request.payload)
    mailbox = request.mailbox()
    name = parse_name(request, body.name)
    is_paused = body.paused is not False
    schedule = request.partition.parts[Schedules].pause(mailbox, name, is_paused=is_paused)
    if request.event is not None:
        request.event.detail += "; paused" if schedule.is_paused else "; resumed"
    reply = success(schedule=describe(name, schedule, request.partition.clock))
    request.record(reply)
    mailbox.backend.commit.then(partial(request.finish, reply=reply))
