"""Attaches webhooks to a broker."""

from typing import ClassVar, Final

from broker_node.core import (
    Broker,
    Command,
    Effect,
    Extension,
    Partition,
    Permission,
    Repeat,
    Scope,
)
from broker_node.features.webhooks import webhook_get, webhook_remove, webhook_set
from broker_node.features.webhooks.calls import WebhookCalls
from broker_node.features.webhooks.sender import HttpSender
from broker_node.features.webhooks.webhooks import Webhooks
from mq9.common.net.networks import parse_networks


class WebhookExtension(Extension):
    """Adds the WEBHOOK commands, and lets each partition decide when its mailboxes call.

    All partitions share the limits of the HTTP calls.
    """

    commands: ClassVar = {
        (b"WEBHOOK", b"SET"): Command(
            webhook_set.handle,
            Scope.ADDRESS,
            Permission.MANAGE,
            repeat=Repeat.ALWAYS,
            effect=Effect.RECORDED,
        ),
        (b"WEBHOOK", b"GET"): Command(
            webhook_get.handle,
            Scope.ADDRESS,
            Permission.MANAGE,
            repeat=Repeat.ALWAYS,
            effect=Effect.READ,
        ),
        (b"WEBHOOK", b"REMOVE"): Command(
            webhook_remove.handle,
            Scope.ADDRESS,
            Permission.MANAGE,
            repeat=Repeat.ALWAYS,
            effect=Effect.RECORDED,
        ),
    }
    counters: ClassVar = {
        "webhook_calls": "Webhook calls, including failed ones.",
        "webhook_failures": "Failed webhook calls.",
    }

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        networks = parse_networks(broker.settings.webhook_networks, "--webhook-networks")
        sender = HttpSender(networks, broker.hooks.call_soon_threadsafe)
        self._calls = broker.parts.add(WebhookCalls(networks, sender, broker.hooks))

    def open(self, partition: Partition) -> Webhooks:
        return Webhooks(partition, self._calls)

    def close(self) -> None:
        self._calls.close()


EXTENSION: Final = WebhookExtension
