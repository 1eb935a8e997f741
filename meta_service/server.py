"""Builds and runs one meta node: the Raft engine, the API, the leader's duties and monitoring.

The engine has a thread of its own. Everything else runs on the main event loop, and learns of
Raft's events only through `Server._post`, in the order in which they happened.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import anyio
import grpc

from meta_service.api.rpc import SERVER_OPTIONS
from meta_service.cluster_check import ClusterCheck
from meta_service.cluster_time import ClusterTime
from meta_service.contracts import Tuning
from meta_service.duties import LeaderDuties
from meta_service.engine import TICK_S, ClusterDefaults, Engine, EngineOptions
from meta_service.growth import raise_replication
from meta_service.members import check_members
from meta_service.members_file import read_members_file
from meta_service.repair import open_or_repair
from meta_service.restored_members import adopt_restored_members
from meta_service.service import Api
from meta_service.sessions import Leases, Sessions
from meta_service.settings import ENV_PREFIX, MetaSettings, alternate_secrets, parse_members
from meta_service.state import StateUpdate
from meta_service.token_check import TokenCheck
from meta_service.transport import Identity
from meta_service.waiting import WaitLog
from meta_service.watch_cache import WatchCache
from mq9.common.base.clock import Clock
from mq9.common.config.settings import host_port
from mq9.common.net.certificates import READ_S, ClusterTls, Files, Renewed, cluster_tls
from mq9.common.net.rotation import accepted_values
from mq9.common.process.program import naming_port_user
from mq9.errors import error

if TYPE_CHECKING:
    from mq9.monitor.http import MonitorServer

log = logging.getLogger(__name__)

GRACE_S: Final = 1.0  # for calls that are in progress when the node stops
PEERS_S: Final = 1.0  # running peers connect to a node within this time after its start
WAITING_S: Final = 2.0  # between two checks of what the node waits for


class Server:
    """One meta node, which receives the EngineEvents. Create it on the event loop that runs it."""

    def __init__(self, settings: MetaSettings, clock: Clock) -> None:
        self.settings = settings
        self.port = self.raft_port = self.monitor_port = 0
        self._loop = asyncio.get_running_loop()
        self._stop_requested = asyncio.Event()
        self._clock = clock
        self._sessions = Sessions(
            Leases(settings.heartbeat_s, settings.lease_s, settings.session_s)
        )
        self._cache = WatchCache()
        self._certificates = cluster_tls(
            Files(settings.tls_cert, settings.tls_key, settings.tls_ca)
        )
        members = parse_members(settings)
        peers = {
            name: (each.host, each.raft_port)
            for name, each in members.items()
            if name != settings.node
        }
        options = _engine_options(settings, peers, self._certificates)
        adopt_restored_members(settings)
        check_members(options.directory, frozenset(members))
        lists, roster = read_members_file(options.directory)
        peer_count = len(peers)
        if roster is not None:
            # During a change of the members, a repair needs enough peers in each list.
            peer_count = min(len(names - {settings.node}) for names in lists)
        self.engine = open_or_repair(options.directory, peer_count, lambda: Engine(options, self))
        own = members[settings.node]
        self._time = ClusterTime(settings.node, clock)
        self._api = Api(self.engine, self._cache, self._sessions, clock, self._time, own)
        self._duties = LeaderDuties(
            self.engine, self._cache, self._sessions, self._api.heartbeats, clock
        )
        tokens = options.identity.tokens
        self._token_check = TokenCheck(tokens, clock)
        token_checks = (self._token_check,) if tokens else ()
        interceptors = (*token_checks, ClusterCheck(self._cache))
        self._grpc = grpc.aio.server(options=SERVER_OPTIONS, interceptors=interceptors)
        self._grpc.add_generic_rpc_handlers((self._api.handlers(),))
        self._monitor: MonitorServer | None = None

    async def run(self, on_ready: Callable[[], None]) -> None:
        """Serve until `stop` is called. Raises OSError or Mq9Error if the node fails."""
        try:
            await self._start()
            if self.engine.failure is None:  # The first Hello of a peer can stop the node.
                on_ready()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._duties.run)
                if self.settings.raise_replication:
                    tasks.start_soon(
                        raise_replication,
                        self.engine,
                        self._cache,
                        self._sessions,
                        self._clock,
                        self.settings,
                    )
                tasks.start_soon(_log_waits, self.engine)
                if self._certificates is not None:
                    tasks.start_soon(_watch, self._certificates)
                await self._stop_requested.wait()
                tasks.cancel_scope.cancel()
        finally:
            with anyio.CancelScope(shield=True):
                await self._close()
        if self.engine.failure is not None:
            raise error("UNAVAILABLE", reason=f"this meta node has stopped: {self.engine.failure}")

    def stop(self) -> None:
        """Begin to stop; `run` returns when the node has stopped."""
        self._stop_requested.set()

    def interrupt(self) -> None:
        self.stop()

    def reload(self) -> None:
        """Read the certificates again."""
        if self._certificates is not None:
            self._certificates.reload()

    async def _start(self) -> None:
        self.port = _listen(self._grpc, self.settings, self._certificates)
        if self.settings.monitor_port >= 0:
            # Importing the HTTP server takes longer than all the rest.
            from meta_service.monitor import MetaMonitor  # noqa: PLC0415  # see above

            settings = self.settings
            self._monitor = MetaMonitor(
                self.engine, self._cache, self._sessions, settings.zone, self._token_check
            )
            with naming_port_user(settings.monitor_host, settings.monitor_port, "--monitor-port"):
                self.monitor_port = await self._monitor.start(
                    settings.monitor_host,
                    settings.monitor_port,
                    settings.monitor_allowed_hosts,
                    ENV_PREFIX,
                )
        self.raft_port = await asyncio.to_thread(self.engine.start)
        await self._grpc.start()
        self._token_check.on_listening()
        await self._await_peers()

    async def _await_peers(self) -> None:
        """Wait briefly for the peers' Hellos before this node reports that it is ready.

        A rolling restart stops the next node when this one is ready. If this node had not heard
        that one by then, it would wait for it, and the service would have no majority meanwhile.
        """
        raft = self.engine.raft

        def is_comparing() -> bool:
            return raft.comparison.is_waiting and not raft.admission.is_pending

        with anyio.move_on_after(PEERS_S):
            while is_comparing():  # noqa: ASYNC110  # the Raft thread changes it
                await anyio.sleep(TICK_S)

    async def _close(self) -> None:
        await asyncio.to_thread(self.engine.stop)
        self._api.close()
        await self._grpc.stop(GRACE_S)
        if self._monitor is not None:
            await self._monitor.close()

    # --- EngineEvents: from the Raft thread to this loop, in order --------------------------------

    def on_change(self, change: StateUpdate) -> None:
        self._post(self._cache.apply, change)

    def on_role_changed(self, is_leader: bool) -> None:
        self._post(self._sessions.on_role_changed, is_leader)
        self._post(self._time.on_role_changed)
        self._post(self._duties.on_role_changed)

    def on_barrier(self, rev: int, proposed_s: float) -> None:
        self._post(lambda: self._sessions.on_barrier(proposed_s, self._clock.monotonic_s()))

    def on_failure(self) -> None:
        self._post(self.stop)

    def _post(self, function: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            log.debug("the loop of the API is closed, because the process is ending")


async def _log_waits(engine: Engine) -> None:
    """Log what the node waits for."""
    waits = WaitLog(log)
    while True:
        status = engine.status()
        waits.check(status.waits_for, anyio.current_time(), has_leader=bool(status.leader))
        await anyio.sleep(WAITING_S)


async def _watch(certificates: Renewed[ClusterTls]) -> None:
    """Load new files, also without new connections, and warn before a certificate ends."""
    from mq9.common.net.certificate_ends import EndWarnings  # noqa: PLC0415  # only TLS needs its library

    warnings = EndWarnings(certificates)
    while True:
        warnings.check()
        await anyio.sleep(READ_S)


def _engine_options(
    settings: MetaSettings,
    peers: dict[str, tuple[str, int]],
    certificates: Renewed[ClusterTls] | None,
) -> EngineOptions:
    return EngineOptions(
        identity=Identity(
            settings.node,
            settings.cluster,
            settings.secret.encode(),
            certificates,
            alternate_secrets(settings),
            accepted_values(settings.token, settings.token_alternate) if settings.token else (),
        ),
        peers=peers,
        directory=Path(settings.data_dir),
        host=settings.raft_host,
        port=settings.raft_port,
        tuning=Tuning(
            settings.raft_heartbeat_s,
            settings.election_min_s,
            settings.election_max_s,
            log_entries_max=settings.log_entries_max,
            log_entries_kept=settings.log_entries_kept,
            peer_wait_s=settings.peer_wait_s,
        ),
        barrier_s=settings.barrier_s,
        disk_reserve_bytes=settings.disk_reserve,
        defaults=ClusterDefaults(
            settings.slots,
            settings.replication_factor,
            settings.min_in_sync,
            None if settings.rebuild_after_s < 0 else settings.rebuild_after_s,
        ),
        members=parse_members(settings) if settings.members else {},
        joins=settings.join,
    )


def _listen(
    server: grpc.aio.Server, settings: MetaSettings, certificates: Renewed[ClusterTls] | None
) -> int:
    """Bind the port of the API. Raises OSError."""
    address = host_port(settings.host, settings.port)
    try:
        if certificates is not None:
            port: int = server.add_secure_port(address, _credentials(certificates))
        else:
            port = server.add_insecure_port(address)
    except RuntimeError as failure:  # grpc raises it if it cannot bind the port
        raise OSError(f"cannot listen on {address}: {failure}") from failure
    return port


def _credentials(certificates: Renewed[ClusterTls]) -> grpc.ServerCredentials:
    """Return credentials that follow renewed certificates.

    gRPC calls `renewed` before each handshake, in a thread of its own.
    """
    used = certificates.latest()

    def configuration(tls: ClusterTls) -> Any:
        cert, key, ca = tls.contents
        return grpc.ssl_server_certificate_configuration([(key, cert)], ca)

    def renewed() -> Any:
        nonlocal used
        latest = certificates.latest()
        if latest is used:
            return None  # no change
        used = latest
        return configuration(latest)

    return grpc.dynamic_ssl_server_credentials(
        configuration(used), renewed, require_client_authentication=True
    )
