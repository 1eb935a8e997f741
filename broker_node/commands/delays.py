"""Parses the delay id and the new due time in the commands for delayed messages and tasks."""

import re
from typing import Final

import msgspec

from broker_node.commands.request import Request, id_in
from mq9.common.base.clock import shown_ms, stored_ms
from mq9.common.config.limits import DELAY_S_MAX
from mq9.errors import error
from mq9.protocol.duration import milliseconds
from mq9.protocol.replies import success
from mq9.protocol.requests import decode, milliseconds_since

_DELAY_ID: Final = re.compile(rb"[0-9a-f]{16}")


class MoveRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MSG.MOVE and TASK.MOVE. It needs exactly one of the fields."""

    delay: float | None = None  # Seconds from now.
    at: float | None = None  # Seconds or milliseconds since 1970.


_moves: Final = msgspec.json.Decoder(MoveRequest)


def delay_id_in(request: Request) -> int:
    """Return the id of the delayed message that the subject names. Raises MESSAGE_NOT_FOUND."""
    text = id_in(request.argument)
    if not _DELAY_ID.fullmatch(text):
        raise error("MESSAGE_NOT_FOUND")
    return int(text, 16)


def parse_move(request: Request) -> tuple[int, bytes]:
    """Return the new due time, and the reply that names it. Raises INVALID_REQUEST.

    A time in the past means now.
    """
    body, clock = decode(_moves, request.payload), request.partition.clock
    now_ms = clock.wall_ms()
    if body.delay is not None and body.at is None:
        # A delay outside the range becomes a value just outside it, which is rejected below.
        wait_ms = milliseconds(min(body.delay, DELAY_S_MAX + 1)) if body.delay >= 0 else -1
    elif body.at is not None and body.delay is None:
        wait_ms = max(stored_ms(clock, milliseconds_since(body.at)) - now_ms, 0)
    else:
        raise error("INVALID_REQUEST", reason="either delay or at is needed")
    if not 0 <= wait_ms <= DELAY_S_MAX * 1000:
        raise error(
            "INVALID_REQUEST", reason=f"the new time must be 0 to {DELAY_S_MAX} seconds from now"
        )
    due_ms = now_ms + wait_ms
    return due_ms, success(due_ms=shown_ms(clock, due_ms))
