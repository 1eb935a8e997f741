"""The TCP connections between meta nodes: authentication, framing and reconnection, but no Raft.

Each node connects to every other node and sends on the connection that it opened. It receives on
connections that it accepted. First, both sides authenticate: with TLS by certificates that name
their hosts, with a secret by its HMAC over the challenge of the other side, or with both. Without
either, the settings let a node listen on localhost only.

All of this runs on the event loop of the Raft thread. A node checks the length of a frame before it
reads the frame. Connections that are not authenticated are limited in number and in time: for a new
one, the node closes the oldest. If a peer does not read, the node drops frames for it, because Raft
repeats them.
"""

import asyncio
import hmac
import logging
import random
import secrets
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import anyio
from anyio.abc import TaskGroup, TaskStatus
from google.protobuf.message import DecodeError

from meta_service.api.v1 import raft_pb2 as pb
from meta_service.comparison import Position, Progress
from meta_service.frames import (
    LENGTH,
    NONCE_BYTES,
    VERSION,
    FrameAuthenticator,
    FrameError,
    Message,
    decode,
    encode,
    frame_key,
    frame_length,
    hello_mac,
    roster_in,
    token_mac,
    welcome_mac,
)
from meta_service.histories import Sample
from meta_service.roster import Roster, encode_roster
from mq9.common.config import limits
from mq9.common.net.address_book import SAVE_S, AddressBook, Route
from mq9.common.net.certificates import ClusterTls, Rejections, Renewed, names_host
from mq9.common.net.dual_stack import server_address

log = logging.getLogger(__name__)

# A node waits for a random time in this range after a connection has failed or ended.
RECONNECT_S = (0.05, 0.3)
CONNECT_TIMEOUT_S = 1.0
# Unacknowledged bytes end a connection after this time: reconnecting is faster than TCP's backoff.
USER_TIMEOUT_MS = 1500
NOTICE_S = 2.0  # between two notices to a removed node
_DIAL_FAILURES = (OSError, UnicodeError, FrameError, DecodeError, asyncio.IncompleteReadError)

Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Identity:
    """The name and credentials of this node. Without a secret or TLS, peers do not authenticate."""

    node: str
    cluster: str
    secret: bytes = b""
    certificates: Renewed[ClusterTls] | None = None
    # Peers may connect with one of these instead of `secret`: see mq9/common/net/rotation.py.
    alternate_secrets: tuple[bytes, ...] = ()
    tokens: tuple[str, ...] = ()  # that the API accepts: the cluster token, and its alternate

    @property
    def knows_peers_only_by_host(self) -> bool:
        """Whether only the host in its certificate tells a meta node from a broker of the same CA.

        Then nothing but --members may name the host of a peer: no introduction, and no command.
        """
        return self.certificates is not None and not self.secret


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """What a node announces in its Hello."""

    is_blank: bool
    cluster_id: bytes
    feature_level: int
    progress: Progress = Progress()  # noqa: RUF009  # a tuple
    members: frozenset[str] = frozenset()  # the names in its --members
    samples: tuple[Sample, ...] = ()
    introduction: Roster | None = None
    is_notice: bool = False  # it tells a removed node of the members, and wants no connection
    has_another_token: bool = False  # the receiver does not accept its cluster token


class TransportEvents(Protocol):
    """The transport calls these methods on its event loop."""

    def node_info(self) -> NodeInfo:
        """What this node announces."""

    def on_hello(self, peer: str, info: NodeInfo) -> str:
        """An authenticated peer has connected. Return why it is rejected; empty to accept it."""

    def on_introduction(self, info: NodeInfo) -> None:
        """An authenticated node with a roster connects. It is accepted if it is then a peer."""

    def on_stranger(self, sender: str, info: NodeInfo) -> None:
        """An authenticated node that is no peer has tried to connect, and is rejected."""

    def on_connected(self, peer: str) -> None:
        """Messages to this peer can be sent now."""

    def on_disconnected(self, peer: str) -> None:
        """Messages to this peer are dropped from now on."""

    def on_message(self, peer: str, message: Message) -> None:
        """A peer has sent a message."""


class Transport:
    """The connections of one node."""

    def __init__(
        self,
        identity: Identity,
        peers: Mapping[str, Address],
        events: TransportEvents,
        book: AddressBook | None = None,
    ) -> None:
        self._book = book or AddressBook()
        self._identity = identity
        self._peers = dict(peers)
        self.removed: Sequence[tuple[str, Address]] = ()  # the nodes that get notices
        self._events = events
        self._peers_changed = asyncio.Event()
        self._dialers: dict[str, anyio.CancelScope] = {}
        # The authenticated connections by peer: those for sending, and those for receiving.
        self._out: dict[str, tuple[asyncio.StreamWriter, FrameAuthenticator]] = {}
        self._in: dict[str, asyncio.StreamWriter] = {}
        self._process = secrets.token_bytes(NONCE_BYTES)
        # The id of the process that last answered at each peer's address; empty if it is older.
        self._processes: dict[str, bytes] = {}
        # The timeouts of the accepted connections that have not authenticated yet, oldest first.
        self._hellos: list[anyio.CancelScope] = []
        self._rejections = Rejections()
        # Counts the connections that failed to authenticate, or sent what no meta node sends.
        self.rejected = 0
        self.dropped = 0  # frames for peers that did not read

    async def run(self, host: str, port: int, *, task_status: TaskStatus[int]) -> None:
        """Listen and connect until cancelled.

        `task_status` receives the port. Raises OSError if the port cannot be used.
        """
        server = await asyncio.start_server(self._accept, **server_address(host, port))
        try:
            async with anyio.create_task_group() as tasks:
                self._start_dialers(tasks)
                tasks.start_soon(self._save_addresses)
                tasks.start_soon(self._send_notices)
                task_status.started(server.sockets[0].getsockname()[1])
                while True:
                    await self._peers_changed.wait()
                    self._start_dialers(tasks)
        finally:
            await _stop_listening(server)
            for writer in self._in.values():
                writer.transport.abort()

    def set_peers(self, peers: Mapping[str, Address]) -> None:
        """Dial new peers, and close the connections of those that are removed or have moved."""
        gone = [peer for peer, address in self._peers.items() if peers.get(peer) != address]
        self._peers = dict(peers)
        for peer in gone:
            if dialer := self._dialers.pop(peer, None):
                dialer.cancel()
            if writer := self._in.pop(peer, None):
                writer.transport.abort()
        # The caller may be a plain callback, where anyio cannot create the scope of a task.
        self._peers_changed.set()

    def _start_dialers(self, tasks: TaskGroup) -> None:
        self._peers_changed.clear()
        self._book.keep_only({host for host, _ in self._peers.values()})
        for peer, address in self._peers.items():
            if peer not in self._dialers:
                self._dialers[peer] = anyio.CancelScope()
                tasks.start_soon(self._dial, peer, address, self._dialers[peer])

    # --- Sending ----------------------------------------------------------------------------------

    def send(self, peer: str, message: Message) -> None:
        """Send a message. Drop it if the peer is not connected or does not read."""
        connection = self._out.get(peer)
        if connection is None:
            return
        writer, authenticator = connection
        if writer.transport.get_write_buffer_size() > limits.META_PEER_PENDING_BYTES_MAX:
            self.dropped += 1
            return
        writer.write(authenticator.wrap(encode(message)))

    def has_capacity(self, peer: str) -> bool:
        """Whether a peer is connected, and its send buffer is less than half full."""
        if peer not in self._out:
            return False
        writer, _ = self._out[peer]
        return writer.transport.get_write_buffer_size() < limits.META_PEER_PENDING_BYTES_MAX // 2

    def unheard_peers(self) -> list[str]:
        """Return the peers that this node reaches, but that do not reach it. For any thread."""
        return [peer for peer in self._peers if peer in self._out and peer not in self._in]

    # --- Connections that this node opens ---------------------------------------------------------

    async def _save_addresses(self) -> None:
        while True:
            await anyio.sleep(SAVE_S)
            self._book.save()

    async def _dial(self, peer: str, address: Address, scope: anyio.CancelScope) -> None:
        with scope:
            await self._stay_connected(peer, address)

    async def _stay_connected(self, peer: str, address: Address) -> None:
        while True:
            try:
                async with self._book.dialing(address[0]) as route:
                    await self._connect(peer, address, route)
            except _DIAL_FAILURES as failure:
                log.debug("connection to %s: %r", peer, failure)
                self._rejections.report(peer, failure)
            await anyio.sleep(random.uniform(*RECONNECT_S))

    async def _send_notices(self) -> None:
        """Keep telling the removed nodes who the members are (succession.py)."""
        while True:
            await anyio.sleep(NOTICE_S)
            async with anyio.create_task_group() as tasks:
                for name, address in self.removed:
                    tasks.start_soon(self._send_notice, name, address)

    async def _send_notice(self, name: str, address: Address) -> None:
        with suppress(*_DIAL_FAILURES):  # Usually nothing listens there, and no Welcome ever comes.
            route = await self._book.find(address[0])
            if not self._book.is_fresh(route):
                return  # The name is gone, and its last IP address may be that of anybody.
            reader, writer = await self._open(address, route)
            try:
                with anyio.fail_after(limits.META_HELLO_TIMEOUT_S):
                    await self._authenticate(name, reader, writer, is_notice=True)
            finally:
                writer.transport.abort()

    async def _open(
        self, address: Address, route: Route
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host, port = address
        certificates = self._identity.certificates
        tls = certificates.latest().client if certificates is not None else None
        with anyio.fail_after(CONNECT_TIMEOUT_S):
            return await route.connect(
                lambda ip: asyncio.open_connection(
                    ip, port, ssl=tls, server_hostname=host if tls else None
                )
            )

    async def _connect(self, peer: str, address: Address, route: Route) -> None:
        """Open and authenticate a connection, and return when it has ended."""
        reader, writer = await self._open(address, route)
        try:
            _set_socket_options(writer)
            with anyio.fail_after(limits.META_HELLO_TIMEOUT_S):
                authenticator = await self._authenticate(peer, reader, writer)
            self._book.on_worked(route)
            self._out[peer] = (writer, authenticator)
            log.info("connected to %s", peer)
            self._rejections.forget(peer)
            self._events.on_connected(peer)
            # the peer sends nothing here, so this returns when the connection ends
            await reader.read(1)
        finally:
            writer.transport.abort()
            if self._out.pop(peer, None) is not None:
                self._events.on_disconnected(peer)

    async def _authenticate(
        self,
        peer: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        is_notice: bool = False,
    ) -> FrameAuthenticator:
        """Answer the peer's Challenge with a Hello, and check its Welcome."""
        identity, info = self._identity, self._events.node_info()
        challenge = pb.Challenge.FromString(await _read_hello(reader))
        if challenge.version != VERSION:
            raise FrameError(f"{peer} uses protocol version {challenge.version}")
        if not is_notice:  # A node that has moved has its name at two addresses.
            self._processes[peer] = challenge.process
        term, last, committed = info.progress
        hello = pb.Hello(
            version=VERSION,
            cluster=identity.cluster,
            sender=identity.node,
            receiver=peer,
            nonce=secrets.token_bytes(NONCE_BYTES),
            blank=info.is_blank,
            cluster_id=info.cluster_id,
            feature_level=info.feature_level,
            term=term,
            last_term=last.term,
            last_index=last.entry,
            commit_term=committed.term,
            commit_index=committed.entry,
            process=self._process,
            members=sorted(info.members),
            introduction=encode_roster(info.introduction),
            samples=[
                pb.Sample(index=each.entry, term=each.term, checksum=each.checksum)
                for each in info.samples
            ],
            is_notice=is_notice,
        )
        if identity.tokens:
            hello.token_mac = token_mac(identity.secret, challenge.nonce, identity.tokens[0])
        hello.mac = hello_mac(identity.secret, challenge.nonce, hello)
        _write_hello(writer, hello)
        welcome = pb.Welcome.FromString(await _read_hello(reader))
        if not hmac.compare_digest(
            welcome.mac, welcome_mac(identity.secret, challenge.nonce, hello)
        ):
            raise FrameError(f"the server at the address of {peer} does not know the secret")
        return FrameAuthenticator(frame_key(identity.secret, challenge.nonce, hello))

    # --- Connections that this node accepts -------------------------------------------------------

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Authenticate an incoming connection, and pass its messages on until it ends."""
        peer = ""
        try:
            _set_socket_options(writer)
            peer, authenticator = await self._greet(reader, writer)
            # frames of an old connection must not arrive after those of a new one
            while self._in.get(peer) is writer:
                length = frame_length(await reader.readexactly(LENGTH.size))
                self._events.on_message(
                    peer, decode(authenticator.unwrap(await reader.readexactly(length)))
                )
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            pass  # the connection has ended; the peer connects again
        except asyncio.CancelledError:
            pass  # the node stops; asyncio would log this as an error
        except (FrameError, DecodeError) as failure:
            self.rejected += 1
            log.warning(
                "closed the connection of %s: %s",
                peer or writer.get_extra_info("peername"),
                failure,
            )
        finally:
            writer.transport.abort()
            if self._in.get(peer) is writer:
                del self._in[peer]

    async def _greet(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> tuple[str, FrameAuthenticator]:
        """Send a Challenge, check the Hello, send a Welcome. Return the peer and authenticator."""
        nonce = secrets.token_bytes(NONCE_BYTES)
        with anyio.fail_after(limits.META_HELLO_TIMEOUT_S) as hello_scope:
            if len(self._hellos) >= limits.META_HELLOS_MAX:
                self._hellos.pop(0).deadline = 0  # the oldest connection times out now
            self._hellos.append(hello_scope)
            try:
                if self._identity.certificates is not None:
                    await writer.start_tls(self._identity.certificates.latest().server)
                challenge = pb.Challenge(version=VERSION, nonce=nonce, process=self._process)
                _write_hello(writer, challenge)
                hello = pb.Hello.FromString(await _read_hello(reader))
            finally:
                if hello_scope in self._hellos:
                    self._hellos.remove(hello_scope)
        if hello.is_notice:
            self._on_notice(hello, nonce, writer)
            raise ConnectionAbortedError
        secret = self._secret_of(hello, nonce)
        info = _announced_in(hello, has_another_token=self._has_another_token(hello, secret, nonce))
        self._check_hello(hello, info, writer)
        previous = self._in.get(hello.sender)
        if previous is not None:
            # the peer opens a connection only after it has closed the previous one
            previous.transport.abort()
        self._in[hello.sender] = writer
        _write_hello(writer, pb.Welcome(version=VERSION, mac=welcome_mac(secret, nonce, hello)))
        return hello.sender, FrameAuthenticator(frame_key(secret, nonce, hello))

    def _on_notice(self, hello: pb.Hello, nonce: bytes, writer: asyncio.StreamWriter) -> None:
        """Pass a notice on. One for an earlier owner of this address is no fault to log."""
        with suppress(FrameError):
            self._secret_of(hello, nonce)
            identity, info = self._identity, _announced_in(hello)
            is_for_this_node = (hello.cluster, hello.receiver) == (identity.cluster, identity.node)
            if is_for_this_node and self._is_introduced(hello.sender, info, writer):
                self._events.on_introduction(info)

    def _has_another_token(self, hello: pb.Hello, secret: bytes, nonce: bytes) -> bool:
        """Whether our API would reject the token of the sender. One without a token has none."""
        accepted = [token_mac(secret, nonce, token) for token in self._identity.tokens]
        return bool(accepted and hello.token_mac) and hello.token_mac not in accepted

    def _secret_of(self, hello: pb.Hello, nonce: bytes) -> bytes:
        """Return the secret that signed this Hello. Raises FrameError if it is none of ours.

        The Welcome and all frames of the connection use this secret, because the node that
        connects checks them only with its own.
        """
        for secret in (self._identity.secret, *self._identity.alternate_secrets):
            if hmac.compare_digest(hello.mac, hello_mac(secret, nonce, hello)):
                return secret
        raise FrameError(
            "it does not know the secret: its MQ9_META_SECRET must be the MQ9_META_SECRET "
            "or the MQ9_META_SECRET_ALTERNATE of this node"
        )

    def _check_hello(self, hello: pb.Hello, info: NodeInfo, writer: asyncio.StreamWriter) -> None:
        """Raise FrameError unless the sender is the member it claims to be, and means this node."""
        identity = self._identity
        if hello.process == self._process:
            raise FrameError(
                f"this node is {identity.node}, but it has reached itself at the address of "
                f"{hello.receiver}: check --node and --members"
            )
        is_same_cluster = hello.version == VERSION and hello.cluster == identity.cluster
        is_for_this_node = is_same_cluster and hello.receiver == identity.node
        if is_for_this_node and self._is_introduced(hello.sender, info, writer):
            self._events.on_introduction(info)
        if is_same_cluster and hello.sender not in self._peers:
            self._events.on_stranger(hello.sender, info)
        if not is_for_this_node:
            raise FrameError(
                f"it expects {hello.receiver!r} of cluster {hello.cluster!r}, version "
                f"{hello.version}"
            )
        if hello.sender not in self._peers:
            raise FrameError(f"{hello.sender!r} is not a member")
        if not self._may_be_host(writer, self._peers[hello.sender][0]):
            raise FrameError(f"its certificate does not name the host of {hello.sender}")
        # A node with a wrong --node would otherwise displace the connection of the real one.
        can_compare = bool(hello.process) and hello.sender in self._out
        if can_compare and hello.process != self._processes[hello.sender]:
            raise FrameError(f"another process runs at the address of {hello.sender}")
        reason = self._events.on_hello(hello.sender, info)
        if reason:
            raise FrameError(reason)

    def _is_introduced(self, sender: str, info: NodeInfo, writer: asyncio.StreamWriter) -> bool:
        """Whether the sender announces its own address and no other, and may have that host."""
        if self._identity.knows_peers_only_by_host:
            return False
        addresses = info.introduction.addresses if info.introduction is not None else {}
        return addresses.keys() == {sender} and self._may_be_host(writer, addresses[sender].host)

    def _may_be_host(self, writer: asyncio.StreamWriter, host: str) -> bool:
        """With TLS, the certificate of the other side must name the host."""
        certificate = writer.get_extra_info("peercert") or {}
        return self._identity.certificates is None or names_host(certificate, host)


def _announced_in(hello: pb.Hello, *, has_another_token: bool = False) -> NodeInfo:
    last = Position(hello.last_term, hello.last_index)
    committed = Position(hello.commit_term, hello.commit_index)
    return NodeInfo(
        hello.blank,
        hello.cluster_id,
        hello.feature_level,
        Progress(hello.term, last, committed),
        frozenset(hello.members),
        tuple(Sample(each.index, each.term, each.checksum) for each in hello.samples),
        roster_in(hello.introduction),
        hello.is_notice,
        has_another_token,
    )


async def _read_hello(reader: asyncio.StreamReader) -> bytes:
    length = frame_length(await reader.readexactly(LENGTH.size), limits.META_HELLO_BYTES_MAX)
    return await reader.readexactly(length)


def _write_hello(
    writer: asyncio.StreamWriter, message: pb.Challenge | pb.Hello | pb.Welcome
) -> None:
    body = message.SerializeToString()
    writer.write(LENGTH.pack(len(body)) + body)


async def _stop_listening(server: asyncio.Server) -> None:
    """Close a server, also in a cancelled task, without leaking a connection that it has accepted.

    Asyncio gives an accepted socket its transport one iteration later. If the server has closed
    meanwhile, the socket stays open until a garbage collection, which then logs a traceback.
    """
    loop = asyncio.get_running_loop()
    try:
        if isinstance(loop, asyncio.SelectorEventLoop):  # Other loops accept in another way.
            for listener in server.sockets:
                loop.remove_reader(listener)
            await anyio.lowlevel.cancel_shielded_checkpoint()
    finally:
        server.close()


def _set_socket_options(writer: asyncio.StreamWriter) -> None:
    connection = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
