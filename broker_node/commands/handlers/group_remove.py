"""GROUP.REMOVE.{address}: remove a consumer group with its position.

This command is not in the published protocol.
"""

from broker_node.commands.request import Request
from mq9.errors import error
from mq9.protocol.requests import decode, group_decoder


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the removal is durable.

    The messages stay, and a FETCH with the same name creates a new group.
    """
    body = decode(group_decoder, request.payload)
    partition = request.partition
    mailbox = request.mailbox()
    if not body.group_name:
        raise error("INVALID_REQUEST", reason="group_name must name a group")
    if request.event is not None:
        request.event.group = body.group_name
    partition.fetcher.leases.remove_group(mailbox, body.group_name, request.finish)
    request.record()
