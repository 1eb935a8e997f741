"""The federation of one broker: its peers, their links, and each partition's outbox and inbox.

    a client here                                        a peer
    commands.py --> outbox.py --> peer.py --> link.py == link.py --> visitor.py --> inbox.py
         |                           |                                   |
         +--- tasks, discovery.py ---+                                   +--> its commands

proxies.py and guests.py are the two ends of a subtask in another cluster. dialer.py opens links,
and `on_hello` accepts them. relay.py connects the brokers of a cluster. This object exists only
with --cluster-name.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.core import Actor, Broker, Cancellable, Client, Partition, Request, Route, holds
from broker_node.features.federation import discovery
from broker_node.features.federation.addresses import normalize_request
from broker_node.features.federation.agent_names import RESOLVE, AgentNames
from broker_node.features.federation.backlogs import Backlogs, ClusterBacklogs
from broker_node.features.federation.commands import RemoteCommands
from broker_node.features.federation.inbox import Inbox, Shipment
from broker_node.features.federation.link import FederationLink, Pipe
from broker_node.features.federation.outbox import Outbox
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.relay import SHIP, Relay, Router
from broker_node.features.federation.remote_tasks import RemoteTasks
from broker_node.features.federation.visitor import Visitor
from broker_node.features.federation.wire import Answered, Hello, one_line, read
from mq9 import __version__
from mq9.common.config.limits import PEER_LINKS_MAX
from mq9.common.config.peer_status import NOT_DIALED, BlockedMailbox, PeerStatus, totals
from mq9.common.config.peers import ClusterNames, parse_peers
from mq9.errors import error

if TYPE_CHECKING:
    from broker_node.core.cluster import ClusterView, MailboxRouter

_RESUME_S: Final = 600.0  # After an outage, each queue of a peer has sent several batches by then.
_TICK_S: Final = 1.0
_FEW_QUEUES: Final = 1000  # A request can read so many without a delay for others.
_hellos: Final = msgspec.json.Decoder(Hello)
_shipments: Final = msgspec.msgpack.Decoder(Shipment)


class _AcceptedLink(NamedTuple):
    """A link that a peer has dialed."""

    user: str  # of its connection, which is also the name of the peer
    link: FederationLink


class _AcceptedPipe:
    """The `Pipe` of a link that the peer has dialed. It writes further replies to PEER.HELLO."""

    def __init__(self, client: Client, reply_to: bytes, on_closed: Callable[[], object]) -> None:
        self._client = client
        self._reply_to = reply_to
        self._on_closed = on_closed

    def write(self, chunk: bytes) -> None:
        self._client.reply(self._reply_to, b"", chunk)

    def unsent_bytes(self) -> int:
        return self._client.queued_offset() - self._client.flushed_offset()

    def on_link_closed(self, reason: str) -> None:
        """Report the end of the link.

        The next PEER.DATA gets an error, and then the peer closes its connection.
        """
        self._on_closed()


@holds(for_clients="_accepted")
class Federation:
    """The peers of one broker, their links, and the inboxes of its partitions.

    The broker calls `start` and `close` once, and `join` before them if it is in a cluster.
    """

    def __init__(self, broker: Broker, names: ClusterNames) -> None:
        """Create the peers that the settings name.

        Raises INVALID_REQUEST for an invalid setting.
        """
        settings = broker.settings
        self.names = names
        self.is_closed = False
        self.settings = parse_peers(settings.cluster_name, settings.peers, settings.peer_key)
        self.peers: dict[str, Peer] = {}
        for name, setting in self.settings.items():
            problem = "connecting" if setting.endpoints else NOT_DIALED
            self.peers[name] = Peer(name, settings.peer_max_bytes, problem, broker.hooks)
            self.peers[name].on_connected = partial(self._refresh_subtasks, name)
        self.backlogs = Backlogs(broker, self.peers)
        self._broker = broker
        # clusters that have messages in the outbox, and are not in --peers any more
        self._former: dict[str, Peer] = {}
        self._commands = RemoteCommands(broker.commands, names)
        self._agent_names = AgentNames(names, self.peers)
        # by peer: the latest time at which this broker had no way to it
        self._unreachable_s = dict.fromkeys(self.peers, broker.clock.monotonic_s())
        self._inboxes: dict[Partition, Inbox] = {}
        self._accepted: dict[int, _AcceptedLink] = {}  # by client id
        self._visitors: dict[FederationLink, Visitor] = {}  # Each open link has one.
        self._router: Router | None = None  # This and the relay are None on a single broker.
        self._relay: Relay | None = None
        self._status: list[PeerStatus] = []  # the cache of `own_status`
        self._timer: Cancellable | None = None

    def join(self, router: MailboxRouter, view: ClusterView) -> None:
        """Connect to the other brokers of this cluster."""
        self._router = router
        self.backlogs = ClusterBacklogs(self._broker, self.peers, router, view)
        self._relay = Relay(router, self.peers, self.own_status)
        router.internal_handlers[SHIP] = self._on_shipment

    def start(self) -> None:
        self._tick()

    def _tick(self) -> None:
        """Do the regular work of all links and peers."""
        self._timer = self._broker.hooks.call_later(_TICK_S, self._tick)
        self._close_inboxes()
        for link, visitor in list(self._visitors.items()):
            visitor.update_access()
            link.tick()
        for peer in self._all_peers():
            peer.drop_ended()
        for name, peer in self.peers.items():
            if not peer.is_connected:
                self._unreachable_s[name] = self._broker.clock.monotonic_s()
        self._status = []
        if self._relay is not None:
            self._relay.tick()

    def close(self) -> None:
        self.is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        for link in list(self._visitors):
            link.close("this broker stops")

    # --- Requests of clients ----------------------------------------------------------------------

    def resolve(self, subject: bytes) -> Route:
        """The route of a subject, which may contain the name of a cluster."""
        route = self._commands.resolve(subject)
        if route.command.name == RESOLVE:
            handler = partial(self._agent_names.handle, route.command.handler)
        elif route.command.name == discovery.DISCOVER:
            handler = partial(discovery.handle, self._broker.hooks, self.peers.values())
        else:
            return route
        return route._replace(command=route.command._replace(handler=handler))

    def normalize(self, request: Request) -> None:
        """Remove this cluster's name from a request. Call this before the gate."""
        normalize_request(self.names, request)

    def may_change(self, header: bytes) -> bool:
        """Whether the header may name a cluster."""
        return b"@" in header

    # --- Partitions -------------------------------------------------------------------------------

    def on_partition(self, partition: Partition) -> None:
        """Give a partition that is being opened its outbox, its inbox and its proxies."""
        remote_tasks = RemoteTasks(partition, self.names, self.peers)
        partition.transfers.relatives = partition.parts.add(remote_tasks)
        partition.transfers.outbox = Outbox(partition, self.names, self._find_peer)
        partition.mailboxes.large_objects.is_interrupted = self._is_interrupted
        self._close_inboxes(partition)
        inbox = Inbox(self._broker, partition, self.names, self.peers)
        self._inboxes[partition] = partition.parts.add(inbox)

    def _refresh_subtasks(self, cluster: str) -> None:
        for partition in self._inboxes:
            if not partition.transfers.is_closed:
                partition.parts[RemoteTasks].proxies.refresh_all(cluster)

    def _is_interrupted(self, account: str) -> bool:
        """Whether the account is a peer whose outbox has not had time to resume after an outage."""
        if account not in self.peers:
            return False
        connected_s = self._broker.clock.monotonic_s() - self._unreachable_s[account]
        return not self.peers[account].is_connected or connected_s < _RESUME_S

    def _close_inboxes(self, new: Partition | None = None) -> None:
        """Close the inboxes of closed partitions, and any earlier inbox for the shard of `new`."""
        for partition in list(self._inboxes):
            is_replaced = new is not None and partition.shard == new.shard
            if partition.transfers.is_closed or is_replaced:
                self._inboxes.pop(partition).close()

    def _find_peer(self, name: bytes) -> Peer:
        """Return the peer of a queue. One that has left --peers has no link and no capacity."""
        text = name.decode()
        if text in self.peers:
            return self.peers[text]
        if text not in self._former:
            self._former[text] = Peer(text, 0, "it is not in --peers", self._broker.hooks)
        return self._former[text]

    def _ship(self, shipment: Shipment, done: Answered) -> None:
        """Bring a batch to the partition of its mailbox."""
        if self._router is None:
            self._receive(shipment, done)
        else:
            slot, _ = self._broker.find_partition(shipment.address)
            self._router.request_slot(slot, SHIP, msgspec.msgpack.encode(shipment), done)

    def _on_shipment(self, _slot: int, body: bytes, done: Answered) -> None:
        self._receive(read(_shipments, body), done)

    def _receive(self, shipment: Shipment, done: Answered) -> None:
        """Give a batch to the inbox of its partition, which this broker must serve."""
        _, partition = self._broker.find_partition(shipment.address)
        if partition is None:
            raise error("UNAVAILABLE", reason="the mailbox is moving to another broker")
        self._inboxes[partition].receive(shipment, done)

    # --- Links ------------------------------------------------------------------------------------

    def hello(self, peer: str) -> Hello:
        """Return the hello that this cluster sends to a peer."""
        return Hello(self.names.own.decode(), peer, __version__)

    def open_link(self, pipe: Pipe, actor: Actor, release: str) -> FederationLink:
        """Return a new link to the peer that `actor` names, after both sides have said hello."""
        peer = self.peers[actor.name]
        visitor = Visitor(self._broker, self.names, actor, self._ship)

        def on_closed(reason: str) -> None:
            del self._visitors[link]
            self._status = []
            peer.links.remove(link)
            if not self.is_closed:
                peer.report(f"the link has closed: {reason}")
            visitor.close()

        link = FederationLink(pipe, self._broker.clock, visitor.on_call, on_closed)
        self._visitors[link] = visitor
        self._status = []
        peer.add_link(link, one_line(release))
        return link

    def on_hello(self, request: Request) -> None:
        """Handle the PEER.HELLO of a client that says that it is a peer.

        A refusal raises an error that tells the peer's operator what is wrong.
        """
        hello = read(_hellos, request.payload)
        self._check_hello(request, hello)
        request.respond(msgspec.json.encode(self.hello(hello.name)))

        client = request.client
        pipe = _AcceptedPipe(client, request.reply_to, partial(self._accepted.pop, client.id, None))
        actor = client.actor._replace(name=hello.name)
        link = self.open_link(pipe, actor, hello.release)
        self._accepted[client.id] = _AcceptedLink(hello.name, link)

    def _check_hello(self, request: Request, hello: Hello) -> None:
        """Raise an Mq9Error unless the client is the peer that it names, and may open a link."""
        client = request.client
        own = self.names.own.decode()
        user = request.author.name if request.author is not None else ""
        if hello.to != own:
            raise error(
                "INVALID_REQUEST", reason=f"this is the cluster {own}, and not {one_line(hello.to)}"
            )
        if self._broker.access.policy is None:
            raise error(
                "FORBIDDEN",
                reason=f"the cluster {own} has no users: each of its peers must be one, "
                "see docs/run/federation.md",
            )
        # The issuer of access tokens does not choose the peers.
        if user != hello.name or client.actor.method == "token":
            raise error(
                "FORBIDDEN",
                reason=f"the key must be that of the user {one_line(hello.name)}, not of {user}",
            )
        if user not in self.peers:
            raise error("FORBIDDEN", reason=f"the cluster {own} does not have {user} in --peers")
        if problem := hello.release_problem():
            self.peers[user].report(problem)
            raise error("INVALID_REQUEST", reason=problem)
        if not request.reply_to or client.id in self._accepted:
            raise error(
                "INVALID_REQUEST", reason="a connection has one link, and needs a reply subject"
            )
        if len(self.peers[user].links) >= PEER_LINKS_MAX:
            raise error("LIMIT_EXCEEDED", reason=f"{PEER_LINKS_MAX} links of one peer")

    def on_data(self, request: Request) -> None:
        """Pass the bytes of a PEER.DATA to the link that the peer has dialed."""
        if request.client.id in self._accepted:
            user, link = self._accepted[request.client.id]
            if request.author is None or request.author.name != user:
                link.close("its user has changed")
            if not link.is_closed:
                link.feed(request.payload)
                return
        raise error("FORBIDDEN", reason="this connection is no link of a peer")

    def client_closed(self, client: Client) -> None:
        """Close the link of a connection that has ended, if it has one."""
        if client.id in self._accepted:
            self._accepted[client.id].link.close("the connection has ended")

    # --- Monitoring -------------------------------------------------------------------------------

    def _all_peers(self) -> list[Peer]:
        """Return the peers of the setting, and the former ones for which messages still wait."""
        return [*self.peers.values(), *(peer for peer in self._former.values() if peer.backlogs)]

    def own_status(self) -> list[PeerStatus]:
        """Return the state of each peer on this broker.

        The result is cached for up to a second, because it needs all queues.
        """
        if not self._status:
            self._status = [peer.status(self._broker.clock.wall_ms()) for peer in self._all_peers()]
        return self._status

    def status(self) -> list[PeerStatus]:
        """Return the state of each peer, summed over all brokers that reply."""
        others = self._relay.statuses.values() if self._relay is not None else ()
        return totals(each for statuses in (self.own_status(), *others) for each in statuses)

    def refresh_status(self) -> None:
        """Drop the cached status, unless there are so many queues that a new one takes long."""
        if not any(len(peer.backlogs) > _FEW_QUEUES for peer in self.peers.values()):
            self._status = []

    async def blocked(self) -> list[BlockedMailbox]:
        """Return the mailboxes of peers that take no messages."""
        statuses = self._relay.statuses if self._relay is not None else {}
        nodes = [node for node, peers in statuses.items() if any(each.problem for each in peers)]
        return await self.backlogs.blocked(nodes)
