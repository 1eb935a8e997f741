"""AGENT.REPORT: the heartbeat of an agent, with its state."""

from broker_node.commands.cards import check_addresses, screened
from broker_node.commands.registrants import lease_fields, record_if_named, registrant_of
from broker_node.commands.request import Request
from broker_node.registry.requests import parse_agent
from mq9.errors import Mq9Error
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, leased?}`, once the report is durable.

    An unchanged report only renews the agent in memory.
    """
    if b"url" in request.payload:  # Shortcut: a plain heartbeat has no address to check.
        check_addresses(parse_agent(request.payload).fields)
    client = registrant_of(request)

    def on_reported(failure: Mq9Error | None) -> None:
        fields: dict[str, bool] = {}
        if client.lease_key:
            fields = lease_fields(request, parse_agent(request.payload, name_only=True), client)
        request.finish(failure, success(**fields))

    request.broker.agents.report(screened(request, is_report=True), on_reported, client=client)
    record_if_named(request)
