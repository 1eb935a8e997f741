"""WEBHOOK.REMOVE.{address}: remove the webhook of a mailbox, and its secret. Not in the published protocol."""

from __future__ import annotations

from broker_node.commands.request import Request


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the removal is durable."""
    request.partition.webhooks.remove(request.mailbox(), request.finish)
