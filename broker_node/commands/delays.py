"""What the commands for delayed messages and tasks have in common: the id of a message, and its new time."""

from __future__ import annotations

import re
from functools import partial
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.commands.request import Request, id_in
from mq9.clock import shown_ms, stored_ms
from mq9.errors import error
from mq9.limits import DELAY_S_MAX
from mq9.protocol.duration import milliseconds
from mq9.protocol.replies import success
from mq9.protocol.requests import decode, milliseconds_since

_DELAY_ID: Final = re.compile(rb"[0-9a-f]{16}")


class MoveRequest(msgspec.Struct):
    """MSG.MOVE and TASK.MOVE."""

    delay: float | None = None  # seconds from now
    at: float | None = None  # seconds since 1970, or milliseconds


_moves: Final = msgspec.json.Decoder(MoveRequest)


def delay_id_in(request: Request) -> int:
    """The id of the delayed message that the subject names. Raises MESSAGE_NOT_FOUND."""
    text = id_in(request.argument)
    if not _DELAY_ID.fullmatch(text):
        raise error("MESSAGE_NOT_FOUND")
    return int(text, 16)


def parse_move(request: Request) -> tuple[int, Done]:
    """The new due time, and the function that replies with it. A time in the past means now. Raises INVALID_REQUEST."""
    body, clock = decode(_moves, request.payload), request.partition.clock
    now_ms = clock.wall_ms()
    if body.delay is not None and body.at is None:
        wait_ms = milliseconds(min(body.delay, DELAY_S_MAX + 1)) if body.delay >= 0 else -1
    elif body.at is not None and body.delay is None:
        wait_ms = max(stored_ms(clock, milliseconds_since(body.at)) - now_ms, 0)
    else:
        raise error("INVALID_REQUEST", reason="either delay or at is needed")
    if not 0 <= wait_ms <= DELAY_S_MAX * 1000:
        raise error(
            "INVALID_REQUEST", reason=f"the new time must be 0 to {DELAY_S_MAX} seconds from now"
        )
    return now_ms + wait_ms, partial(
        request.finish, reply=success(due_ms=shown_ms(clock, now_ms + wait_ms))
    )
