"""A client of the meta service. It finds the leader, follows it, and retries requests that can be repeated.

    async with MetaClient(["127.0.0.1:9323", ...]) as client:
        reply = await client.register(meta.RegisterRequest(node="broker1", ...))

Every call has a deadline. A node that does not lead names the leader, and the client tries the next node if
one does not reply. It retries writes with the same request id; the service applies them once and repeats the
reply. Requests without an id can be repeated without harm: they compare epoch and version, or contain floors
that only grow. Raises Mq9Error: UNAVAILABLE if no majority replied before the deadline, INVALID_REQUEST,
FORBIDDEN (a wrong token), LIMIT_EXCEEDED or STORAGE_FULL.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self, TypeVar

import grpc

from mq9.certificates import ClusterTls, Renewed
from mq9.errors import CODES, Mq9Error, error, from_reply
from mq9.meta.rpc import CHANNEL_OPTIONS, CODE_KEY, LEADER_KEY, RPCS, SERVICE, serialize
from mq9.text_files import without_line_break
from mq9.v1 import meta_pb2 as meta

T = TypeVar("T")

ATTEMPT_S: Final = 2.0  # timeout of a request to one node
# between attempts, so that the clients do not flood the nodes during an election
PAUSE_S: Final = 0.05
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
    """The credentials: a token, and certificates if the service uses TLS: as files that can be renewed, or their content."""

    token: str = ""
    tls_ca: bytes | None = None
    tls_key: bytes | None = None
    tls_cert: bytes | None = None
    certificates: Renewed[ClusterTls] | None = None


class MetaClient:
    """A client for one process. Many tasks of one event loop can use it at the same time."""

    def __init__(
        self, addresses: Sequence[str], access: Access | None = None, *, deadline_s: float = 10.0
    ) -> None:
        """`addresses`: host:port of the APIs of some or all nodes; `deadline_s`: for a call with all its
        attempts."""
        self._addresses = list(addresses)
        self._access = access or Access()
        self._deadline_s = deadline_s
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._opened_s: dict[str, float] = {}  # when each channel was opened
        self._calls: Counter[str] = Counter()  # running calls and streams, by address
        self._tls: ClusterTls | None = None  # what the channels use
        self._leader = self._addresses[0]
        self._id = secrets.token_hex(8)
        self._seq = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()

    @property
    def leader(self) -> str:
        """The address that the next call tries first."""
        return self._leader

    # --- Calls --------------------------------------------------------------------------------------------------------

    async def register(self, request: meta.RegisterRequest) -> meta.RegisterReply:
        return await self._write("Register", request, meta.RegisterReply)

    async def leave(self, request: meta.LeaveRequest) -> meta.LeaveReply:
        return await self._call("Leave", request, meta.LeaveReply)

    async def report_peer(self, request: meta.ReportPeerRequest) -> meta.ReportPeerReply:
        """Report that this broker has lost the connection to another one. The leader remembers it for a few
        seconds."""
        return await self._call("ReportPeer", request, meta.ReportPeerReply)

    async def alter_isr(self, request: meta.AlterIsrRequest) -> meta.AlterIsrReply:
        return await self._call("AlterIsr", request, meta.AlterIsrReply)

    async def report_positions(self, request: meta.PositionsRequest) -> meta.PositionsReply:
        return await self._call("ReportPositions", request, meta.PositionsReply)

    async def plan_hand_overs(self, request: meta.HandOverRequest) -> meta.HandOverReply:
        """The slots that a broker is to hand over. An older service raises INTERNAL."""
        return await self._call("PlanHandOvers", request, meta.HandOverReply)

    async def commit_offsets(self, request: meta.CommitOffsetsRequest) -> meta.CommitOffsetsReply:
        return await self._call("CommitOffsets", request, meta.CommitOffsetsReply)

    async def admin(self, request: meta.AdminRequest) -> meta.AdminReply:
        return await self._write("Admin", request, meta.AdminReply)

    async def view(self, *, deadline_s: float | None = None) -> meta.Delta:
        """The whole state. The read is linearizable. `deadline_s` replaces that of the client."""
        return await self._call("GetView", meta.ViewRequest(), meta.Delta, deadline_s)

    async def offsets(self, slot: int) -> list[meta.Floor]:
        """All floors of a slot. The read is linearizable."""
        replies = await self._call(
            "GetOffsets", meta.GetOffsetsRequest(slot=slot), list[meta.GetOffsetsReply]
        )
        return [floor for reply in replies for floor in reply.floors]

    async def status(self, address: str, timeout_s: float = ATTEMPT_S) -> meta.StatusReply:
        """The status of one node. Raises UNAVAILABLE if it does not reply."""
        try:
            return await self._attempt(
                "Status", address, meta.StatusRequest(), meta.StatusReply, timeout_s
            )
        except grpc.aio.AioRpcError as failure:
            raise _error(failure) from failure

    # --- Streams: one attempt each; the caller continues with the next node -------------------------------------------

    def next_node(self) -> str:
        """Skip the current node, and return the address of the next one."""
        place = self._addresses.index(self._leader) if self._leader in self._addresses else -1
        self._leader = self._addresses[(place + 1) % len(self._addresses)]
        return self._leader

    async def watch(
        self,
        from_rev: int = 0,
        cluster_id: bytes = b"",
        *,
        silence_s: float = 3.0,
        begins_full: bool = False,
    ) -> AsyncGenerator[meta.Delta, None]:
        """Yield changes without end. Continue with another node if one ends the stream or is silent for
        `silence_s`. With `begins_full`, each stream begins with the whole view, so that the caller can notice a restore."""
        while True:
            request = meta.WatchRequest(
                from_rev=0 if begins_full else from_rev, cluster_id=cluster_id
            )
            address = self._leader
            await self._close_if_failed(address)
            call = self._stub("Watch", address)(request, metadata=self._metadata())
            self._calls[address] += 1
            try:
                while True:
                    async with asyncio.timeout(silence_s):
                        delta = await call.read()
                    if delta is grpc.aio.EOF:
                        break
                    yield delta
                    from_rev = delta.rev
                    cluster_id = delta.config.cluster_id or cluster_id
            except grpc.aio.AioRpcError as failure:
                if failure.code() not in _RETRIED:
                    raise _error(failure) from failure
            except TimeoutError:
                pass  # the node may have lost the connection to the others, so try the next one
            finally:
                self._calls[address] -= 1
                call.cancel()
            self.next_node()
            await asyncio.sleep(PAUSE_S)

    def heartbeats(self) -> grpc.aio.StreamStreamCall:
        """A new heartbeat stream to the last known leader. If it fails, call `learn` with the error."""
        return self._stub("Heartbeat", self._leader)(metadata=self._metadata())

    def learn(self, failure: grpc.aio.AioRpcError) -> None:
        """Choose the node for the next attempt: the leader that the error names, or the next node."""
        leader = _trailing(failure, LEADER_KEY)
        if leader and leader != self._leader:
            self._leader = leader
        else:
            self.next_node()

    # --- Attempts -----------------------------------------------------------------------------------------------------

    async def _write(self, name: str, request: Any, kind: type[T]) -> T:
        if not request.request.client:
            self._seq += 1
            # Each request has a client name of its own. Otherwise the service would reject the older of two
            # concurrent ones.
            request.request.client, request.request.seq = f"{self._id}.{self._seq}", 1
        return await self._call(name, request, kind)

    async def _call(
        self, name: str, request: Any, kind: type[T], deadline_s: float | None = None
    ) -> T:
        until_s = time.monotonic() + (deadline_s or self._deadline_s)
        # the last of the replies that say best why the request has to be repeated
        reason: grpc.aio.AioRpcError | None = None
        while True:
            left_s = until_s - time.monotonic()
            try:
                return await self._attempt(
                    name, self._leader, request, kind, min(ATTEMPT_S, max(left_s, 0.01))
                )
            except grpc.aio.AioRpcError as failure:
                if reason is None or _telling(failure) >= _telling(reason):
                    reason = failure
                if failure.code() not in _RETRIED or left_s <= PAUSE_S:
                    raise _error(reason) from failure
                self.learn(failure)
            await asyncio.sleep(PAUSE_S)

    async def _attempt(
        self, name: str, address: str, request: Any, kind: type[T], timeout_s: float
    ) -> T:
        """`kind` is the type of the result, for type checkers. A stream of replies becomes a list."""
        await self._close_if_failed(address)
        call = self._stub(name, address)(request, timeout=timeout_s, metadata=self._metadata())
        self._calls[address] += 1
        try:
            if RPCS[name].kind == "unary_unary":
                return await call  # type: ignore[no-any-return]  # grpc is published without types
            return [reply async for reply in call]  # type: ignore[return-value]  # as above
        finally:
            self._calls[address] -= 1

    async def _close_if_failed(self, address: str) -> None:
        """A new channel looks its name up at once. An old one waits longer after each failed lookup, up to two minutes."""
        channel = self._channels.get(address)
        if (
            channel is None
            or self._calls[address]
            or time.monotonic() - self._opened_s[address] < LOOKUP_S
        ):
            return
        if channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            await self._channels.pop(address).close()

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return (
            (("authorization", f"Bearer {without_line_break(self._access.token)}"),)
            if self._access.token
            else ()
        )

    def _stub(self, name: str, address: str) -> Any:
        certificates = self._access.certificates
        if certificates is not None and self._tls is not (tls := certificates.latest()):
            # A channel cannot change its certificates. Running calls keep the old ones.
            self._tls, self._channels = tls, {}
        if address not in self._channels:
            self._channels[address], self._opened_s[address] = self._open(address), time.monotonic()
        rpc = RPCS[name]
        return getattr(self._channels[address], rpc.kind)(
            f"/{SERVICE}/{name}", serialize, rpc.reply.FromString
        )

    def _open(self, address: str) -> grpc.aio.Channel:
        access = self._access
        pem = (access.tls_ca, access.tls_key, access.tls_cert)
        if self._tls is not None:
            cert, key, ca = self._tls.contents
            pem = (ca or None, key or None, cert or None)
        if not any(pem):
            return grpc.aio.insecure_channel(address, options=list(CHANNEL_OPTIONS))
        credentials = grpc.ssl_channel_credentials(*pem)
        return grpc.aio.secure_channel(address, credentials, options=list(CHANNEL_OPTIONS))


def _trailing(failure: grpc.aio.AioRpcError, key: str) -> str:
    value = dict(failure.trailing_metadata() or ()).get(key, "")
    return value if isinstance(value, str) else value.decode()


def _telling(failure: grpc.aio.AioRpcError) -> int:
    """How much a failure says: a timeout least; then a node that is away or does not lead; then an error of the leader."""
    if failure.code() not in _RETRIED:
        return 3
    if failure.code() is grpc.StatusCode.UNAVAILABLE and _trailing(failure, CODE_KEY):
        return 2
    return int(failure.code() is not grpc.StatusCode.DEADLINE_EXCEEDED)


def _error(failure: grpc.aio.AioRpcError) -> Mq9Error:
    """The Mq9Error for a gRPC status."""
    code = _trailing(failure, CODE_KEY)
    if code in CODES:
        return from_reply(code, failure.details() or code)
    if failure.code() == grpc.StatusCode.UNAUTHENTICATED:
        return error("FORBIDDEN", reason=failure.details())
    return error(
        "UNAVAILABLE",
        reason=f"the meta service did not reply: {failure.code().name} {failure.details()}",
    )
