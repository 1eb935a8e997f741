"""AGENT.UNREGISTER: remove an agent."""

from broker_node.commands.registrants import record_if_named, registrant_of
from broker_node.commands.request import Request


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once no later DISCOVER finds the agent."""
    request.broker.agents.unregister(request.payload, request.finish, client=registrant_of(request))
    record_if_named(request)
