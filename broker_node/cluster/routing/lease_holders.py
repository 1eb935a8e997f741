"""Finds the connections that hold the leases which a new leader has loaded.

    the leader                          the broker of the connections
    loads the rows    ---FIND_HOLDERS-->
    binds the leases  <--CONNECTED-----  for each open one, on the link that will report its end
    lets others end   <--reply---------  with those that have ended

From then on, a lease is like one that this leader has begun. See
docs/design/cluster.md#leases-after-a-change-of-leader.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.partitions import ServedPartitions
from broker_node.cluster.routing.forwarder import Forwarder
from broker_node.cluster.routing.remote_requests import RemoteClient
from broker_node.cluster.view import ClusterView
from broker_node.commands.forwardable import InternalRequest
from broker_node.mailbox.shared.holders import OnFound
from broker_node.mailbox.state.delivery import NO_CONNECTION, Holder
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from mq9.common.config.limits import RECONNECT_S
from mq9.errors import Mq9Error

FIND_HOLDERS: Final = b"$mq9.IN.FIND.HOLDERS"
_RETRY_S: Final = 0.5  # A link may still be opening, or break during the request.
# After these attempts, the leases of a holder have ended like those of a closed connection.
_ATTEMPTS_MAX: Final = round(RECONNECT_S / _RETRY_S)


class _Question(msgspec.Struct, array_like=True):
    """The payload of FIND_HOLDERS."""

    leader: str
    holders: list[Holder]


@dataclass(slots=True)
class _Search:
    """The leases that wait for one holder."""

    waiting: list[tuple[int, OnFound]] = field(default_factory=list)  # each with its slot
    attempts: int = 0


@holds(for_clients="clients _names _by_name _searches")
class LeaseHolders:
    """The `Holders` of this broker's partitions. It also answers other leaders."""

    def __init__(
        self,
        view: ClusterView,
        partitions: ServedPartitions,
        forwarder: Forwarder,
        hooks: LoopHooks,
    ) -> None:
        self.clients: dict[int, Client] = {}  # the local and remote ones that may have leases
        self._view = view
        self._partitions = partitions
        self._forwarder = forwarder
        self._hooks = hooks
        # Those of this process. It can register again, and keep its connections.
        self._incarnations: set[int] = set()
        self._names: dict[int, Holder] = {}  # of the remote clients
        self._by_name: dict[Holder, RemoteClient] = {}
        self._searches: dict[Holder, _Search] = {}
        self._unasked: list[Holder] = []

    # --- Connections ------------------------------------------------------------------------------

    def on_local_client(self, client: Client) -> None:
        """Remember a client of this broker that uses a mailbox."""
        if client.id and client.presence.is_connected:
            self.clients[client.id] = client

    def on_remote_client(self, holder: Holder, client: RemoteClient) -> None:
        """Remember a client of another broker, and bind its leases before its first request."""
        self.clients[client.id] = self._by_name[holder] = client
        self._names[client.id] = holder
        self._end_search(holder, client)

    def on_client_closed(self, client: Client) -> None:
        self.clients.pop(client.id, None)
        holder = self._names.pop(client.id, None)
        # A newer link may already have its own object for the same connection.
        if holder is not None and self._by_name.get(holder) is client:
            del self._by_name[holder]

    def on_released(self, client: RemoteClient) -> None:
        """Forget a remote client. This broker may have forwarded one of its requests in turn."""
        self._forwarder.on_client_closed(client)
        self.on_client_closed(client)

    def note_incarnation(self) -> None:
        """Remember the present incarnation, under which leaders name this broker's clients."""
        self._incarnations.add(self._view.incarnation)

    def _client_of(self, holder: Holder) -> Client | None:
        if holder.node != self._view.node:
            return self._by_name.get(holder)
        return self.clients.get(holder.client) if holder.incarnation in self._incarnations else None

    # --- For the leases ---------------------------------------------------------------------------

    def name(self, owner: int) -> Holder | None:
        if owner not in self.clients:
            return None
        if owner in self._names:
            return self._names[owner]
        self.note_incarnation()
        return Holder(self._view.node, self._view.incarnation, owner)

    def is_gone(self, holder: Holder) -> bool:
        if self._client_of(holder) is not None:
            return False
        return holder.node == self._view.node or not self._view.is_running(holder.node)

    def find(self, holder: Holder, slot: int, done: OnFound) -> None:
        is_new = holder not in self._searches
        self._searches.setdefault(holder, _Search()).waiting.append((slot, done))
        client = self._client_of(holder)
        # A partition can load a mailbox while it opens, before it has its slots.
        if client is not None and slot in self._partitions.slots:
            self._end_search(holder, client)
        elif is_new:
            if not self._unasked:
                self._hooks.call_soon(self._ask_for_new)
            self._unasked.append(holder)

    def on_closing(self, partition: Partition) -> None:
        """Drop the searches of a partition."""
        assert partition.shard is not None
        for holder, search in list(self._searches.items()):
            search.waiting = [each for each in search.waiting if each[0] not in partition.shard]
            if not search.waiting:
                del self._searches[holder]

    def _end_search(self, holder: Holder, client: Client | None) -> None:
        search = self._searches.pop(holder, None)
        for slot, done in search.waiting if search is not None else ():
            partition = self._partitions.opened(slot)
            if partition is None:
                continue
            if isinstance(client, RemoteClient):
                client.partitions.add(partition)
            done(NO_CONNECTION if client is None else client.id)

    # --- Between brokers --------------------------------------------------------------------------

    def _ask_for_new(self) -> None:
        holders, self._unasked = self._unasked, []
        self._ask(holders)

    def _ask(self, holders: list[Holder]) -> None:
        """Send one request to each broker, and repeat this until the searches have ended."""
        by_node: defaultdict[str, list[Holder]] = defaultdict(list)
        for holder in holders:
            search = self._searches.get(holder)
            if search is None:
                continue
            search.attempts += 1
            client = self._client_of(holder)
            if client is not None or self.is_gone(holder) or search.attempts > _ATTEMPTS_MAX:
                self._end_search(holder, client)
            else:
                by_node[holder.node].append(holder)
        for node, sought in by_node.items():
            payload = msgspec.msgpack.encode(_Question(self._view.node, sought))
            request = InternalRequest(FIND_HOLDERS, payload, self._on_reply)
            self._forwarder.send_to_node(node, request)
        if by_node:
            self._hooks.call_later(_RETRY_S, lambda: self._ask(holders))

    def _on_reply(self, failure: Mq9Error | None, reply: bytes) -> None:
        if failure is None:
            for holder in msgspec.msgpack.decode(reply, type=list[Holder]):
                self._end_search(holder, None)

    def on_request(
        self, _slot: int, payload: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """Introduce the holders that are connected here to a leader, and reply with the others."""
        question = msgspec.msgpack.decode(payload, type=_Question)
        link = self._view.link(question.leader)
        gone = []
        for holder in question.holders:
            client = self._client_of(holder)
            if client is None:
                gone.append(holder)
            elif link is not None:
                self._forwarder.introduce(link, client, holder.incarnation)
        done(None, msgspec.msgpack.encode(gone))

    def on_introduced(self, holder: Holder, client: RemoteClient) -> None:
        """Handle CONNECTED. `holder` can have an earlier incarnation than the client's link."""
        self._end_search(holder, client)
