"""SCHEDULE.REMOVE.{address}: remove a schedule. The messages of its runs stay."""

from broker_node.core import Request
from broker_node.features.schedules.requests import name_in_body
from broker_node.features.schedules.schedules import Schedules


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the removal is durable."""
    name = name_in_body(request)
    mailbox = request.mailbox()
    request.partition.parts[Schedules].remove(mailbox, name)
    mailbox.backend.commit.then(request.finish)
    request.record()
