"""AGENT.DISCOVER: find agents, with the best match first, or without a text the newest first."""

from functools import partial

from broker_node.commands.request import Request
from broker_node.commands.routing.paused_agents import finish_with_pauses
from broker_node.commands.visibility import visibility_of
from broker_node.registry.requests import asks_for_pauses


def handle(request: Request) -> None:
    """Reply: `{error, agents, total, page, limit, mode}`."""
    request.broker.counters.discovers += 1
    has_pauses = asks_for_pauses(request.payload)
    request.broker.agents.discover(
        request.payload,
        request.client.id,
        partial(finish_with_pauses, request) if has_pauses else request.finish,
        request.account.name,
        visibility_of(request.client.access),
    )
