"""The gRPC API of a meta node: it translates requests into commands, barriers and reads.

The decisions are elsewhere: rules.py applies the commands, and sessions.py judges the heartbeats.

Only the leader accepts writes and linearizable reads. Another node rejects them with
FAILED_PRECONDITION, and names the address of the leader in the trailing metadata. Every node
answers Watch and Status. All waits are limited: without a majority, the API rejects a request with
UNAVAILABLE. The service may have applied it or not, so the client retries with the same request id.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import asynccontextmanager
from typing import Any, Final, NoReturn

import grpc

from meta_service import offsets
from meta_service.api.rpc import CODE_KEY, LEADER_KEY, MEMBERS_KEY, RPCS, SERVICE, serialize
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.cluster_time import ClusterTime
from meta_service.engine import Engine, NotLeader, OutcomeUnknown
from meta_service.member_commands import MemberCommand
from meta_service.peer_addresses import is_reached, rivals_of
from meta_service.sessions import Sessions
from meta_service.settings import Member, parse_nodes
from meta_service.watch_cache import WatchCache
from meta_service.witnesses import HeartbeatWaiters
from mq9.common.base.clock import Clock
from mq9.common.config import limits
from mq9.common.config.features import (
    COPY_RATE,
    FLOOR,
    REPLICA_REBUILDS,
    SHARDS,
    WITHOUT_STORAGE,
)
from mq9.errors import Mq9Error, error

log = logging.getLogger("meta_service.api")

COMMIT_TIMEOUT_S: Final = 5.0  # several elections; after this time there is no majority
# A watcher gets a message at least this often, so that it can detect a dead connection.
WATCH_PROGRESS_S: Final = 1.0

# These admin operations read or change the leader's memory before anything is proposed.
_OPERATIONS_OF_LEADER: Final = frozenset({"balance", "reshape", "transfer", "learn", "rebuild"})


# The gRPC status for the code of an Mq9Error; INTERNAL for all others.
_STATUS: Final = {
    "INVALID_REQUEST": grpc.StatusCode.INVALID_ARGUMENT,
    "FORBIDDEN": grpc.StatusCode.PERMISSION_DENIED,
    "LIMIT_EXCEEDED": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "STORAGE_FULL": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "UNAVAILABLE": grpc.StatusCode.UNAVAILABLE,
}


class Api:
    """The RPC handlers of one node. They run on the main event loop, not on the Raft thread."""

    def __init__(
        self,
        engine: Engine,
        cache: WatchCache,
        sessions: Sessions,
        clock: Clock,
        cluster_time: ClusterTime,
        own: Member,
    ) -> None:
        """Create the API.

        `own` is where this node listens, for a node that has neither --members nor a roster.
        """
        self._engine = engine
        self._cache = cache
        self._sessions = sessions
        self._clock = clock
        self._time = cluster_time
        self._own = own
        self._stream_count = 0
        self.heartbeats: dict[str, meta.HeartbeatRequest] = {}  # the latest one of each broker
        # The view's `removed_rev` when removed brokers were last forgotten. None: check again.
        self._removed_rev: int | None = 0
        self._witnesses = HeartbeatWaiters()
        self._is_closing = False

    @property
    def _addresses(self) -> dict[str, str]:
        """The API address of each node."""
        node = self._engine.options.identity.node
        return {node: self._own.api_address, **self._engine.api_addresses}

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers for a gRPC server."""
        methods = {
            "Register": self.register,
            "Leave": self.leave,
            "ReportPeer": self.report_peer,
            "Heartbeat": self.heartbeat,
            "Watch": self.watch,
            "GetView": self.get_view,
            "AlterIsr": self.alter_isr,
            "CommitOffsets": self.commit_offsets,
            "GetOffsets": self.get_offsets,
            "Admin": self.admin,
            "ChangeMembers": self.change_members,
            "Status": self.status,
            "PlanHandOvers": self.plan_hand_overs,
            "ReportPositions": self.report_positions,
        }
        handlers = {
            rpc.name: getattr(grpc, f"{rpc.kind}_rpc_method_handler")(
                methods[rpc.name], rpc.request.FromString, serialize
            )
            for rpc in RPCS.values()
        }
        return grpc.method_handlers_generic_handler(SERVICE, handlers)

    def close(self) -> None:
        """End the streams after their next message."""
        self._is_closing = True

    # --- Results of Raft --------------------------------------------------------------------------

    async def _committed[T](self, future: Future[T], context: grpc.aio.ServicerContext) -> T:
        """Wait for a result of the Raft thread. End the RPC with an error if there is none."""
        try:
            async with asyncio.timeout(COMMIT_TIMEOUT_S):
                return await asyncio.wrap_future(future)
        except NotLeader as failure:
            await self._redirect(context, failure.leader)
        except TimeoutError, OutcomeUnknown:
            reason = "no majority of the meta service replied in time"
            await self._abort(context, error("UNAVAILABLE", reason=reason))
        except Mq9Error as failure:
            await self._abort(context, failure)

    async def _require_leadership(self, context: grpc.aio.ServicerContext) -> None:
        """Redirect the client unless this node leads. Only a barrier would prove that it does."""
        if not self._sessions.is_leader:
            await self._redirect(context, self._engine.status().leader)

    async def _redirect(self, context: grpc.aio.ServicerContext, leader: str) -> NoReturn:
        metadata = ((LEADER_KEY, self._addresses.get(leader, "")), (CODE_KEY, "UNAVAILABLE"))
        await context.abort(
            grpc.StatusCode.FAILED_PRECONDITION, f"the leader is {leader or 'unknown'}", metadata
        )
        raise AssertionError("abort raises an exception")

    async def _abort(self, context: grpc.aio.ServicerContext, failure: Mq9Error) -> NoReturn:
        status = _STATUS.get(failure.code, grpc.StatusCode.INTERNAL)
        await context.abort(status, failure.text, ((CODE_KEY, failure.code),))
        raise AssertionError("abort raises an exception")

    async def _propose(
        self, context: grpc.aio.ServicerContext, request_id: meta.RequestId | None, **op: Any
    ) -> pb.CommandResult:
        """Commit a command and return its result. `op` sets one operation of MetaCommand."""
        command = pb.MetaCommand(now_ms=self._clock.real_ms(), **op)
        if request_id is not None and request_id.client:
            if len(request_id.client.encode()) > limits.META_NAME_BYTES_MAX:
                reason = "the client name of the request id is too long"
                await self._abort(context, error("INVALID_REQUEST", reason=reason))
            command.client, command.seq = request_id.client, request_id.seq
        result = await self._committed(self._engine.propose(command), context)
        if result.outcome == meta.INVALID:
            await self._abort(context, error("INVALID_REQUEST", reason=result.text))
        return result

    # --- Single replies ---------------------------------------------------------------------------

    async def register(
        self, request: meta.RegisterRequest, context: grpc.aio.ServicerContext
    ) -> meta.RegisterReply:
        if request.without_storage and self._cache.view.config.feature_level < WITHOUT_STORAGE:
            reason = "the cluster does not support brokers without storage yet"
            await self._abort(context, error("UNAVAILABLE", reason=reason))
        await self._refuse_older_broker(request, context)
        await self._refuse_duplicate_address(request, context)
        # The stored reply to a request id would outlast a broker without storage. Such a broker
        # needs none, because a repeated registration costs it nothing.
        request_id = None if request.without_storage else request.request
        result = await self._propose(context, request_id, register=request)
        if result.outcome != meta.OK:
            await self._abort(context, error("UNAVAILABLE", reason=result.text))
        self._sessions.on_heartbeat(request.node, result.incarnation, self._clock.monotonic_s())
        leases = self._sessions.leases
        return meta.RegisterReply(
            incarnation=result.incarnation,
            rev=result.rev,
            lease_ms=int(leases.lease_s * 1000),
            heartbeat_ms=int(leases.heartbeat_s * 1000),
        )

    async def _refuse_older_broker(
        self, request: meta.RegisterRequest, context: grpc.aio.ServicerContext
    ) -> None:
        """End the RPC with an error if this broker would misread the work of newer ones.

        This is no rule of the state machine, because old log entries must keep their effect. Until
        a newer broker has joined, the older ones go on as before: see api/floor.py.
        """
        if request.feature_level > FLOOR or self._cache.view.config.feature_level >= FLOOR:
            return
        await self._committed(self._engine.barrier(), context)  # A new leader's view can lag.
        view = self._cache.view
        newer = sorted(each.id for each in view.brokers.values() if each.feature_level > FLOOR)
        if newer and view.config.feature_level < FLOOR:
            reason = (
                f"{request.node} supports feature level {request.feature_level}, which is too old "
                f"for the data of {', '.join(newer)}: start it with their release of mq9"
            )
            await self._abort(context, error("INVALID_REQUEST", reason=reason))

    async def _refuse_duplicate_address(
        self, request: meta.RegisterRequest, context: grpc.aio.ServicerContext
    ) -> None:
        """End the RPC with an error if the brokers reach another one at this peer address."""
        rivals = rivals_of(request, self._cache.view)
        if not rivals:
            return
        await self._require_leadership(context)
        heartbeat = await self._witnesses.next_heartbeat(rivals)
        if heartbeat is not None and is_reached(heartbeat, self._running_data_brokers()):
            reason = (
                f"{request.peer_address} is the address of the running broker {heartbeat.node}: "
                f"give {request.node} its own with --peer-advertise"
            )
            await self._abort(context, error("INVALID_REQUEST", reason=reason))

    async def _await_data_broker(self, context: grpc.aio.ServicerContext) -> None:
        """End the RPC with an error unless a data broker will learn of a change of the rights.

        Data brokers that have all lost this service continue by the promises of each other, with
        the old rights. A change could still arrive through a broker without data, whose promise
        nobody needs, and would be confirmed without any effect.
        See docs/design/replication.md#promises.
        """
        view, witnesses = self._cache.view, self._running_data_brokers()
        is_in_use = any(slot.replicas for slot in view.slots.values())
        have_all_data = all(name in witnesses for name in view.brokers if view.is_serving(name))
        if have_all_data or not is_in_use:
            return
        await self._require_leadership(context)
        if await self._witnesses.next_heartbeat(witnesses) is None:
            reason = "users and grants cannot change: no broker with data reaches the meta service"
            await self._abort(context, error("UNAVAILABLE", reason=reason))

    def _running_data_brokers(self) -> set[str]:
        return set(filter(self._cache.view.is_serving, self._cache.data_brokers))

    def _forget_removed(self) -> None:
        """Drop the heartbeats of brokers that the cluster does not have any more."""
        view = self._cache.view
        if self._removed_rev == view.config.removed_rev:
            return
        self._removed_rev = view.config.removed_rev
        for name in self.heartbeats.keys() - view.brokers.keys():
            del self.heartbeats[name]
        self._sessions.keep_only(view.brokers)
        self._time.keep_only(view.brokers)

    def _on_heartbeat(self, request: meta.HeartbeatRequest) -> None:
        """Pass a heartbeat to everything that the leader keeps in memory about the brokers."""
        self._forget_removed()
        brokers = self._cache.view.brokers
        self.heartbeats[request.node] = request
        self._sessions.on_heartbeat(
            request.node, request.incarnation, self._clock.monotonic_s(), request.lease_ms / 1000
        )
        self._sessions.balancer.cuts.on_heartbeat(request)
        self._sessions.balancer.health.on_heartbeat(request)
        self._sessions.balancer.rebuilds.on_heartbeat(request)
        if request.node not in brokers:
            # The broker was removed, or this node has not applied its registration yet.
            self._removed_rev = None
        else:
            self._time.on_heartbeat(request, self._cache.data_brokers)
        if self._has_session(request.node, request.incarnation):
            self._witnesses.on_heartbeat(request)

    async def leave(
        self, request: meta.LeaveRequest, context: grpc.aio.ServicerContext
    ) -> meta.LeaveReply:
        # A session that has already ended is no error, because the broker may repeat the request.
        result = await self._propose(
            context, None, fence=pb.Fence(node=request.node, incarnation=request.incarnation)
        )
        return meta.LeaveReply(rev=result.rev)

    async def report_peer(
        self, request: meta.ReportPeerRequest, context: grpc.aio.ServicerContext
    ) -> meta.ReportPeerReply:
        await self._require_leadership(context)
        if not self._has_session(request.node, request.incarnation):
            return meta.ReportPeerReply(taken=False)
        if not self._has_session(request.suspect, request.suspect_incarnation):
            return meta.ReportPeerReply(taken=False)
        now_s = self._clock.monotonic_s()
        self._sessions.on_report(request.node, request.suspect, request.suspect_incarnation, now_s)
        return meta.ReportPeerReply(taken=True)

    def _has_session(self, node: str, incarnation: int) -> bool:
        view = self._cache.view
        return view.is_serving(node) and view.brokers[node].incarnation == incarnation

    async def alter_isr(
        self, request: meta.AlterIsrRequest, context: grpc.aio.ServicerContext
    ) -> meta.AlterIsrReply:
        result = await self._propose(context, request.request, alter_isr=request)
        return meta.AlterIsrReply(rev=result.rev, results=result.slots)

    async def report_positions(
        self, request: meta.PositionsRequest, context: grpc.aio.ServicerContext
    ) -> meta.PositionsReply:
        result = await self._propose(context, None, positions=request)
        if result.outcome != meta.OK:
            await self._abort(context, error("INVALID_REQUEST", reason=result.text))
        return meta.PositionsReply(behind=result.behind_slots)

    async def plan_hand_overs(
        self, request: meta.HandOverRequest, context: grpc.aio.ServicerContext
    ) -> meta.HandOverReply:
        await self._require_leadership(context)
        return self._sessions.balancer.on_request(request, self._clock.monotonic_s())

    async def commit_offsets(
        self, request: meta.CommitOffsetsRequest, context: grpc.aio.ServicerContext
    ) -> meta.CommitOffsetsReply:
        changes = sum(len(slot.floors) + len(slot.forget) for slot in request.slots)
        if changes > limits.META_FLOORS_PER_COMMAND_MAX:
            reason = f"more than {limits.META_FLOORS_PER_COMMAND_MAX} floors in one request"
            await self._abort(context, error("INVALID_REQUEST", reason=reason))
        result = await self._propose(context, request.request, offsets=request)
        return meta.CommitOffsetsReply(rev=result.rev, stale_slots=result.stale_slots)

    async def admin(
        self, request: meta.AdminRequest, context: grpc.aio.ServicerContext
    ) -> meta.AdminReply:
        op = request.WhichOneof("op")
        if op is None:
            reason = "an admin request without an operation"
            await self._abort(context, error("INVALID_REQUEST", reason=reason))
        if op in _OPERATIONS_OF_LEADER:
            await self._require_leadership(context)
        if reason := self._release_obstacle(op) or self._configure_obstacle(request.configure):
            return self._reply_without_command(meta.SlotResult(outcome=meta.REFUSED, text=reason))
        if request.configure.HasField("access"):
            await self._await_data_broker(context)
        if op == "transfer" and (planned := self._plan_transfer(request)) is not None:
            return self._reply_without_command(planned)
        if op == "balance":
            self._sessions.balancer.balance_now(self._clock.monotonic_s())
            return self._reply_without_command(meta.SlotResult(outcome=meta.OK))
        result = await self._propose(context, request.request, **{op: getattr(request, op)})
        slot = result.slots[0].slot if result.slots else None
        return meta.AdminReply(
            rev=result.rev,
            result=meta.SlotResult(outcome=result.outcome, text=result.text, slot=slot),
        )

    def _reply_without_command(self, result: meta.SlotResult) -> meta.AdminReply:
        return meta.AdminReply(rev=self._cache.rev, result=result)

    def _plan_transfer(self, request: meta.AdminRequest) -> meta.SlotResult | None:
        """Let the shard's leader hand it over, if possible. None: propose the transfer instead."""
        view, balancer = self._cache.view, self._sessions.balancer
        present = view.slots.get(request.transfer.slot)
        if present is None:
            return None
        now_s = self._clock.monotonic_s()
        balancer.on_transfer(present, now_s)
        if request.prefers_hand_over and balancer.plan_transfer(view, request.transfer, now_s):
            return meta.SlotResult(outcome=meta.OK, slot=present)
        return None

    def _release_obstacle(self, op: str) -> str:
        """Return why an older node could not apply this operation; empty if all nodes can."""
        if op == "reshape" and self._cache.view.config.feature_level < SHARDS:
            return "not all brokers know shards yet"
        return ""

    def _configure_obstacle(self, change: meta.Configure) -> str:
        """Return why a change of the configuration would have no effect; empty if it would."""
        level = self._cache.view.config.feature_level
        if change.HasField("copy_bytes_per_s") and level < COPY_RATE:
            return "a limit for copies needs the newest release on all brokers"
        if not change.HasField("rebuild_after_s"):
            return ""
        if level < REPLICA_REBUILDS:
            return "replica rebuilds need the newest release on all brokers and meta nodes"
        fixed_s = self._engine.options.defaults.fixed_rebuild_after_s
        if fixed_s not in {None, change.rebuild_after_s}:
            return f"the meta nodes run with --rebuild-after-s {fixed_s}: change or remove it there"
        return ""

    async def change_members(
        self, request: meta.MembersRequest, context: grpc.aio.ServicerContext
    ) -> meta.MembersReply:
        try:
            added = parse_nodes(request.add)
        except Mq9Error as failure:
            await self._abort(context, failure)
        awaited = frozenset({*request.awaited, *added})
        command = MemberCommand(added, frozenset(request.remove), request.cancel, awaited)
        # After the first barrier, the leader knows which nodes run. The second commits the order.
        await self._committed(self._engine.barrier(), context)
        reply = await self._committed(self._engine.change_members(command, self._own), context)
        await self._committed(self._engine.barrier(), context)
        return reply

    async def get_view(
        self, request: meta.ViewRequest, context: grpc.aio.ServicerContext
    ) -> meta.Delta:
        # The Raft thread posts changes and results in order, so the cache has all changes from
        # before the barrier.
        await self._committed(self._engine.barrier(), context)
        return self._cache.delta_since(0, b"")

    async def status(
        self, request: meta.StatusRequest, context: grpc.aio.ServicerContext
    ) -> meta.StatusReply:
        reply = self._engine.status()
        reply.leader_address = self._addresses.get(reply.leader, "")
        if self._sessions.is_leader:
            self._forget_removed()
            reply.heard.extend(self.heartbeats.values())
            reply.jobs.extend(self._sessions.balancer.jobs.current)
            reply.missing_brokers.extend(self._sessions.balancer.rebuilds.reports)
            reply.slow_brokers.extend(self._sessions.balancer.slow_brokers)
            wrong = self._time.wrong_clocks()
            reply.wrong_clocks.extend(
                meta.WrongClock(node=name, error_ms=error_ms) for name, error_ms in wrong.items()
            )
        return reply

    # --- Streams ----------------------------------------------------------------------------------

    @asynccontextmanager
    async def _stream(self, context: grpc.aio.ServicerContext) -> AsyncIterator[None]:
        """Count a stream that has no end. Ends the RPC with an error if there are too many."""
        if self._stream_count >= limits.META_STREAMS_MAX:
            reason = f"{limits.META_STREAMS_MAX} streams are open"
            await self._abort(context, error("LIMIT_EXCEEDED", reason=reason))
        self._stream_count += 1
        try:
            yield
        finally:
            self._stream_count -= 1

    async def get_offsets(
        self, request: meta.GetOffsetsRequest, context: grpc.aio.ServicerContext
    ) -> AsyncIterator[meta.GetOffsetsReply]:
        if request.slot >= limits.META_SLOTS_MAX:
            await self._abort(
                context, error("INVALID_REQUEST", reason=f"there is no slot {request.slot}")
            )
        rev = await self._committed(self._engine.barrier(disk=True), context)
        reply = meta.GetOffsetsReply(rev=rev)
        with self._engine.disk.snapshot() as snapshot:
            for floor in offsets.floors(snapshot, request.slot):
                reply.floors.append(floor)
                if len(reply.floors) == limits.META_FLOORS_PER_CHUNK:
                    yield reply
                    reply = meta.GetOffsetsReply(rev=rev)
        yield reply

    async def watch(
        self, request: meta.WatchRequest, context: grpc.aio.ServicerContext
    ) -> AsyncIterator[meta.Delta]:
        rev, cluster_id = request.from_rev, request.cluster_id
        async with self._stream(context):
            members = self._members_for_brokers()
            if members:
                await context.send_initial_metadata(((MEMBERS_KEY, members),))
            while not self._is_closing and self._engine.failure is None:
                delta = self._cache.delta_since(rev, cluster_id)
                yield delta
                rev, cluster_id = delta.rev, self._cache.view.config.cluster_id
                await self._cache.wait_for_change(rev, WATCH_PROGRESS_S)
                if self._members_for_brokers() not in {"", members}:
                    return  # the next watch of this broker begins with the new members

    def _members_for_brokers(self) -> str:
        """Return the API addresses for brokers to learn; empty if they should keep theirs.

        A node without a leader may have been removed. A single node without a roster may know
        only the address that it listens on, such as 0.0.0.0.
        """
        raft, addresses = self._engine.raft, self._engine.api_addresses
        is_single_without_roster = raft.members.roster is None and len(addresses) < 2
        if not raft.is_leader_alive or is_single_without_roster:
            return ""
        return ",".join(sorted(addresses.values()))

    async def heartbeat(
        self, requests: AsyncIterator[meta.HeartbeatRequest], context: grpc.aio.ServicerContext
    ) -> AsyncIterator[meta.HeartbeatReply]:
        async with self._stream(context):
            async for request in requests:
                # The heartbeat counts at once, so this leader proposes no fence for the session
                # from now on. The barrier begins afterwards. When it succeeds, the cache has every
                # earlier fence and no other node has been elected, so the renewal is safe.
                self._on_heartbeat(request)
                rev = await self._committed(self._engine.barrier(soon=False), context)
                times, balancer = self._time.times(), self._sessions.balancer
                yield meta.HeartbeatReply(
                    seq=request.seq,
                    term=self._engine.raft.term,
                    rev=rev,
                    changed_rev=self._cache.changed_rev,
                    renewed=self._has_session(request.node, request.incarnation),
                    time_ms=times.broker_ms,
                    real_ms=times.real_ms,
                    cut_from=balancer.cuts.of(request.node),
                    slow_brokers=balancer.slow_brokers,
                    wants_probes=balancer.health.wants_probes,
                    wants_census=balancer.rebuilds.wants_census,
                    has_no_plan=balancer.on_heartbeat(request, self._clock.monotonic_s()),
                )
                if self._is_closing:
                    return
