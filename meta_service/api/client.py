"""A client of the meta service. It finds the leader, follows it, and retries failed requests.

    async with MetaClient(["127.0.0.1:9323", ...]) as client:
        reply = await client.register(meta.RegisterRequest(node="broker1", ...))

Every call has a deadline. A node that does not lead names the leader, and the client tries the next
node if one does not reply. It retries writes with the same request id; the service applies them
once and repeats the reply. Requests without an id can be repeated without harm: they compare epoch
and version, or contain floors that only grow. Raises Mq9Error: UNAVAILABLE if no majority replied
before the deadline, INVALID_REQUEST, FORBIDDEN (a wrong token), LIMIT_EXCEEDED or STORAGE_FULL.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, Self, cast

import grpc

from meta_service.api.channels import (
    channel_target,
    is_refusal,
    is_reply,
    request_metadata,
    trailing,
)
from meta_service.api.nodes import Attempt, Destination, LeaderSearch, MetaNodes
from meta_service.api.rpc import (
    CODE_KEY,
    LEADER_KEY,
    MEMBERS_KEY,
    OTHER_CLUSTER,
    RPCS,
    SERVICE,
    serialize,
)
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import META_REPORT_WAIT_S
from mq9.common.net.address_book import Route
from mq9.common.net.certificates import ClusterTls, Renewed
from mq9.errors import CODES, Mq9Error, error, from_reply

ATTEMPT_S: Final = 2.0  # timeout of a request to one node
# The pause between attempts, so that the clients do not flood the nodes during an election.
PAUSE_S: Final = 0.05
# The same for a report that can wait. A broker sends these without waiting for the previous reply,
# so during an outage about twenty of them retry at the same time.
REPORT_PAUSE_S: Final = 0.5
LOOKUP_S: Final = 1.0  # a channel without a connection is replaced after this time
_RETRIED: Final = {
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.UNKNOWN,
}


@dataclass(frozen=True, slots=True)
class Access:
    """The credentials of a client: a token, and certificates if the service uses TLS.

    `certificates` are files that can be renewed. They take precedence over the fixed `tls_` fields.
    """

    token: str = ""
    tls_ca: bytes | None = None
    tls_key: bytes | None = None
    tls_cert: bytes | None = None
    certificates: Renewed[ClusterTls] | None = None


@dataclass(slots=True, eq=False)
class _Channel:
    """A gRPC channel to one address."""

    raw: grpc.aio.Channel
    route: Route | None
    tls: ClusterTls | None
    opened_s: float
    has_failed: bool = False  # its latest call has ended with an error
    calls: int = 0  # running calls and streams

    def method(self, name: str) -> Any:
        rpc = RPCS[name]
        return getattr(self.raw, rpc.kind)(f"/{SERVICE}/{name}", serialize, rpc.reply.FromString)


class MetaClient:
    """A client for one process. Many tasks of one event loop can use it at the same time."""

    def __init__(
        self,
        addresses: Sequence[str] | MetaNodes,
        access: Access | None = None,
        *,
        deadline_s: float = 10.0,
    ) -> None:
        """Create a client without connecting.

        `addresses` are the API addresses (host:port) of some or all nodes. `deadline_s` limits one
        call with all its attempts.
        """
        self._nodes = addresses if isinstance(addresses, MetaNodes) else MetaNodes(addresses)
        self._search = LeaderSearch(self._nodes)
        self._access = access or Access()
        self._deadline_s = deadline_s
        self._channels: dict[str, _Channel] = {}  # by address
        self._replaced: list[_Channel] = []  # each is closed when its calls have ended
        # The API addresses of all nodes, as the node of the latest `watch` has named them.
        self.members: list[str] = []
        self._id = secrets.token_hex(8)
        self._seq = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        channels = [*self._channels.values(), *self._replaced]
        self._channels, self._replaced = {}, []
        for channel in channels:
            await channel.raw.close()

    @property
    def leader(self) -> str:
        """The address that the next call tries first."""
        return self._search.destination.address

    # --- Calls ------------------------------------------------------------------------------------

    async def register(self, request: meta.RegisterRequest) -> meta.RegisterReply:
        return await self._write("Register", request, meta.RegisterReply)

    async def leave(self, request: meta.LeaveRequest) -> meta.LeaveReply:
        return await self._call("Leave", request, meta.LeaveReply)

    async def report_peer(self, request: meta.ReportPeerRequest) -> meta.ReportPeerReply:
        """Report a lost connection to another broker. The leader remembers it for some seconds."""
        return await self._call("ReportPeer", request, meta.ReportPeerReply)

    async def alter_isr(self, request: meta.AlterIsrRequest) -> meta.AlterIsrReply:
        return await self._call("AlterIsr", request, meta.AlterIsrReply)

    async def report_positions(self, request: meta.PositionsRequest) -> meta.PositionsReply:
        return await self._call("ReportPositions", request, meta.PositionsReply)

    async def plan_hand_overs(self, request: meta.HandOverRequest) -> meta.HandOverReply:
        """Return the shards that a broker is to hand over."""
        return await self._call("PlanHandOvers", request, meta.HandOverReply)

    async def commit_offsets(self, request: meta.CommitOffsetsRequest) -> meta.CommitOffsetsReply:
        return await self._call("CommitOffsets", request, meta.CommitOffsetsReply)

    async def admin(self, request: meta.AdminRequest) -> meta.AdminReply:
        return await self._write("Admin", request, meta.AdminReply)

    async def change_members(self, request: meta.MembersRequest) -> meta.MembersReply:
        """Order a change of the meta nodes, or ask how far it is."""
        return await self._call("ChangeMembers", request, meta.MembersReply)

    async def view(self, *, deadline_s: float | None = None) -> meta.Delta:
        """Read the whole state, linearizably. `deadline_s` replaces the client's deadline."""
        return await self._call("GetView", meta.ViewRequest(), meta.Delta, deadline_s)

    async def offsets(self, slot: int) -> list[meta.Floor]:
        """Read all floors of a slot, linearizably."""
        replies = await self._call(
            "GetOffsets", meta.GetOffsetsRequest(slot=slot), list[meta.GetOffsetsReply]
        )
        return [floor for reply in replies for floor in reply.floors]

    async def status(self, address: str, timeout_s: float = ATTEMPT_S) -> meta.StatusReply:
        """Return the status of one node. Raises UNAVAILABLE if it does not reply."""
        try:
            return await self._attempt(
                "Status", Destination(address), meta.StatusRequest(), meta.StatusReply, timeout_s
            )
        except grpc.aio.AioRpcError as failure:
            raise _error(failure) from failure

    # --- Streams ----------------------------------------------------------------------------------

    async def watch(
        self,
        from_rev: int = 0,
        cluster_id: bytes = b"",
        *,
        silence_s: float = 3.0,
        begins_full: bool = False,
    ) -> AsyncGenerator[meta.Delta]:
        """Yield the changes of the view without end.

        The watch continues with another node if one ends the stream or is silent for `silence_s`.
        With `begins_full`, each stream begins with the whole view, so that the caller can notice a
        restore.
        """
        while True:
            request = meta.WatchRequest(
                from_rev=0 if begins_full else from_rev, cluster_id=cluster_id
            )
            async with aclosing(self._watch_one_node(request, silence_s)) as deltas:
                async for delta in deltas:
                    yield delta
                    from_rev = delta.rev
                    cluster_id = delta.config.cluster_id or cluster_id
            await asyncio.sleep(PAUSE_S)

    async def _watch_one_node(
        self, request: meta.WatchRequest, silence_s: float
    ) -> AsyncGenerator[meta.Delta]:
        """Yield the changes of one stream, and choose the next node at its end."""
        destination = self._search.destination
        try:
            async with self._calling("Watch", destination, request) as (call, attempt):
                while (delta := await _read(call, silence_s)) is not None:
                    self._on_reply(attempt, delta)
                    if delta.full:
                        self.members = _members(await call.initial_metadata())
                    yield delta
        except grpc.aio.AioRpcError as failure:
            if failure.code() not in _RETRIED:
                raise _error(failure) from failure
        self._search.move_on(destination.address)

    def heartbeats(self) -> grpc.aio.StreamStreamCall:
        """Open a heartbeat stream to the last known leader. Pass its errors to `learn`."""
        channel = self._channels.get(self.leader) or self._open(self.leader, None)
        metadata = request_metadata(self._access.token, Attempt(self.leader))
        return channel.method("Heartbeat")(metadata=metadata)

    def learn(self, failure: grpc.aio.AioRpcError) -> None:
        """Turn to the leader that the error names, or else to the next node."""
        self._search.move_on(self.leader, trailing(failure, LEADER_KEY))

    # --- Attempts ---------------------------------------------------------------------------------

    async def _write[T](self, name: str, request: Any, kind: type[T]) -> T:
        """Make a call with a request id, so that the service applies its retries only once."""
        if not request.request.client:
            self._seq += 1
            # Each request has a client name of its own. Otherwise the service would reject the
            # older of two concurrent ones.
            request.request.client, request.request.seq = f"{self._id}.{self._seq}", 1
        return await self._call(name, request, kind)

    async def _call[T](
        self, name: str, request: Any, kind: type[T], deadline_s: float | None = None
    ) -> T:
        """Try one node after another until the leader replies or the deadline has passed."""
        # The leader may hold such a report back, so each attempt gets that much more time.
        can_wait = getattr(request, "can_wait", False)
        wait_s = META_REPORT_WAIT_S if can_wait else 0.0
        pause_s = REPORT_PAUSE_S if can_wait else PAUSE_S
        until_s = time.monotonic() + (deadline_s or self._deadline_s)
        # The most informative failure so far. The last one is often only the deadline.
        reason: grpc.aio.AioRpcError | None = None
        while True:
            left_s, destination = until_s - time.monotonic(), self._search.destination
            timeout_s = min(ATTEMPT_S, max(left_s, 0.01)) + wait_s
            try:
                return await self._attempt(name, destination, request, kind, timeout_s)
            except grpc.aio.AioRpcError as failure:
                if reason is None or _information_in(failure) >= _information_in(reason):
                    reason = failure
                if failure.code() not in _RETRIED or left_s <= PAUSE_S:
                    raise _error(reason) from failure
                self._search.move_on(destination.address, trailing(failure, LEADER_KEY))
            await asyncio.sleep(min(pause_s, left_s))

    async def _attempt[T](
        self, name: str, destination: Destination, request: Any, kind: type[T], timeout_s: float
    ) -> T:
        """Call one node once. A stream of replies becomes a list. `kind` only types the result."""
        async with self._calling(name, destination, request, timeout_s) as (call, attempt):
            is_stream = RPCS[name].kind != "unary_unary"
            result = [reply async for reply in call] if is_stream else await call
            self._on_reply(attempt, result)
            return cast("T", result)

    def _on_reply(self, attempt: Attempt, reply: object) -> None:
        """Note a reply. Raises AioRpcError for a view that this client must not use."""
        self._nodes.on_reply(attempt)
        if not isinstance(reply, meta.Delta) or not reply.full:
            return
        config = reply.config
        if not self._nodes.accepts_view(
            attempt, config.cluster_id, is_rebuilding=config.is_rebuilding
        ):
            raise _unavailable(
                f"{attempt.address}: {OTHER_CLUSTER}, and the members do not reply. If the meta "
                "service has lost its data, run `mq9 cluster rebuild`"
            )

    @asynccontextmanager
    async def _calling(
        self, name: str, destination: Destination, request: Any, timeout_s: float | None = None
    ) -> AsyncIterator[tuple[Any, Attempt]]:
        """Start a gRPC call that ends with the block. Raises AioRpcError for every failure."""
        await self._close_replaced()
        channel = await self._channel(destination.address)
        attempt = self._nodes.attempt(
            destination, channel.route, reads_view=RPCS[name].reply is meta.Delta
        )
        metadata = request_metadata(self._access.token, attempt)
        call = channel.method(name)(request, timeout=timeout_s, metadata=metadata)
        channel.calls += 1
        channel.has_failed = False
        try:
            yield call, attempt
        except grpc.aio.AioRpcError as failure:
            channel.has_failed = True
            if is_reply(failure):
                self._nodes.on_reply(attempt, trailing(failure, LEADER_KEY))
                raise
            self._nodes.on_no_reply(attempt, is_refused=is_refusal(failure))
            if failure.code() is not grpc.StatusCode.UNAUTHENTICATED:
                raise
            if attempt.cluster_id or not self._nodes.is_replaced:
                # The node may belong to another cluster, so it must not reject this broker.
                raise _unavailable(f"{attempt.address}: {failure.details()}") from failure
            self._search.move_on(destination.address)  # The next call may find a repaired node.
            raise
        finally:
            channel.calls -= 1
            call.cancel()

    # --- Channels ---------------------------------------------------------------------------------

    async def _channel(self, address: str) -> _Channel:
        """Return the channel for the next call. After a failure, look its name up again."""
        channel = self._channels.get(address)
        # A channel cannot change its certificates. Running calls keep the old ones.
        if channel is not None and not channel.has_failed and channel.tls is self._tls():
            return channel
        try:
            route = await self._nodes.find(address)
        except OSError as failure:
            self._nodes.on_no_reply(Attempt(address))
            raise _unavailable(f"cannot resolve {address}: {failure}") from failure
        channel = self._channels.get(address)  # a concurrent call may have replaced it
        if channel is None or self._is_outdated(channel, route):
            return self._open(address, route)
        return channel

    def _is_outdated(self, channel: _Channel, route: Route | None) -> bool:
        """Whether a new channel would have other certificates, or might reach another address."""
        if channel.tls is not self._tls():
            return True
        if route is not None and channel.route is not None:
            return set(route.ips) != set(channel.route.ips)
        # gRPC resolves this address. A new channel does so at once, but an old one waits longer
        # after each failed look-up, up to two minutes.
        is_unconnected = channel.raw.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
        return is_unconnected and time.monotonic() - channel.opened_s >= LOOKUP_S

    def _tls(self) -> ClusterTls | None:
        certificates = self._access.certificates
        return certificates.latest() if certificates is not None else None

    def _open(self, address: str, route: Route | None) -> _Channel:
        """Open a channel, which replaces the previous one to this address."""
        access, tls = self._access, self._tls()
        pem = (access.tls_ca, access.tls_key, access.tls_cert)
        if tls is not None:
            cert, key, ca = tls.contents
            pem = (ca or None, key or None, cert or None)
        target, options = channel_target(address, route)
        if any(pem):
            opened = grpc.aio.secure_channel(target, grpc.ssl_channel_credentials(*pem), options)
        else:
            opened = grpc.aio.insecure_channel(target, options)
        if address in self._channels:
            self._replaced.append(self._channels[address])
        channel = self._channels[address] = _Channel(opened, route, tls, time.monotonic())
        return channel

    async def _close_replaced(self) -> None:
        unused = [channel for channel in self._replaced if not channel.calls]
        self._replaced = [channel for channel in self._replaced if channel.calls]
        for channel in unused:
            await channel.raw.close()


async def _read(call: Any, silence_s: float) -> meta.Delta | None:
    """Return the next message of a watch, or None at its end. A silence raises AioRpcError too."""
    try:
        async with asyncio.timeout(silence_s):
            delta = await call.read()
    except TimeoutError:
        raise _unavailable(f"the node has been silent for {silence_s} s") from None
    return None if delta is grpc.aio.EOF else cast("meta.Delta", delta)


def _members(metadata: grpc.aio.Metadata) -> list[str]:
    members = dict(metadata or ()).get(MEMBERS_KEY, "")
    return members.split(",") if members else []


def _unavailable(reason: str) -> grpc.aio.AioRpcError:
    """Return an error for a failure that the client has found itself, which is then retried."""
    return grpc.aio.AioRpcError(
        grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), reason
    )


def _information_in(failure: grpc.aio.AioRpcError) -> int:
    """Rank a failure by how much it tells the user. The highest rank is reported."""
    if failure.code() not in _RETRIED:
        return 3  # a final refusal
    if failure.code() is grpc.StatusCode.UNAVAILABLE and trailing(failure, CODE_KEY):
        return 2  # the leader has said why it cannot serve
    if failure.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
        return 1  # a node is away, or does not lead
    return 0


def _error(failure: grpc.aio.AioRpcError) -> Mq9Error:
    """Return the Mq9Error for a gRPC status."""
    code = trailing(failure, CODE_KEY)
    if code in CODES:
        return from_reply(code, failure.details() or code)
    if failure.code() == grpc.StatusCode.UNAUTHENTICATED:
        return error("FORBIDDEN", reason=failure.details())
    return error(
        "UNAVAILABLE",
        reason=f"the meta service did not reply: {failure.code().name} {failure.details()}",
    )
