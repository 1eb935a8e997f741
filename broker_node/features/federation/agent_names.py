"""AGENT.RESOLVE for a name with a cluster, such as `Support Desk@eu`.

Clients ask before they send, and sending must work without a link. So the broker remembers the
peers' replies, and uses them while a peer is silent.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from broker_node.core import FROM_PEER, Request, may_find, resolve_name, spawn
from broker_node.features.federation.addresses import check_name
from broker_node.features.federation.forwarding import finish, sender_of, within
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.replies import ask, text_in
from broker_node.features.federation.wire import NO_ID, Call
from mq9.common.config.limits import AGENT_NAME_BYTES_MAX
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, RequestError, error
from mq9.protocol.agent_names import address_of
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

RESOLVE: Final = "AGENT.RESOLVE"

_KNOWN_MAX: Final = 10_000
_PATIENCE_S: Final = 2.0  # It is well below the timeouts of the clients.


class _Question(msgspec.Struct):
    """The body of AGENT.RESOLVE."""

    name: str = ""
    wait: bool | None = None  # The client would rather retry than use the name as an address.


_questions: Final = msgspec.json.Decoder(_Question)


class AgentNames:
    """Resolves the names of the agents of all peers."""

    def __init__(self, names: ClusterNames, peers: Mapping[str, Peer]) -> None:
        self._own = names.own.decode()
        self._peers = peers
        self._known: dict[str, str] = {}  # addresses by name, the oldest reply first

    def handle(self, handle_here: Callable[[Request], None], request: Request) -> None:
        """Reply to AGENT.RESOLVE. `handle_here` gets the names without a known cluster."""
        question = decode(_questions, request.payload)
        name, _, cluster = question.name.rpartition("@")
        is_valid = 0 < len(name.encode()) <= AGENT_NAME_BYTES_MAX and "~" not in name
        if not is_valid or request.subject.startswith(FROM_PEER):
            handle_here(request)
        elif cluster in self._peers:
            spawn(self._resolve(request, question, self._peers[cluster]), partial(finish, request))
        elif cluster == self._own:

            def on_resolved(address: str) -> None:
                is_visible = address and _may_send(request, address)
                finish(request, _reply(question, f"{address}@{cluster}" if is_visible else ""))

            resolve_name(request.broker, name, on_resolved, request.fail)
        else:
            handle_here(request)

    async def _resolve(self, request: Request, question: _Question, peer: Peer) -> bytes | Mq9Error:
        """Return the reply for an agent of a peer, from memory if the peer is silent."""
        full_name = question.name
        name = full_name.rpartition("@")[0]
        if not (_may_send(request, full_name) or may_find(request.client.access, name)):
            return _reply(question, "")
        try:
            await within(request, _PATIENCE_S, self._learn(request, peer, name))
        except Mq9Error:
            if full_name not in self._known and not _may_stay_unresolved(name, question):
                raise
        address = self._known.get(full_name, "")
        is_visible = address and _may_send(request, address)
        return _reply(question, address if is_visible else "")

    async def _learn(self, request: Request, peer: Peer, name: str) -> None:
        """Ask the peer, and remember its reply, even if that comes too late for the request."""
        full_name = f"{name}@{peer.name}"
        body = msgspec.json.encode({"name": name})
        call = Call(NO_ID, RESOLVE, b"", body, sender=sender_of(request))
        try:
            address = text_in(await ask(peer, request.account.name, call), "mail_address")
            check_name(address.encode())
        except RequestError as refusal:
            # A peer at a low feature level resolves no names, so the name counts as the address.
            address = name if "older_peer" in refusal.fields else ""
        self._known.pop(full_name, None)
        if address:
            self._known[full_name] = f"{address}@{peer.name}"
        if len(self._known) > _KNOWN_MAX:
            del self._known[next(iter(self._known))]


def _may_stay_unresolved(name: str, question: _Question) -> bool:
    """Whether the client can use the name as an address, instead of waiting for the peer."""
    if question.wait:
        return address_of(name) == name
    try:
        check_name(name.encode())
    except RequestError:
        return False
    return True


def _may_send(request: Request, address: str) -> bool:
    access = request.client.access
    return access is None or access.decide("send", address.encode()).is_permitted


def _reply(question: _Question, address: str) -> bytes | Mq9Error:
    """Return the reply with an address, or MAILBOX_NOT_FOUND for an empty one."""
    if not address:
        return error("MAILBOX_NOT_FOUND", name=question.name)
    return success(mail_address=address)
