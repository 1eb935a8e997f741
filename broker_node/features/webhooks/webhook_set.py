"""WEBHOOK.SET.{address}: the URL that the mailbox calls when work waits, or a task asks.

Not in the published protocol.
"""

from functools import partial
from typing import Final
from urllib.parse import urlsplit

import msgspec

from broker_node.core import Request
from broker_node.features.webhooks.model import DEFAULT_EVENTS, EVENT_TYPES, QUESTION_ASKED, Webhook
from broker_node.features.webhooks.signature import key_of
from broker_node.features.webhooks.webhooks import Webhooks
from mq9.common.net.networks import check_url, host_of
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class WebhookRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of WEBHOOK.SET.

    Without `secret`, the mailbox keeps its secret, or gets a new one.
    """

    url: str | None = None
    secret: str | None = None
    events: list[str] | None = None
    console_url: str | None = None


webhook_decoder: Final = msgspec.json.Decoder(WebhookRequest)


def handle(request: Request) -> None:
    """Reply once the webhook is durable.

    The reply is `{error, webhook: {url, secret, calls, failures, last_ms, problem}}`. Unless the
    webhook has only the default event, it also has `events` and `console_url`.
    """
    body = decode(webhook_decoder, request.payload)
    mailbox = request.mailbox()
    webhooks = request.partition.parts[Webhooks]
    url = (body.url or "").strip()
    check_url(url, webhooks.calls.allowed, "--webhook-networks")
    key = key_of(body.secret) if body.secret else b""
    is_by_owner = bool(request.owner_hash)
    webhook = Webhook(url, key, request.account.name, request.author, is_by_owner)
    webhook.events = _parse_events(body.events)
    if QUESTION_ASKED in webhook.events:
        webhook.console_url = _parse_console_url(body.console_url)
    elif body.console_url:
        raise error("INVALID_REQUEST", reason=f"console_url needs the event {QUESTION_ASKED}")
    webhooks.set(mailbox, webhook)
    reply = success(webhook=webhooks.describe(mailbox))
    request.record(reply)
    mailbox.backend.commit.then(partial(request.finish, reply=reply))


def _parse_events(given: list[str] | None) -> tuple[str, ...]:
    if given is None:
        return DEFAULT_EVENTS
    if not given or not set(given) <= set(EVENT_TYPES):
        raise error("INVALID_REQUEST", reason=f"events needs some of {', '.join(EVENT_TYPES)}")
    return tuple(each for each in EVENT_TYPES if each in given)


def _parse_console_url(given: str | None) -> str:
    """Return the beginning of the links. The broker never calls it, so any host is permitted."""
    url = (given or "").strip()
    if not url:
        reason = f"{QUESTION_ASKED} needs console_url, at which people reach the console"
        raise error("INVALID_REQUEST", reason=reason)
    try:
        host_of(url)
    except Mq9Error as failure:
        failure.text = failure.text.replace("url ", "console_url ", 1)
        raise
    # People copy the address from their browser, where it has the path of the console and a page.
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/').removesuffix('/console')}"
