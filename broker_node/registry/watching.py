"""Reads the agents of this broker for AGENT.WATCH. docs/design/watching.md has the rules."""

from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.registry.agents import AgentTable
from broker_node.registry.registry import Registry
from broker_node.registry.replies import encode_item
from broker_node.registry.requests import parse_discover
from broker_node.registry.scans import CHUNK, Steps
from broker_node.registry.visibility import Visibility
from mq9.common.config.limits import WATCH_PAGE_BYTES, WATCH_PAGE_ITEMS
from mq9.errors import Mq9Error

_WATCHERS: Final = "#watchers"  # the user of all these scans, because a query does not name one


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


def read_agents(registry: Registry, query: AgentQuery, done: OnAgentItems) -> None:
    """Read the agents in the form of DISCOVER, whatever their status and state are.

    An agent that changes between two steps is announced, so its watchers read it again.
    """

    def scan() -> Steps[None]:
        done(None, (yield from _items(registry, query)))

    registry.search(_WATCHERS, scan(), lambda failure: done(failure, {}))


def _items(registry: Registry, query: AgentQuery) -> Steps[AgentItems]:
    now_ms = registry.expire()
    params = parse_discover(b"{}", query.visibility)
    items: AgentItems = {}
    size_bytes = 0
    after = query.after
    while names := (yield from _next_names(registry.table, query, after)):
        for name in names:
            agent = registry.table.registered(name)
            if agent is None or not query.visibility.includes(agent.name, agent.mailbox):
                continue
            if size_bytes >= WATCH_PAGE_BYTES:
                items[name] = b""
            elif (view := registry.discovery.view(agent, 0.0, params)) is not None:
                items[name] = encode_item(view, now_ms)
                size_bytes += len(items[name])
                yield view.cost
            if len(items) == WATCH_PAGE_ITEMS:
                return items
        if query.names is not None:
            break
        after = names[-1]
        yield len(names)
    return items


def _next_names(table: AgentTable, query: AgentQuery, after: str) -> Steps[list[str]]:
    """Return all names of a query that lists them, or else some that follow `after`."""
    if query.names is not None:
        return query.names
    yield from table.sort_names()
    return table.names_with_prefix(query.prefix, after=after, limit=CHUNK)
