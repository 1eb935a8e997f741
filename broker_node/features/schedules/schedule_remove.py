"""SCHEDULE.REMOVE.{address}: remove a schedule. The messages of its runs stay."""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.commands.request import Request
from broker_node.features.schedules.requests import find_mailbox, parse_name
from broker_node.features.schedules.schedules import Schedules
from mq9.protocol.requests import decode


class RemoveRequest(msgspec.Struct):
    """SCHEDULE.REMOVE."""

    name: str | None = None


_decoder: Final = msgspec.json.Decoder(RemoveRequest)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the removal is durable."""
    body = decode(_decoder, request.payload)
    mailbox = find_mailbox(request)
    request.partition.parts[Schedules].remove(mailbox, parse_name(request, body.name))
    mailbox.backend.commit.then(request.finish)
