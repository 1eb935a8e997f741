"""MAILBOX.PAUSE.{address}: deliver nothing, but keep accepting messages and tasks."""

from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.commands.content import screen_reason
from broker_node.commands.request import Request
from broker_node.mailbox.model import DeliveryPause, Mailbox
from broker_node.mailbox.reports.description import pause_fields
from mq9.common.base.clock import Clock, stored_ms
from mq9.common.config.limits import DELAY_S_MAX, REASON_BYTES_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol.duration import milliseconds
from mq9.protocol.replies import success
from mq9.protocol.requests import decode, milliseconds_since


class DeliveryPauseRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MAILBOX.PAUSE. Empty values count as absent."""

    reason: str | None = None
    duration: float | None = None  # Seconds from now.
    until: float | None = None  # Seconds or milliseconds since 1970.


_decoder: Final = msgspec.json.Decoder(DeliveryPauseRequest)


def handle(request: Request) -> None:
    """Reply: `{error, mail_address, delivery_pause}`, once the pause is durable."""
    mailbox, clock = request.mailbox(), request.partition.clock
    body = decode(_decoder, request.payload)
    reason = body.reason or ""
    if len(reason.encode()) > REASON_BYTES_MAX:
        raise error("INVALID_REQUEST", reason=f"reason is longer than {REASON_BYTES_MAX} bytes")
    earlier = mailbox.definition.current_pause(clock)
    since_ms = earlier.since_ms if earlier else clock.wall_ms()
    pause = DeliveryPause(since_ms, _end_ms(body, clock), screen_reason(request, mailbox, reason))
    if request.event is not None:
        request.event.detail = pause.reason
    reply = success(mail_address=request.address, **pause_fields(pause, clock))
    store_pause(request, mailbox, pause, reply)


def store_pause(
    request: Request, mailbox: Mailbox, pause: DeliveryPause | None, reply: bytes
) -> None:
    """Set or remove the pause of a mailbox, and send `reply` when that is durable."""
    partition = request.partition

    def on_committed(failure: Mq9Error | None) -> None:
        partition.fetcher.wake(mailbox)  # Even a failed pause has held readers back.
        request.finish(failure, reply)

    with mailbox.backend.commit.atomic():
        partition.mailboxes.update(mailbox, replace(mailbox.definition, pause=pause), on_committed)
        request.record(reply)


def _end_ms(body: DeliveryPauseRequest, clock: Clock) -> int:
    """Return when the pause ends, or 0 if it has no end. Raises INVALID_REQUEST."""
    now_ms = clock.wall_ms()
    if body.duration and body.until:
        raise error("INVALID_REQUEST", reason="duration and until exclude each other")
    if body.until:
        length_s = (stored_ms(clock, milliseconds_since(body.until)) - now_ms) / 1000
    elif body.duration:
        length_s = body.duration
    else:
        return 0
    if not 0 < length_s <= DELAY_S_MAX:
        reason = f"the pause must end in the future, at most {DELAY_S_MAX} seconds from now"
        raise error("INVALID_REQUEST", reason=reason)
    return now_ms + milliseconds(length_s)
