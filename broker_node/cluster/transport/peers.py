"""The gRPC streams between brokers: authentication, batches in both directions, and reconnects.

Each broker opens one stream to every other broker. It sends its requests on this stream, and
receives their replies on it. The requests of other brokers arrive on the streams that they opened.

On a new stream, each side first sends a `PeerHello` with its name and its cluster. The token of the
cluster, certificates that name the hosts, or both prove the identity. The hello of the broker that
dials also names the receiver, because an address can lead to another broker than the one that has
registered it.

A link belongs to one session of each of its brokers. It closes when either of them registers again.
"""

import asyncio
import logging
import random
import socket
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import grpc
from google.protobuf.message import DecodeError
from h2.exceptions import ProtocolError

from broker_node.base.holdings import holds
from broker_node.cluster.transport.certificates import cluster_certificates
from broker_node.cluster.transport.grpc_stream import GrpcStream, Headers, StreamClosed
from broker_node.cluster.transport.link import BrokerLink, LinkLimits
from broker_node.cluster.transport.tasks import uncancelled
from meta_service.api.v1.peer_pb2 import PeerBatch, PeerHello
from mq9.common.base.backoff import next_pause
from mq9.common.base.clock import Clock
from mq9.common.config import limits
from mq9.common.config.settings import WILDCARDS, Settings, check_cluster, host_port
from mq9.common.net.address_book import AddressBook, Route, host_of
from mq9.common.net.certificates import ClusterTls, Rejections, Renewed, names_host
from mq9.common.net.rotation import accepted_values, has_bearer_token

log = logging.getLogger("mq9.peers")

VERSION: Final = 1  # of the protocol between brokers
VERSION_MIN: Final = 1  # of the previous release
PATH: Final = "/mq9.v1.Peer/Exchange"
REDIAL_S: Final = 0.1  # before the second attempt to connect; the delay doubles after each attempt
STEADY_S: Final = 2.0  # a link that lasted this long resets the delay
GRACE_S: Final = 0.4  # for the other ends to close their connections when the broker stops


class PeerRejected(Exception):
    """The other end is not the expected broker."""

    def __init__(
        self, reason: str, status: grpc.StatusCode = grpc.StatusCode.FAILED_PRECONDITION
    ) -> None:
        super().__init__(reason)
        self.status = status


class WrongReceiver(PeerRejected):
    """The address of a broker leads to another one."""


@dataclass(slots=True)
class _Peer:
    """A broker that this one connects to."""

    node: str
    address: str
    incarnation: int
    tls_name: str  # what its certificate must contain
    task: asyncio.Task[None] | None = None
    link: BrokerLink | None = None
    failure: str = ""  # of the last attempt to connect


class SharedWithSession(NamedTuple):
    """The certificates and the address book, which the links share with the meta client."""

    certificates: Renewed[ClusterTls] | None
    book: AddressBook


class LinkEvents(Protocol):
    """What happens on the links."""

    def on_batch(self, link: BrokerLink, batch: PeerBatch) -> None:
        """Another broker sent messages, on either kind of link."""

    def on_link_up(self, link: BrokerLink) -> None:
        """This broker opened a link."""

    def on_link_down(self, link: BrokerLink) -> None:
        """A link that this broker opened has closed."""

    def on_accepted(self, link: BrokerLink) -> None:
        """Another broker opened a link."""

    def on_accepted_down(self, link: BrokerLink) -> None:
        """A link that another broker opened has closed."""


@holds(for_requests="_hellos")
class PeerLinks:
    """Opens, accepts and closes the links of one broker. Everything runs on its event loop."""

    def __init__(
        self,
        settings: Settings,
        identity: Callable[[], PeerHello],
        clock: Clock,
        events: LinkEvents,
        *,
        shared: SharedWithSession | None = None,
        bounds: LinkLimits | None = None,
    ) -> None:
        """`identity` returns the hello of this broker. Until it has an incarnation, no link opens.

        Without `shared`, the settings select the certificates, and no address is stored.
        """
        check_cluster(settings)
        self._settings = settings
        self._identity = identity
        self._clock = clock
        self._bounds = bounds or LinkLimits()
        shared = shared or SharedWithSession(cluster_certificates(settings), AddressBook())
        self._certificates, self._book = shared
        self._rejections = Rejections()
        self._listener: asyncio.Task[None] | None = None
        self._connections = 0  # that other brokers opened
        self._peers: dict[str, _Peer] = {}  # by name: the brokers that this one dials
        self._accepted: dict[str, BrokerLink] = {}  # by name: the links that other brokers opened
        self._tasks: set[asyncio.Task[None]] = set()
        self._announced_incarnation = 0  # of this broker, at the last `set_peers`
        self._hellos = 0  # accepted streams whose hello has not arrived yet
        self._is_closed = False
        self.rejected = 0  # streams without a valid identity or with an invalid message
        self._events = events

    async def start(self, connections_max: int) -> int:
        """Listen for other brokers. Returns the port. Raises OSError."""
        listener = self._bind()
        self._listener = self._spawn(self._accept(listener, connections_max))
        # A callback closes the socket, because a task that is cancelled early never begins.
        self._listener.add_done_callback(lambda _: listener.close())
        port: int = listener.getsockname()[1]
        return port

    def _bind(self) -> socket.socket:
        host, port = self._settings.peer_host, self._settings.peer_port
        try:
            if host in WILDCARDS and socket.has_dualstack_ipv6():
                listener = socket.create_server(
                    ("", port), family=socket.AF_INET6, dualstack_ipv6=True
                )
            else:
                [(family, _, _, _, address), *_] = socket.getaddrinfo(
                    host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
                )
                listener = socket.create_server(address[:2], family=family)
        except OSError as failure:
            raise OSError(
                f"cannot listen for brokers on {host_port(host, port)}: {failure}"
            ) from failure
        listener.setblocking(False)
        return listener

    async def close(self) -> None:
        """End all streams and stop listening."""
        self._is_closed = True
        for node in list(self._peers):
            self._forget(node, "this broker stops")
        for link in list(self._accepted.values()):
            self._on_accepted_closed(link, "this broker stops")
        if self._listener is not None:
            self._listener.cancel()
        if self._tasks:
            _, late = await asyncio.wait(self._tasks, timeout=GRACE_S)
            for task in late:  # The other ends have not closed these connections.
                task.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    def link(self, node: str) -> BrokerLink | None:
        """Return the link that this broker has opened to `node`, if it is up."""
        peer = self._peers.get(node)
        return peer.link if peer is not None else None

    def failure(self, node: str) -> str:
        """Return the address of `node`, and why the last attempt to connect to it has failed."""
        peer = self._peers.get(node)
        if peer is None:
            return "it has no session"
        return f"{peer.address}: {peer.failure or 'no reply yet'}"

    def up(self) -> list[str]:
        """Return the brokers for which `link` returns a link."""
        return [peer.node for peer in self._peers.values() if peer.link is not None]

    def set_peers(
        self, peers: Mapping[str, tuple[str, int]], tls_names: Mapping[str, str] | None = None
    ) -> None:
        """Connect to these brokers, {node: (address, incarnation)}, and disconnect from all others.

        If a broker has another address or a new incarnation, its old links close and a new one
        opens. The certificate of a broker must contain its name in `tls_names`, or else the host of
        its address.
        """
        if self._is_closed:
            return
        mine = self._identity()
        has_registered_again = mine.incarnation != self._announced_incarnation
        self._announced_incarnation = mine.incarnation
        wanted = {node: place for node, place in peers.items() if node != mine.node}

        for node, peer in list(self._peers.items()):
            if has_registered_again:
                self._forget(node, "this broker has registered again")
            elif wanted.get(node) != (peer.address, peer.incarnation):
                self._forget(node, "its session has ended, or a new one has begun")
        for node, link in list(self._accepted.items()):
            # A link with a higher incarnation stays: it is newer than the view of this broker.
            if node not in wanted or link.incarnation < wanted[node][1]:
                self._on_accepted_closed(link, "its session has ended")

        if not mine.incarnation:
            return
        for node, (address, incarnation) in wanted.items():
            if node not in self._peers:
                tls_name = (tls_names or {}).get(node) or address.rpartition(":")[0].strip("[]")
                peer = self._peers[node] = _Peer(node, address, incarnation, tls_name)
                peer.task = self._spawn(uncancelled("a link", partial(self._keep_dialing, peer)))

    def _forget(self, node: str, reason: str) -> None:
        """Close the link that this broker has opened to `node`, and stop dialing it."""
        peer = self._peers.pop(node)
        self._rejections.forget(f"{peer.node} at {peer.address}")
        self._on_dialed_closed(peer, reason)
        if peer.task is not None:
            peer.task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # --- Links that this broker opens -------------------------------------------------------------

    async def _keep_dialing(self, peer: _Peer) -> None:
        """Open the link to a peer again whenever it ends, until this task is cancelled."""
        wait_s = 0.0
        while True:
            began_s = self._clock.monotonic_s()
            try:
                async with self._book.dialing(host_of(peer.address)) as route:
                    await self._dial(peer, route)
            except (
                OSError,
                UnicodeError,
                StreamClosed,
                ProtocolError,
                DecodeError,
                PeerRejected,
            ) as failure:
                reason = str(failure) or type(failure).__name__
                needs_operator = isinstance(failure, WrongReceiver) and reason != peer.failure
                level = logging.WARNING if needs_operator else logging.DEBUG
                log.log(level, "no link to %s at %s: %s", peer.node, peer.address, reason)
                peer.failure = reason
                self._rejections.report(f"{peer.node} at {peer.address}", failure)
            except Exception:  # Without this task, the two brokers would never have a link again.
                log.exception("a bug in the link to %s", peer.node)
            if self._clock.monotonic_s() - began_s > STEADY_S:
                wait_s = 0.0
            wait_s = next_pause(wait_s, REDIAL_S, limits.PEER_REDIAL_S_MAX)
            # The random factor spreads the attempts of many brokers.
            await asyncio.sleep(wait_s * random.uniform(0.5, 1.0))

    async def _dial(self, peer: _Peer, route: Route) -> None:
        """Connect to a peer, exchange hellos, and run the link until it ends."""
        port = int(peer.address.rpartition(":")[2])
        stream = None
        try:
            async with asyncio.timeout(self._bounds.hello_timeout_s):
                stream = await route.connect(partial(self._connect, peer, port))
                greeting = PeerBatch(hello=self._identity())
                greeting.hello.receiver = peer.node
                stream.write(greeting.SerializeToString())
                hello = PeerBatch.FromString(await stream.first).hello
            if hello.node and hello.node != peer.node:
                raise WrongReceiver(
                    f"the broker {hello.node} answers there: check --peer-advertise of {peer.node}"
                )
            reason = self._hello_problem(hello)
            if reason or hello.incarnation < peer.incarnation:
                raise PeerRejected(
                    reason or f"broker {hello.node!r}, incarnation {hello.incarnation}, replied"
                )
            link = peer.link = BrokerLink(
                peer.node, hello.incarnation, self._bounds, stream, is_dialed=True
            )
            self._book.on_worked(route)
            peer.failure = ""
            log.info("link to %s at %s", peer.node, peer.address)
            self._rejections.forget(f"{peer.node} at {peer.address}")
            self._notify(self._events.on_link_up, link)
            await self._run(link, stream)
        finally:
            self._on_dialed_closed(peer, "the stream ended")
            if stream is not None:
                stream.abort()

    async def _connect(self, peer: _Peer, port: int, ip: str) -> GrpcStream:
        """Open a connection to one IP address of a peer, and begin the gRPC call on it."""
        tls = self._certificates.latest().client if self._certificates is not None else None
        request = [
            (":method", "POST"),
            (":scheme", "https" if tls is not None else "http"),
            (":path", PATH),
            (":authority", host_port(host_of(peer.address), port)),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
        ]
        if self._settings.cluster_token:
            request.append(("authorization", f"Bearer {self._settings.cluster_token}"))
        stream = GrpcStream(request)
        # With TLS, the protocol that uvloop returns here can be its own.
        await asyncio.get_running_loop().create_connection(
            lambda: stream,
            ip,
            port,
            ssl=tls,
            server_hostname=peer.tls_name if tls is not None else None,
        )
        return stream

    def _on_dialed_closed(self, peer: _Peer, reason: str) -> None:
        link, peer.link = peer.link, None
        if link is None:
            return
        link.close(reason)
        log.info("the link to %s is down: %s", link.node, link.reason)
        self._notify(self._events.on_link_down, link)

    # --- Links that other brokers open ------------------------------------------------------------

    async def _accept(self, listener: socket.socket, connections_max: int) -> None:
        """Accept connections until this task is cancelled."""
        while True:
            # A cancelled `sock_accept` can lose a connection that it has accepted.
            await _readable(listener)
            try:
                connection, _ = listener.accept()
            except BlockingIOError:
                continue
            except OSError as failure:  # for example, no file descriptor is left
                log.warning("cannot accept a connection of a broker: %s", failure)
                await asyncio.sleep(REDIAL_S)
                continue
            if self._connections < connections_max:
                self._connections += 1
                connection.setblocking(False)
                self._spawn(self._serve(connection))
            else:
                connection.close()

    async def _serve(self, connection: socket.socket) -> None:
        """Serve a connection that another broker has opened, until it ends."""
        stream = None
        try:
            async with asyncio.timeout(self._bounds.hello_timeout_s):
                stream = await self._secure(connection)
                headers = await stream.headers
            try:
                await self._exchange(stream, headers)
                stream.end(grpc.StatusCode.OK)
            except PeerRejected as failure:
                self.rejected += 1
                log.debug("rejected the stream of %s: %s", stream.address, failure)
                stream.end(failure.status, str(failure))
            async with asyncio.timeout(limits.LINGER_S):
                await stream.closed.wait()  # An immediate close could discard the status.
        except (OSError, StreamClosed, ProtocolError) as failure:
            log.debug("a connection of a broker closed: %s", str(failure) or type(failure).__name__)
            failure.__traceback__ = None  # The stream keeps the error, and this frame the stream.
        finally:
            self._connections -= 1
            if stream is not None:
                stream.abort()

    async def _secure(self, connection: socket.socket) -> GrpcStream:
        """Return the stream on an accepted connection, after the TLS handshake if there is one."""
        tls = self._certificates.latest().server if self._certificates is not None else None
        stream = GrpcStream()
        # With TLS, the protocol that uvloop returns here is its own.
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: stream, connection, ssl=tls
        )
        return stream

    async def _exchange(self, stream: GrpcStream, headers: Headers) -> None:
        """Check who has opened a stream, and run it as a link until it ends. Raises Rejected."""
        if headers.get(b":path") != PATH.encode():
            raise PeerRejected("there is no such method", grpc.StatusCode.UNIMPLEMENTED)
        if not self._is_authenticated(headers):
            raise PeerRejected("the token is missing or wrong", grpc.StatusCode.UNAUTHENTICATED)
        if self._hellos >= self._bounds.hellos:
            raise PeerRejected(
                "too many streams without a hello", grpc.StatusCode.RESOURCE_EXHAUSTED
            )
        hello = await self._read_hello(stream)
        name = self._identity().node
        if hello.receiver and hello.receiver != name:
            # If this broker accepted the stream, it would replace the working link of the sender.
            # The reply has only the name, for the log of the sender.
            stream.write(PeerBatch(hello=PeerHello(node=name)).SerializeToString())
            raise WrongReceiver(f"this is {name}, and not {hello.receiver}")
        reason = self._hello_problem(hello) or self._sender_problem(hello, stream)
        if reason:
            raise PeerRejected(reason)
        stream.write(PeerBatch(hello=self._identity()).SerializeToString())
        older = self._accepted.get(hello.node)
        if older is not None:
            self._on_accepted_closed(older, "it has opened a new stream")
        link = self._accepted[hello.node] = BrokerLink(
            hello.node, hello.incarnation, self._bounds, stream, is_dialed=False
        )
        self._notify(self._events.on_accepted, link)
        try:
            await self._run(link, stream)
        finally:
            self._on_accepted_closed(link, "the stream ended")

    async def _read_hello(self, stream: GrpcStream) -> PeerHello:
        self._hellos += 1
        try:
            async with asyncio.timeout(self._bounds.hello_timeout_s):
                return PeerBatch.FromString(await stream.first).hello
        except TimeoutError:
            raise PeerRejected("no hello came", grpc.StatusCode.DEADLINE_EXCEEDED) from None
        except DecodeError:
            raise PeerRejected("no hello was sent", grpc.StatusCode.INVALID_ARGUMENT) from None
        finally:
            self._hellos -= 1

    def _is_authenticated(self, headers: Headers) -> bool:
        settings = self._settings
        if not settings.cluster_token:
            return True
        tokens = accepted_values(settings.cluster_token, settings.cluster_token_alternate)
        return has_bearer_token(headers.get(b"authorization", b""), tokens)

    def _hello_problem(self, hello: PeerHello) -> str:
        """Return why a hello cannot be that of another broker of this cluster; empty if it can."""
        mine = self._identity()
        if not hello.node:
            return "no hello was sent"
        oldest_version = hello.min_version or hello.version
        if hello.version < VERSION_MIN or oldest_version > VERSION:
            return (
                f"{hello.node} supports protocol version {hello.version}, "
                f"this broker {VERSION_MIN} to {VERSION}"
            )
        if not mine.incarnation or hello.cluster_id != mine.cluster_id:
            return (
                f"{hello.node} belongs to another cluster than {mine.node}, "
                f"or {mine.node} is not registered"
            )
        if hello.node == mine.node:
            return f"two brokers are called {mine.node}"
        return ""

    def _sender_problem(self, hello: PeerHello, stream: GrpcStream) -> str:
        """Return why the sender of a hello may not open a stream now; empty if it may."""
        peer = self._peers.get(hello.node)
        if peer is None:
            return f"{self._identity().node} knows no broker {hello.node}"
        if hello.incarnation < peer.incarnation:
            return f"incarnation {hello.incarnation} of {hello.node} has ended"
        if self._certificates is not None and not names_host(stream.certificate, peer.tls_name):
            return f"the certificate does not name the host of {hello.node}"
        return ""

    def _on_accepted_closed(self, link: BrokerLink, reason: str) -> None:
        link.close(reason)
        if self._accepted.get(link.node) is link:
            del self._accepted[link.node]
            self._notify(self._events.on_accepted_down, link)

    # --- All links --------------------------------------------------------------------------------

    async def _run(self, link: BrokerLink, stream: GrpcStream) -> None:
        """Transport batches until one end or the network closes the stream."""
        stream.start(partial(self._on_message, link), link.flush, link.close)
        await link.ended.wait()

    def _on_message(self, link: BrokerLink, data: bytes) -> None:
        if not link.is_up:
            return
        try:
            batch = PeerBatch.FromString(data)
        except DecodeError:
            self.rejected += 1
            log.warning("closing the link of %s: it sent an invalid batch", link.node)
            link.close("it sent an invalid batch")
            return
        try:
            self._events.on_batch(link, batch)
        except Exception:
            # A bug in one handler ends the link, and not the process. The brokers connect again.
            log.exception("closing the link of %s: a bug in the handler of a batch", link.node)
            link.close("a bug in the handler of a batch")

    def _notify(self, hook: Callable[[BrokerLink], None], link: BrokerLink) -> None:
        try:
            hook(link)
        except Exception:  # A bug in one handler ends the link, and not the process.
            log.exception("closing the link of %s: a bug in a handler of link events", link.node)
            link.close("a bug in a handler of link events")


async def _readable(listener: socket.socket) -> None:
    """Wait until a listening socket has a connection to accept."""
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener.fileno(), is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(listener.fileno())
