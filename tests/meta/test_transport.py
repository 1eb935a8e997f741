"""The Raft port: authentication, frames, and the limits on what strangers can cause."""

import asyncio
import gc
import os
import pickle
import socket
import warnings
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import anyio
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meta_service.api.v1 import raft_pb2 as pb
from meta_service.frames import (
    LENGTH,
    NONCE_BYTES,
    FrameAuthenticator,
    FrameError,
    Message,
    decode,
    encode,
    frame_length,
    hello_mac,
    welcome_mac,
)
from meta_service.roster import Roster
from meta_service.settings import Member, MetaSettings, alternate_secrets
from meta_service.transport import Identity, NodeInfo
from mq9.common.config import limits
from mq9.common.net.certificates import Files, cluster_tls
from tests.meta.cluster import until
from tests.meta.transports import Node, running
from tests.support.certificates import Authority, Pair
from tests.support.ports import free_ports

pytestmark = pytest.mark.anyio
SECRET = b"a shared secret"
VOTE: Message = {"type": "response_vote", "term": 3}


Couple = tuple[Node, Node]


def make_pair(one: Identity, other: Identity) -> Couple:
    ports = free_ports(2)
    return Node(one, {other.node: ports[1]}, ports[0]), Node(other, {one.node: ports[0]}, ports[1])


@pytest.fixture
async def pair() -> AsyncIterator[Couple]:
    nodes = make_pair(Identity("a", "mq9", SECRET), Identity("b", "mq9", SECRET))
    async with running(*nodes):
        await connected(nodes)
        yield nodes


async def connected(nodes: Couple) -> None:
    async def both() -> bool:
        return nodes[0].connected == {nodes[1].identity.node} and nodes[1].connected == {
            nodes[0].identity.node
        }

    await until("a connection each way", both)


async def rejected(node: Node, count: int = 1) -> None:
    async def is_enough() -> bool:
        return node.transport.rejected >= count

    await until("a rejected connection", is_enough)


@pytest.mark.parametrize("iterations", range(8))
def test_node_that_stops_while_a_peer_connects_leaks_nothing(iterations) -> None:
    """A stop takes several iterations of the event loop, and the peer can connect in each.

    This needs asyncio's own loop, as the Raft thread has it: that of async tests hides the leak.
    """
    node = Node(Identity("a", "mq9", SECRET), {})

    async def skip_iterations(count: int) -> None:
        for _ in range(count):
            await anyio.lowlevel.checkpoint()

    async def connect() -> None:
        await skip_iterations(iterations)
        with suppress(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", node.port)).close()

    async def start_and_stop() -> None:
        async with anyio.create_task_group() as tasks, running(node):
            tasks.start_soon(connect)
            await skip_iterations(2)

    gc.collect()  # The garbage of earlier tests does not count.
    with warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as leaks:
        asyncio.run(start_and_stop())
        gc.collect()
    assert [str(leak.message) for leak in leaks] == []


def rotating(name: str, secret: str, alternate: str = "") -> Identity:
    alternates = alternate_secrets(MetaSettings(secret_alternate=alternate))
    return Identity(name, "mq9", secret.encode(), alternate_secrets=alternates)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (("old",), ("old", "new")),
        (("old", "new"), ("new", "old")),
        (("new", "old"), ("new",)),
        (("old\n", "new\r\n"), ("new", "old")),
    ],
)
async def test_nodes_in_adjacent_steps_of_a_rotation_talk(one, other) -> None:
    a, b = nodes = make_pair(rotating("a", *one), rotating("b", *other))

    async def have_received() -> bool:
        return a.received == [("b", VOTE)] and b.received == [("a", VOTE)]

    async with running(*nodes):
        await connected(nodes)
        a.transport.send("b", VOTE)
        b.transport.send("a", VOTE)
        await until("a message each way", have_received)


@pytest.mark.parametrize(("secret", "alternate"), [("old", ""), ("", ""), ("\n", "\n")])
async def test_secret_that_is_not_accepted_is_named(secret, alternate, caplog) -> None:
    a, b = make_pair(rotating("a", "new", alternate), rotating("b", secret, "new"))
    async with running(a, b):
        await rejected(a)
        assert not b.connected
    assert "its MQ9_META_SECRET must be" in caplog.text


class Stranger:
    """A raw connection to the Raft port of a node."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def to(cls, node: Node) -> Stranger:
        return cls(*await asyncio.open_connection("127.0.0.1", node.port))

    async def challenge(self) -> pb.Challenge:
        length = LENGTH.unpack(await self.reader.readexactly(4))[0]
        return pb.Challenge.FromString(await self.reader.readexactly(length))

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def is_closed(self) -> bool:
        """Whether the node closes the connection, maybe after more data."""
        try:
            async with asyncio.timeout(10):
                while await self.reader.read(65536):
                    pass
        except ConnectionError:
            pass
        self.writer.close()
        return True


def frame(body: bytes) -> bytes:
    return LENGTH.pack(len(body)) + body


async def test_messages_arrive_unchanged(pair: Couple) -> None:
    entries = [(b"\0" + os.urandom(number), number + 8, 3) for number in range(200)]
    message = {
        "type": "append_entries",
        "term": 3,
        "commit_index": 5,
        "last_index": 900,
        "round": 3,
        "prevLogIdx": 7,
        "prevLogTerm": 2,
        "entries": entries,
    }
    pair[0].transport.send("b", message)
    pair[0].transport.send("b", VOTE)

    async def both() -> bool:
        return len(pair[1].received) == 2

    await until("two messages", both)
    assert pair[1].received == [("a", message), ("a", VOTE)]


async def test_cancelling_a_transport_closes_its_connections() -> None:
    nodes = make_pair(Identity("a", "mq9", SECRET), Identity("b", "mq9", SECRET))
    async with running(nodes[1]):
        async with running(nodes[0]):
            await connected(nodes)
            stranger = await Stranger.to(nodes[0])
        assert not nodes[0].connected
        with pytest.raises(ConnectionError):
            await asyncio.open_connection("127.0.0.1", nodes[0].port)

        async def is_alone() -> bool:
            return not nodes[1].connected

        await until("the peer to notice", is_alone)
        stranger.writer.close()


async def test_pickled_data_closes_the_connection(pair: Couple) -> None:
    """The original PySyncObj would run it as code."""
    stranger = await Stranger.to(pair[0])
    stranger.send(frame(pickle.dumps({"type": "status"})))
    assert await stranger.is_closed()
    await rejected(pair[0])


@pytest.mark.parametrize("length", [0, limits.META_HELLO_BYTES_MAX + 1, 2**31, 2**32 - 1])
async def test_a_hello_with_a_wrong_length_is_not_read(pair: Couple, length: int) -> None:
    stranger = await Stranger.to(pair[0])
    stranger.send(LENGTH.pack(length))
    assert await stranger.is_closed()
    await rejected(pair[0])


def hello(challenge: pb.Challenge, secret: bytes, **more: object) -> pb.Hello:
    fields: dict[str, object] = {
        "version": 1,
        "cluster": "mq9",
        "sender": "b",
        "receiver": "a",
        "nonce": b"n" * 16,
        **more,
    }
    message = pb.Hello(**fields)  # type: ignore[arg-type]  # any field
    message.mac = hello_mac(secret, challenge.nonce, message)
    return message


@pytest.mark.parametrize(
    ("secret", "more"),
    [
        (b"wrong", {}),
        (b"", {}),
        (SECRET, {"cluster": "other"}),
        (SECRET, {"sender": "c"}),
        (SECRET, {"receiver": "b"}),
        (SECRET, {"version": 2}),
    ],
)
async def test_a_hello_with_a_wrong_value_is_rejected(
    pair: Couple, secret: bytes, more: dict[str, object]
) -> None:
    stranger = await Stranger.to(pair[0])
    stranger.send(frame(hello(await stranger.challenge(), secret, **more).SerializeToString()))
    assert await stranger.is_closed()
    await rejected(pair[0])
    assert pair[0].hellos == [("b", pair[1].node_info())], "only the real peer was announced"


async def test_a_hello_with_a_field_of_a_newer_release_is_valid(pair: Couple) -> None:
    """The MAC includes the unknown field, so a node of this release must keep it when it computes the MAC."""
    stranger = await Stranger.to(pair[0])
    challenge = await stranger.challenge()
    # field 1000 is 7
    newer = pb.Hello.FromString(hello(challenge, b"").SerializeToString() + b"\xc0\x3e\x07")
    newer.mac = hello_mac(SECRET, challenge.nonce, newer)
    stranger.send(frame(newer.SerializeToString()))
    length = LENGTH.unpack(await stranger.reader.readexactly(4))[0]
    welcome = pb.Welcome.FromString(await stranger.reader.readexactly(length))
    assert welcome.mac == welcome_mac(SECRET, challenge.nonce, newer)
    stranger.writer.close()


class Impostor:
    """A server at the address of `b`. It accepts every Hello with a Welcome that has this secret."""

    def __init__(self, secret: bytes, nonce: bytes = b"n" * NONCE_BYTES) -> None:
        self.secret, self.nonce = secret, nonce
        self.received = b""  # after the Welcome
        self.ended: asyncio.Queue[None] = asyncio.Queue()  # one item for each connection

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(frame(pb.Challenge(version=1, nonce=self.nonce).SerializeToString()))
        length = LENGTH.unpack(await reader.readexactly(LENGTH.size))[0]
        message = pb.Hello.FromString(await reader.readexactly(length))
        writer.write(
            frame(
                pb.Welcome(
                    version=1, mac=welcome_mac(self.secret, self.nonce, message)
                ).SerializeToString()
            )
        )
        try:
            while data := await reader.read(65536):
                self.received += data
        except ConnectionError:  # the node aborts the connection if it does not trust the server
            pass
        self.ended.put_nowait(None)
        writer.close()


@asynccontextmanager
async def node_with_impostor(secret: bytes) -> AsyncIterator[tuple[Node, Impostor]]:
    """A node `a`, whose peer `b` is an impostor."""
    impostor = Impostor(secret)
    server = await asyncio.start_server(impostor.accept, "127.0.0.1", 0)
    node = Node(Identity("a", "mq9", SECRET), {"b": server.sockets[0].getsockname()[1]})
    async with running(node):
        yield node, impostor
    server.close()


@pytest.mark.parametrize("secret", [b"wrong", b""])
async def test_a_server_without_the_secret_gets_no_messages(secret: bytes) -> None:
    async with node_with_impostor(secret) as (node, impostor):
        async with asyncio.timeout(20):
            for _ in range(3):  # the node connects again and again
                await impostor.ended.get()
                assert not node.connected
                node.transport.send("b", VOTE)
        assert not impostor.received


async def test_a_server_with_the_secret_gets_messages() -> None:
    async with node_with_impostor(SECRET) as (node, impostor):

        async def has_received() -> bool:
            node.transport.send("b", VOTE)
            return bool(impostor.received)

        await until("a message", has_received)
        assert node.connected == {"b"}


async def test_a_recorded_hello_opens_no_other_connection(pair: Couple) -> None:
    one, other = await Stranger.to(pair[0]), await Stranger.to(pair[0])
    recorded = hello(await one.challenge(), SECRET).SerializeToString()
    await other.challenge()
    other.send(frame(recorded))
    assert await other.is_closed()
    await rejected(pair[0])
    one.writer.close()


@pytest.mark.parametrize("corruption", ["tag", "length", "garbage"])
async def test_a_corrupt_frame_closes_the_connection(pair: Couple, corruption: str) -> None:
    """The sender is an authenticated peer, or somebody who can write to its connection."""
    stranger = await Stranger.to(pair[0])
    stranger.send(frame(hello(await stranger.challenge(), SECRET).SerializeToString()))
    bad = {
        "tag": frame(b"\0" * 16 + encode(VOTE)),
        "length": LENGTH.pack(limits.META_FRAME_BYTES_MAX + 1),
        "garbage": frame(os.urandom(400)),
    }
    stranger.send(bad[corruption])
    assert await stranger.is_closed()
    await rejected(pair[0])
    assert pair[0].received == []
    # the stranger had replaced the connection of the real peer, which is back
    await connected(pair)


async def test_silent_connections_are_closed(pair: Couple) -> None:
    strangers = [await Stranger.to(pair[0]) for _ in range(limits.META_HELLOS_MAX + 5)]
    closed = await asyncio.gather(*(stranger.is_closed() for stranger in strangers))
    assert all(closed)
    pair[0].transport.send("b", VOTE)

    async def has_arrived() -> bool:
        return bool(pair[1].received)

    await until("a message between the peers", has_arrived)


async def test_a_new_connection_replaces_the_oldest_silent_one(pair: Couple) -> None:
    strangers = [await Stranger.to(pair[0]) for _ in range(limits.META_HELLOS_MAX + 1)]
    assert (await strangers[-1].challenge()).version == 1
    for stranger in strangers:
        stranger.writer.close()


async def test_a_node_can_reject_an_authenticated_peer() -> None:
    """As the engine does if the peer has the data of another cluster."""
    nodes = make_pair(Identity("a", "mq9", SECRET), Identity("b", "mq9", SECRET))
    nodes[0].rejection = "b has the data of another cluster"
    async with running(*nodes):
        await rejected(nodes[0], 2)
        assert "a" not in nodes[1].connected


async def test_messages_for_a_peer_that_does_not_read_are_dropped(pair: Couple) -> None:
    """A paused peer must not fill the memory of this node."""
    connection = pair[0].transport._out["b"][0]
    connection.transport.set_write_buffer_limits(high=1 << 30)
    command = b"\0" + os.urandom(limits.META_COMMAND_BYTES_MAX)
    message = {
        "type": "append_entries",
        "term": 1,
        "commit_index": 1,
        "last_index": 2,
        "round": 3,
        "prevLogIdx": 1,
        "prevLogTerm": 0,
        "entries": [(command, 2, 1)],
    }
    for _ in range(80):  # the event loop does not run between these calls, so nothing is written
        pair[0].transport.send("b", message)
    assert (
        connection.transport.get_write_buffer_size()
        < limits.META_PEER_PENDING_BYTES_MAX + 2 * len(command)
    )
    assert not pair[0].transport.has_capacity("b")
    assert pair[0].transport.dropped > 0


# --- TLS --------------------------------------------------------------------------------------------------------------


def tls(node: str, files: Pair, secret: bytes = b"") -> Identity:
    return Identity(
        node, "mq9", secret, cluster_tls(Files(str(files.cert), str(files.key), str(files.ca)))
    )


async def test_peers_with_certificates_for_their_hosts_connect(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    nodes = make_pair(
        tls("a", authority.issue("a"), SECRET), tls("b", authority.issue("b"), SECRET)
    )
    async with running(*nodes):
        await connected(nodes)


@pytest.mark.parametrize("wrong", ["authority", "host", "none"])
async def test_peers_without_the_right_certificate_are_rejected(tmp_path: Path, wrong: str) -> None:
    authority = Authority(tmp_path / "right")
    good = tls("a", authority.issue("a"))
    bad = {
        "authority": lambda: tls("b", Authority(tmp_path / "wrong").issue("b")),
        "host": lambda: tls("b", authority.issue("b", hosts=["127.0.0.2"])),
        "none": lambda: Identity("b", "mq9"),
    }[wrong]()
    nodes = make_pair(good, bad)
    async with running(*nodes):
        stranger = await Stranger.to(nodes[0])
        stranger.send(frame(b"plain text"))
        assert await stranger.is_closed()
        if wrong == "host":  # TLS itself does not check the host of a client
            await rejected(nodes[0])
    assert (nodes[0].hellos, nodes[1].connected) == ([], set())


class Introducing(Node):
    """It announces its address, and accepts each node that the transport introduces."""

    def node_info(self) -> NodeInfo:
        own = {self.identity.node: Member("127.0.0.1", self.port, 1)}
        return NodeInfo(True, b"", 1, introduction=Roster(addresses=own))

    def on_introduction(self, info: NodeInfo) -> None:
        assert info.introduction is not None
        addresses = info.introduction.addresses.items()
        self.transport.set_peers({name: (each.host, each.raft_port) for name, each in addresses})


@pytest.mark.parametrize(
    ("secret", "host", "is_accepted"),
    [(SECRET, "127.0.0.1", True), (SECRET, "127.0.0.2", False), (b"", "127.0.0.1", False)],
)
async def test_an_introduction_with_tls_needs_the_secret_and_the_host(
    tmp_path: Path, secret: bytes, host: str, is_accepted: bool
) -> None:
    authority = Authority(tmp_path)
    ports = free_ports(2)
    member = Introducing(tls("a", authority.issue("a"), secret), {}, ports[0])
    files = authority.issue("b", hosts=[host])
    unknown = Introducing(tls("b", files, secret), {"a": ports[0]}, ports[1])

    async def has_decided() -> bool:
        return bool(member.hellos or member.transport.rejected)

    async with running(member, unknown):
        await until("a decision about the unknown node", has_decided)
    assert bool(member.hellos) == is_accepted


# --- Frames without a network -----------------------------------------------------------------------------------------


def test_an_authenticator_accepts_each_frame_once_and_in_order() -> None:
    writer, reader = FrameAuthenticator(b"k"), FrameAuthenticator(b"k")
    first, second = writer.wrap(b"one"), writer.wrap(b"two")
    assert reader.unwrap(first[4:]) == b"one"
    with pytest.raises(FrameError):
        reader.unwrap(first[4:])
    assert FrameAuthenticator(None).unwrap(b"x") == b"x"
    with pytest.raises(FrameError):
        FrameAuthenticator(b"k").unwrap(second[4:])


@pytest.mark.fuzz
@given(st.binary(max_size=300))
def test_decoding_raises_only_frame_errors(data: bytes) -> None:
    for read in (
        decode,
        FrameAuthenticator(b"k").unwrap,
        lambda text: frame_length((text + b"\0" * 4)[:4]),
    ):
        try:
            read(data)
        except FrameError:
            continue


def test_other_kinds_of_pysyncobj_messages_cannot_be_sent() -> None:
    for kind in ("apply_command", "apply_command_response", "readonly", "status"):
        with pytest.raises(KeyError):
            encode({"type": kind, "term": 1})


@pytest.mark.parametrize(
    "kind",
    [
        "next_node_idx",
        "request_vote",
        "response_vote",
        "pre_vote",
        "pre_vote_granted",
        "timeout_now",
    ],
)
def test_every_kind_of_message_survives_encoding(kind: str) -> None:
    log_end = {"last_log_index": 0, "last_log_term": 2}
    more = {
        "next_node_idx": {"next_node_idx": 1, "reset": False, "success": True, "round": 7},
        "request_vote": log_end,
        "pre_vote": log_end,
    }
    message = {"type": kind, "term": 0, **more.get(kind, {})}
    assert decode(encode(message)) == message
