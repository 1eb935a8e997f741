"""DISCOVER with `"clusters": true`: the agents of this cluster and of all peers, in one order.

The broker sends the search to each peer, with the rules for what its client may find (`within`). It
checks each returned agent again, because a peer may not have applied the rules, and trusts other
signing keys. The reply leaves when all peers have answered, or after `PEER_DISCOVER_S`.
"""

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.core import (
    REPLY_BYTES_MAX,
    LoopHooks,
    Port,
    Request,
    Rule,
    discover_here,
    only_recipients,
    parse_discover,
    visibility_of,
)
from broker_node.features.federation.addresses import check_name
from broker_node.features.federation.forwarding import sender_of
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.wire import NO_ID, Call, read
from mq9.common.config.limits import DISCOVER_LIMIT_MAX, PEER_DISCOVER_S, PEER_PATTERNS_MAX
from mq9.common.config.peers import GRANT_PREFIX
from mq9.errors import Mq9Error, error
from mq9.protocol.requests import decode

DISCOVER: Final = "AGENT.DISCOVER"

_CHECKED_PER_SLICE: Final = 10  # A signature takes 0.5 ms.
_RULES_MAX: Final = 2  # of a peer: one for names, and one for mailboxes
# An agent beyond the size limit of a reply keeps these fields.
_SHORT_FIELDS: Final[tuple[str, ...]] = (
    "name",
    "mailbox",
    "mailbox_uri",
    "agent_id",
    "cluster",
    "status",
    "state",
    "score",
    "verified",
    "signer",
    "last_seen_ms",
)


class _Where(msgspec.Struct):
    """The field with which a client includes the peers in its search."""

    clusters: bool | None = None


class _FromPeer(msgspec.Struct):
    """The rules for what the client of a peer may find. visitor.py always sets them."""

    within: tuple[Rule, ...] | None = None


class _Agent(msgspec.Struct):
    """What this broker needs of an agent from a peer."""

    name: str
    mailbox: str
    score: float
    registered_at: int


class _Reply(msgspec.Struct):
    """The reply of a peer."""

    agents: list[dict[str, Any]]
    total: int
    error: str = ""
    partial: bool = False
    within: bool = False  # the peer has applied the rules of the request


_wheres: Final = msgspec.json.Decoder(_Where)
_from_peers: Final = msgspec.json.Decoder(_FromPeer)
_objects: Final = msgspec.json.Decoder(dict[str, Any])
_replies: Final = msgspec.json.Decoder(_Reply)


def handle(hooks: LoopHooks, peers: Collection[Peer], request: Request) -> None:
    """Reply as DISCOVER does.

    Agents of peers have `cluster`, and `partial` is true if a peer is missing.
    """
    rules = None
    if isinstance(request.client, Port):
        rules = decode(_from_peers, request.payload).within
    if rules is not None:
        _reply_to_peer(request, rules)
    elif decode(_wheres, request.payload).clusters:
        _Search(request, hooks, peers).begin()
    else:
        discover_here(request)


def _reply_to_peer(request: Request, rules: tuple[Rule, ...]) -> None:
    """Answer the DISCOVER of a peer, which sees only the agents to which it may send."""
    access = request.client.access
    visibility = only_recipients(visibility_of(access), access)
    wildcards = sum(
        len(each.prefixes) + len(each.starred) for rule in rules for each in (rule.may, rule.never)
    )
    applies_rules = len(rules) <= _RULES_MAX and wildcards <= PEER_PATTERNS_MAX

    def on_found(failure: Mq9Error | None, reply: bytes) -> None:
        if applies_rules:
            reply = reply[:-1] + b',"within":true}'  # This adds a field to the JSON object.
        request.finish(failure, reply)

    request.broker.counters.discovers += 1
    if applies_rules:
        visibility = visibility.within(*rules)
    request.broker.agents.discover(
        request.payload, request.client.id, on_found, request.account.name, visibility
    )


class _Search:
    """One search in all clusters. Each returns its best agents up to the end of the page.

    The client gets one reply: when `_own` is set, no peer is awaited, and all agents are checked.
    """

    def __init__(self, request: Request, hooks: LoopHooks, peers: Collection[Peer]) -> None:
        self._request = request
        self._hooks = hooks
        self._params = parse_discover(request.payload, visibility_of(request.client.access))
        if self._params.depth > DISCOVER_LIMIT_MAX:
            raise error(
                "INVALID_REQUEST",
                reason=f"with `clusters`, pages contain the first {DISCOVER_LIMIT_MAX} agents",
            )
        # The peers that have yet to reply. A search by owner asks none: that user is local.
        self._waiting = set(() if self._params.owner else peers)
        visibility = self._params.visibility
        access = request.client.access
        self._visibilities = {
            peer: only_recipients(visibility, access, GRANT_PREFIX + peer.name.encode())
            for peer in self._waiting
        }
        self._found: list[dict[str, Any]] = []  # of the peers
        self._unchecked = 0  # the replies of peers that `_check` has not finished
        self._total = 0
        self._is_partial = False
        self._own: dict[str, Any] | None = None  # the reply of this cluster

    def begin(self) -> None:
        request = self._request
        query = {
            **_objects.decode(request.payload),
            "limit": self._params.depth,
            "page": 1,
            "clusters": None,
        }
        body = msgspec.json.encode(query)
        request.broker.counters.discovers += 1
        request.broker.agents.discover(
            body, request.client.id, self._on_own, request.account.name, self._params.visibility
        )
        timer = self._hooks.call_later(PEER_DISCOVER_S, self._on_late)
        for peer in list(self._waiting):
            body = msgspec.json.encode(
                {**query, "verified": None, "within": self._visibilities[peer].rules}
            )
            peer.call_for(
                request.account.name,
                Call(NO_ID, DISCOVER, b"", body, sender=sender_of(request)),
                partial(self._on_peer, peer),
            )
        if not self._waiting:
            timer.cancel()

    def _on_own(self, failure: Mq9Error | None, body: bytes) -> None:
        if failure is not None:
            self._request.fail(failure)
        else:
            self._own = _objects.decode(body)
            self._reply_if_complete()

    def _on_peer(self, peer: Peer, failure: Mq9Error | None, body: bytes) -> None:
        """Take the reply of a peer, unless it is late. An error makes the result partial."""
        if peer not in self._waiting:
            return
        self._waiting.remove(peer)
        reply = _Reply([], 0, partial=True)
        if failure is None:
            with suppress(Mq9Error):
                reply = read(_replies, body)
        del reply.agents[self._params.depth :]
        # The agents beyond the page cannot be checked, so they count only if none can be hidden.
        has_ignored_rules = self._visibilities[peer].rules and not reply.within
        if not (self._params.verified or has_ignored_rules):
            self._total += reply.total - len(reply.agents)
        self._is_partial |= reply.partial or bool(reply.error)
        self._unchecked += 1
        self._check(peer, reply.agents)

    def _check(self, peer: Peer, offered: list[dict[str, Any]]) -> None:
        """Take the agents that the client may find, in steps."""
        for fields in offered[:_CHECKED_PER_SLICE]:
            if agent := self._remote(peer, fields):
                self._found.append(agent)
                self._total += 1
        if rest := offered[_CHECKED_PER_SLICE:]:
            self._hooks.call_soon(partial(self._check, peer, rest))
        else:
            self._unchecked -= 1
            self._reply_if_complete()

    def _remote(self, peer: Peer, fields: dict[str, Any]) -> dict[str, Any] | None:
        """Return an agent of a peer, with its address in this cluster.

        Return None if the client may not find it, or could not send to it.
        """
        try:
            agent = msgspec.convert(fields, _Agent)
            check_name(agent.mailbox.encode())
        except msgspec.ValidationError, Mq9Error:
            return None
        address = f"{agent.mailbox}@{peer.name}"
        access = self._request.client.access
        if access is not None and not access.decide("send", address.encode()).is_permitted:
            return None
        if not self._params.visibility.includes(agent.name, agent.mailbox):
            return None
        # The peer trusts other keys.
        signer = self._request.broker.access.signer_of_item(fields, peer.name)
        if self._params.verified and not signer:
            return None
        return {
            **fields,
            "mailbox": address,
            "mailbox_uri": address,
            "cluster": peer.name,
            "verified": bool(signer),
            "signer": signer,
        }

    def _on_late(self) -> None:
        if self._waiting:
            self._waiting.clear()
            self._is_partial = True
            self._reply_if_complete()

    def _reply_if_complete(self) -> None:
        own = self._own
        params = self._params
        if own is None or self._waiting or self._unchecked:
            return
        self._own = None
        order = "registered_at" if params.mode == "list" else "score"
        ranked = sorted([*own["agents"], *self._found], key=lambda agent: -agent[order])
        agents = ranked[params.page * params.limit : params.depth]
        own.update(
            agents=_within_size(agents),
            total=own["total"] + max(self._total, 0),
            page=params.page + 1,
            limit=params.limit,
        )
        if self._is_partial:
            own["partial"] = True
        self._request.respond(msgspec.json.encode(own))


def _within_size(agents: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Drop the bodies of the agents beyond the size limit, as the reply of one cluster does."""
    free_bytes = 2 * REPLY_BYTES_MAX
    shown = []
    for agent in agents:
        free_bytes -= len(msgspec.json.encode(agent))
        if free_bytes >= 0:
            shown.append(agent)
            continue
        short = {name: agent[name] for name in _SHORT_FIELDS if name in agent}
        short.update(payload="", description="", agent_info="{}", truncated=True)
        shown.append(short)
    return shown
