"""Makes a broker a member of a cluster: builds, starts and stops the parts, and connects them.

    session      the meta service: lease, view of brokers and slots   membership/broker_session.py
    peers        links to the other brokers                           transport/peers.py
    replicator   leaders and followers of the slots                   replication/replicator.py
    router       requests for mailboxes on other brokers              routing/mailbox_router.py

`ClusterNode` receives the events of the session and of the links, and passes them to the other
parts. It is also their `ClusterView` (view.py). Its life has these steps:

    ClusterNode(broker, events)   while the broker is built; `router` becomes its `Cluster`
    await node.start(...)         accepts links, registers, receives the state of the cluster
    await node.settle()           at a stop, after all clients are closed
    broker.close()                closes the partitions, commits, closes the store
    await node.leave()            lets other brokers lead the slots
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from broker_node.access.outages import policy_outages
from broker_node.base.callbacks import Done
from broker_node.base.ticks import aligned_delay_s
from broker_node.cluster.discovery.coordinator import DiscoveryCoordinator
from broker_node.cluster.membership import disk_identity
from broker_node.cluster.membership.broker_health import BrokerHealth
from broker_node.cluster.membership.broker_session import BrokerSession, Storage
from broker_node.cluster.membership.hand_overs import HandOvers
from broker_node.cluster.membership.isolation import IsolationDetector
from broker_node.cluster.membership.lost_links import LostLinks, explain_missing_links
from broker_node.cluster.membership.peer_status import PeerStatuses
from broker_node.cluster.membership.readiness import Readiness
from broker_node.cluster.membership.rest import Rest
from broker_node.cluster.membership.shortages import Shortages
from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.cluster.replication.replicator import TICK_S, Replicator
from broker_node.cluster.routing import audit_relay
from broker_node.cluster.routing.envelopes import Forward, read_forwards
from broker_node.cluster.routing.link_backlog import Handler, LinkBacklog
from broker_node.cluster.routing.mailbox_router import MailboxRouter
from broker_node.cluster.transport.link import BrokerLink
from broker_node.cluster.transport.peers import VERSION, VERSION_MIN, PeerLinks, SharedWithSession
from broker_node.cluster.view import ReplicaState
from broker_node.policy.checks import Checks
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.pause import BackupPauses
from meta_service.api.slow_brokers import slow_text
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1.peer_pb2 import ENOUGH_ROOM, PeerBatch, PeerHello, Standing
from mq9.common.config.features import (
    ALLOWED_KINDS,
)
from mq9.common.config.settings import WILDCARDS, check_cluster, host_port
from mq9.common.files.text_files import lines_of
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.base.loop_hooks import Cancellable
    from broker_node.base.start_wait import StartWait
    from broker_node.dispatch.broker import Broker
    from broker_node.partitions.partition import Partition
    from broker_node.registry.commits import Commit

log = logging.getLogger("mq9.cluster")

NOTICE_S: Final = 0.1  # brokers that stop at the same time learn of each other within this time
SETTLE_S: Final = 1.0  # time for the last acknowledgements of replicas when a broker stops


class ClusterEvents(Protocol):
    """What the server must tell its clients."""

    def on_urls_changed(self, urls: list[str]) -> None:
        """Clients can connect to the brokers at these addresses."""

    def on_websockets_changed(self, addresses: Mapping[str, str]) -> None:
        """WebSocket clients can connect at these addresses, by the URLs of `on_urls_changed`."""

    def on_isolation_changed(self, is_isolated: bool) -> None:
        """This broker cannot serve while others may, or can serve again."""


def _close_after_bug(link: BrokerLink) -> None:
    """Close a link whose rows have raised an exception. Call this while that is being handled."""
    log.exception(  # noqa: LOG004  # the caller is an exception handler
        "closing the link of %s: a bug in the handler of a batch", link.node
    )
    link.close("a bug in the handler of a batch")


class ClusterNode:
    """The cluster parts of one broker. `router` is the `Cluster` of the broker."""

    def __init__(self, broker: Broker, events: ClusterEvents) -> None:
        """Build the cluster parts.

        Raises INVALID_REQUEST for unusable settings, certificates or data directories.
        """
        settings, clock = broker.settings, broker.clock
        check_cluster(settings)
        assert isinstance(broker.core, ClusterRouter), (
            "a member of a cluster needs its kind of core router"
        )
        self._broker = broker
        self._events = events
        self._interest = broker.core.interest
        self._ticking: Cancellable | None = None
        self._is_started = False
        self._is_closed = False
        self.urls: list[str] = []
        self._websockets: dict[str, str] = {}
        storage = Storage(
            broker.store,
            lambda: bool(broker.archive_problem),
            broker.commit.stuck_s,
            lambda: policy_outages(broker.access, broker.model_queue),
        )
        self.session = BrokerSession(
            settings, clock, disk_identity.disk_id(broker.store), broker.lag_reporter, self, storage
        )
        if broker.timekeeper is not None and broker.timekeeper.is_continued:
            self.session.time.resume(broker.timekeeper.doubt_ms)
        shared = SharedWithSession(self.session.certificates, self.session.addresses.book)
        self.peers = PeerLinks(settings, self._identity, clock, self, shared=shared)
        self._peer_statuses = PeerStatuses(self.session.has_meta_lease, clock)
        self._lost_links = LostLinks(settings.node_id)
        self._rest = Rest()
        self._stored_bytes = 0  # by the broker's commits, until the last tick that was not skipped
        self.backlogs = self._peer_statuses.backlogs
        self._reported_backlog = broker.lag_reporter.backlog  # as the other brokers know it
        self.isolation = IsolationDetector(
            self.session, self._peer_statuses, clock, events.on_isolation_changed
        )
        self.readiness = Readiness(self.session, clock)
        self._shortages = Shortages(self.session, clock)
        self._coordinator = DiscoveryCoordinator(broker.registry, self, clock, broker.hooks)
        self.router = MailboxRouter(
            broker, self, self._coordinator, self._change_access, self._on_router_closed
        )
        self._audit_relay = audit_relay.AuditRelay(self, self.router, broker.hooks)
        self.router.internal_handlers[audit_relay.ADD] = self._audit_relay.on_request
        self.replicator = Replicator(
            broker.store, broker.commit, clock, self.session, self.router.partitions_here
        )
        self._health = BrokerHealth(
            self.session, self.replicator, self.peers.link, self.router.partitions_here.takeover_s
        )
        self.session.report_health = self._health.report
        self._hand_overs = HandOvers(
            self.session, self.replicator, self.router.partitions_here.get, clock
        )
        store = broker.store
        self._pauses = (
            BackupPauses(store, broker.commit, clock, broker.hooks.call_later)
            if isinstance(store, LmdbStore)
            else None
        )
        self._backlog = LinkBacklog(clock, broker.hooks, _close_after_bug)
        self._handlers = self._batch_handlers()

    def _batch_handlers(self) -> dict[str, Handler]:
        """Return the handler of each field of PeerBatch. A batch is handled in this order."""
        handlers: dict[str, Handler] = {
            "standings": self._on_standings,
            "interests": self._interest.on_interests,
            "appends": self.replicator.on_appends,
            "acks": self.replicator.on_acks,
            "copies": self.replicator.on_copies,
            "releases": self.replicator.on_releases,
            "promises": self.replicator.promises.on_promises,
            "pings": self._health.waits.on_pings,
            "messages": self._interest.on_messages,
            "discovers": self._coordinator.on_requests,
            "discovered": self._coordinator.on_replies,
            **self.router.handlers,
        }
        handlers["forwards"] = self._on_forwards
        # Requests can wait in the backlog. These messages must not overtake the requests of their
        # clients, so they go through the backlog too.
        for name in ("gone", "subs", "credits"):
            handlers[name] = partial(
                self._backlog.add, partial(self._unless_closed, handlers[name])
            )
        return handlers

    # --- Life -------------------------------------------------------------------------------------

    async def start(
        self, client_port: int, peer_connections_max: int, wait: StartWait, *, ws_port: int = 0
    ) -> None:
        """Join the cluster. Raises OSError or an Mq9Error; then no connection stays open."""
        settings = self._broker.settings
        try:
            port = await self.peers.start(peer_connections_max)
            peer_address = settings.peer_advertise or host_port(settings.peer_host, port)
            host = settings.host
            if host in WILDCARDS:  # Clients then use the host that the other brokers use.
                host = peer_address.rpartition(":")[0].strip("[]")
            client_address = settings.client_advertise or host_port(host, client_port)
            if ws_port:
                ws_host = client_address.rpartition(":")[0].strip("[]")
                self._peer_statuses.websocket_address = settings.ws_advertise or host_port(
                    ws_host, ws_port
                )
            await self.session.start(peer_address, client_address, wait)
            disk_identity.join(self._broker.store, self.session.cluster_id)
            self._peer_statuses.moment = disk_identity.take_moment(self._broker.store)
        except BaseException:  # Whatever the reason is, no task may keep running.
            await self._disconnect()
            raise
        log.info("broker %s is a member of cluster %s", self.node, self.session.cluster_id.hex())
        self._broker.registry.join_cluster(self._commit_of, self.slots)
        if self.session.without_storage and self._broker.audit is not None:
            self._broker.audit.relay = self._audit_relay.add
        # Before this point the store must not change: the directory may belong to another cluster.
        self._is_started = True
        self.on_view_changed(
            meta.Delta(rev=self.session.rev, full=True, slots=self.session.slots.values())
        )
        self.on_lease_changed(self.session.lease_lasts())
        self._hand_overs.start()
        self._tick()

    def _on_router_closed(self) -> None:
        """Stop everything that uses the store. The links and the session stay until `leave`."""
        self._is_closed = True
        if self._ticking is not None:
            self._ticking.cancel()
        if self._pauses is not None:
            self._pauses.end()
        self._audit_relay.close()
        self.replicator.close()
        self._coordinator.close()

    async def leave(self) -> None:
        """Let the meta service choose other leaders at once. Call this after `Broker.close`."""
        await self.session.leave()
        await self._disconnect()

    async def _disconnect(self) -> None:
        await self._hand_overs.close()
        await self.session.close()
        await self.peers.close()

    async def wait_until_spare(self, wait_s: float, is_hurried: Callable[[], bool]) -> None:
        """Call slow replicas back from standby, and wait until no slot needs this broker."""
        self._health.is_stopping = True
        await self.readiness.wait_until_spare(wait_s, lambda: is_hurried() or bool(self.health()))

    def on_stopping(self) -> None:
        """Tell the other brokers that this one accepts no new clients."""
        self._peer_statuses.set_stopping()

    def has_place_for_clients(self) -> bool:
        """Return whether another broker accepts clients, and is not stopping."""
        return self._peer_statuses.accepts_clients()

    def on_clients_closing(self) -> None:
        """Tell the other brokers that this one has begun to close its clients."""
        self._peer_statuses.set_stage(Standing.CLOSING)

    async def settle(self) -> None:
        """Finish the work of a stopping broker, after all its clients are closed.

        This waits, each for a limited time, for the replies to their last requests, for the
        acknowledgement of pushed messages, and for brokers that stop at the same time and still
        replicate to this one.
        """
        self._peer_statuses.set_stage(Standing.CLOSED)
        for partition in self.router.partitions():
            partition.push_dispatcher.stop_delivering()
        if self._broker.audit is not None:
            self._broker.audit.report_omitted()
        await asyncio.sleep(NOTICE_S)
        # After this wait, it is known what the clients of those brokers have received from here.
        await self._peer_statuses.wait_for_peers(Standing.CLOSED)
        await self._wait_until_settled()
        for partition in self.router.partitions():
            partition.save_parts()
        for leader in list(self.replicator.leaders.values()):
            # A partition that closes stages its newest leases and audit events.
            self.replicator.close_for_hand_over(leader)
        await self._wait_until_settled()
        self._peer_statuses.set_stage(Standing.SETTLED)
        await self._peer_statuses.wait_for_peers(Standing.SETTLED)

    async def _wait_until_settled(self) -> None:
        now_s = self._broker.clock.monotonic_s
        until_s = now_s() + SETTLE_S
        # This polls, because several components would have to report the end of their work.
        while self._is_unsettled() and now_s() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_S / 100)

    def _is_unsettled(self) -> bool:
        """Return whether changes are not durable yet, or partitions still wait for clients."""
        if self.replicator.staged_bytes or self._audit_relay.is_busy:
            return True
        partitions = self.router.partitions()
        if self.has_place_for_clients() and any(each.has_moving_clients() for each in partitions):
            return True
        return any(each.push_dispatcher.is_waiting() for each in partitions)

    def _tick(self) -> None:
        delay_s = aligned_delay_s(self._broker.clock.monotonic_s(), TICK_S)
        self._ticking = self._broker.hooks.call_later(delay_s, self._tick)
        if self._pauses is not None:
            self._pauses.tick()
        if self._is_busy():
            self._rest.interrupt()
        if self._rest.skips_tick():
            return
        self._stored_bytes = self._broker.commit.stats.bytes
        self.replicator.tick()
        self._exchange_disk_reports()
        self._watch_failures()
        for slot, failure in self._broker.lag_reporter.step(self.router.partitions_here.slots):
            self.router.partitions_here.on_corruption(slot, failure)
        if self._broker.lag_reporter.backlog is not self._reported_backlog:
            self._reported_backlog = self._broker.lag_reporter.backlog
            self._peer_statuses.set_backlog(self._broker.report())

    def _is_busy(self) -> bool:
        """Return whether the tick may have work, for a reason that no event reports."""
        replicator, session = self.replicator, self.session
        has_stored = self._broker.commit.stats.bytes != self._stored_bytes
        if has_stored or replicator.staged_bytes:
            return True
        if len(replicator.serving) < len(replicator.leaders):
            return True  # A shard waits to be opened.
        if session.is_renewal_late() or not session.has_meta_lease():
            return True
        return not self._lost_links.has_all_links

    def _exchange_disk_reports(self) -> None:
        disk = self._broker.disk
        disk.node, disk.peers = self.node, self._peer_statuses.disk_reports()
        self._peer_statuses.set_space_level(
            self.replicator.space_levels.get(self.node, ENOUGH_ROOM), disk.report
        )
        self.replicator.freeing_space = {
            name for name, each in disk.peers.items() if each.slows_copies
        }
        disk.wants_census, self.session.slot_sizes = self.session.wants_census, disk.slot_sizes
        disk.expects_copy = self.node in self.replicator.space_levels and self._may_get_copy()

    def _may_get_copy(self) -> bool:
        """Whether a rebuild, a move or a drain may be waiting for space on this broker's disk."""
        drained = {name for name, broker in self.session.brokers.items() if broker.drain}
        return self.session.wants_census or any(
            self.node in slot.adding
            or (self.node not in slot.replicas and not drained.isdisjoint(slot.replicas))
            for slot in self.session.slots.values()
        )

    def _watch_failures(self) -> None:
        """Exchange what this broker knows of lost links and of slow brokers."""
        session, statuses, links = self.session, self._peer_statuses, self._lost_links
        lost = links.tick(session.incarnation, session.brokers.values(), statuses.received)
        session.set_links(lost, links.recently_linked)
        self.readiness.set_unreachable(set(lost) - links.recently_linked)
        statuses.update()
        self._health.tick()
        verdict = self._health.verdict
        if verdict is not None:
            self.readiness.on_standby(verdict.standby_shards)
        is_hung = verdict is not None and verdict.is_hung
        self.isolation.is_blocked = is_hung and self._broker.is_overloaded()
        self.isolation.update()

    def _commit_of(self, key: bytes) -> Commit | None:
        """Return the commit for the row of an agent, whose key begins with its slot."""
        partition = self.router.partitions_here.get(int.from_bytes(key[:2]))
        return partition.durable.commit if partition is not None else None

    # --- Events of the session --------------------------------------------------------------------

    def on_lease_changed(self, is_valid: bool) -> None:
        """The lease has ended, or is valid again."""
        if not self._is_started:
            return
        self._rest.interrupt()
        self.replicator.on_lease_changed(is_valid)
        self._peer_statuses.broadcast()
        self.isolation.update()

    def on_view_changed(self, delta: meta.Delta) -> None:
        """Brokers, slots or the configuration have changed; the session has the new state."""
        if self._is_closed or not self._is_started:
            return
        self._rest.interrupt()
        self._load_access()
        self._health.on_view_changed()
        alive = [broker for broker in self.session.brokers.values() if broker.state != meta.FENCED]
        places = {broker.id: (broker.peer_address, broker.incarnation) for broker in alive}
        self.peers.set_peers(places, {broker.id: broker.tls_name for broker in alive})
        self.readiness.on_slots_changed(delta.slots)
        self._shortages.on_view_changed(delta)
        self.replicator.on_slots_changed(delta.slots)
        self.router.on_slots_changed(delta.slots)
        urls = sorted(broker.client_address for broker in alive)
        if urls != self.urls:
            self.urls = urls
            self._events.on_urls_changed(urls)
        self._update_websockets()

    def _on_standings(self, link: BrokerLink, standings: Iterable[Standing]) -> None:
        self._peer_statuses.on_standings(link, standings)
        if (standing := self._peer_statuses.received.get(link)) is not None:
            self.replicator.on_space_level(link.node, standing.room)
            if standing.room != ENOUGH_ROOM:
                self._rest.interrupt()
        self._update_websockets()

    def _update_websockets(self) -> None:
        """Report the addresses for WebSocket clients if they have changed.

        A broker sends its address when a link opens, which is later than it appears in the view.
        """
        by_name = {
            **self._peer_statuses.websocket_addresses(),
            self.node: self._peer_statuses.websocket_address,
        }
        brokers = self.session.brokers
        addresses = {
            brokers[name].client_address: address
            for name, address in by_name.items()
            if address and name in brokers
        }
        if addresses != self._websockets:
            self._websockets = addresses
            self._events.on_websockets_changed(addresses)

    def _load_access(self) -> None:
        """Use the access document of the cluster."""
        config = self.session.config
        document = config.access if config is not None else ""
        try:
            self.router.load_access(document or None)
        except Mq9Error as failure:
            log.warning(
                "the access document of the cluster is not valid, "
                "the previous one stays in force: %s",
                failure.text,
            )

    def _change_access(self, document: str, previous: bytes, done: Done) -> None:
        """Store a new access document. Raises UNAVAILABLE if a broker is too old for it."""
        if self.feature_level < ALLOWED_KINDS and Checks(lines_of(document)).has_exemptions:
            reason = "KIND=allow and guard=$none need the newest release on all brokers"
            raise error("UNAVAILABLE", reason=reason)
        change = meta.AccessChange(document=document, previous=previous)
        self.session.configure(meta.Configure(access=change), done)

    # --- Events of the links ----------------------------------------------------------------------

    def _identity(self) -> PeerHello:
        """Return the hello of this broker. Without an incarnation, no link opens."""
        cluster_id = self.session.cluster_id
        incarnation = self.session.incarnation if cluster_id else 0
        return PeerHello(
            node=self.node,
            incarnation=incarnation,
            cluster_id=cluster_id,
            version=VERSION,
            min_version=VERSION_MIN,
        )

    def on_batch(self, link: BrokerLink, batch: PeerBatch) -> None:
        """Pass the messages of another broker to their handlers."""
        if self._is_closed:  # The store may be closed, so requests are only returned.
            self._on_forwards(link, batch.forwards)
            return
        present = batch.ListFields()
        if len(present) == 1:
            # Most batches have one kind of message, which saves the walk through all handlers.
            [(field, messages)] = present
            if field.name in self._handlers:
                self._handlers[field.name](link, messages)
            return
        fields = {field.name: messages for field, messages in present}
        for name, handle in self._handlers.items():
            if name in fields:
                handle(link, fields[name])

    def _on_forwards(self, link: BrokerLink, forwards: Iterable[bytes]) -> None:
        """Decode forwarded requests, which the backlog runs now or in a later iteration."""
        rows: list[Forward] = []
        for encoded in forwards:
            rows += read_forwards(encoded)
        self._backlog.add(self._run_forwards, link, rows)

    def _run_forwards(self, link: BrokerLink, rows: Iterable[Forward]) -> None:
        if self._is_closed:
            self.router.remote_requests.return_forwards(link, rows)
            return
        # What these requests stage is not the load of this broker's clients: see `load_bytes`.
        before = self.replicator.uncommitted_bytes
        self.router.remote_requests.on_forwards(link, rows)
        self.replicator.count_as_forwarded(self.replicator.uncommitted_bytes - before)

    def _unless_closed(self, handle: Handler, link: BrokerLink, rows: Sequence[Any]) -> None:
        if not self._is_closed:
            handle(link, rows)

    def on_link_up(self, link: BrokerLink) -> None:
        """This broker opened a link."""
        self._peer_statuses.on_link_up(link)
        self._interest.on_link_up(link)
        self.replicator.on_link_up(link)
        self.router.on_link_up(link)

    def on_link_down(self, link: BrokerLink) -> None:
        """A link that this broker opened has closed."""
        self._rest.interrupt()
        self._peer_statuses.on_link_down(link)
        self._interest.on_link_down(link)
        self.replicator.on_link_down(link)
        self._coordinator.on_link_down(link)
        self.router.on_link_down(link)
        self.session.report(link.node, link.incarnation)

    def on_accepted(self, link: BrokerLink) -> None:
        """Another broker opened a link."""
        self._peer_statuses.on_link_up(link)

    def on_accepted_down(self, link: BrokerLink) -> None:
        """A link that another broker opened has closed."""
        self._rest.interrupt()
        self._backlog.drop(link)
        self._peer_statuses.on_link_down(link)
        self._interest.on_link_down(link)
        self.router.on_link_down(link)

    # --- The view of the cluster (view.py) --------------------------------------------------------

    @property
    def node(self) -> str:
        return self.session.node

    @property
    def incarnation(self) -> int:
        return self.session.incarnation

    @property
    def slots(self) -> int:
        return self.session.slot_count

    @property
    def feature_level(self) -> int:
        return self.session.feature_level

    @property
    def replication_factor(self) -> int:
        config = self.session.config
        return config.replication_factor if config is not None else 1

    @property
    def min_in_sync(self) -> int:
        config = self.session.config
        return config.min_in_sync if config is not None else 1

    @property
    def cluster_id(self) -> str:
        return self.session.cluster_id.hex()

    @property
    def staged_bytes(self) -> int:
        return self.replicator.staged_bytes

    @property
    def load_bytes(self) -> int:
        return self.replicator.load_bytes

    def leader(self, slot: int) -> str:
        return self.session.leaders.get(slot, "")

    def leaders(self) -> Mapping[int, str]:
        return self.session.leaders

    def epoch(self, slot: int) -> int:
        known = self.session.slots.get(slot)
        return known.epoch if known is not None else 0

    def replicas(self, slot: int) -> list[ReplicaState]:
        known = self.session.slots.get(slot)
        leader = None if known is None else self.replicator.leaders.get(slot - known.slots_before)
        return [] if leader is None else leader.replica_states()

    def link(self, node: str) -> BrokerLink | None:
        link = self.peers.link(node)
        # A broker that has settled closes its links soon. A request to it could end with an
        # unknown outcome.
        return None if link in self._peer_statuses.settled else link

    def is_running(self, node: str) -> bool:
        broker = self.session.brokers.get(node)
        return broker is not None and broker.state != meta.FENCED

    def shortage(self, slot: int | None = None) -> str:
        # Without a lease, the view may be outdated.
        return self._shortages.cause(slot) if self.session.lease_lasts() else ""

    def may_serve(self) -> bool:
        return self.session.lease_holds()

    def is_recent(self) -> bool:
        return self.session.lease_lasts()

    # --- For extensions ---------------------------------------------------------------------------

    def partition(self, slot: int) -> Partition | None:
        """Return the partition of a slot, if this broker serves it."""
        return self.router.partitions_here.get(slot)

    def is_congested_to(self, node: str) -> bool:
        """Return whether a link to a broker is congested, whichever of the two has opened it."""
        return any(link.node == node and link.is_congested for link in self._peer_statuses.received)

    def advertise(self, field: str, address: str) -> None:
        """Send the address of a listener in this field of `Standing`. Call this before `start`."""
        self._peer_statuses.addresses[field] = address

    def advertised(self, field: str) -> Mapping[str, str]:
        """Return the addresses that the brokers advertise in a field of `Standing`, by name."""
        return {
            **self._peer_statuses.addresses_in(field),
            self.node: self._peer_statuses.addresses[field],
        }

    # --- Monitoring -------------------------------------------------------------------------------

    def other_urls(self) -> list[str]:
        """Return the addresses at which clients reach the other brokers."""
        return [url for url in self.urls if url != self.session.client_address]

    def health(self) -> str:
        """Return why this broker does not serve its slots; empty if it does."""
        if self.session.failure is not None:
            return (
                f"this broker is not a member of the cluster any more: {self.session.failure.text}"
            )
        if self._health.verdict is not None and self._health.verdict.is_hung:
            return slow_text(self._health.verdict)
        if self.session.view_check.problem:
            return self.session.view_check.problem
        if not self.session.lease_lasts():
            problem = (
                "the lease has ended: the meta service is out of reach, or has ended the session"
            )
            if self.isolation.is_isolated:
                problem += ", and clients are sent to other brokers"
            return problem
        if self.isolation.is_isolated:
            problem = "this broker reaches too few other brokers, and clients are sent to them"
            return f"{problem}: {self._explain_missing_links(self.session.other_data_brokers)}"
        return ""

    def link_warning(self) -> str:
        """Return why this broker, which has no data, cannot work with some leaders; else empty.

        That does not make it unhealthy. The fault may be the leader's, and a load balancer would
        then lose all stateless brokers.
        """
        if self.session.holds_data:
            return ""
        leaders = self.readiness.unreachable.intersection(self.session.leaders.values())
        return self._explain_missing_links(leaders)

    def _explain_missing_links(self, names: set[str]) -> str:
        return explain_missing_links(
            names, self._peer_statuses.received, self.peers.failure, self.session.peer_address
        )

    def fatal_failure(self) -> Mq9Error | None:
        """Return why this process is of no more use to the cluster, if that is so.

        Its next start repairs the cause, or names the remedy.
        """
        store, config = self._broker.store, self.session.config
        if not isinstance(store, LmdbStore):
            return self.session.failure
        is_replicated = config is not None and config.replication_factor > 1
        # The only replica keeps running after a failed write, because no other one could take over.
        write_failure = store.failure if is_replicated else None
        return self.session.failure or store.corruption or write_failure

    @property
    def stalled_jobs(self) -> str:
        """The jobs of the whole cluster that need an operator; empty if there are none."""
        return self._hand_overs.stalled

    def stats(self) -> dict[str, Any]:
        """Return the state and the counters for monitoring."""
        session, replicator, timekeeper = self.session, self.replicator, self._broker.timekeeper
        storing = [broker for broker in session.brokers.values() if not broker.without_storage]
        return {
            "node": self.node,
            "incarnation": session.incarnation,
            "peer_address": session.peer_address,
            "lease": session.lease_lasts(),
            "reaches_meta": session.has_meta_lease(),
            "cut_off": self.isolation.is_isolated,
            "clock_error_s": timekeeper.error_ms / 1000 if timekeeper is not None else 0.0,
            "rev": session.rev,
            "without_storage": session.without_storage,
            "brokers": len(storing),
            "brokers_alive": sum(broker.state != meta.FENCED for broker in storing),
            "brokers_without_storage": len(session.brokers) - len(storing),
            "peers_up": sorted(self.peers.up()),
            "slots": self.slots,
            "shards_led": len(replicator.leaders),
            "slots_led": sum(len(leader.shard) for leader in replicator.leaders.values()),
            "slots_served": len(self.router.partitions_here.slots),
            "slots_followed": sum(
                len(follower.log.shard) for follower in replicator.followers.values()
            ),
            "copied_bytes": replicator.copied_bytes,
            "slow_brokers": sorted(session.slow_brokers),
            "is_slow": self._health.verdict is not None,
            **self.router.stats(),
        }
