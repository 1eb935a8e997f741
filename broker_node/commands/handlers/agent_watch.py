"""AGENT.WATCH: list all agents that the client may find, and then their changes."""

from collections.abc import Iterable

import msgspec

from broker_node.base.change_log import Change
from broker_node.commands.request import Request
from broker_node.commands.visibility import visibility_of
from broker_node.commands.watches import OnPage, OnStates, Watches, announce_changed_agents
from broker_node.registry.watching import AgentItems, AgentQuery
from mq9.common.config.limits import WATCH_PAGE_BYTES, WATCH_PAGE_ITEMS
from mq9.errors import Mq9Error


def handle(request: Request) -> None:
    """Reply: `{error, agents, removed, cursor, snapshot?, more?}`."""
    # Otherwise a change that a snapshot already contains would follow it in the log.
    announce_changed_agents(request.broker)
    request.broker.parts[Watches].begin(request, _WatchedAgents)


class _WatchedAgents:
    """The `Watched` for agents. Its log has only names, and their leaders have the states."""

    field = "agents"

    def __init__(self, request: Request, prefix: str) -> None:
        self.log = request.broker.registry.changes
        self._cluster = request.broker.cluster
        self._visibility = visibility_of(request.client.access)
        self._prefix = prefix

    @property
    def scope(self) -> object:
        return self._prefix, self._visibility

    def includes(self, name: str) -> bool:
        # The grants for finding agents name no mailboxes.
        return name.startswith(self._prefix) and self._visibility.includes(name, mailbox="")

    def read_page(self, after: bytes, done: OnPage) -> None:
        def on_items(failure: Mq9Error | None, items: AgentItems) -> None:
            page = _first_states(sorted(items)[:WATCH_PAGE_ITEMS], items)
            is_last = len(page) == len(items) < WATCH_PAGE_ITEMS
            done(failure, list(page.values()), b"" if is_last else max(page).encode())

        last_name = after.decode(errors="replace")
        query = AgentQuery(self._visibility, prefix=self._prefix, after=last_name)
        self._cluster.read_agents(query, on_items)

    def read_states(self, changes: list[Change], done: OnStates) -> None:
        names = [change.name for change in changes]
        self._cluster.read_agents(
            AgentQuery(self._visibility, names),
            lambda failure, items: done(failure, _first_states(names, items)),
        )


def _first_states(names: Iterable[str], items: AgentItems) -> dict[str, msgspec.Raw | None]:
    """Return the states of as many of the first names as fit into a reply."""
    states: dict[str, msgspec.Raw | None] = {}
    size_bytes = 0
    for name in names:
        item = items.get(name)
        if item == b"" or size_bytes >= WATCH_PAGE_BYTES:
            break
        states[name] = None if item is None else msgspec.Raw(item)
        size_bytes += len(item or b"")
    return states
