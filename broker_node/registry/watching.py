"""Reads the agents of this broker for AGENT.WATCH. docs/design/watching.md has the rules."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

import msgspec

from broker_node.registry.agents import Agent, AgentTable
from broker_node.registry.registry import Registry
from broker_node.registry.replies import full_item
from broker_node.registry.requests import parse_discover
from broker_node.registry.visibility import Visibility
from mq9.common.config.limits import WATCH_PAGE_BYTES, WATCH_PAGE_ITEMS
from mq9.errors import Mq9Error


class AgentQuery(msgspec.Struct, array_like=True, frozen=True):
    """Which agents to read. Brokers send it: append fields with defaults."""

    visibility: Visibility
    # these agents, in this order; None: the next page of all agents, in the order of their names
    names: list[str] | None = None
    prefix: str = ""  # of the names on the page
    after: str = ""  # the last name of the previous page


# The JSON of each agent that exists, by name. It is empty for those that did not fit the reply.
AgentItems = dict[str, bytes]
OnAgentItems = Callable[[Mq9Error | None, AgentItems], None]


def read_agents(registry: Registry, query: AgentQuery) -> AgentItems:
    """Return the agents in the form of DISCOVER, whatever their status and state are."""
    now_ms = registry.expire()
    params = parse_discover(b"{}", query.visibility)
    items: AgentItems = {}
    size_bytes = 0
    for agent in islice(_visible_agents(registry.table, query), WATCH_PAGE_ITEMS):
        if size_bytes >= WATCH_PAGE_BYTES:
            items[agent.name] = b""
        elif (view := registry.discovery.view(agent, 0.0, params)) is not None:
            items[agent.name] = msgspec.json.encode(full_item(view, now_ms))
            size_bytes += len(items[agent.name])
    return items


def _visible_agents(table: AgentTable, query: AgentQuery) -> Iterator[Agent]:
    if query.names is None:
        agents = table.with_prefix(query.prefix, after=query.after)
    else:
        agents = (table.by_name[name] for name in query.names if name in table.by_name)
    return (
        agent
        for agent in agents
        if not agent.is_stopped and query.visibility.includes(agent.name, agent.mailbox)
    )
