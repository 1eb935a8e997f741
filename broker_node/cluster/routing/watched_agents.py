"""AGENT.WATCH in a cluster: leaders announce changed agents, and read them on request."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from broker_node.cluster.discovery.responder import pack_slots, unpack_slots
from broker_node.cluster.routing.envelopes import Reply
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.commands.forwardable import InternalRequest
from broker_node.mailbox.writing.transfers import ReplyDone
from broker_node.registry.registry import Registry
from broker_node.registry.watching import AgentItems, AgentQuery, OnAgentItems, read_agents
from mq9.errors import Mq9Error, error

READ_AGENTS: Final = b"$mq9.IN.AGENT.READ"
AGENTS_CHANGED: Final = b"$mq9.IN.AGENT.CHANGED"


class _Share(msgspec.Struct, array_like=True):
    """The reply to READ_AGENTS. Brokers send it: append fields with defaults."""

    slots: bytes  # the slots whose agents the leader has, from `pack_slots`
    items: AgentItems


class WatchedAgents:
    """Sends and handles the notice AGENTS_CHANGED and the request READ_AGENTS."""

    def __init__(
        self,
        registry: Registry,
        view: ClusterView,
        links: Mapping[str, PeerLink],
        request_node: Callable[[str, InternalRequest], None],
    ) -> None:
        self._registry = registry
        self._view = view
        self._links = links
        self._request_node = request_node

    def announce(self, names: list[str] | None) -> None:
        """Tell the other brokers which agents have changed. See `AllBrokers.announce_agents`."""
        if names == []:
            return
        notice = Reply(0, subject=AGENTS_CHANGED, payload=msgspec.msgpack.encode(names))
        for link in self._links.values():
            link.send_row("replies", notice, notice.size)

    def on_notice(self, _link: PeerLink, payload: bytes) -> None:
        """Record the changes that another broker has announced."""
        self._registry.log_changes(msgspec.msgpack.decode(payload))

    def read(self, query: AgentQuery, done: OnAgentItems) -> None:
        """Read the agents of all leaders. See `AllBrokers.read_agents`."""
        others = set(self._view.leaders().values()) - {self._view.node, ""}
        replies: list[_Share] = []

        def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
            if failure is None:
                replies.append(msgspec.msgpack.decode(reply, type=_Share))
            else:
                replies.append(_Share(b"", {}))
            if len(replies) > len(others):
                self._merge(replies, done)

        body = msgspec.msgpack.encode(query)
        for node in others:
            self._request_node(node, InternalRequest(READ_AGENTS, body, on_reply))
        self.on_request(0, body, on_reply)

    def on_request(self, _slot: int, body: bytes, done: ReplyDone) -> None:
        """Read the agents that this broker leads, once it has loaded all."""
        query = msgspec.msgpack.decode(body, type=AgentQuery)

        def read() -> None:
            read_agents(self._registry, query, partial(on_read, dict(self._registry.slots)))

        def on_read(loads: dict[int, int], failure: Mq9Error | None, items: AgentItems) -> None:
            # Other brokers may lead the slots by now, or have led some between two steps.
            has_kept_slots = self._view.may_serve() and loads == self._registry.slots
            is_valid = failure is None and has_kept_slots
            share = _Share(pack_slots(loads), items) if is_valid else _Share(b"", {})
            done(None, msgspec.msgpack.encode(share))

        self._registry.after_moves(read)

    def _merge(self, replies: list[_Share], done: OnAgentItems) -> None:
        """Combine the agents of all leaders, or fail unless each slot is in exactly one reply.

        A partial result would be wrong, because a missing agent counts as removed.
        """
        slots = sorted(slot for share in replies for slot in unpack_slots(share.slots))
        if slots == list(range(self._view.slots)):
            done(None, {name: item for share in replies for name, item in share.items.items()})
        else:
            done(error("UNAVAILABLE", reason="some agents have no broker at the moment"), {})
