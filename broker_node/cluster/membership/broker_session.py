"""The session of this broker with the meta service: its registration, lease and view.

    session = BrokerSession(settings, clock, disk_id, lag_reporter, events)
    # This returns when the broker is registered, and has a view and a valid lease.
    await session.start("10.0.0.1:9324", "10.0.0.1:4222")

A broker serves its slots only while its lease is valid (lease.py). The heartbeats that renew the
lease have a thread of their own (heartbeats.py), so that it does not end because the event loop is
busy.

If the meta service ends the session (another broker took its slots), the broker stops serving at
once and registers again, as a new incarnation.

The view must never go back to an older state. A meta node can lag behind the others, and a whole
service can be restored from a backup. So the session ignores a view that lacks a change which this
broker knows. If the whole service lacks that change, the broker registers again, and first offers
its own view to the service (view_check.py).
"""

import asyncio
import logging
import math
import shutil
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import aclosing, suppress
from typing import Any, Final, NamedTuple, Protocol

import anyio
import msgspec

from broker_node.base.callbacks import Done
from broker_node.base.start_wait import StartWait
from broker_node.base.ticks import aligned_delay_s
from broker_node.cluster.membership.cluster_time import ClusterTime
from broker_node.cluster.membership.first_broker import check_view
from broker_node.cluster.membership.floor import check_floor
from broker_node.cluster.membership.heartbeats import HeartbeatThread
from broker_node.cluster.membership.isr_client import IsrClient
from broker_node.cluster.membership.known_addresses import KnownAddresses
from broker_node.cluster.membership.lease import BrokerLease, short_lease_s
from broker_node.cluster.membership.offset_reporter import OffsetReporter
from broker_node.cluster.membership.plan_notices import PlanNotices
from broker_node.cluster.membership.view_check import ViewCheck, has_data
from broker_node.cluster.membership.without_storage import check_cluster_level
from broker_node.cluster.transport.certificates import cluster_certificates
from broker_node.cluster.transport.tasks import uncancelled
from broker_node.mailbox.disk_space import SlotSize
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.storage.interface import Store
from meta_service.api.client import Access, MetaClient
from meta_service.api.data_brokers import data_brokers
from meta_service.api.floor import floor_text, older_brokers
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.versions import is_behind, known_view
from mq9 import __version__
from mq9.common.base.clock import Clock
from mq9.common.config.features import FEATURE_LEVEL, FLOOR, PROMISES
from mq9.common.config.limits import SLOTS
from mq9.common.config.peer_status import PeerStatus
from mq9.common.config.settings import Settings
from mq9.common.net.address_book import SAVE_S
from mq9.errors import Mq9Error, UnavailableError, error

log = logging.getLogger("mq9.cluster")

# A start that has no reply or no lease after this time says why it waits.
START_ATTEMPT_S: Final = 3.0
# The pause between two registrations, and between two attempts to watch the meta service.
REGISTER_PAUSE_S: Final = 0.5
# The timeout of the request to leave. If that request fails, the session expires by itself.
LEAVE_S: Final = 2.0
# How long the slots of a stopping broker wait for its last report of offsets.
LAST_OFFSETS_S: Final = 0.1
# After this share of the lease without a reply, the broker tries the next meta node.
ANSWER_SHARE: Final = 0.4
# How long a stored change of the configuration waits for the watch before it is confirmed anyway.
CONFIRM_WAIT_S: Final = 1.0
# A broker whose disk has hung for so long lets its session end, until the commit returns.
DEAD_DISK_S: Final = 60.0


class SessionEvents(Protocol):
    """The events that the session reports to its broker."""

    def on_view_changed(self, delta: meta.Delta) -> None:
        """Brokers, slots or the configuration have changed; the session has the new state."""

    def on_lease_changed(self, is_valid: bool) -> None:
        """The lease has ended, or is valid again."""


class Storage(NamedTuple):
    """What the session tells the meta service about the data of its broker."""

    store: Store | None = None  # has the view that the broker knew before its start
    has_archive_problem: Callable[[], bool] = lambda: False  # for heartbeats
    stuck_s: Callable[[], float] = float  # `GroupCommit.stuck_s`, for the heartbeat thread
    policy_outages: Callable[[], list[str]] = list  # why it stores no messages for some mailboxes


NO_STORAGE: Final = Storage()


class BrokerSession:
    """The session of one broker.

    Everything runs on the event loop, except `_add_times` and `_on_reply`.
    """

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        disk_id: bytes,
        lag_reporter: LagReporter,
        events: SessionEvents,
        storage: Storage = NO_STORAGE,
    ) -> None:
        """Prepare the session. Raises INVALID_REQUEST for certificates that cannot be read."""
        self.node = settings.node_id
        self.without_storage = not settings.weight
        self.incarnation = 0
        self.peer_address = self.client_address = ""  # `start` sets them.
        self.brokers: dict[str, meta.Broker] = {}
        self.slots: dict[int, meta.Slot] = {}
        self.leaders: dict[int, str] = {}  # slot -> leader; only slots that have one
        self.other_data_brokers: set[str] = set()  # only those that have a session
        self.holds_data = False  # whether this broker is a data broker
        self.config: meta.ClusterConfig | None = None
        self.rev = 0
        self._announced_rev = 0  # of the last change, according to the latest heartbeat reply
        self.certificates = cluster_certificates(settings)
        self._access = Access(settings.cluster_token, certificates=self.certificates)
        self.addresses = KnownAddresses.load(settings)
        self.client = MetaClient(self.addresses.meta_nodes, self._access)
        self._isr_client = IsrClient(self)
        self.request_isr = self._isr_client.request
        self._offset_reporter = OffsetReporter(self.client, self.slots)
        self.on_floors_changed = self._offset_reporter.on_floors_changed
        self._lag_reporter = lag_reporter
        self._storage = storage
        self._events = events
        self._settings = settings
        self._clock = clock
        self.time = ClusterTime(clock)
        # Without a disk id, a restart need not wait for the old session.
        self._disk_id = b"" if self.without_storage else disk_id
        # The next registration tells the meta service about a loss.
        self.has_lost_data = storage.store is not None and storage.store.may_lack_commits
        self.view_check = ViewCheck(self.node, storage.store)
        self._heartbeat_s = 0.0
        self._registered_s = -math.inf
        self._lease = BrokerLease(clock.monotonic_s)
        self._had_lease = False
        self.lease_lasts = self._lease.lasts
        self.has_meta_lease = self._lease.is_from_meta
        self.is_renewal_late = self._lease.is_late
        self._prepare_heartbeats()
        self._must_reregister = False
        self._is_registering = False
        # Set when the session has ended, or when the heartbeat has urgent news.
        self._wake_heartbeat = asyncio.Event()
        # The times in replies to heartbeats, as arguments for `ClusterTime.observe`.
        self._times: deque[tuple[float, float, int, int]] = deque()
        self._is_elsewhere = False  # the meta service is that of another cluster
        self._is_refusing_view = False  # for good, so the membership ends
        self._lease_timer: asyncio.TimerHandle | None = None
        self._first_lease = asyncio.Event()
        self.failure: Mq9Error | None = None  # the error that ended the membership for good
        self._runner: asyncio.Task[None] | None = None  # runs while the session lasts
        self._requests: set[asyncio.Task[None]] = set()
        self._unconfirmed: list[tuple[int, Done]] = []  # see `_confirm_changes`

    def _prepare_heartbeats(self) -> None:
        """Set what heartbeats report, and what their replies bring, to its first value."""
        self._lost_brokers: list[str] = []
        self._recently_linked: set[str] = set()
        self.slot_sizes: Mapping[int, SlotSize] = {}  # The owner sets them while `wants_census`.
        # Federation and broker_health.py replace these functions.
        self.other_clusters: Callable[[], list[PeerStatus]] = list
        self.report_health: Callable[[], meta.HealthReport] = meta.HealthReport

        # The running brokers that have lost this one, as it has lost them.
        self.cut_from: set[str] = set()
        self.wants_census = False
        self.slow_brokers: Mapping[str, meta.SlowBroker] = {}
        self.wants_probes = False
        self.plan_notices = PlanNotices(self._clock.monotonic_s)

    async def start(
        self, peer_address: str, client_address: str, wait: StartWait | None = None
    ) -> None:
        """Register, and wait for the view of the cluster and for the lease.

        Other brokers reach this broker at `peer_address`, and clients at `client_address`. Raises
        an Mq9Error if the meta service rejects the broker, or if `wait` is stopped.
        """
        self.peer_address, self.client_address = peer_address, client_address
        self._loop = asyncio.get_running_loop()
        wait = wait or StartWait(self._clock)
        try:
            if (refusal := await wait.until(self._join)) is not None:
                raise refusal
            self._apply(await wait.until(self._first_view))
            self._runner = asyncio.create_task(self._run())
            await wait.until(self._get_first_lease)
        except BaseException:  # whatever the reason is, no task may keep running
            await self.close()
            raise
        if self.failure is not None:
            await self.close()
            raise self.failure

    async def _join(self) -> Mq9Error | None:
        """Try once to register. Return the error if the meta service rejects this broker."""
        view = await self._first_view()
        await check_floor(self.client, view, self.node)
        check_view(view, self._settings)
        if self.without_storage:
            check_cluster_level(view)
        try:
            await self._register()
        except UnavailableError as failure:
            # A rejection has the same code as a missing reply. The failure counts as a rejection
            # if the service replies both before and after it. Otherwise this read raises an error,
            # and the start tries again.
            await self.client.view(deadline_s=START_ATTEMPT_S)
            return failure
        return None

    async def _first_view(self) -> meta.Delta:
        """Return the view at the start. Raises UNAVAILABLE until the cluster exists."""
        view = await self.client.view(deadline_s=START_ATTEMPT_S)
        if not view.config.cluster_id:
            raise error("UNAVAILABLE", reason="the meta nodes have not created the cluster yet")
        return await self.view_check.at_start(self.client, view)

    async def _get_first_lease(self) -> None:
        """Wait for the first lease. Raises UNAVAILABLE after START_ATTEMPT_S."""
        with anyio.move_on_after(START_ATTEMPT_S):
            await self._first_lease.wait()
        if not self._first_lease.is_set():
            raise error("UNAVAILABLE", reason="the meta service has given no lease yet")

    def reregister(self) -> None:
        """Give up all slots that this broker leads, and register as a new incarnation."""
        self._must_reregister = True
        self._wake_heartbeat.set()
        self._end_lease()

    async def leave(self) -> None:
        """End the session, so that other brokers take over at once.

        This broker must have stopped serving before.
        """
        await self._offset_reporter.finish(LAST_OFFSETS_S)
        await self._stop()
        self._end_lease()
        # Never tell another cluster: it can have a broker with the same name.
        if not self.incarnation or self._is_elsewhere:
            return
        try:
            async with asyncio.timeout(LEAVE_S):
                await self.client.leave(
                    meta.LeaveRequest(node=self.node, incarnation=self.incarnation)
                )
        except (Mq9Error, TimeoutError) as failure:
            reason = str(failure) or "it does not answer"  # A timeout has no text.
            log.warning("cannot tell the meta service that this broker stops: %s", reason)

    def report(self, node: str, incarnation: int) -> None:
        """Report that the link to another broker broke.

        If the heartbeats of that broker stop too, its slots get new leaders early.
        """
        known = self.brokers.get(node)
        if known is None or not self.holds_data or node not in self.other_data_brokers:
            return
        if self._is_running() and known.incarnation == incarnation:
            self._start(self._report(node, incarnation))

    def set_links(self, lost: list[str], recently_linked: set[str]) -> None:
        """Tell the meta service with which data brokers this one lacks links (lost_links.py)."""
        lost = [name for name in lost if name in self.other_data_brokers]
        if (lost, recently_linked) != (self._lost_brokers, self._recently_linked):
            self._lost_brokers, self._recently_linked = lost, recently_linked
            self._wake_heartbeat.set()

    def _start(self, request: Coroutine[Any, Any, None]) -> None:
        """Run a request in the background, until it ends or the session stops."""
        task = asyncio.ensure_future(request)
        self._requests.add(task)  # the event loop keeps only a weak reference
        task.add_done_callback(self._requests.discard)

    async def _report(self, node: str, incarnation: int) -> None:
        request = meta.ReportPeerRequest(node=self.node, incarnation=self.incarnation)
        request.suspect, request.suspect_incarnation = node, incarnation
        try:
            await self.client.report_peer(request)
        except Mq9Error as failure:  # then the meta service waits until the session expires
            log.info("cannot tell the meta service that the link to %s broke: %s", node, failure)

    def report_positions(
        self, positions: list[meta.SlotPosition], on_done: Callable[[bool], None]
    ) -> None:
        """Send positions of logs. `on_done` learns whether the meta service has them."""
        request = meta.PositionsRequest(
            node=self.node,
            incarnation=self.incarnation,
            slots=positions,
            can_wait=all(self.slots[each.slot].primary for each in positions),  # no election
        )
        self._start(self._report_positions(request, on_done))

    async def _report_positions(
        self, request: meta.PositionsRequest, on_done: Callable[[bool], None]
    ) -> None:
        try:
            reply = await self.client.report_positions(request)
        except Mq9Error as failure:
            log.debug("cannot report positions to the meta service: %s", failure)
            on_done(False)
            return
        if reply.behind:
            log.error(
                "no replica has the newest acknowledged changes of %d slots, %d among them: "
                "all disks have an older state",
                len(reply.behind),
                reply.behind[0],
            )
        on_done(True)

    def configure(self, change: meta.Configure, done: Done) -> None:
        """Change the configuration of the cluster.

        `done` waits up to CONFIRM_WAIT_S for the change to reach this broker, so that it applies to
        the client's next request.
        """
        self._start(self._configure(change, done))

    async def _configure(self, change: meta.Configure, done: Done) -> None:
        try:
            reply = await self.client.admin(meta.AdminRequest(configure=change))
        except Mq9Error as failure:
            done(failure)
            return
        if reply.result.outcome != meta.OK:
            done(error("UNAVAILABLE", reason=reply.result.text))
            return
        self._unconfirmed.append((reply.rev, done))
        try:
            if self.rev < reply.rev:
                await asyncio.sleep(CONFIRM_WAIT_S)  # Usually `_apply` confirms it meanwhile.
        finally:
            self._confirm_changes(reply.rev)

    def _confirm_changes(self, last_rev: int) -> None:
        """Report the success of the unconfirmed changes up to a revision.

        `_unconfirmed` has the revision and the callback of each change of `configure` that the meta
        service has stored, but that the view lacks.
        """
        due = [done for rev, done in self._unconfirmed if rev <= last_rev]
        self._unconfirmed = [(rev, done) for rev, done in self._unconfirmed if rev > last_rev]
        for done in due:
            self._notify(done, None)

    async def close(self) -> None:
        """Close the connection without telling the meta service, where the session expires."""
        await self._stop()
        self._end_lease()
        await self.client.close()

    @property
    def lease_s(self) -> float:
        """How long a broker serves after the last heartbeat that got a reply."""
        return self._lease.duration_s

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster; empty until the session has started."""
        return self.config.cluster_id if self.config is not None else b""

    @property
    def slot_count(self) -> int:
        """Number of slots in the cluster."""
        return self.config.slots if self.config is not None else SLOTS

    @property
    def feature_level(self) -> int:
        """The feature level that all brokers support."""
        return self.config.feature_level if self.config is not None else 0

    async def _stop(self) -> None:
        """Cancel all background work, and wait for its end."""
        self._isr_client.close()
        self._offset_reporter.close()
        tasks = list(self._requests)
        if self._runner is not None:
            tasks.append(self._runner)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _is_running(self) -> bool:
        return self._runner is not None and not self._runner.done()

    async def _run(self) -> None:
        """Send heartbeats, and watch the state of the cluster.

        Both retry by themselves, so an error that ends one of them ends the membership for good.
        """
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(uncancelled, "the watch", self._watch)
                tasks.start_soon(uncancelled, "the heartbeat", self._send_heartbeats)
                tasks.start_soon(self._update_addresses)
        except* Exception as group:  # whatever ends a task ends the membership
            failure = group.exceptions[0]
            bug = None if isinstance(failure, Mq9Error) else failure
            log.critical(
                "this broker is not a member of the cluster any more: %s", failure, exc_info=bug
            )
            self.failure = failure if isinstance(failure, Mq9Error) else error("INTERNAL")
            self._end_lease()
            self._first_lease.set()  # wakes a waiting `start`, which raises the failure

    async def _update_addresses(self) -> None:
        """Keep the known addresses up to date, for a failure of the name server."""
        while True:
            self.addresses.update(self.brokers.values())
            await asyncio.sleep(aligned_delay_s(self._clock.monotonic_s(), SAVE_S))

    # --- The session ------------------------------------------------------------------------------

    async def _register(self) -> None:
        """Register as a new incarnation. Its lease begins with the first heartbeat."""
        reply = await self.client.register(
            meta.RegisterRequest(
                node=self.node,
                disk_id=self._disk_id,
                peer_address=self.peer_address,
                client_address=self.client_address,
                zone=self._settings.zone,
                weight=self._settings.weight,
                feature_level=FEATURE_LEVEL,
                has_lost_data=self.has_lost_data,
                without_storage=self.without_storage,
                tls_name=self._settings.cluster_tls_name,
            )
        )
        self.incarnation, self.has_lost_data = reply.incarnation, False
        self._heartbeat_s, self._registered_s = reply.heartbeat_ms / 1000, self._clock.monotonic_s()
        self._lease.begin(
            reply.incarnation,
            reply.lease_ms / 1000,
            short_lease_s(reply.lease_ms / 1000, self._heartbeat_s),
        )
        log.info("registered as %s, incarnation %d", self.node, self.incarnation)

    async def _send_heartbeats(self) -> None:
        """Keep the heartbeat thread up to date, until this task is cancelled.

        When the session has ended, pause the heartbeats and register again.
        """
        thread = HeartbeatThread(
            self.addresses.meta_nodes,
            self._access,
            self._clock,
            self._add_times,
            self._on_reply,
        )
        try:
            while True:
                if self._must_reregister:
                    thread.pause()
                    await self._register_again()
                if self._is_disk_dead():
                    thread.pause()
                else:
                    timeout_s = max(self._heartbeat_s, ANSWER_SHARE * self.lease_s)
                    thread.update(self._heartbeat(), self._heartbeat_s, timeout_s)
                pause_s = aligned_delay_s(self._clock.monotonic_s(), self._heartbeat_s)
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._wake_heartbeat.wait()
                self._wake_heartbeat.clear()
        finally:
            thread.close()

    def _is_disk_dead(self) -> bool:
        """Whether this disk alone has hung for so long that the broker should count as missing.

        The cluster then rebuilds its replicas, and its clients move to other brokers.
        """
        verdict = self.slow_brokers.get(self.node)
        return verdict is not None and verdict.is_hung and self._storage.stuck_s() > DEAD_DISK_S

    def _heartbeat(self) -> meta.HeartbeatRequest:
        """Return the content of the next heartbeats, without their times."""
        free_bytes = 0 if self.without_storage else shutil.disk_usage(self._settings.data_dir).free
        return meta.HeartbeatRequest(
            node=self.node,
            incarnation=self.incarnation,
            offsets_waiting=self._offset_reporter.waiting,
            release=__version__,
            free_bytes=free_bytes,
            groups=[meta.GroupLag(**each._asdict()) for each in self._lag_reporter.worst()],
            archive_fails=self._storage.has_archive_problem(),
            policy_outages=self._storage.policy_outages(),
            disk_full=self._lag_reporter.is_disk_full,
            used_bytes=self._lag_reporter.used_bytes,
            spare_bytes=self._lag_reporter.spare_bytes,
            slot_sizes=[
                meta.SlotSize(
                    slot=slot, history_bytes=size.history_bytes, kept_bytes=size.kept_bytes
                )
                for slot, size in self.slot_sizes.items()
            ],
            lost_brokers=self._lost_brokers,
            unlinked_brokers=sorted(self.other_data_brokers - self._recently_linked),
            feature_level=FEATURE_LEVEL,
            health=self.report_health(),
            awaits_plan=self.plan_notices.is_awaited,
            other_clusters=[
                meta.OtherCluster(**msgspec.structs.asdict(each)) for each in self.other_clusters()
            ],
        )

    def _add_times(self, request: meta.HeartbeatRequest) -> None:
        """Add the times to a heartbeat that is about to be sent. Runs on the heartbeat thread."""
        request.clock_ms = self.time.clock_ms()
        request.time_ms = self.time.time_ms()
        request.time_doubt_ms = self.time.doubt_ms
        request.health.stuck_s = self._storage.stuck_s()  # An inline commit blocks the event loop.
        if self.feature_level >= PROMISES:
            request.lease_ms = round(self._lease.next_length_s() * 1000)

    def _on_reply(
        self, request: meta.HeartbeatRequest, sent_s: float, reply: meta.HeartbeatReply
    ) -> None:
        """Renew the lease with the reply to a heartbeat, and pass the reply to the event loop.

        This runs on the heartbeat thread.
        """
        self._times.append((sent_s, self._clock.monotonic_s(), reply.time_ms, reply.real_ms))
        if reply.renewed:
            # A heartbeat without `lease_ms` has asked for no shorter lease.
            length_s = request.lease_ms / 1000 if request.lease_ms else math.inf
            self._lease.on_renewed(request.incarnation, sent_s, reply.changed_rev, length_s)
        with suppress(RuntimeError):  # the event loop has closed
            self._loop.call_soon_threadsafe(self._process_reply, request, reply)

    def _process_reply(self, request: meta.HeartbeatRequest, reply: meta.HeartbeatReply) -> None:
        """Apply the reply to a heartbeat. Without a renewal, its session has ended."""
        self.cut_from = set(reply.cut_from)
        self.wants_census = reply.wants_census
        self.slow_brokers = {each.node: each for each in reply.slow_brokers}
        self.wants_probes = reply.wants_probes
        self.plan_notices.on_reply(has_no_plan=reply.has_no_plan)
        self._announced_rev = reply.changed_rev
        if reply.renewed:
            self._update_lease()
        elif request.incarnation == self.incarnation:
            self.reregister()

    async def _register_again(self) -> None:
        """Start a new session. Other brokers may already lead the slots of the old one."""
        log.warning("the session of %s, incarnation %d, has ended", self.node, self.incarnation)
        self._end_lease()
        self._offset_reporter.close()
        self._must_reregister, self._is_registering = False, True
        await asyncio.sleep(self._registered_s + REGISTER_PAUSE_S - self._clock.monotonic_s())
        logged_text = ""
        while self._is_registering:
            try:
                await check_floor(self.client, await self._catch_up(), self.node)
                await self._register()
            except Mq9Error as failure:
                if self._is_refusing_view:
                    raise
                if failure.text != logged_text:
                    logged_text = failure.text
                    log.warning("cannot register again: %s", failure)
                await asyncio.sleep(REGISTER_PAUSE_S)
            else:
                self._is_registering = False

    async def _catch_up(self) -> meta.Delta:
        """Return the present view before a registration, and teach the service what it lacks.

        A restored service counts revisions again, so a lease could otherwise be valid for an older
        view.
        """
        # Take this before the read, because the watch can bring newer changes meanwhile.
        known = self._known()
        view = await self.client.view()
        # The service of another cluster can still be rebuilt from this broker if it has no data.
        # But a rebuild must not learn a cluster that never had data. If the other service cannot
        # learn this cluster, `_apply` raises the error that ends the membership.
        is_rebuild_without_data = view.config.is_rebuilding and not has_data(self.slots.values())
        cannot_learn = has_data(view.slots) or is_rebuild_without_data
        if known is None or (not self._is_ours(view) and cannot_learn):
            self._apply(view)
            return view
        view = await self.view_check.teach(self.client, view, known)
        if not self._is_behind(view):
            self._apply(view)
        return view

    # --- The lease --------------------------------------------------------------------------------

    def lease_holds(self) -> bool:
        """Whether this broker may serve: no other broker can have taken over its slots."""
        return self._lease.holds()

    def on_promised(self, asked_s: float, length_s: float) -> None:
        """Renew the lease with the other brokers' promises: see `BrokerLease.on_promised`."""
        self._lease.on_promised(asked_s, length_s)
        # Report it later, because the shards may not know the newest view yet.
        self._loop.call_soon(self._update_lease)

    def _end_lease(self) -> None:
        self._lease.end()
        self._update_lease()

    def _update_lease(self) -> None:
        """Report when the lease begins or ends, and set a timer for its end."""
        self._lease.update()
        # Correct the clock before the broker serves its slots.
        while self._times:
            self.time.observe(*self._times.popleft())
        lasts = self._lease.lasts()
        if self._lease_timer is not None:
            self._lease_timer.cancel()
            self._lease_timer = None
        if lasts:
            left_s = self._lease.until_s - self._clock.monotonic_s()
            self._lease_timer = asyncio.get_running_loop().call_later(
                max(0.0, left_s), self._update_lease
            )
        if lasts is self._had_lease:
            return
        self._had_lease = lasts
        if lasts:
            log.info("the lease is valid")
            self._first_lease.set()
        elif self._is_running():
            log.warning("the lease has ended: this broker serves no slot")
        self._notify(self._events.on_lease_changed, lasts)

    # --- The view ---------------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Follow the view until this task is cancelled, or `_apply` refuses it."""
        while True:
            try:
                await self._follow_changes()
                await self._compare_views()
            except Mq9Error as failure:
                if self._is_refusing_view:
                    raise
                # Try again: an operator can correct a wrong token, or too many streams.
                log.warning("cannot watch the meta service: %s", failure)
            await asyncio.sleep(REGISTER_PAUSE_S)

    async def _follow_changes(self) -> None:
        """Apply the changes that the meta service sends.

        This returns if a meta node lacks a change that this broker knows, or has heard of.
        """
        previous_rev = -1
        async with aclosing(self.client.watch(begins_full=True)) as deltas:
            async for delta in deltas:
                if delta.full and self._is_behind(delta):
                    return
                # A node that has lost the other members repeats its last revision for ever.
                if delta.rev == previous_rev and self.rev < self._announced_rev:
                    return
                previous_rev = delta.rev
                self._apply(delta)
                # A node without data sends views too, but its members can be any nodes.
                if delta.config.cluster_id == self.cluster_id:
                    self.addresses.meta_nodes.learn(self.cluster_id, self.client.members)

    async def _compare_views(self) -> None:
        """Find out whether only the watched node lags, or the whole service.

        If the whole service lags, register again, which offers it this broker's view.
        """
        known = self._known()
        view = await self.client.view()
        if is_behind(view, known):
            if not self._is_registering:
                self.reregister()
        elif not self._is_behind(view):
            self._apply(view)

    def _known(self) -> meta.KnownView | None:
        """Return what this broker must remember of its view: see `known_view`."""
        assert self.config is not None, "`start` fetches the first view before the session runs"
        return known_view(self.config, self.brokers.values(), self.slots.values())

    def _is_behind(self, view: meta.Delta) -> bool:
        """Whether a full view lacks a change that this broker knows now."""
        return is_behind(view, self._known())

    def _apply(self, delta: meta.Delta) -> None:
        """Apply a change to the view.

        Raises INVALID_REQUEST if it is of another cluster, or brings too old a broker. A change
        that is older than the view comes from a meta node that lags, and is ignored.
        """
        if not self._is_ours(delta):
            self._is_elsewhere = self._is_refusing_view = True
            reason = "the meta service at these addresses now belongs to another cluster"
            if not has_data(self.slots.values()):
                reason += "; this broker has no data, and joins it at its next start"
            raise error("INVALID_REQUEST", reason=reason)
        if self._is_outdated(delta):
            return
        self._refuse_older_brokers(delta)
        # The replies come first, because a new access document can disconnect their clients. The
        # broker reads no further request until this method has returned.
        self._confirm_changes(delta.rev)
        news = self._store_view(delta)
        if self._has_ended():
            # The reply to the next heartbeat says so too, and then the broker registers again.
            self._end_lease()
        if delta.full or delta.HasField("config") or delta.brokers or delta.slots:
            self._notify(self._events.on_view_changed, news)
        self._lease.on_applied(self.rev)
        self._update_lease()

    def _refuse_older_brokers(self, delta: meta.Delta) -> None:
        """Raise INVALID_REQUEST if an older meta leader has admitted too old a broker.

        The view never gets its session, so this broker accepts no link from it.
        """
        level = delta.config.feature_level if delta.HasField("config") else self.feature_level
        if level < FLOOR and (older := older_brokers(delta.brokers)):
            self._is_refusing_view = True
            raise error("INVALID_REQUEST", reason=floor_text(level, [], older))

    def _is_outdated(self, delta: meta.Delta) -> bool:
        """Whether a change is older than the view.

        A restored meta service counts revisions again, so its full view can be newer although it
        has a lower number.
        """
        if delta.rev >= self.rev:
            return False
        knows_restores = self.config is not None and bool(self.config.runs)
        is_restored = delta.full and knows_restores and not self._is_behind(delta)
        return not is_restored

    def _store_view(self, delta: meta.Delta) -> meta.Delta:
        """Change the view, and return the change without the slots that stay as they are."""
        news = delta
        if delta.full:
            # Each removal of a broker causes a full view, which must not disturb the slots.
            changed = [slot for slot in delta.slots if slot != self.slots.get(slot.slot)]
            news = meta.Delta(
                rev=delta.rev, full=True, config=delta.config, brokers=delta.brokers, slots=changed
            )
            self.brokers.clear()
            self.slots.clear()
        if delta.HasField("config"):
            self.config = delta.config
        self.brokers.update((broker.id, broker) for broker in delta.brokers)
        self.slots.update((slot.slot, slot) for slot in delta.slots)
        if delta.full or delta.slots:
            self.leaders = {
                number: slot.primary for number, slot in self.slots.items() if slot.primary
            }
            self._offset_reporter.hurry()
        if delta.full or delta.slots or delta.brokers:
            self._find_data_brokers()
        self.rev = delta.rev
        return news

    def _find_data_brokers(self) -> None:
        """Derive `holds_data` and `other_data_brokers` from the view."""
        names = data_brokers(self.brokers.values(), self.slots.values())
        running = {name for name, broker in self.brokers.items() if broker.state != meta.FENCED}
        self.holds_data = self.node in names
        self.other_data_brokers = (running & names) - {self.node}

    def _has_ended(self) -> bool:
        """Whether the view says that this session has ended."""
        mine = self.brokers.get(self.node)
        if mine is None or not self.incarnation:
            return False
        is_replaced = mine.incarnation > self.incarnation
        is_fenced = mine.incarnation == self.incarnation and mine.state == meta.FENCED
        return is_replaced or is_fenced

    def _is_ours(self, delta: meta.Delta) -> bool:
        """Whether a change can be of this broker's cluster, because it names no other one."""
        return (
            self.config is None
            or not delta.config.cluster_id
            or delta.config.cluster_id == self.config.cluster_id
        )

    def _notify(self, hook: Callable[[Any], None], what: Any) -> None:
        """Call a handler of the broker, and only log its exception."""
        try:
            hook(what)
        except Exception:  # a bug there must not end the session, because every slot would move
            log.exception("a bug in a handler of session events")
