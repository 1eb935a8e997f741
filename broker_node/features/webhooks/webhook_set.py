"""WEBHOOK.SET.{address}: the URL that the mailbox calls when work waits.

Not in the published protocol.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from broker_node.core import Request
from broker_node.features.webhooks.signature import key_of
from broker_node.features.webhooks.webhooks import Webhook, Webhooks
from mq9.common.config.features import WEBHOOKS
from mq9.common.net.networks import check_url
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class WebhookRequest(msgspec.Struct):
    """The body of WEBHOOK.SET.

    Without `secret`, the mailbox keeps its secret, or gets a new one.
    """

    url: str | None = None
    secret: str | None = None


webhook_decoder: Final = msgspec.json.Decoder(WebhookRequest)


def handle(request: Request) -> None:
    """Reply once the webhook is durable.

    The reply is `{error, webhook: {url, secret, calls, failures, last_ms, problem}}`.
    """
    body = decode(webhook_decoder, request.payload)
    mailbox = request.mailbox()
    webhooks = request.partition.parts[Webhooks]
    request.partition.check_level(WEBHOOKS, "webhooks")
    url = (body.url or "").strip()
    check_url(url, webhooks.calls.allowed, "--webhook-networks")
    key = key_of(body.secret) if body.secret else b""
    is_by_owner = bool(request.owner_hash)
    webhooks.set(mailbox, Webhook(url, key, request.account.name, request.author, is_by_owner))
    reply = success(webhook=webhooks.describe(mailbox))
    request.record(reply)
    mailbox.backend.commit.then(partial(request.finish, reply=reply))
