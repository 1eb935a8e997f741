"""Finds the broker of each mailbox. This is the `Cluster` of a broker that is a cluster member.

The router builds the parts below, and passes events between them, the partitions of this broker
and the links to other brokers.

    forwarder.py                     sends the requests of local clients to other brokers
    remote_requests.py               runs the requests of remote clients
    ../push/routed_subscriptions.py  takes the subscriptions of local clients to their mailboxes
    ../push/remote_subscribers.py    serves the subscriptions of remote clients
    public_directory.py              lists the public mailboxes of all brokers
    departures.py                    brings the requests of a moving connection to rest
    lease_holders.py                 finds the connections of leases after a change of leader
    keepalives.py                    takes the heartbeats of agents to all leaders
    watched_agents.py                announces and reads the agents that clients watch
    quota_reports.py                 exchanges the use of quotas
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.base.loop_hooks import Cancellable
from broker_node.base.subjects import PUBLIC_LIST
from broker_node.base.ticks import aligned_delay_s
from broker_node.cluster.extension import ClusterExtension
from broker_node.cluster.partitions import ServedPartitions
from broker_node.cluster.push.remote_subscribers import RemoteSubscribers
from broker_node.cluster.push.routed_subscriptions import RoutedSubscriptions
from broker_node.cluster.routing.departures import END_WAITS, Departures
from broker_node.cluster.routing.envelopes import RETURNED, RETURNING, Reply, read_replies
from broker_node.cluster.routing.forwarder import Forwarder
from broker_node.cluster.routing.keepalives import RENEW, Keepalives
from broker_node.cluster.routing.lease_holders import FIND_HOLDERS, LeaseHolders
from broker_node.cluster.routing.login_reports import LOGINS, LoginReports
from broker_node.cluster.routing.public_directory import (
    LIST_PUBLIC,
    MISSED_PUBLIC,
    PublicMailboxLists,
)
from broker_node.cluster.routing.quota_reports import QUOTA_USE, QuotaReports
from broker_node.cluster.routing.remote_requests import (
    InternalHandler,
    RemoteRequest,
    RemoteRequestHandler,
    client_error,
)
from broker_node.cluster.routing.watched_agents import AGENTS_CHANGED, READ_AGENTS, WatchedAgents
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.commands.all_brokers import Agents, OnUses, Uses
from broker_node.commands.forwardable import Forwardable, InternalRequest
from broker_node.commands.handlers.msg_send import MixedSendBurst, SendBurst
from broker_node.commands.names import LOOK_UP, uses_of
from broker_node.commands.request import Effect, Request, Scope
from broker_node.commands.request_ids import identify
from broker_node.commands.request_slots import slot_for, slot_of_mailbox
from broker_node.commands.routing.in_flight import RoutedInFlight
from broker_node.mailbox.context import context, entries
from broker_node.mailbox.operations import answers, returns
from broker_node.mailbox.reports.load import READ_LOAD, on_load_query
from broker_node.mailbox.routing.pins import PIN
from broker_node.mailbox.shared.flows import READ_FLOWS, FlowReport, OnFlows, total_flows
from broker_node.mailbox.tasks import claims
from broker_node.mailbox.tasks.rerouting import EVACUATE
from broker_node.mailbox.tasks.reviews import REJECT
from broker_node.mailbox.writing import transfers
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from broker_node.storage.layout import slot_of
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import RECLAIM_TICK_S, STAGED_BYTES_MAX
from mq9.errors import Mq9Error, UnavailableError, error
from mq9.nats.frames import Publish

if TYPE_CHECKING:
    from broker_node.dispatch.broker import Broker


_RECORDED: Final = Effect.RECORDED  # Reading a member of an enum is slow.

# Stores a new access document in the meta service, see `Cluster.change_access`.
ChangeAccess = Callable[[str, bytes, Callable[[Mq9Error | None], None]], None]


class MailboxRouter:
    """The `Cluster` of the broker, and the receiver of the events of its partitions.

    Three tables dispatch what other brokers send:

    - `handlers` has a function for each field of PeerBatch that concerns mailboxes.
    - `internal_handlers` has one for each subject of a request that a broker sends for itself.
    - `notices` has one for each subject of a notice, which gets no reply.

    Extensions and the monitoring add entries to the last two.
    """

    only_partition = None

    def __init__(
        self,
        broker: Broker,
        view: ClusterView,
        agents: Agents,
        change_access: ChangeAccess,
        on_closed: Callable[[], None],
    ) -> None:
        """`on_closed` is called after all requests are rejected, before the store is closed."""
        self.agents = agents
        self.routed = RoutedInFlight()
        self.partitions_here = ServedPartitions(broker, view, self)
        self.mixed_sends = self.partitions_here.mixed_sends
        self._broker = broker
        self._view = view
        self._tick_timer: Cancellable | None = None
        self._is_closed = False
        self._on_closed = on_closed
        self._links: dict[str, PeerLink] = {}  # those that this broker has opened, by broker
        self._leaders: dict[int, tuple[str, int]] = {}  # by slot: the last known leader and epoch
        self.forwarder = Forwarder(
            view, broker.clock, broker.hooks, self._run, broker.latency, broker.access
        )
        self._windows = self.forwarder.windows
        self.holders = LeaseHolders(view, self.partitions_here, self.forwarder, broker.hooks)
        self.subscriptions = RoutedSubscriptions(view, self.partitions_here, broker.hooks)
        self.subscribers = RemoteSubscribers(self.partitions_here)
        self._lists = PublicMailboxLists(view, self.partitions_here, self.forwarder, broker.scans)
        self.list_public = self._lists.find
        self.change_access = change_access
        self.keepalives = Keepalives(broker.registry, view, broker.hooks, self.request_node)
        self.keep_alive = self.keepalives.add
        watched_agents = WatchedAgents(broker.registry, view, self._links, self.request_node)
        self.read_agents, self.announce_agents = watched_agents.read, watched_agents.announce
        self._quotas = QuotaReports(broker.accounts.quotas, view, self._links, broker.hooks)
        broker.accounts.on_tick = self._quotas.tick  # also on a broker without slots
        self.notices: dict[bytes, Callable[[PeerLink, bytes], None]] = {
            RETURNING: lambda link, slot: self.forwarder.on_returning(link, int(slot)),
            RETURNED: lambda link, slot: self.forwarder.on_all_returned(link, int(slot)),
            QUOTA_USE: self._quotas.on_notice,
            AGENTS_CHANGED: watched_agents.on_notice,
        }
        self._logins = self._share_logins()
        self.internal_handlers: dict[bytes, InternalHandler] = {
            LIST_PUBLIC: self._lists.on_request,
            READ_FLOWS: self._on_read_flows,
            LOOK_UP: self._on_look_up,
            RENEW: self.keepalives.on_request,
            READ_AGENTS: watched_agents.on_request,
            FIND_HOLDERS: self.holders.on_request,
            **self._partition_handlers(),
        }
        self.remote_requests = RemoteRequestHandler(
            broker, view, self.partitions_here, self.internal_handlers, self.holders
        )
        self.departures = Departures(
            view.node, self, self.forwarder, self._windows, self.remote_requests
        )
        self.internal_handlers[END_WAITS] = self.departures.on_request
        self._extensions = [
            each for each in broker.extensions if isinstance(each, ClusterExtension)
        ]
        for extension in self._extensions:
            extension.join(self, view)
        self.handlers = self._batch_handlers()

    def _share_logins(self) -> LoginReports | None:
        """Exchange the latest logins with the other brokers, if this one keeps them."""
        logins = self._broker.access.logins
        if logins is None:
            return None
        reports = LoginReports(logins, self._links, self._broker.hooks)
        self.notices[LOGINS] = reports.on_notice
        return reports

    def _batch_handlers(self) -> Mapping[str, Callable[[Any, Iterable[Any]], None]]:
        """Return the handlers of the router's fields of PeerBatch.

        A batch is handled in this order, so the requests of a client come before its end.
        """
        return {
            "forwards": self.remote_requests.on_forwards,
            "gone": self.remote_requests.on_gone,
            "replies": self._on_replies,
            "subs": self.subscribers.on_subs,
            "credits": self.subscribers.on_credits,
            "pushes": self.subscriptions.on_pushes,
        }

    def _partition_handlers(self) -> dict[bytes, InternalHandler]:
        """Return the handlers that pass an internal request to the partition of its slot."""
        served = self.partition
        return {
            transfers.CHECK: lambda slot, body, done: served(slot).transfers.on_check(body, done),
            transfers.STORE: lambda slot, body, done: served(slot).transfers.on_store(body, done),
            context.SELECT: lambda slot, body, done: served(slot).contexts.on_request(body, done),
            entries.READ_HISTORY: lambda slot, body, done: served(slot).entries.on_request(
                body, done
            ),
            claims.CLAIM: lambda slot, body, done: served(slot).claims.on_request(body, done),
            answers.ANSWER: lambda slot, body, done: served(slot).answers.on_request(body, done),
            returns.AUDIENCE: lambda slot, body, done: served(slot).returns.on_request(body, done),
            REJECT: lambda slot, body, done: served(slot).tasks.reviews.on_request(body, done),
            READ_LOAD: lambda slot, body, done: on_load_query(served(slot).writer, body, done),
            EVACUATE: lambda slot, body, done: served(slot).tasks.rerouting.on_evacuate(body, done),
            PIN: lambda slot, body, done: served(slot).pins.on_request(body, done),
        }

    # --- For the broker ---------------------------------------------------------------------------

    @property
    def staged_bytes(self) -> int:
        return self._view.staged_bytes + self.forwarder.bytes

    @property
    def load_bytes(self) -> int:
        for link in self._links.values():
            if link.is_half_full:
                # At this load, only connections with very little input continue.
                return STAGED_BYTES_MAX // 2
        return self._view.load_bytes + self.forwarder.load_bytes

    def locate(self, request: Request) -> Partition | None:
        """Return the partition of a request here, or pass the request on and return None."""
        if request.client.id not in self.holders.clients and not request.is_remote:
            self.holders.on_local_client(request.client)
        if request.slot < 0:  # The slot has not been computed yet.
            if request.command.effect is _RECORDED:
                identify(request)
            request.slot = slot_for(request, self._view.slots)
            if request.command.scope is Scope.AGENT:
                self.departures.on_agent_request(request)
        partition = self.partitions_here.get(request.slot)
        if partition is None:
            if isinstance(request, RemoteRequest) and self._broker.access.searches.is_releasing:
                self.remote_requests.return_request(request)
            elif isinstance(request, RemoteRequest) and request.needs_client:
                # Only the client's own broker can tell the next leader when the client disconnects.
                request.reply_moved()
            else:
                request.is_forwarded = True
                self.forwarder.forward(self._windows.relayed(request))
        elif self._windows.paused:
            self._windows.on_served_here(request)
        return partition

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        slot = slot_of_mailbox(address, self._view.slots)
        return slot, self.partitions_here.get(slot)

    def read_flows(self, done: OnFlows) -> None:
        """Add up the task flows of all brokers. The sum is partial if a broker cannot report."""
        others = {*self._links, *self._view.leaders().values()} - {self._view.node, ""}
        reports = [self._broker.flows.report(self._broker.clock.wall_ms())]

        def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
            if failure:
                reports.append(FlowReport(is_partial=True))
            else:
                reports.append(msgspec.msgpack.decode(reply, type=FlowReport))
            if len(reports) > len(others):
                done(total_flows(reports))

        if not others:
            done(total_flows(reports))
            return
        for node in others:
            self.request_node(node, InternalRequest(READ_FLOWS, b"", on_reply))

    def _on_read_flows(self, _slot: int, _body: bytes, done: transfers.ReplyDone) -> None:
        report = self._broker.flows.report(self._broker.clock.wall_ms())
        done(None, msgspec.msgpack.encode(report))

    def look_up(self, text: str, done: OnUses) -> None:
        """Ask the leader of a name's slot how the name is used."""

        def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
            done(failure or msgspec.msgpack.decode(reply, type=Uses))

        name = text.encode()
        self.request_slot(slot_of(name, self._view.slots), LOOK_UP, name, on_reply)

    def _on_look_up(self, slot: int, name: bytes, done: transfers.ReplyDone) -> None:
        uses = uses_of(name.decode(), self.partition(slot).mailboxes, self._broker.registry)
        done(None, msgspec.msgpack.encode(uses))

    def forward_sends(self, sends: SendBurst, burst: list[Publish]) -> int:
        return self.forwarder.forward_sends(sends, burst)

    def forward_mixed(
        self, sends: MixedSendBurst, burst: list[Publish]
    ) -> tuple[int, list[Publish], Partition | None]:
        count, here, slot = self.forwarder.forward_mixed(sends, burst, self.partitions_here.slots)
        return count, here, self.partitions_here.get(slot)

    def final_error(self, request: Request, failure: Mq9Error) -> Mq9Error | None:
        """Return the error for the client, or None if the request was passed on instead.

        UNAVAILABLE is not final if the slot has left this broker, or if the request is a long poll
        that was ended so that its connection can move (departures.py).
        """
        if request.slot < 0:  # The request concerns no slot.
            return self._with_shortage(failure, None)
        partition = self.partitions_here.get(request.slot)
        failure = client_error(partition, failure)
        is_departing = self.departures.is_ending_waits and request.is_long_poll
        continues_elsewhere = partition is None or is_departing
        if not continues_elsewhere or not isinstance(failure, UnavailableError):
            return self._with_shortage(failure, None)  # The request may have needed other slots.
        if isinstance(request, RemoteRequest):
            request.reply_moved()
            return None
        if request.is_repeatable and not self._is_closed:
            self.forwarder.forward_again(self._windows.relayed(request))
            return None
        return self._with_shortage(failure, request.slot)

    def _with_shortage(self, failure: Mq9Error, slot: int | None) -> Mq9Error:
        """Begin the text of UNAVAILABLE with its cause if too few brokers run for the slot.

        With None as `slot`, a shortage for any slot counts.
        """
        cause = self._view.shortage(slot) if type(failure) is UnavailableError else ""
        if not cause or cause in failure.text:
            return failure
        detail = failure.text.removeprefix("unavailable: ")
        return error("UNAVAILABLE", reason=f"{cause} ({detail})")

    def _run(self, request: Forwardable) -> bool:
        """Run a request for the forwarder, or return False if its slot is not served here."""
        if self.partitions_here.get(request.slot) is None:
            return False
        if type(request) is InternalRequest:
            self.remote_requests.run_local(request)
        else:
            assert isinstance(request, Request)
            self._broker.process(request)
        return True

    def partitions(self) -> Collection[Partition]:
        return self.partitions_here.all()

    def subscribe(self, client: Client, sub: Subscription) -> None:
        self.subscriptions.add(client, sub)

    def unsubscribe(self, sub: Subscription) -> None:
        self.subscriptions.remove(sub)

    def end_waits(self, client: Client) -> None:
        for partition in list(self.partitions()):
            partition.end_waits(client.id)
        self.forwarder.end_waits(client.id)

    def client_closed(self, client: Client) -> None:
        self.subscriptions.on_client_closed(client)
        for partition in list(self.partitions()):
            partition.client_closed(client)
        self.forwarder.on_client_closed(client)
        self.holders.on_client_closed(client)
        self.departures.registrants.discard(client.id)

    def client_writable(self, client: Client) -> None:
        for partition in list(self.partitions()):
            partition.client_writable(client)
        self.subscriptions.on_client_writable(client)

    def has_unflushed_messages(self, client: Client) -> bool:
        is_pushed_here = any(
            each.push_dispatcher.has_unflushed_messages(client) for each in list(self.partitions())
        )
        return is_pushed_here or self.subscriptions.has_unflushed_messages(client)

    def stats(self) -> dict[str, int]:
        """Return the counters for monitoring."""
        return {
            "forwarded": self.forwarder.forwarded,
            "moved_connections": self.departures.moved,
            "in_flight": self.forwarder.in_flight,
            "waiting": len(self.forwarder.pending),
            "subscriptions": len(self.subscriptions),
            "subscribers": len(self.subscribers),
            **self.remote_requests.stats(),
        }

    def close(self) -> None:
        self._is_closed = True
        if self._logins is not None:
            self._logins.close()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self.keepalives.send()
        self.subscriptions.close()
        self.forwarder.close()
        self._on_closed()

    # --- Events of the partitions here ------------------------------------------------------------

    def on_opened(self, partition: Partition) -> None:
        assert partition.shard is not None
        if self._tick_timer is None:
            self._tick()
        for slot in partition.shard:
            self.subscriptions.on_slot_opened(slot)
            self.forwarder.retry_slot(slot)

    def on_closing(self, partition: Partition) -> None:
        assert partition.shard is not None
        self.subscribers.on_closing(partition)
        self.remote_requests.on_closing(partition)
        self.holders.on_closing(partition)
        for slot in partition.shard:
            self.subscriptions.on_closing(slot, partition)

    def on_public_change(self, mailbox: dict[str, Any], event: str) -> None:
        """Notify the other brokers, which have subscribers of the public directory too."""
        notice = Reply(0, subject=PUBLIC_LIST, payload=msgspec.msgpack.encode((mailbox, event)))
        for link in self._links.values():
            link.send_row("replies", notice, notice.size)

    def request_slot(
        self, slot: int, subject: bytes, body: bytes, done: transfers.ReplyDone
    ) -> None:
        """Send an internal request to the leader of a slot, which may be this broker."""
        self.forwarder.forward(InternalRequest(subject, body, done, slot))

    def request_node(self, node: str, request: InternalRequest) -> None:
        """Send an internal request to one other broker, whatever it leads."""
        self.forwarder.send_to_node(node, request)

    @property
    def linked_nodes(self) -> Collection[str]:
        return self._links.keys()

    def partition(self, slot: int) -> Partition:
        """Return the partition of a slot for an internal request. Raises UNAVAILABLE."""
        partition = self.partitions_here.get(slot)
        if partition is None:  # The lease has just ended.
            raise error("UNAVAILABLE", reason="the mailbox is moving to another broker")
        return partition

    def _tick(self) -> None:
        delay_s = aligned_delay_s(self._broker.clock.monotonic_s(), RECLAIM_TICK_S)
        self._tick_timer = self._broker.hooks.call_later(delay_s, self._tick)
        self.subscribers.tick()
        self.remote_requests.end_dropped()

    # --- Events of the cluster --------------------------------------------------------------------

    def load_access(self, document: str | None) -> None:
        """Use the access document of the view. Raises an Mq9Error if it is invalid.

        Without a lease, the change can be of any age, so the gate may have admitted the waiting
        requests long after their revocation. See docs/design/access.md#revocation.
        """
        access = self._broker.access
        previous = access.policy
        access.load(document)
        if access.policy is not previous and not self._view.is_recent():
            self.forwarder.reject_admitted()

    def on_slots_changed(self, slots: Iterable[meta.Slot]) -> None:
        """Pass on that the view of these slots is new or has changed."""
        for slot in slots:
            self.subscriptions.on_slot_changed(slot.slot)
            self.forwarder.on_slot_changed(slot)
            leader, epoch = self._view.leader(slot.slot), self._view.epoch(slot.slot)
            if not leader or self._leaders.get(slot.slot) == (leader, epoch):
                continue
            self._leaders[slot.slot] = leader, epoch
            # The former leader may have died before it announced a change.
            self._on_missed_changes()
            for extension in self._extensions:
                extension.on_leader(slot.slot)

    def on_link_up(self, link: PeerLink) -> None:
        """Begin to use a link that this broker has opened."""
        self._links[link.node] = link
        self.holders.note_incarnation()
        # Without a link, the other broker has missed the changes of public mailboxes and agents.
        notice = Reply(0, subject=MISSED_PUBLIC)
        link.send_row("replies", notice, notice.size)
        for extension in self._extensions:
            extension.on_link_up(link)
        self._quotas.send()
        if self._logins is not None:
            self._logins.on_link_up(link)
        self.subscriptions.on_link_up(link)
        self.forwarder.on_link_up(link)

    def on_link_down(self, link: PeerLink) -> None:
        """Tell all parts that a link has closed, whichever broker had opened it."""
        if self._links.get(link.node) is link:
            del self._links[link.node]
        self._quotas.on_link_down(link)
        self.subscriptions.on_link_down(link)
        self.forwarder.on_link_down(link)
        self.subscribers.on_link_down(link)
        self.remote_requests.on_link_down(link)
        for extension in self._extensions:
            extension.on_link_down(link)

    def _on_replies(self, link: PeerLink, batches: Iterable[bytes]) -> None:
        for batch in batches:
            self.forwarder.on_replies(link, read_replies(batch), self._on_notice)

    def _on_notice(self, link: PeerLink, reply: Reply) -> None:
        """Handle a notice from the table `notices`, or one about public mailboxes."""
        if reply.subject in self.notices:
            self.notices[reply.subject](link, reply.payload)
        elif reply.subject == PUBLIC_LIST:
            mailbox, event = msgspec.msgpack.decode(reply.payload)
            self._broker.directory.on_change(mailbox, event)
        elif reply.subject == MISSED_PUBLIC:
            self._on_missed_changes()

    def _on_missed_changes(self) -> None:
        """Refresh the watchers of public mailboxes and agents, because notices may be lost."""
        self._broker.directory.resync()
        self._broker.registry.changes.restart()
