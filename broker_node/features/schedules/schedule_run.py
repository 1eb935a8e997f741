"""SCHEDULE.RUN.{address}: store the message of a schedule once, now. Its times stay."""

from typing import Any

from broker_node.core import GuardTicket, Request
from broker_node.features.schedules.requests import name_in_body
from broker_node.features.schedules.schedules import Schedules
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: as for a SEND, with `mail_address`."""
    name = name_in_body(request)
    mailbox = request.mailbox()
    # A request that has waited for a guard comes here again, with the same ticket.
    request.guard_ticket = request.guard_ticket or GuardTicket()
    message = request.partition.parts[Schedules].message_for_now(
        mailbox,
        name,
        request.author,
        is_owner=bool(request.owner_hash),
        ticket=request.guard_ticket,
    )

    def reply_with(fields: dict[str, Any]) -> bytes:
        return success(**fields | {"mail_address": mailbox.name})

    request.partition.sends.send(
        mailbox,
        message,
        lambda failure, fields: request.finish(failure, reply_with(fields)),
        on_staged=lambda fields: request.record(reply_with(fields)),
    )
