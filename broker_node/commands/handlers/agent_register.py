"""AGENT.REGISTER: add an agent, or replace its registration."""

from __future__ import annotations

from broker_node.commands.request import Request
from broker_node.registry.clients import Registrant
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, mailbox}`, once the agent is durable and every later DISCOVER finds it."""
    broker = request.broker

    def on_registered(failure: Mq9Error | None, mailbox: str) -> None:
        broker.counters.agents_registered += failure is None
        request.finish(failure, success(mailbox=mailbox))

    if not broker.is_writable:
        raise error("STORAGE_FULL")
    is_granted = request.owner_hash is None
    may_create = is_granted or broker.access.policy is None
    client = Registrant(request.client.presence, request.account.name, may_create, is_granted)
    broker.agents.register(request.payload, on_registered, client)
