"""WEBHOOK.GET.{address}: the webhook of a mailbox, with its secret and its last outcome.

Not in the published protocol.
"""

from broker_node.core import Request
from broker_node.features.webhooks.webhooks import Webhooks
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: as WEBHOOK.SET, once earlier changes are durable."""
    partition = request.partition
    mailbox = request.mailbox()

    def reply() -> None:
        request.respond(success(webhook=partition.parts[Webhooks].describe(mailbox)))

    partition.run_after_commit(mailbox, reply, request.fail)
