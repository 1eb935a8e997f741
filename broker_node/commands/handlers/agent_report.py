"""AGENT.REPORT: the heartbeat of an agent, with its state."""

from __future__ import annotations

from broker_node.commands.cards import check_addresses, screened
from broker_node.commands.registrants import names_of
from broker_node.commands.request import Request
from broker_node.registry.clients import Registrant
from broker_node.registry.requests import parse_agent


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the report is durable. It renews the agent's TTL."""
    if b"url" in request.payload:  # a heartbeat has none
        check_addresses(parse_agent(request.payload).fields)
    client = Registrant(request.client.presence, is_granted=request.owner_hash is None, names=names_of(request))
    request.broker.agents.report(screened(request, is_report=True), request.finish, client=client)
