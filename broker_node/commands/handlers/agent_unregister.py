"""AGENT.UNREGISTER: remove an agent."""

from __future__ import annotations

from broker_node.commands.request import Request
from broker_node.registry.clients import Registrant


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once no later DISCOVER finds the agent."""
    client = Registrant(is_granted=request.owner_hash is None)
    request.broker.agents.unregister(request.payload, request.finish, client=client)
