"""The options of MAILBOX.CREATE and MAILBOX.UPDATE that control the delivery of messages."""

from typing import Any, Final

import msgspec

from broker_node.commands.request import Request
from broker_node.mailbox.model import Definition
from broker_node.mailbox.operations.dead_letters import needs_of
from mq9.common.config import limits
from mq9.errors import error
from mq9.protocol.address import check_address, public_address
from mq9.protocol.duration import milliseconds
from mq9.protocol.requests import DeliveryOptions

# The lowest and the highest value of each number, and its unit. Each number can also be 0.
_RANGES: Final = {
    "max_deliver": (0, limits.MAX_DELIVER_MAX, ""),
    "ack_wait": (limits.ACK_WAIT_MS_MIN / 1000, limits.ACK_WAIT_MS_MAX // 1000, " seconds"),
    "attempt_timeout": (limits.ACK_WAIT_MS_MIN / 1000, limits.DELAY_S_MAX, " seconds"),
    "key_limit": (0, limits.UNACKED_PER_GROUP_MAX, ""),
    "rate_limit": (limits.RATE_LIMIT_MIN, limits.RATE_LIMIT_MAX, " messages per second"),
    "overtake_limit": (0, limits.OVERTAKE_LIMIT_MAX, ""),
}


def with_options(
    definition: Definition,
    request: Request,
    body: DeliveryOptions,
    address: bytes,
    *,
    is_owner: bool,
) -> Definition:
    """Return the definition with the options that the body contains. Raises an Mq9Error.

    An absent option keeps its value. `is_owner` says that the request has the owner token.
    """
    _check(request, body)
    changes: dict[str, Any] = {
        "max_deliver": body.max_deliver,
        "key_limit": body.key_limit,
        "rate_limit": body.rate_limit,
        "overtake_limit": body.overtake_limit,
        "ack_wait_ms": body.ack_wait and milliseconds(body.ack_wait),
        "attempt_timeout_ms": body.attempt_timeout and milliseconds(body.attempt_timeout),
    }
    changes = {name: value or 0 for name, value in changes.items() if value is not None}
    if body.hold_key is not None:
        changes["hold_key"] = body.hold_key
    if body.retry_delay is not None:
        changes["retry_delay_ms"] = tuple(map(milliseconds, body.retry_delay))
    if body.dead_letter is not None:
        # Dead letters are sent later, with the rights of the client that has chosen their mailbox.
        changes["dead_letter"] = public_address(body.dead_letter)
        changes["author"] = request.author if body.dead_letter else None
        changes["is_by_grant"] = not is_owner
    definition = msgspec.structs.replace(definition, **changes)
    if body.hold_key and not definition.key_limit:
        raise error("INVALID_REQUEST", reason="hold_key needs key_limit")
    if body.dead_letter:
        refusal = request.refusal(needs_of(address, definition))
        if refusal:
            raise error("FORBIDDEN", reason=f"{refusal.reason}, which dead_letter needs")
    return definition


def _check(request: Request, body: DeliveryOptions) -> None:
    """Raise an error if an option is out of range."""
    for name, (low, high, unit) in _RANGES.items():
        value = getattr(body, name)
        if value and not low <= value <= high:
            raise error("INVALID_REQUEST", reason=f"{name} must be {low} to {high}{unit}")
    if body.dead_letter:
        check_address(public_address(body.dead_letter).encode(), request.partition.settings.naming)
    delays = body.retry_delay or []
    if len(delays) > limits.RETRY_DELAYS_MAX or not all(
        0 <= delay <= limits.DELAY_S_MAX for delay in delays
    ):
        reason = (
            f"retry_delay must be up to {limits.RETRY_DELAYS_MAX} numbers "
            f"of 0 to {limits.DELAY_S_MAX} seconds"
        )
        raise error("INVALID_REQUEST", reason=reason)
