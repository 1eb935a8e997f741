"""The server process of a broker: it accepts clients, watches their deadlines, and drains them.

`Server` owns everything that needs the event loop, and builds the broker, which does not.

Order of the start: TLS files, the store, the listening port, in a cluster the links and the meta
service, the monitoring pages; then clients are accepted.

Order of the stop: no new clients, time for the clients to move, the last commit, the cluster, the
monitoring pages.
"""

import asyncio
import logging
import resource
import secrets
import ssl
import string
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import anyio

from broker_node.access.search_process import SearchProcess
from broker_node.base import observers
from broker_node.base.callbacks import ignore_result
from broker_node.base.loop_hooks import LoopHooks
from broker_node.base.memory import available_bytes
from broker_node.base.start_wait import StartWait
from broker_node.base.ticks import aligned_delay_s
from broker_node.clients.arrival import TLS_HELLO, WITHOUT_TLS, copy_socket
from broker_node.clients.base_session import AnySession
from broker_node.clients.connection import Connection, Timing
from broker_node.clients.early_greeting import Greeter
from broker_node.clients.entrance import Entrance, ListenerConfig
from broker_node.clients.lame_duck import (
    LameDuck,
    close_clients,
    idle_time_s,
    is_set,
    observe_clients,
)
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.tls import server_certificates
from broker_node.clients.tls_first import NatsTlsFirst, TlsFirst
from broker_node.cluster.membership.disk_identity import check_single
from broker_node.dispatch.broker import Broker
from broker_node.dispatch.cluster_interface import Cluster
from broker_node.installed import FullBroker
from broker_node.monitor.cluster_pages import ClusterPages
from broker_node.monitor.server_extension import ServerExtension
from broker_node.process.client_ports import ClientPort, ClientPorts
from broker_node.storage.directory import write_reserve
from mq9.access.operator_key import save_monitor
from mq9.common.base.clock import Clock
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.config.limits import (
    BUFFER_MEMORY_SHARE,
    CONNECTION_BYTES,
    CONNECTIONS_ANY_MEMORY,
    DESCRIPTORS_RESERVED,
    PEER_DESCRIPTORS_SHARE,
    TLS_CONNECTION_BYTES,
)
from mq9.common.config.settings import Settings, flag
from mq9.common.net.certificates import Renewed
from mq9.common.net.networks import parse_networks
from mq9.common.process.garbage import COLLECTOR
from mq9.common.process.program import naming_port_user
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.cluster.node import ClusterNode
    from broker_node.cluster.routing.connection_moves import ConnectionMoves
    from broker_node.monitor.http import MetricsServer
    from mq9.common.net.certificate_ends import EndWarnings
    from mq9.monitor.http import MonitorServer

log = logging.getLogger("mq9.server")

# clients switch features on this; it is the protocol level we speak, not our own version
NATS_VERSION: Final = "2.14.0"
FLUSH_S_MAX: Final = 1.0  # what closing connections get for their last bytes
HELLO_POLL_S: Final = 0.25  # how long the copy of a socket can outlive its connection
OTHERS_POLL_S: Final = 0.05  # how soon a broker that stops notices that all others stop too

MakeBroker = Callable[[Settings, Clock, LoopHooks], Broker]


class Server:
    """The server of one broker process. `run` returns when the server has stopped."""

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        make_broker: MakeBroker = FullBroker,
        *,
        timing: Timing | None = None,
        on_waiting: Callable[[Server], None] = ignore_result,
    ) -> None:
        """Create the server.

        `on_waiting` is called if the start has to wait, which can take any time. `stop` then ends
        the wait.
        """
        self.settings = settings
        self.clock = clock
        self.server_id = "N" + "".join(
            secrets.choice(string.ascii_uppercase + "234567") for _ in range(55)
        )
        self.broker: Broker
        self.clients: ConnectionManager
        self.node: ClusterNode | None = None  # None outside a cluster
        self.port = settings.port  # the real one after the start, if the setting is 0
        self.ws_port = 0  # 0: no WebSocket
        # all that are bound for clients, by the name of their setting
        self.ports: dict[str, int] = {}
        self.extensions: list[ServerExtension] = []
        self.monitor_port = 0  # 0: no monitoring pages
        self.metrics_port = 0
        self.is_draining = False
        self._make_broker = make_broker
        self._on_waiting = on_waiting
        self._start_wait = StartWait(clock, self._begin_waiting)
        self._starting_monitor: MonitorServer | None = None
        self._timing = timing or Timing()
        self._started_s = clock.monotonic_s()
        self._client_ports = ClientPorts(reuse_port=settings.reuse_port)
        self._certificates: Renewed[ssl.SSLContext] | None = None  # for clients; None without TLS
        self._end_warnings: EndWarnings | None = None
        self._monitors: list[MetricsServer] = []
        self._cluster_pages: ClusterPages
        self._lame_duck: LameDuck
        self._moves: ConnectionMoves | None = None  # None outside a cluster
        self._handshakes: set[asyncio.Task[None]] = set()
        self._stop_requested = anyio.Event()
        self._reload_requested = anyio.Event()
        self._isolation_changed = anyio.Event()
        self._problem: Exception | None = None  # why the server ends
        self._is_hurried = False  # stop without waiting for clients
        self._closing: anyio.CancelScope | None = None  # of the clients; a hurried stop cancels it
        # set when the last client has gone, and when the stop is hurried
        self._wake = anyio.Event()

    async def run(self, on_ready: Callable[[], None]) -> None:
        """Serve until `stop` is called, then drain.

        Raises OSError or an Mq9Error if the start fails; nothing stays open.
        """
        async with anyio.create_task_group() as tasks:
            try:
                await self._start()
            except (OSError, Mq9Error) as failure:
                await self._end_waiting()
                if not self._start_wait.is_stopped:
                    self._problem = failure  # raised outside the group, which would wrap it
            else:
                on_ready()
                tasks.start_soon(self._sweep)
                tasks.start_soon(self._reload)
                tasks.start_soon(self._follow_isolation)
                for extension in self.extensions:
                    tasks.start_soon(extension.run)
                tasks.start_soon(self.broker.access.trust.servers.run)
                if self.broker.access.tokens is not None:
                    tasks.start_soon(self.broker.access.tokens.run)
                await self._stop_requested.wait()
                await self._wait_for_replicas()
                await self._drain()
            tasks.cancel_scope.cancel()
        if self._problem is not None:
            raise self._problem

    def stop(self) -> None:
        """Start to drain. The second call stops the server without waiting for its clients."""
        self._is_hurried = self.is_draining
        self.is_draining = True
        self._stop_requested.set()
        self._start_wait.stop()
        if self._is_hurried:
            self._wake.set()
            if self._closing is not None:
                self._closing.cancel()

    def interrupt(self) -> None:
        """Stop after Ctrl-C.

        Without a cluster, the clients have no other broker, so the server does not wait for them.
        """
        self.stop()
        if self.node is None and not self._is_hurried:
            self.stop()

    def reload(self) -> None:
        """Read the files for access control and TLS again.

        If one is wrong, its previous content stays in force.
        """
        self._reload_requested.set()

    # --- Start ------------------------------------------------------------------------------------

    async def _start(self) -> None:
        settings = self.settings
        loop = asyncio.get_running_loop()
        self._certificates = server_certificates(settings)
        self.broker = await self._new_broker(loop)
        self.broker.access.searches.process = SearchProcess()
        self.extensions = [
            each for each in self.broker.extensions if isinstance(each, ServerExtension)
        ]
        self._watch_certificates()
        if self.broker.access.tokens is not None:
            await self.broker.access.tokens.refresh()
        descriptors = raise_descriptor_limit()
        peer_connections_max = (
            int(descriptors * PEER_DESCRIPTORS_SHARE) if self.node is not None else 0
        )
        reserved = (
            DESCRIPTORS_RESERVED
            + peer_connections_max
            + sum(each.reserved_descriptors() for each in self.extensions)
        )
        clients_max, limited_by = most_clients(settings, descriptors, reserved)
        limited = replace(settings, max_connections=clients_max)
        self.clients = clients = ConnectionManager(
            limited, self.clock, self.broker, loop, self, timing=self._timing
        )
        self.broker.count_clients = lambda: len(clients.sessions)
        self._lame_duck = LameDuck(clients)
        self._cluster_pages = ClusterPages(self)
        try:
            self.port = await self.listen(self._make_connection, settings.host, "port")
            clients.info = self._info()
            self.ws_port = await self.listen(self._make_websocket, settings.ws_host, "ws_port")
            for extension in self.extensions:
                await extension.listen(self)
            if self.node is not None:
                await self.node.start(
                    self.port, peer_connections_max, self._start_wait, ws_port=self.ws_port
                )
                self._begin_moves(self.node)
            await self._end_waiting()
            if settings.uses_disk:
                write_reserve(Path(settings.data_dir), self.broker.store.stat().reserve_bytes)
            for extension in self.extensions:
                extension.on_joined(self)
            await self._start_monitoring()
            await self._client_ports.accept()
        except OSError, Mq9Error:
            self._stop_listening()
            self._cluster_pages.close()
            for monitor in self._monitors:
                await monitor.close()
            self.broker.close()
            if self.node is not None:
                await self.node.leave()
            raise
        self.broker.start()
        COLLECTOR.watch_limit(available_bytes)
        self.broker.latency.start(loop, settings.slow_request_s, COLLECTOR.pauses)
        observers.notify(observers.on_opened, self)
        log.info(
            "listening on %s:%d for at most %d clients, limited by %s",
            settings.host,
            self.port,
            clients_max,
            limited_by,
        )

    async def _start_monitoring(self) -> None:
        """Open the monitoring port and the metrics port, if the settings have them."""
        settings = self.settings
        if settings.monitor_port >= 0:
            self.monitor_port = await self._start_monitor(settings.monitor_port, "--monitor-port")
            # for `mq9 top`, which may know only the URL for clients
            self.clients.info["monitor_port"] = self.monitor_port
            self._cluster_pages.start()
            if settings.uses_disk:
                save_monitor(Path(settings.data_dir), settings.monitor_host, self.monitor_port)
        if settings.metrics_port >= 0:
            self.metrics_port = await self._start_monitor(
                settings.metrics_port, "--metrics-port", only_metrics=True
            )

    def _begin_moves(self, node: ClusterNode) -> None:
        """Let connections move to the brokers that have their mailboxes."""
        from broker_node.cluster.routing.connection_moves import ConnectionMoves  # noqa: PLC0415  # as in `_new_broker`

        self._moves = ConnectionMoves(self.clients, node.router, node, node.session.client_address)
        self.clients.info["cluster"] = node.cluster_id  # a client compares it before it moves

    async def _begin_waiting(self) -> None:
        """Report that the start waits, and let the monitoring port show the reason meanwhile."""
        from broker_node.monitor.starting import StartingMonitor  # noqa: PLC0415  # as in `_start_monitor`

        self._on_waiting(self)
        settings = self.settings
        if settings.monitor_port >= 0:
            self._starting_monitor = StartingMonitor(self._start_wait)
            with naming_port_user(settings.monitor_host, settings.monitor_port, "--monitor-port"):
                await self._starting_monitor.start(
                    settings.monitor_host, settings.monitor_port, settings.monitor_allowed_hosts
                )

    async def _end_waiting(self) -> None:
        monitor, self._starting_monitor = self._starting_monitor, None
        if monitor is not None:
            await monitor.close()

    async def listen(
        self, make_connection: Callable[[], asyncio.Protocol], host: str, setting: str
    ) -> int:
        """Bind the port of a setting, and return it; 0 if it is off.

        Clients are accepted when everything has started.
        """
        port = getattr(self.settings, setting)
        if port < 0:
            return 0
        proxies = parse_networks(self.settings.proxy_networks, flag("proxy_networks"))
        greeter = self._greeter() if setting == "port" else None
        make = partial(Entrance, ListenerConfig(self.clients, make_connection, proxies, greeter))
        self.ports[setting] = await self._client_ports.bind(
            ClientPort(make, host, port, option=flag(setting))
        )
        return self.ports[setting]

    async def _start_monitor(self, port: int, option: str, *, only_metrics: bool = False) -> int:
        """Serve monitoring pages on a port, which `option` selects. Returns the port."""
        # Half of the time to start a broker is the import of aiohttp.
        from broker_node.monitor.http import MetricsServer, Monitor  # noqa: PLC0415  # see above

        settings = self.settings
        monitor = MetricsServer(self) if only_metrics else Monitor(self, self._cluster_pages)
        self._monitors.append(monitor)
        with naming_port_user(settings.monitor_host, port, option):
            return await monitor.start(settings.monitor_host, port, settings.monitor_allowed_hosts)

    def _make_connection(self) -> asyncio.Protocol:
        tls = self.tls()
        return (
            NatsTlsFirst(self.clients, tls)
            if tls is not None and self.settings.tls_first
            else Connection(self.clients, tls)
        )

    def _greeter(self) -> Greeter | None:
        """Return the greeter for the NATS port, if it needs one.

        With --tls-first, only the fallback sends INFO in clear text.
        """
        settings = self.settings
        if settings.tls_first and not settings.tls_first_fallback_s:
            return None
        after_s = max(self._timing.proxy_greeting_s, settings.tls_first_fallback_s)
        return Greeter(after_s, self._make_greeted_connection)

    def _make_greeted_connection(self) -> asyncio.Protocol:
        return self._behind_tls(partial(Connection, self.clients))

    def _behind_tls(self, make: Callable[[], asyncio.Protocol]) -> asyncio.Protocol:
        """The protocol that `make` returns, after a TLS handshake if there is a certificate."""
        tls = self.tls()
        if tls is None:
            return make()
        return TlsFirst(self.clients, tls, self._timing.handshake_s, make)

    def _make_websocket(self) -> asyncio.Protocol:
        # Most brokers do not need the libraries for WebSockets.
        from broker_node.clients.websocket import WebSocketConnection  # noqa: PLC0415  # see above

        return self._behind_tls(partial(WebSocketConnection, self.clients))

    async def _new_broker(self, hooks: LoopHooks) -> Broker:
        """A standalone broker, or one that can join a cluster."""
        if self.settings.node_id:
            # gRPC takes longer to import than everything else, so a standalone broker does not
            # import it.
            from broker_node.cluster.membership.self_repair import start_member  # noqa: PLC0415  # see above
            from broker_node.cluster.node import ClusterNode  # noqa: PLC0415  # see above
            from broker_node.cluster.pubsub.router import ClusterRouter  # noqa: PLC0415  # see above

            def make_cluster(broker: Broker) -> Cluster:
                self.node = ClusterNode(broker, self)
                return self.node.router

            return await start_member(
                self.settings,
                lambda store: FullBroker(
                    self.settings, self.clock, hooks, store, make_cluster, ClusterRouter(hooks)
                ),
                self._start_wait,
            )
        broker = self._make_broker(self.settings, self.clock, hooks)
        try:
            check_single(broker.store)
        except Mq9Error:
            broker.close()
            raise
        return broker

    def _info(self) -> dict[str, object]:
        """What the INFO message tells every client."""
        info: dict[str, object] = {
            "server_id": self.server_id,
            "server_name": self.settings.server_name or self.server_id,
            "version": NATS_VERSION,
            "mq9_level": FEATURE_LEVEL,  # Clients refuse a broker that is too old for them.
            "proto": 1,
            "host": self.settings.host or "0.0.0.0",  # noqa: S104  # It is only reported.
            "port": self.port,
            "headers": True,
            "max_payload": self.settings.max_payload,
            **{name: value for each in self.extensions for name, value in each.info.items()},
            # The compiler of nats-server; some clients cannot connect without this field. The Rust
            # client reads the level here, because async-nats shows no field that it does not know.
            "go": f"mq9 level {FEATURE_LEVEL}",
            # a member of a cluster replaces it before it accepts clients
            "cluster": self.server_id,
        }
        if self._certificates is not None:
            info["tls_required"] = True
            if self.settings.tls_verify:
                info["tls_verify"] = True
        return info

    # --- Events -----------------------------------------------------------------------------------

    async def _sweep(self) -> None:
        """Close connections whose deadline has passed, a few times a second."""
        while True:
            self._keep_time()  # also at the start, so that the time is saved with the first message
            await anyio.sleep(aligned_delay_s(self.broker.clock.monotonic_s(), self._timing.tick_s))
            self.clients.sweep()
            self._stop_if_failed()
            if self._end_warnings is not None:
                self._end_warnings.check()
            for extension in self.extensions:
                extension.tick()

    def _stop_if_failed(self) -> None:
        """Stop a member of a cluster that cannot recover, so that its supervisor restarts it."""
        if (
            self.node is not None
            and not self.is_draining
            and (failure := self.node.fatal_failure())
        ):
            self._problem = failure
            self.stop()
            if self.node.session.failure is not None:
                self.stop()  # without waiting for the clients: none of their requests can succeed

    async def _follow_isolation(self) -> None:
        """Close the ports while the clients should use other brokers."""
        try:
            while True:
                await self._isolation_changed.wait()
                self._isolation_changed = anyio.Event()
                await (
                    self._client_ports.refuse()
                    if self.clients.is_rejecting_new
                    else self._client_ports.accept()
                )
        except OSError as failure:
            self._problem = failure
            self.stop()

    def _keep_time(self) -> None:
        """Look at the clock, and apply times that have jumped."""
        broker = self.broker
        if broker.timekeeper is None:
            return
        jumps = broker.timekeeper.tick(broker.commit.batch)
        if jumps.broker:
            for partition in broker.cluster.partitions():
                partition.delay_queue.on_time_jumped()
        if jumps.real:
            broker.access.on_time_jumped()

    async def _reload(self) -> None:
        """Read the files of the settings again at each request."""
        while True:
            await self._reload_requested.wait()
            self._reload_requested = anyio.Event()
            log.info("reading the files for access control and TLS again")
            try:
                self.broker.access.load_file()
            except Mq9Error as failure:
                log.warning("the previous access document stays in force: %s", failure.text)
            for certificates in self._all_certificates():
                certificates.reload()
            self.broker.access.trust.servers.request_download()
            if self.broker.access.tokens is not None:
                await self.broker.access.tokens.refresh()

    def tls(self) -> ssl.SSLContext | None:
        """Return the TLS context for a new connection of a client, or None without TLS."""
        return self._certificates.latest() if self._certificates is not None else None

    def _all_certificates(self) -> list[Renewed[Any]]:
        """Return the certificates for clients and for the cluster."""
        cluster = self.node.session.certificates if self.node is not None else None
        return [each for each in (self._certificates, cluster) if each is not None]

    def _watch_certificates(self) -> None:
        certificates = self._all_certificates()
        if certificates:
            # Most brokers do not need the library that reads certificates.
            from mq9.common.net.certificate_ends import EndWarnings  # noqa: PLC0415  # see above

            self._end_warnings = EndWarnings(*certificates)

    def on_empty(self) -> None:
        """Wake the drain, because the last connection has closed."""
        self._wake.set()

    def start_tls(
        self, connection: Connection, transport: asyncio.Transport, context: ssl.SSLContext
    ) -> None:
        """Begin the TLS handshake of a new connection."""
        # Not in the task group of `run`: the transport calls this outside of any task, which anyio
        # does not permit.
        task = asyncio.get_running_loop().create_task(
            self._handshake(connection, transport, context)
        )
        self._handshakes.add(task)  # the event loop keeps only a weak reference
        task.add_done_callback(self._handshakes.discard)

    async def _handshake(
        self, connection: Connection, transport: asyncio.Transport, context: ssl.SSLContext
    ) -> None:
        connection.send_info_before_tls()
        address, _ = connection.arrival.peer(transport)
        try:
            await self._wait_for_hello(connection, transport, address)
            secured = await asyncio.get_running_loop().start_tls(
                transport,
                connection,
                context,
                server_side=True,
                ssl_handshake_timeout=self._timing.handshake_s,
                ssl_shutdown_timeout=self._timing.linger_s,
            )
        except OSError as failure:  # also ssl.SSLError and ConnectionError
            hint = "a client that begins with TLS needs --tls-first"
            log.info(
                "TLS handshake failed for a client from %s: %s; %s",
                address,
                str(failure) or type(failure).__name__,
                hint,
            )
            secured = None
        except EOFError:  # health checks and probes read only INFO
            secured = None
        if secured is None or transport.is_closing():
            transport.abort()
            connection.connection_lost(None)  # the TLS layer reports this only for some failures
        else:
            connection.on_tls_established(secured)

    async def _wait_for_hello(
        self, connection: Connection, transport: asyncio.Transport, address: str
    ) -> None:
        """Wait for the client's first bytes, and report them if they are not TLS.

        OpenSSL cannot name a wrong beginning. Raises EOFError if either side closes the connection
        before.
        """
        mismatches = self.clients.mismatches
        with anyio.fail_after(self._timing.handshake_s):
            while not transport.is_closing():
                with anyio.move_on_after(HELLO_POLL_S), copy_socket(transport) as plain:
                    start = await connection.arrival.peek_start(plain, address, mismatches)
                    if start[0] != TLS_HELLO[0]:
                        mismatches.report(address, WITHOUT_TLS)
                    break
        if transport.is_closing():
            raise EOFError

    def on_urls_changed(self, urls: list[str]) -> None:
        """Brokers joined or left the cluster: tell the clients where else they can connect."""
        assert self.node is not None, "only the node of a cluster calls this"
        clients = self.clients
        clients.info["connect_urls"] = (
            self.node.other_urls() if self.is_draining or clients.is_rejecting_new else urls
        )
        clients.broadcast_info()

    def on_websockets_changed(self, addresses: Mapping[str, str]) -> None:
        """WebSocket clients have other addresses than `connect_urls` contains: tell them these."""
        self.clients.websockets = addresses
        self.clients.broadcast_info(only_websockets=True)

    def on_isolation_changed(self, is_isolated: bool) -> None:
        """Send the clients to other brokers while this one is isolated, or accept them again."""
        assert self.node is not None, "only the node of a cluster calls this"
        if self.is_draining:
            return
        if is_isolated:
            self._lame_duck.begin(self.node.other_urls())
        else:
            self._lame_duck.end(self.node.urls)
        self._isolation_changed.set()

    # --- Stop -------------------------------------------------------------------------------------

    async def _wait_for_replicas(self) -> None:
        """Keep serving while slots would have too few in-sync replicas without this broker.

        The wait lasts only while other replicas catch up.
        """
        if self.node is not None and self._problem is None:
            await self.node.wait_until_spare(
                self.settings.catch_up_wait_s, lambda: self._is_hurried
            )

    async def _drain(self) -> None:
        """Accept no new clients, close the others, and then close the store.

        Clients that can move to another broker first get time for that.
        """
        settings = self.settings
        end_s = anyio.current_time() + settings.lame_duck_grace_s + settings.lame_duck_close_s
        self._lame_duck.stop()
        self._stop_listening()
        clients = self.clients
        if self.node is not None:
            self.node.on_stopping()
        if clients.sessions and not self._is_hurried:
            observe_clients(clients)
            if self.node is not None:
                clients.info["connect_urls"] = self.node.other_urls()
            clients.broadcast_lame_duck()
            await self._let_clients_move()
        self._cluster_pages.close()
        await self._close_clients(end_s)
        for monitor in self._monitors:
            await monitor.close()
        log.info("stopped")

    def _stop_listening(self) -> None:
        self._client_ports.close()
        if self._moves is not None:
            self._moves.close()

    def _can_clients_move(self) -> bool:
        return self.node is not None and self.node.has_place_for_clients()

    def _is_useful(self, period: str) -> bool:
        """Whether to spend the time of this setting.

        It is spent only if the clients have another broker, or the operator has set it.
        """
        return self._can_clients_move() or is_set(self.settings, period)

    async def _let_clients_move(self) -> None:
        """Serve the clients until they have gone, or the grace period is over or useless."""
        clients, grace_s = self.clients, self.settings.lame_duck_grace_s
        if self._is_useful("lame_duck_grace_s"):
            log.info("draining: %d clients have %g s to move", len(clients.sessions), grace_s)
            # the process may be killed before this time is over
            self._on_leaving(clients.sessions.values())
        with anyio.move_on_after(grace_s):
            while not (clients.is_empty or self._is_hurried):
                if not self._is_useful("lame_duck_grace_s"):
                    log.info(
                        "draining: closing %d clients at once, because no other broker accepts them",
                        len(clients.sessions),
                    )
                    return
                await self._wait_until_empty(OTHERS_POLL_S)

    async def _close_clients(self, drain_end_s: float) -> None:
        """Close the clients, each after its last replies, and then the broker.

        These replies then get time to be sent.
        """
        if self.node is not None:
            self.node.on_clients_closing()
        wait_s = 0 if self._is_hurried else idle_time_s(self.settings)
        await asyncio.gather(
            *(extension.close_connections(wait_s) for extension in self.extensions)
        )
        if self.clients.sessions and not self._is_hurried:
            with anyio.CancelScope() as self._closing:
                # the replies to requests from before the stop, which no session has noted
                committed = anyio.Event()
                self.broker.commit.then(lambda _: committed.set())
                with anyio.move_on_after(FLUSH_S_MAX):
                    await committed.wait()
                await close_clients(
                    self.clients, partial(self._is_useful, "lame_duck_close_s"), self._on_leaving
                )
        remaining = list(self.clients.sessions.values())
        for session in remaining:
            session.stop_reading()
            session.observe(None)
        self._on_leaving(remaining)
        await self._finish_searches(drain_end_s)
        if self.node is not None:
            await self.node.settle()
        self.broker.close()
        if self.node is not None:
            await self.node.leave()
        for session in list(self.clients.sessions.values()):
            session.close()
        await self._wait_until_empty(FLUSH_S_MAX)
        for connection in list(self.clients.closing):
            connection.abort()

    async def _finish_searches(self, end_s: float) -> None:
        """Process the requests that wait for the content policy.

        A client that has published without a reply subject would not learn of a refusal.
        """
        searches = self.broker.access.searches
        present = searches.waiting_numbers()  # Other brokers can forward new ones for ever.
        with anyio.CancelScope(deadline=end_s):
            while not self._is_hurried:
                if present.isdisjoint(searches.waiting_numbers()):
                    return
                await anyio.sleep(OTHERS_POLL_S)

    def _on_leaving(self, sessions: Collection[AnySession]) -> None:
        for extension in self.extensions:
            extension.on_clients_leaving(sessions, can_move=self._can_clients_move())

    async def _wait_until_empty(self, timeout_s: float) -> None:
        """Wait until the last connection has closed, the stop is hurried, or this time is over."""
        if not (self.clients.is_empty or self._is_hurried):
            self._wake = anyio.Event()
            with anyio.move_on_after(timeout_s):
                await self._wake.wait()

    # --- Monitoring -------------------------------------------------------------------------------

    def uptime_s(self) -> float:
        """Time since the start."""
        return self.clock.monotonic_s() - self._started_s

    def totals(self) -> dict[str, int]:
        """The traffic counters of all clients, those that have disconnected included."""
        traffic = self.clients.traffic
        return {name: getattr(traffic, name) for name in traffic.__slots__}


def most_clients(settings: Settings, descriptors: int, reserved: int) -> tuple[int, str]:
    """Return how many clients can connect, and what limits their number.

    `reserved` is the number of descriptors for other purposes.
    """
    memory = (settings.max_memory or available_bytes()) * BUFFER_MEMORY_SHARE
    by_memory = int(memory) // (TLS_CONNECTION_BYTES if settings.tls_cert else CONNECTION_BYTES)
    return min(
        (settings.max_connections, "--max-connections"),
        (
            max(1, descriptors - reserved),
            f"the {descriptors} open files that the system permits (ulimit -Hn)",
        ),
        (max(CONNECTIONS_ANY_MEMORY, by_memory), "the memory"),
    )


def raise_descriptor_limit() -> int:
    """Raise the soft limit on open files to the hard limit. Returns the limit that is in force."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (OSError, ValueError) as failure:
            # macOS reports a hard limit that it does not grant
            log.warning("cannot raise the limit on open files above %d: %s", soft, failure)
            return soft
    return hard if hard != resource.RLIM_INFINITY else 1 << 20
