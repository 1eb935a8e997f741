"""WEBHOOK.REMOVE.{address}: remove the webhook of a mailbox, and its secret.

Not in the published protocol.
"""

from broker_node.core import Request
from broker_node.features.webhooks.webhooks import Webhooks


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the removal is durable."""
    request.partition.parts[Webhooks].remove(request.mailbox(), request.finish)
    request.record()
