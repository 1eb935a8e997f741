"""Links between brokers over real sockets: authentication, batches, and broken connections."""

import asyncio
import gc
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from anyio.lowlevel import checkpoint

from broker_node.cluster.routing.envelopes import ROW_BYTES, Forward, read_forwards
from broker_node.cluster.transport.link import BrokerLink, LinkLimits
from broker_node.cluster.transport.peers import PATH, PeerLinks
from meta_service.api.v1.peer_pb2 import Append, ClientGone, CoreMessage, PeerBatch, PeerHello
from mq9.common.base.clock import SystemClock
from mq9.common.config import limits
from mq9.common.config.settings import Settings
from mq9.common.process.event_loop import new_event_loop
from mq9.errors import Mq9Error
from tests.meta.cluster import until
from tests.support.certificates import Authority
from tests.support.resets import ResettingProxy

pytestmark = pytest.mark.anyio

CLUSTER = b"the cluster of this test"


class Node:
    """The links of one broker. It records their events."""

    def __init__(
        self,
        name: str,
        incarnation: int = 1,
        bounds: LinkLimits | None = None,
        connections_max: int = 100,
        **settings: Any,
    ) -> None:
        self.hello = PeerHello(node=name, incarnation=incarnation, cluster_id=CLUSTER, version=1)
        self.links = self._make(settings, bounds)
        self.connections_max = connections_max
        self.port = 0
        self.has_bug = False
        self.batches: list[tuple[BrokerLink, PeerBatch]] = []
        self.events: list[tuple[str, str]] = []

    def _make(self, settings: dict[str, Any], bounds: LinkLimits | None) -> PeerLinks:
        whole = {"peer_port": 0, **settings}
        mine = Settings(node_id=self.hello.node, meta="127.0.0.1:1", **whole)
        return PeerLinks(mine, lambda: self.hello, SystemClock(), self, bounds=bounds)

    def on_batch(self, link: BrokerLink, batch: PeerBatch) -> None:
        if self.has_bug:
            raise RuntimeError("a bug")
        self.batches.append((link, batch))

    def on_link_up(self, link: BrokerLink) -> None:
        self.events.append(("up", link.node))

    def on_link_down(self, link: BrokerLink) -> None:
        self.events.append(("down", link.node))

    def on_accepted(self, link: BrokerLink) -> None:
        self.events.append(("accepted", link.node))

    def on_accepted_down(self, link: BrokerLink) -> None:
        self.events.append(("accepted down", link.node))

    async def start(self) -> Node:
        self.port = await self.links.start(self.connections_max)
        return self

    def set_peers(self, *others: Node) -> None:
        self.links.set_peers(
            {node.hello.node: (f"127.0.0.1:{node.port}", node.hello.incarnation) for node in others}
        )

    async def link(self, node: Node) -> BrokerLink:
        async def found() -> BrokerLink | None:
            return self.links.link(node.hello.node)

        return await until(f"a link to {node.hello.node}", found)

    async def wait_for(self, event: str, node: Node, times: int = 1) -> None:
        async def seen() -> bool:
            return self.events.count((event, node.hello.node)) >= times

        await until(f"{event} of {node.hello.node}", seen)

    async def received(self, kind: str, count: int) -> list[Any]:
        """Wait for this many messages of a kind, and return them."""

        def messages() -> list[Any]:
            fields = [each for _, batch in self.batches for each in getattr(batch, kind)]
            return (
                [row for rows in fields for row in read_forwards(rows)]
                if kind == "forwards"
                else fields
            )

        async def enough() -> bool:
            return len(messages()) >= count

        await until(f"{count} {kind}", enough)
        return messages()

    async def wait_for_rejection(self) -> None:
        async def rejected() -> bool:
            return self.links.rejected > 0

        await until("a rejection", rejected)


@pytest.fixture
async def make() -> AsyncIterator[Callable[..., Any]]:
    """make(name, incarnation, **settings) returns a Node that listens."""
    nodes: list[Node] = []

    async def build(*arguments: Any, **settings: Any) -> Node:
        nodes.append(await Node(*arguments, **settings).start())
        return nodes[-1]

    yield build
    for node in nodes:
        await node.links.close()


def forward(
    request: int = 0, *, header: bytes = b"", payload: bytes = b""
) -> tuple[str, Forward, int]:
    """Arguments for `BrokerLink.send_row`."""
    row = Forward(request, 0, 0, 0, 2, b"s", b"", header, payload, "")
    return "forwards", row, ROW_BYTES + len(header) + len(payload)


async def pair(make: Any, **settings: Any) -> tuple[Node, Node]:
    """Two brokers, each with a link to the other."""
    a, b = await make("a", 1, **settings), await make("b", 2, **settings)
    a.set_peers(b)
    b.set_peers(a)
    await a.link(b)
    await b.link(a)
    return a, b


async def raw(node: Node, *batches: bytes, token: str = "") -> tuple[list[Any], grpc.StatusCode]:
    """Send these batches on a new stream. Returns the replies and the status of the stream.

    If the stream ends during a write, gRPC for Python returns INTERNAL instead of the status of the other
    end. Then try again.
    """
    while (result := await _raw_once(node, *batches, token=token))[1] is grpc.StatusCode.INTERNAL:
        pass
    return result


async def _raw_once(node: Node, *batches: bytes, token: str) -> tuple[list[Any], grpc.StatusCode]:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{node.port}") as channel:
        metadata = (("authorization", f"Bearer {token}"),) if token else ()
        call = channel.stream_stream(PATH)(metadata=metadata)
        replies = []
        try:
            for batch in batches:
                await call.write(batch)
            while (reply := await call.read()) is not grpc.aio.EOF:
                replies.append(reply)
        except grpc.aio.AioRpcError:
            pass  # its code is returned
        return replies, await call.code()


def hello(node: str = "b", incarnation: int = 2, **other: Any) -> bytes:
    fields = {"cluster_id": CLUSTER, "version": 1, **other}
    return PeerBatch(
        hello=PeerHello(node=node, incarnation=incarnation, **fields)
    ).SerializeToString()


# --- Messages ---------------------------------------------------------------------------------------------------------------


async def test_link_for_another_broker_replaces_no_working_one(
    make: Any, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = await pair(make)
    address = f"127.0.0.1:{b.port}"
    a.links.set_peers({"b": (address, 2), "impostor": (address, 3)})

    async def has_tried_twice() -> bool:
        return b.links.rejected >= 2

    await until("two attempts", has_tried_twice)
    assert ("accepted down", "a") not in b.events
    assert a.links.up() == ["b"]
    assert "the broker b answers there" in a.links.failure("impostor")
    warnings = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert sum("check --peer-advertise of impostor" in text for text in warnings) == 1


async def test_link_carries_requests_and_their_replies(make: Any) -> None:
    a, b = await pair(make)
    link = await a.link(b)
    assert (link.node, link.incarnation, link.is_dialed) == ("b", 2, True)
    link.send_row(*forward(7))
    (row,) = await b.received("forwards", 1)
    assert (row.request, row.subject) == (7, b"s")
    other_end, _ = b.batches[0]
    assert (other_end.node, other_end.incarnation, other_end.is_dialed) == ("a", 1, False)
    other_end.send("gone", ClientGone(client=3))
    await a.received("gone", 1)
    assert a.batches[0][0] is link


async def test_messages_of_one_iteration_are_one_batch(make: Any) -> None:
    a, b = await pair(make)
    link = await a.link(b)
    for number in range(100):
        link.send_row(*forward(number))
        link.send("gone", ClientGone(client=number))
    assert [each.request for each in await b.received("forwards", 100)] == list(range(100))
    assert [each.client for each in await b.received("gone", 100)] == list(range(100))
    assert len(b.batches) == 1


async def test_batches_have_a_limit_and_keep_their_order(make: Any) -> None:
    a, b = await pair(make)
    link = await a.link(b)
    for number in range(5000):
        link.send_row(*forward(number))
    for number in range(20):
        link.send("messages", CoreMessage(subject=b"%d" % number, payload=bytes(300_000)))
    assert link.queued_bytes > 20 * 300_000
    assert [each.request for each in await b.received("forwards", 5000)] == list(range(5000))
    assert [int(each.subject) for each in await b.received("messages", 20)] == list(range(20))
    for _, batch in b.batches:
        rows = sum(len(read_forwards(rows)) for rows in batch.forwards)
        assert rows + len(batch.messages) <= limits.PEER_BATCH_ENVELOPES_MAX
        assert batch.ByteSize() <= limits.PEER_BATCH_BYTES_MAX

    async def drained() -> bool:
        return link.queued_bytes == 0

    await until("an empty queue", drained)


async def test_largest_client_message_arrives(make: Any) -> None:
    a, b = await pair(make)
    (await a.link(b)).send_row(
        *forward(payload=bytes(limits.PAYLOAD_BYTES_HARD_MAX), header=b"h" * 16_000)
    )
    (row,) = await b.received("forwards", 1)
    assert len(row.payload) == limits.PAYLOAD_BYTES_HARD_MAX


async def test_message_larger_than_a_batch_is_rejected(make: Any) -> None:
    a, b = await pair(make, bounds=LinkLimits(envelope_bytes=1000))
    with pytest.raises(Mq9Error, match="too large"):
        (await a.link(b)).send_row(*forward(payload=bytes(1000)))
    with pytest.raises(Mq9Error, match="too large"):
        (await a.link(b)).send("messages", CoreMessage(payload=bytes(1000)))
    (await a.link(b)).send_row(*forward(1))
    await b.received("forwards", 1)


async def test_link_is_congested_until_its_queue_is_sent(make: Any) -> None:
    a, b = await pair(make)
    link = await a.link(b)
    while not link.is_congested:
        link.send("messages", CoreMessage(payload=bytes(1 << 20)))

    async def has_capacity() -> bool:
        return not link.is_congested

    await until("room on the link", has_capacity)


async def test_link_closes_if_the_other_broker_does_not_read(make: Any) -> None:
    a, b = await pair(make, bounds=LinkLimits(backlog_bytes=1 << 20))
    link = await a.link(b)
    for _ in range(3):
        link.send("messages", CoreMessage(payload=bytes(500_000)))
    assert not link.is_up
    assert link.queued_bytes == 0
    link.send("messages", CoreMessage())  # has no effect
    await a.wait_for("down", b)
    await a.wait_for("up", b, 2)


# --- Opening and closing ----------------------------------------------------------------------------------------------------


async def test_link_opens_again_when_a_broker_returns(make: Any) -> None:
    a, b = await pair(make)
    old = await a.link(b)
    port = b.port
    await b.links.close()
    await a.wait_for("down", b)
    await a.wait_for("accepted down", b)
    assert a.links.link("b") is None
    old.send("gone", ClientGone())  # lost without an error
    again = await make("b", 2, peer_port=port)
    again.set_peers(a)
    await a.wait_for("up", b, 2)
    (await a.link(b)).send("gone", ClientGone(client=9))
    assert [each.client for each in await again.received("gone", 1)] == [9]


async def test_new_incarnation_closes_the_links_of_the_old_one(make: Any) -> None:
    a, b = await pair(make)
    b.hello = PeerHello(node="b", incarnation=3, cluster_id=CLUSTER, version=1)
    a.set_peers(b)
    assert a.events[-2:] == [("down", "b"), ("accepted down", "b")]
    b.set_peers(a)
    assert (await a.link(b)).incarnation == 3
    await b.link(a)
    await a.wait_for("accepted", b, 2)


async def test_links_of_a_removed_broker_close(make: Any) -> None:
    a, b = await pair(make)
    a.set_peers()
    assert a.links.link("b") is None
    assert a.links.up() == []
    await b.wait_for("down", a)
    await a.wait_for_rejection()  # b tries again and again
    a.set_peers(b)
    await b.wait_for("up", a, 2)
    await a.link(b)


async def test_every_link_event_is_reported_once(make: Any) -> None:
    a, b = await pair(make)
    await b.wait_for("accepted", a)
    await b.links.close()
    await a.wait_for("down", b)
    await a.wait_for("accepted down", b)
    await a.links.close()
    for node, other in ((a, "b"), (b, "a")):
        assert sorted(node.events) == [
            ("accepted", other),
            ("accepted down", other),
            ("down", other),
            ("up", other),
        ]


# --- Authentication ---------------------------------------------------------------------------------------------------------


async def test_brokers_connect_with_the_token(make: Any) -> None:
    await pair(make, cluster_token="between brokers")


@pytest.mark.parametrize("token", ["old", "new"])
async def test_token_and_its_alternate_are_accepted(make: Any, token: str) -> None:
    a = await make("a", 1, cluster_token="new", cluster_token_alternate="old\n")
    # b does not dial, because its link would replace the streams that the test opens in its name
    a.set_peers(await make("b", 2, cluster_token="new"))
    assert await raw(a, hello(), token="other") == ([], grpc.StatusCode.UNAUTHENTICATED)
    assert (await asyncio.wait_for(_first_reply(a, token=token), 10)).hello.node == "a"


async def test_alternate_token_is_not_sent(make: Any) -> None:
    a = await make("a", 1, cluster_token="new", cluster_token_alternate="old")
    b = await make("b", 2, cluster_token="old")
    a.set_peers(b)
    b.set_peers(a)
    await b.wait_for_rejection()
    assert ("accepted", "a") not in b.events


@pytest.mark.parametrize("token", ["", "wrong"])
async def test_stream_without_the_token_is_rejected(make: Any, token: str) -> None:
    a, b = await make("a", 1, cluster_token="right"), await make("b", 2, cluster_token=token)
    a.set_peers(b)
    b.set_peers(a)
    await a.wait_for_rejection()
    assert ("accepted", "b") not in a.events
    assert await raw(a, hello(), token=token) == ([], grpc.StatusCode.UNAUTHENTICATED)
    reply = await asyncio.wait_for(_first_reply(a, token="right"), 10)
    assert reply.hello.node == "a"


async def _first_reply(node: Node, token: str = "") -> PeerBatch:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{node.port}") as channel:
        call = channel.stream_stream(PATH)(metadata=(("authorization", f"Bearer {token}"),))
        await call.write(hello())
        return PeerBatch.FromString(await call.read())


@pytest.mark.parametrize(
    "first",
    [
        hello(cluster_id=b"another"),
        hello(version=2),
        hello(version=0),
        hello(node="a"),
        hello(node="nobody"),
        hello(node=""),
        hello(incarnation=1),
        PeerBatch(gone=[ClientGone(client=1)]).SerializeToString(),
        b"",
    ],
    ids=[
        "cluster",
        "version",
        "no version",
        "our name",
        "unknown",
        "nameless",
        "old incarnation",
        "no hello",
        "empty",
    ],
)
async def test_invalid_hello_is_rejected(make: Any, first: bytes) -> None:
    a, b = await make("a", 1), await make("b", 2)
    a.set_peers(b)
    assert await raw(a, first) == ([], grpc.StatusCode.FAILED_PRECONDITION)
    assert not [event for event, _ in a.events if event == "accepted"]


async def test_unregistered_broker_has_no_links(make: Any) -> None:
    a, b = await make("a", 0), await make("b", 2)
    a.set_peers(b)
    b.set_peers(a)
    await a.wait_for_rejection()
    assert a.events == b.events == []


async def test_invalid_data_closes_only_its_stream(make: Any) -> None:
    a, b = await pair(make)
    assert (await raw(a, b"\xff\xff\xff\xff"))[1] is grpc.StatusCode.INVALID_ARGUMENT
    # replaces the stream of b, which then opens another one
    replies, code = await raw(a, hello(), b"\xff\xff\xff\xff")
    assert (len(replies), code) == (1, grpc.StatusCode.OK)
    await a.wait_for("accepted", b, 3)
    (await b.link(a)).send("gone", ClientGone(client=5))
    await a.received("gone", 1)


async def test_stream_without_a_hello_is_closed(make: Any) -> None:
    a = await make("a", 1, bounds=LinkLimits(hello_timeout_s=0.05))
    assert await raw(a) == ([], grpc.StatusCode.DEADLINE_EXCEEDED)


async def test_number_of_streams_without_a_hello_is_limited(make: Any) -> None:
    a = await make("a", 1, bounds=LinkLimits(hellos=0))
    assert await raw(a, hello()) == ([], grpc.StatusCode.RESOURCE_EXHAUSTED)


@pytest.mark.parametrize(
    "first", [b"", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000")]
)
@pytest.mark.slow
async def test_connection_without_a_stream_is_closed(make: Any, first: bytes) -> None:
    a = await make("a", 1)
    reader, writer = await asyncio.open_connection("127.0.0.1", a.port)
    writer.write(first)
    async with asyncio.timeout(30):
        await reader.read()
    writer.close()


async def test_number_of_connections_is_limited(make: Any) -> None:
    a, b = await make("a", 1, connections_max=1), await make("b", 2)
    a.set_peers(b)
    b.set_peers(a)
    await a.wait_for("accepted", b)
    reader, writer = await asyncio.open_connection("127.0.0.1", a.port)
    assert await reader.read() == b"", "the server would send its HTTP/2 settings first"
    writer.close()
    (await b.link(a)).send("gone", ClientGone(client=1))
    await a.received("gone", 1)


async def test_exception_in_a_handler_closes_only_the_link(make: Any) -> None:
    a, b = await pair(make)
    b.has_bug = True
    (await a.link(b)).send("gone", ClientGone(client=1))
    await a.wait_for("down", b)
    b.has_bug = False
    await a.wait_for("up", b, 2)
    (await a.link(b)).send("gone", ClientGone(client=2))
    assert [each.client for each in await b.received("gone", 1)] == [2]


# --- TLS ------------------------------------------------------------------------------------------------------------------


def tls(authority: Authority, name: str, host: str = "127.0.0.1") -> dict[str, str]:
    return {
        f"cluster_{key}": value
        for key, value in authority.issue(name, hosts=[host]).settings().items()
    }


async def test_brokers_connect_with_certificates(make: Any, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    a = await make("a", 1, **tls(authority, "a"))
    b = await make("b", 2, **tls(authority, "b"))
    a.set_peers(b)
    b.set_peers(a)
    (await a.link(b)).send("gone", ClientGone(client=1))
    await b.received("gone", 1)


async def test_certificate_of_another_authority_is_rejected(make: Any, tmp_path: Path) -> None:
    a = await make("a", 1, **tls(Authority(tmp_path / "one"), "a"))
    b = await make("b", 2, **tls(Authority(tmp_path / "other"), "b"))
    a.set_peers(b)
    b.set_peers(a)
    assert await raw(a, hello()) == ([], grpc.StatusCode.UNAVAILABLE)
    assert a.events == b.events == []


async def test_certificate_of_another_host_is_rejected(
    make: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The log of both says why, once: only an operator can repair it."""
    authority = Authority(tmp_path)
    a = await make("a", 1, **tls(authority, "a"))
    b = await make("b", 2, **tls(authority, "b", "*.example.org"))
    a.set_peers(b)
    b.set_peers(a)
    await a.wait_for_rejection()

    async def is_explained() -> bool:
        return (
            "certificate is not valid for" in caplog.text
            and "does not name the host of b" in caplog.text
        )

    await until("warnings", is_explained)
    assert caplog.text.count("does not name the host of b") == 1
    assert a.events == b.events == []


async def test_used_port_and_missing_files_are_start_errors(make: Any) -> None:
    a = await make("a", 1)
    with pytest.raises(OSError, match="cannot listen for brokers"):
        await Node("b", peer_port=a.port).start()
    with pytest.raises(Mq9Error, match="cannot read /no:"):
        Node("b", cluster_tls_cert="/no", cluster_tls_key="/no", cluster_tls_ca="/no")


@pytest.mark.parametrize("steps", range(5))
def test_broker_dials_again_after_a_reset(steps: int, caplog: pytest.LogCaptureFixture) -> None:
    """With the event loop of a broker: unlike that of asyncio, it raises an error for a write to a closed connection."""

    async def run() -> None:
        a, b = await Node("a").start(), await Node("b").start()
        b.set_peers(a)
        try:
            with ResettingProxy(b.port, [steps]) as proxy:
                a.links.set_peers({"b": (f"127.0.0.1:{proxy.port}", 1)})
                await asyncio.wait_for(proxy.is_done.wait(), 20)
                await a.link(b)
        finally:
            await a.links.close()
            await b.links.close()

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(run())
    assert not [record for record in caplog.records if record.exc_info]


async def test_broker_dials_again_after_a_bug(make: Any, caplog: pytest.LogCaptureFixture) -> None:
    a, b = await make("a"), await make("b")
    hello = a.hello
    a.set_peers(b)
    del a.hello  # the attempt fails with an AttributeError

    async def is_logged() -> bool:
        return "a bug in the link to b" in caplog.text

    await until("the error", is_logged)
    a.hello = hello
    b.set_peers(a)
    await a.link(b)


async def test_lanes_do_not_wait_for_each_other(make: Any) -> None:
    a, b = await pair(make)
    link = await a.link(b)
    for offset in range(12):
        link.send("appends", Append(offset=offset, rows=bytes(900_000)))
    assert (link.is_half_full, link.replication_bytes > limits.PEER_QUEUE_BYTES_MAX) == (
        False,
        True,
    )
    for number in range(12):
        link.send_row(*forward(number, payload=bytes(900_000)))
    assert [each.offset for each in await b.received("appends", 12)] == list(range(12))
    assert [each.request for each in await b.received("forwards", 12)] == list(range(12))
    assert [bool(batch.appends) for _, batch in b.batches][:22] == [True, False] * 11


async def test_stop_leaves_no_socket_to_the_garbage_collector(
    make: Any, recwarn: pytest.WarningsRecorder
) -> None:
    """A connection arrives some iterations before the stop."""
    for iterations in range(6):
        node = await make("a")
        if iterations:
            await checkpoint()  # the listener begins to wait
        socket.create_connection(("127.0.0.1", node.port)).close()
        for _ in range(iterations):
            await checkpoint()
        await node.links.close()
        node.links = node._make({}, None)  # nothing refers to the stopped ones
    gc.collect()
    assert not [each.message for each in recwarn if "127.0.0.1" in str(each.message)]
