"""Core NATS between two brokers over real links, which must behave like the links in memory."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.cluster.transport.link import BrokerLink
from broker_node.cluster.transport.peers import PeerLinks
from broker_node.pubsub.sublist import Subscription
from meta_service.api.v1.peer_pb2 import PeerBatch, PeerHello
from mq9.common.base.clock import SystemClock
from mq9.common.config import limits
from mq9.common.config.settings import Settings
from tests.meta.cluster import until

pytestmark = pytest.mark.anyio


class LinkedRouter:
    """A core router with its links. It is also a subscriber, and records its messages."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.port = 0
        self.received: list[bytes] = []
        self.core = ClusterRouter(asyncio.get_running_loop())
        hello = PeerHello(node=name, incarnation=1, cluster_id=b"test", version=1)
        settings = Settings(node_id=name, meta="127.0.0.1:1", peer_port=0)
        self.links = PeerLinks(settings, lambda: hello, SystemClock(), self)
        self.on_link_up = self.core.interest.on_link_up
        self.on_link_down = self.on_accepted_down = self.core.interest.on_link_down

    def on_accepted(self, link: BrokerLink) -> None:
        """The router does not need this event."""

    def on_batch(self, link: BrokerLink, batch: PeerBatch) -> None:
        self.core.interest.on_interests(link, batch.interests)
        self.core.interest.on_messages(link, batch.messages)

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        self.received.append(payload)
        if reply:
            self.core.publish(reply, b"", b"", b"reply to " + payload, None)

    def subscribe(self, subject: bytes, queue: bytes = b"") -> Subscription:
        sub = Subscription(self, subject, queue, b"1")
        self.core.subscribe(sub)
        return sub

    def publish(self, subject: bytes, payload: bytes, reply: bytes = b"") -> int:
        return self.core.publish(subject, reply, b"", payload, None)

    async def wait_for_interest(self, count: int) -> None:
        """Wait until this many subscriptions of the other broker are known."""

        async def known() -> bool:
            return self.core.interest.stats()["remote_subscriptions"] == count

        await until(f"{count} subscriptions of the other broker", known)

    async def wait_for_messages(self, count: int) -> None:
        async def arrived() -> bool:
            return len(self.received) >= count

        await until(f"{count} messages", arrived)


@pytest.fixture
async def nodes() -> AsyncIterator[tuple[LinkedRouter, LinkedRouter]]:
    a, b = LinkedRouter("a"), LinkedRouter("b")
    for node in (a, b):
        node.port = await node.links.start(connections_max=100)
    for node, other in ((a, b), (b, a)):
        node.links.set_peers({other.name: (f"127.0.0.1:{other.port}", 1)})
    for node in (a, b):

        async def is_linked(node: LinkedRouter = node) -> bool:
            return node.core.interest.stats()["peers"] == 1

        await until("a link", is_linked)
    yield a, b
    for node in (a, b):
        await node.links.close()


async def test_messages_arrive_in_order(nodes: tuple[LinkedRouter, LinkedRouter]) -> None:
    a, b = nodes
    b.subscribe(b"x.*", b"q")
    await a.wait_for_interest(1)
    for number in range(5000):
        assert a.publish(b"x.y", b"%d" % number) == 1
        if number % 1000 == 0:
            # so that there are many batches, some of them in flight at the same time
            await b.wait_for_messages(number // 2)
    await b.wait_for_messages(5000)
    assert b.received == [b"%d" % number for number in range(5000)]


async def test_requests_with_new_inboxes_get_replies(
    nodes: tuple[LinkedRouter, LinkedRouter],
) -> None:
    """Each request has its own inbox, and the subscription to it is sent in the same iteration."""
    a, b = nodes
    b.subscribe(b"service")
    await a.wait_for_interest(1)
    inboxes = []
    for number in range(1000):
        inboxes.append(a.subscribe(b"_INBOX.%d" % number))
        assert a.publish(b"service", b"%d" % number, b"_INBOX.%d" % number) == 1
    await a.wait_for_messages(1000)
    assert a.received == [b"reply to %d" % number for number in range(1000)]
    for inbox in inboxes:
        a.core.unsubscribe(inbox)
    await b.wait_for_interest(0)


async def test_interest_ends_and_returns_with_the_link(
    nodes: tuple[LinkedRouter, LinkedRouter],
) -> None:
    a, b = nodes
    a.subscribe(b"y")
    b.subscribe(b"x")
    await a.wait_for_interest(1)
    b.links.set_peers({})
    await a.wait_for_interest(0)
    assert a.publish(b"x", b"lost") == 0
    b.links.set_peers({"a": (f"127.0.0.1:{a.port}", 1)})
    await a.wait_for_interest(1)

    async def has_receiver() -> bool:
        return a.publish(b"x", b"found") == 1

    await until("a receiver", has_receiver)
    await b.wait_for_messages(1)
    await b.wait_for_interest(1)
    assert set(b.received) == {b"found"}


async def test_too_many_messages_are_dropped_and_counted(
    nodes: tuple[LinkedRouter, LinkedRouter],
) -> None:
    """The link stays open."""
    a, b = nodes
    b.subscribe(b"x")
    await a.wait_for_interest(1)
    link = a.links.link("b")
    assert link is not None
    payload = b"m" * 100_000
    for _ in range(200):
        assert a.publish(b"x", payload) == 1
    assert link.queued_bytes < limits.PEER_QUEUE_BYTES_MAX + 2 * len(payload)
    dropped = a.core.interest.stats()["dropped_msgs"]
    assert dropped > 100
    await b.wait_for_messages(200 - dropped)
    assert len(b.received) == 200 - dropped
    assert a.publish(b"x", b"after") == 1
    await b.wait_for_messages(201 - dropped)
    assert a.links.link("b") is link
