"""AGENT.DISCOVER: agents that match a search, best first; without a search text the newest first."""

from __future__ import annotations

from broker_node.commands.request import Request
from broker_node.commands.sight import sight_of


def handle(request: Request) -> None:
    """Reply: `{error, agents, total, page, limit, mode}`."""
    request.broker.counters.discovers += 1
    request.broker.agents.discover(
        request.payload, request.client.id, request.finish, request.account.name, sight_of(request.client.access)
    )
