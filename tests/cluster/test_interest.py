"""Core NATS on three brokers delivers the same messages to the same subscribers as on one broker."""

import asyncio
import itertools
import random
import re
import ssl
from collections import Counter
from collections.abc import Iterator

import pytest
from google.protobuf.message import Message
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, initialize, rule
from msgspec import Struct

from broker_node.clients.connection import Connection, Timing
from broker_node.clients.manager import ConnectionManager
from broker_node.cluster.pubsub.interest import REMOVED_PER_SLICE, InterestExchange
from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.installed import FullBroker
from broker_node.pubsub.router import INVALID_SUBJECT, CoreRouter
from broker_node.pubsub.sublist import Subscription
from meta_service.api.v1 import peer_pb2 as wire
from meta_service.api.v1.peer_pb2 import PeerBatch
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock, ManualLoop
from tests.broker.socketless import Wire
from tests.cluster.memory_links import MemoryLink, MemoryLinks, MemoryNetwork
from tests.fuzz.seeds import machine_test

NODES = "abc"
MESSAGE = re.compile(rb"\bMSG (\S+) (\S+) (?:(\S+) )?\d+\r\n(.*?)\r\n")
NO_RESPONDERS = b"HMSG %b %b 16 16\r\nNATS/1.0 503\r\n\r\n\r\n"


def attach(interest: InterestExchange, links: MemoryLinks) -> None:
    """Connect the events, as ClusterNode does."""

    def on_batch(link: MemoryLink, batch: PeerBatch) -> None:
        interest.on_interests(link, batch.interests)
        interest.on_messages(link, batch.messages)

    links.on_batch = on_batch
    links.on_up = interest.on_link_up
    links.on_down = links.on_accepted_down = interest.on_link_down


class StubLink:
    """A link that records the messages and does not deliver them."""

    is_congested = is_half_full = False
    replication_bytes = 0
    incarnation = 1

    def __init__(self, node: str) -> None:
        self.node = node
        self.sent: list[Message] = []

    def send(self, kind: str, message: Message) -> None:
        self.sent.append(message)

    def send_row(self, kind: str, row: Struct, size: int) -> None:
        raise AssertionError("core NATS sends no rows")

    def flush(self) -> None:
        """Nothing is queued."""


class Client:
    """A connection to one broker. It sends and receives bytes."""

    def __init__(self, hub: ConnectionManager, loop: ManualLoop, options: bytes) -> None:
        self._loop = loop
        self.connection = Connection(hub)
        self._wire = Wire(self.connection)
        self.connection.connection_made(self._wire)
        self.send(b"CONNECT " + options + b"\r\n")
        self.received()

    def send(self, data: bytes) -> None:
        """Send one chunk, and let all brokers process it."""
        self.connection.data_received(data)
        self._loop.run()

    def received(self) -> bytes:
        """Everything that has arrived since the last call."""
        data = bytes(self._wire.flushed)
        self._wire.flushed.clear()
        return data

    def messages(self) -> list[tuple[bytes, ...]]:
        """The same as (subject, sid, reply, payload), for messages without headers or line ends."""
        return [found.groups(b"") for found in MESSAGE.finditer(self.received())]

    def request(self, data: bytes) -> bytes:
        self.send(data)
        return self.received()

    def disconnect(self) -> None:
        self.connection.connection_lost(None)
        self._loop.run()


class ClusterBroker:
    """One broker with its connections."""

    def __init__(
        self, name: str, network: MemoryNetwork, loop: ManualLoop, incarnation: int = 1
    ) -> None:
        self.loop = loop
        options = Settings(storage="memory")
        self.core = ClusterRouter(loop)
        self.broker = FullBroker(options, loop.clock, loop, core=self.core)
        self.interest = self.core.interest
        self.hub = ConnectionManager(options, loop.clock, self.broker, loop, self, timing=Timing())
        attach(self.interest, network.join(name, incarnation))

    def start_tls(
        self, connection: Connection, transport: asyncio.Transport, context: ssl.SSLContext
    ) -> None:
        """The clients do not use TLS."""

    def on_empty(self) -> None:
        """The tests do not wait for this."""

    def client(self, *, echo: bool = True, verbose: bool = False) -> Client:
        flags = b'"verbose":%b,"echo":%b' % (
            str(verbose).lower().encode(),
            str(echo).lower().encode(),
        )
        return Client(
            self.hub,
            self.loop,
            b'{"pedantic":false,"headers":true,"no_responders":true,' + flags + b"}",
        )


class Cluster:
    """Three connected brokers in one loop."""

    def __init__(self) -> None:
        self.loop = ManualLoop(ManualClock())
        self.network = MemoryNetwork(self.loop.call_soon)
        self.brokers = {name: ClusterBroker(name, self.network, self.loop) for name in NODES}
        self.network.connect_all()
        self.loop.run()

    def __getitem__(self, name: str) -> ClusterBroker:
        return self.brokers[name]

    def clients(self, **options: bool) -> list[Client]:
        """One client of each broker."""
        return [broker.client(**options) for broker in self.brokers.values()]

    def close(self) -> None:
        for broker in self.brokers.values():
            broker.broker.close()


def _link(cluster: Cluster, dialer: str, acceptor: str) -> MemoryLink:
    return cluster.network.dialed[dialer, acceptor]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    made = Cluster()
    yield made
    made.close()


# --- Publish and subscribe --------------------------------------------------------------------------------------------


def test_run_of_messages_reaches_other_brokers(cluster: Cluster) -> None:
    clients = cluster.clients()
    for client in clients:
        client.send(b"SUB x 1\r\n")
    clients[0].send(b"PUB x 2\r\nhi\r\n" * 5)
    assert [len(client.messages()) for client in clients] == [5, 5, 5]


def test_message_is_sent_once_to_every_broker(cluster: Cluster) -> None:
    """The number of matching subscriptions does not matter.

    The publisher's own subscriptions get the message too.
    """
    clients = cluster.clients()
    for client in clients:
        client.send(b"SUB x.y 1\r\nSUB x.* 2\r\nSUB > 3\r\n")
    clients[0].send(b"PUB x.y r 2\r\nhi\r\n")
    for client in clients:
        assert sorted(client.messages()) == [
            (b"x.y", sid, b"r", b"hi") for sid in (b"1", b"2", b"3")
        ]
    assert [node.interest.stats()["out_msgs"] for node in cluster.brokers.values()] == [2, 0, 0]


def test_message_is_sent_only_to_brokers_with_subscribers(cluster: Cluster) -> None:
    a, b, c = cluster.clients()
    b.send(b"SUB x 1\r\n")
    c.send(b"SUB y 1\r\n")
    a.send(b"PUB x 1\r\n1\r\n")
    b.send(b"UNSUB 1\r\n")
    a.send(b"PUB x 1\r\n2\r\n")
    assert b.messages() == [(b"x", b"1", b"", b"1")]
    assert c.messages() == []
    assert cluster["a"].interest.stats()["out_msgs"] == 1


def test_headers_and_empty_bodies_arrive_unchanged(cluster: Cluster) -> None:
    a, b, _ = cluster.clients()
    b.send(b"SUB x 1\r\n")
    a.send(b"HPUB x _R 18 20\r\nNATS/1.0\r\nA: b\r\n\r\nhi\r\n")
    assert b.received() == b"HMSG x 1 _R 18 20\r\nNATS/1.0\r\nA: b\r\n\r\nhi\r\n"
    a.send(b"PUB x 0\r\n\r\n")
    assert b.received() == b"MSG x 1 0\r\n\r\n"


def test_no_echo_and_verbose_work_as_on_one_broker(cluster: Cluster) -> None:
    a = cluster["a"].client(echo=False, verbose=True)
    b = cluster["b"].client(verbose=True)
    assert a.request(b"SUB x 1\r\n") == b"+OK\r\n"
    assert b.request(b"SUB x 1\r\n") == b"+OK\r\n"
    assert a.request(b"PUB x 1\r\nm\r\n") == b"+OK\r\n"
    assert b.received() == b"MSG x 1 1\r\nm\r\n"


def test_unsub_max_counts_messages_of_other_brokers(cluster: Cluster) -> None:
    a, b, c = cluster.clients()
    b.send(b"SUB x 1\r\nUNSUB 1 3\r\n")
    for number in range(3):
        a.send(b"PUB x 1\r\n%d\r\n" % number)
        c.send(b"PUB x 1\r\n%d\r\n" % number)
    assert [message[3] for message in b.messages()] == [b"0", b"0", b"1"]
    assert a.request(b"SUB r 9\r\nPUB x r 0\r\n\r\n") == NO_RESPONDERS % (b"r", b"9")


def test_messages_of_a_publisher_stay_in_order(cluster: Cluster) -> None:
    a, b, _ = cluster.clients()
    b.send(b"SUB x 1\r\n")
    for number in range(200):
        a.connection.data_received(b"PUB x %d\r\n%d\r\n" % (len(str(number)), number))
        if number % 3 == 0:
            cluster.loop.turn()
    cluster.loop.run()
    assert [int(message[3]) for message in b.messages()] == list(range(200))


def test_disconnected_client_has_no_interest(cluster: Cluster) -> None:
    a, b, _ = cluster.clients()
    b.send(b"SUB x 1\r\nSUB y q 2\r\n")
    b.disconnect()
    assert cluster["a"].interest.stats()["remote_subscriptions"] == 0
    assert a.request(b"SUB r 9\r\nPUB x r 0\r\n\r\n") == NO_RESPONDERS % (b"r", b"9")


def test_subscriptions_to_commands_are_not_shared(cluster: Cluster) -> None:
    a, b, _ = cluster.clients()
    cluster["b"].interest.on_local_change(b"$mq9.AI.MAILBOX.MSG.m.*", b"", 1)
    b.send(b"SUB $mq9.AI.PUBLIC.LIST 1\r\n")
    assert cluster["a"].interest.stats()["remote_subscriptions"] == 0
    assert a.request(b"PUB $mq9.AI.MAILBOX.MSG.m.x 0\r\n\r\n") == b""


# --- Requests ---------------------------------------------------------------------------------------------------------


def test_request_gets_a_reply_from_another_broker(cluster: Cluster) -> None:
    """The client subscribes to the reply subject and sends the request in one chunk."""
    a, b, _ = cluster.clients()
    b.send(b"SUB service workers 7\r\n")
    a.send(b"SUB _INBOX.a.* 1\r\nPUB service _INBOX.a.1 3\r\nask\r\n")
    assert b.messages() == [(b"service", b"7", b"_INBOX.a.1", b"ask")]
    assert a.received() == b""
    b.send(b"PUB _INBOX.a.1 3\r\nyes\r\n")
    assert a.messages() == [(b"_INBOX.a.1", b"1", b"", b"yes")]


def test_reply_subject_is_known_before_the_request_arrives(cluster: Cluster) -> None:
    """Both are sent in the same iteration, and the service replies at once."""
    a, b = cluster["a"], cluster["b"]
    replies = Receiver()

    class Service:
        def receive(
            self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
        ) -> None:
            assert b.core.publish(reply, b"", b"", b"yes", None) == 1

    b.core.subscribe(Subscription(Service(), b"service", b"", b"1"))
    cluster.loop.run()
    a.core.subscribe(Subscription(replies, b"_INBOX.a.*", b"", b"1"))
    assert a.core.publish(b"service", b"_INBOX.a.1", b"", b"", None) == 1
    cluster.loop.run()
    assert replies.messages == [(b"_INBOX.a.1", b"yes")]


def test_no_responders_means_no_subscriber_on_any_broker(cluster: Cluster) -> None:
    a, _, c = cluster.clients()
    a.send(b"SUB _INBOX.a.* 1\r\n")
    assert a.request(b"PUB service _INBOX.a.1 0\r\n\r\n") == NO_RESPONDERS % (b"_INBOX.a.1", b"1")
    c.send(b"SUB service workers 7\r\n")
    assert a.request(b"PUB service _INBOX.a.2 0\r\n\r\n") == b""
    assert len(c.messages()) == 1
    c.send(b"UNSUB 7\r\n")
    assert a.request(b"PUB service _INBOX.a.3 0\r\n\r\n") == NO_RESPONDERS % (b"_INBOX.a.3", b"1")


def test_command_reply_reaches_only_the_sender_of_the_command(cluster: Cluster) -> None:
    a, b, _ = cluster.clients()
    a.send(b"SUB replies 1\r\n")
    b.send(b"SUB replies 1\r\n")
    a.send(b'PUB $mq9.AI.MAILBOX.CREATE replies 16\r\n{"name":"inbox"}\r\n')
    assert b.messages() == []
    [(subject, _, _, body)] = a.messages()
    assert subject == b"replies"
    assert b'"mail_address":"inbox"' in body


# --- Queue groups -----------------------------------------------------------------------------------------------------


def test_one_group_member_in_the_cluster_gets_a_message(cluster: Cluster) -> None:
    clients = cluster.clients()
    for client in clients:
        client.send(b"SUB x q 1\r\nSUB x.> q 2\r\nSUB x r 3\r\n")
    clients[0].send(b"PUB x 1\r\nm\r\n" * 20)
    assert Counter(message[1] for client in clients for message in client.messages()) == {
        b"1": 20,
        b"3": 20,
    }


def test_group_members_of_the_same_broker_are_preferred(cluster: Cluster) -> None:
    clients = cluster.clients()
    for client in clients:
        client.send(b"SUB x q 1\r\n")
    for client in clients:
        client.send(b"PUB x 1\r\nm\r\n" * 5)
        assert [len(each.messages()) for each in clients] == [
            5 if each is client else 0 for each in clients
        ]


def test_group_skips_a_publisher_that_wants_no_echo(cluster: Cluster) -> None:
    a, b = cluster["a"].client(echo=False), cluster["b"].client()
    a.send(b"SUB x q 1\r\n")
    a.send(b"SUB r 9\r\nPUB x r 0\r\n\r\n")
    b.send(b"SUB x q 1\r\n")
    a.received()
    a.send(b"PUB x 1\r\nm\r\n")
    assert (len(a.messages()), len(b.messages())) == (0, 1)


def test_brokers_get_group_messages_by_number_of_members(cluster: Cluster) -> None:
    """Five members subscribe on one broker, and two of them unsubscribe. The other broker has one member."""
    a, b, c = cluster.clients()
    b.send(b"".join(b"SUB x q %d\r\n" % sid for sid in range(5)) + b"UNSUB 0\r\n")
    b.send(b"UNSUB 1\r\n")
    c.send(b"SUB x q 1\r\n")
    a.send(b"PUB x 1\r\nm\r\n" * 400)
    to_b, to_c = b.messages(), c.messages()
    assert len(to_b) + len(to_c) == 400
    assert 250 < len(to_b) < 350
    assert {message[1] for message in to_b} == {b"2", b"3", b"4"}


def test_every_group_member_has_the_same_chance() -> None:
    """One broker has three members, another has one. So the first broker gets three of four messages."""
    number = 0.0
    loop = ManualLoop(ManualClock())
    network = MemoryNetwork()
    cores = {name: ClusterRouter(loop, lambda: number) for name in NODES}
    for name, core in cores.items():
        attach(core.interest, network.join(name))
    network.connect_all()
    receivers = {name: Receiver() for name in NODES}
    for name in "bbbc":
        cores[name].subscribe(Subscription(receivers[name], b"x", b"q", b"1"))
        loop.run()
        network.settle()
    for percent in range(100):
        number = percent / 100
        assert cores["a"].publish(b"x", b"", b"", b"", None) == 1
        network.settle()
    assert [len(receivers[name].messages) for name in NODES] == [0, 75, 25]


def test_message_names_its_receivers_on_the_other_broker() -> None:
    """These are all plain subscriptions or none, and one member of each chosen group.

    A group with a local member is not chosen.
    """
    loop = ManualLoop(ManualClock())
    core = ClusterRouter(loop)
    links = {}
    subs = {
        "plain": [(b"a", b"")],
        "group": [(b"a", b"q"), (b"*", b"r")],
        "both": [(b"a", b""), (b"a", b"s")],
        "none": [],
    }
    for node, pairs in subs.items():
        links[node] = StubLink(node)
        core.interest.on_link_up(links[node])
        interests = [
            wire.Interest(subject=subject, queue=queue, count=1) for subject, queue in pairs
        ]
        core.interest.on_interests(StubLink(node), [wire.Interest(first=True), *interests])
    core.subscribe(Subscription(Receiver(), b"a", b"r", b"1"))
    loop.run()
    for link in links.values():
        link.sent.clear()
    assert core.publish(b"a", b"reply", b"header", b"payload", None) == 5
    common = wire.CoreMessage(
        subject=b"a", reply_to=b"reply", header=b"header", payload=b"payload"
    ).SerializeToString()
    flags = {"plain": wire.CoreMessage(plain=True), "group": wire.CoreMessage(queues=[b"q"])}
    flags["both"] = wire.CoreMessage(plain=True, queues=[b"s"])
    for node, flag in flags.items():
        assert links[node].sent == [wire.CoreMessage.FromString(common + flag.SerializeToString())]
    assert links["none"].sent == []


def test_message_for_one_group_reaches_no_other_subscription(cluster: Cluster) -> None:
    """The other subscriptions began while the message was on its way."""
    b = cluster["b"].client()
    b.send(b"SUB x 1\r\nSUB x q 2\r\nSUB x r 3\r\n")
    cluster["b"].interest.on_messages(
        StubLink("a"), [wire.CoreMessage(subject=b"x", queues=[b"q", b"gone"])]
    )
    cluster.loop.run()
    assert b.messages() == [(b"x", b"2", b"", b"")]


def test_message_is_lost_for_a_group_that_has_left(cluster: Cluster) -> None:
    """This is the same as for a message on its way to a client.

    Other subscriptions get it, and it is not forwarded again.
    """
    a, b, c = cluster.clients()
    b.send(b"SUB x q 1\r\nSUB x 2\r\n")
    cluster.network.hold("a", "b")
    a.send(b"PUB x 1\r\nm\r\n")
    b.send(b"UNSUB 1\r\n")
    c.send(b"SUB x q 1\r\n")
    cluster.network.release("a", "b")
    cluster.loop.run()
    assert b.messages() == [(b"x", b"2", b"", b"m")]
    assert c.messages() == []


# --- Links ------------------------------------------------------------------------------------------------------------


def test_broker_that_joins_later_gets_all_interest(cluster: Cluster) -> None:
    a, b, _ = cluster.clients()
    a.send(b"SUB x 1\r\nSUB x q 2\r\n")
    cluster.network.leave("c")
    cluster["c"].broker.close()
    a.send(b"SUB y 3\r\n")
    cluster.brokers["c"] = ClusterBroker("c", cluster.network, cluster.loop, incarnation=2)
    late = cluster["c"].client()
    late.send(b"SUB z 1\r\n")
    assert late.request(b"SUB r 9\r\nPUB x r 0\r\n\r\n") == NO_RESPONDERS % (b"r", b"9")
    cluster.network.connect_all()
    cluster.loop.run()
    late.send(b"PUB x 1\r\nm\r\nPUB y 1\r\nm\r\n")
    assert [message[1] for message in a.messages()] == [b"1", b"2", b"3"]
    b.send(b"PUB z 1\r\nm\r\n")
    assert len(late.messages()) == 1


def test_dead_broker_has_no_interest(cluster: Cluster) -> None:
    a, b, c = cluster.clients()
    b.send(b"SUB x 1\r\nSUB x q 2\r\n")
    c.send(b"SUB x q 2\r\n")
    cluster.network.leave("b")
    a.send(b"PUB x 1\r\nm\r\n" * 10)
    assert len(c.messages()) == 10
    c.disconnect()
    assert a.request(b"SUB r 9\r\nPUB x r 0\r\n\r\n") == NO_RESPONDERS % (b"r", b"9")
    assert len(cluster["a"].interest._remote) == 0
    assert list(cluster["a"].interest._peers) == ["c"]


@pytest.mark.parametrize("pair", ["ab", "ba"])
def test_both_links_are_necessary(cluster: Cluster, pair: str) -> None:
    """Without the own link a broker cannot send, and without the other one it does not know the interest."""
    a, b, _ = cluster.clients()
    b.send(b"SUB x 1\r\n")
    a.send(b"SUB r 9\r\n")
    cluster.network.cut(*pair)
    assert a.request(b"PUB x r 0\r\n\r\n") == NO_RESPONDERS % (b"r", b"9")
    b.send(b"SUB y 2\r\n")
    cluster.network.connect(*pair)
    cluster.loop.run()
    assert a.request(b"PUB x r 1\r\nm\r\nPUB y r 1\r\nm\r\n") == b""
    assert [message[0] for message in b.messages()] == [b"x", b"y"]


def test_interest_of_a_new_link_replaces_that_of_the_old(cluster: Cluster) -> None:
    """The old link can close later than the new one opens."""
    interest = cluster["a"].interest
    old, new = StubLink("b"), StubLink("b")
    first = wire.Interest(first=True)
    interest.on_interests(old, [first, wire.Interest(subject=b"x", count=1)])
    interest.on_interests(new, [first, wire.Interest(subject=b"y", count=1)])
    interest.on_interests(old, [wire.Interest(subject=b"z", count=1)])
    interest.on_link_down(old)
    a = cluster["a"].client()
    assert a.request(b"SUB r 9\r\nPUB x r 0\r\n\r\n") == NO_RESPONDERS % (b"r", b"9")
    assert a.request(b"PUB z r 0\r\n\r\n") == NO_RESPONDERS % (b"r", b"9")
    assert a.request(b"PUB y r 0\r\n\r\n") == b""


def test_large_interest_is_removed_in_many_iterations(cluster: Cluster) -> None:
    """But the broker gets no message from the first turn on."""
    interest, core = cluster["a"].interest, cluster["a"].core
    source = StubLink("b")
    subjects = [b"s.%d" % number for number in range(3 * REMOVED_PER_SLICE)]
    everything = [wire.Interest(subject=subject, count=1) for subject in subjects]
    interest.on_interests(source, [wire.Interest(first=True), *everything])
    assert len(interest._remote) == len(subjects)
    interest.on_interests(
        source, [wire.Interest(first=True), wire.Interest(subject=b"s.7", count=1)]
    )
    assert [core.publish(subject, b"", b"", b"", None) for subject in (b"s.7", b"s.8")] == [1, 0]
    cluster.loop.turn()
    assert REMOVED_PER_SLICE < len(interest._remote) < len(subjects)
    cluster.loop.run()
    assert len(interest._remote) == 1


# --- Traffic ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_short_subscriptions_are_not_sent(cluster: Cluster) -> None:
    a = cluster["a"].client()
    before = cluster["a"].interest.stats()["out_interests"]
    a.send(b"".join(b"SUB _INBOX.%d 1\r\nUNSUB 1\r\n" % number for number in range(10_000)))
    assert cluster["a"].interest.stats()["out_interests"] == before


def test_number_of_subscribers_is_sent_for_groups_only(cluster: Cluster) -> None:
    a = cluster["a"].client()
    for number in range(10):
        a.send(b"SUB x p%d\r\nSUB x q q%d\r\nSUB x q r%d\r\n" % (number, number, number))
    assert cluster["a"].interest.stats()["out_interests"] == 2 * (1 + 10)
    for number in range(9):
        a.send(b"UNSUB p%d\r\n" % number)
    assert cluster["a"].interest.stats()["out_interests"] == 2 * (1 + 10)


def test_congested_link_drops_and_counts_messages(cluster: Cluster) -> None:
    a, b, c = cluster.clients()
    b.send(b"SUB x 1\r\n")
    c.send(b"SUB x 1\r\n")
    link = _link(cluster, "a", "b")
    link.queued_bytes_max = 10_000
    cluster.network.hold("a", "b")
    a.send(b"PUB x 1000\r\n%b\r\n" % (b"m" * 1000) * 100)
    assert link.queued_bytes < 12_000
    # there are subscribers, although they do not get this message
    assert a.request(b"SUB r 9\r\nPUB x r 0\r\n\r\n") == b""
    cluster.network.release("a", "b")
    cluster.loop.run()
    assert len(c.messages()) == 101
    kept = len(b.messages())
    assert 0 < kept < 100
    assert cluster["a"].interest.stats()["dropped_msgs"] == 101 - kept
    a.send(b"PUB x 1\r\nm\r\n")
    assert len(b.messages()) == 1


@pytest.mark.slow
def test_interest_waits_for_a_congested_link(cluster: Cluster) -> None:
    """It does not accumulate: for a subject that changed many times, only the last state is sent."""
    a, b, c = cluster.clients()
    link = _link(cluster, "a", "b")
    link.queued_bytes_max = 1000
    cluster.network.hold("a", "b")
    for number in range(2000):
        a.send(b"SUB _INBOX.%d i\r\n" % number)
        a.send(b"UNSUB i\r\n")
    a.send(b"SUB x 1\r\n")
    assert link.queued_bytes < 1100
    assert len(cluster["a"].interest._peers["b"].pending_updates) < 100
    c.send(b"PUB x 1\r\nm\r\n")
    assert len(a.messages()) == 1
    cluster.network.release("a", "b")
    cluster.loop.advance(1)
    b.send(b"PUB x 1\r\nm\r\n")
    assert len(a.messages()) == 1
    assert cluster["b"].interest.stats()["remote_subscriptions"] == 1


def test_message_waits_for_the_interest_before_it(cluster: Cluster) -> None:
    """A request is dropped if its reply subject could not be sent before, because the reply would be lost."""
    a, b, _ = cluster.clients()
    b.send(b"SUB service 1\r\n")
    link = _link(cluster, "a", "b")
    link.queued_bytes_max = -1
    a.send(b"SUB _INBOX.a.* 1\r\nPUB service _INBOX.a.1 0\r\n\r\n")
    assert b.messages() == []
    link.queued_bytes_max = 1000
    a.send(b"PUB service _INBOX.a.2 0\r\n\r\n")
    assert [message[2] for message in b.messages()] == [b"_INBOX.a.2"]
    b.send(b"PUB _INBOX.a.2 0\r\n\r\n")
    assert len(a.messages()) == 1


def test_invalid_subject_is_rejected_as_on_one_broker(cluster: Cluster) -> None:
    core = cluster["a"].core
    assert core.publish(b"a..b", b"", b"", b"", None) == INVALID_SUBJECT


# --- Comparison with one broker ---------------------------------------------------------------------------------------

TOKENS = [b"a", b"b"]
SUBJECTS = [
    b".".join(tokens) for length in (1, 2, 3) for tokens in itertools.product(TOKENS, repeat=length)
]
PATTERNS = [*SUBJECTS[:6], b"*", b"a.*", b"*.a", b">", b"a.>", b"*.*", b"*.>"]


class Receiver:
    """A subscriber that records its messages."""

    def __init__(self) -> None:
        self.messages: list[tuple[bytes, bytes]] = []
        self.by_sub: dict[Subscription, list[bytes]] = {}

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        self.messages.append((subject, payload))
        self.by_sub.setdefault(sub, []).append(payload)


class RouterMachine(RuleBasedStateMachine):
    """The core routers of three brokers, with two receivers each, and without clients."""

    subs = Bundle("subs")

    def __init__(self) -> None:
        super().__init__()
        self.loop = ManualLoop(ManualClock())
        self.network = MemoryNetwork()
        self.cores: dict[str, ClusterRouter] = {}
        self.receivers = {name: (Receiver(), Receiver()) for name in NODES}
        self.alive: dict[Subscription, str] = {}
        self.published = 0

    @initialize(seed=st.integers(0, 1 << 16))
    def build(self, seed: int) -> None:
        rng = random.Random(seed)
        self.cores = {name: ClusterRouter(self.loop, rng.random) for name in NODES}
        for name, core in self.cores.items():
            attach(core.interest, self.network.join(name))
        self.network.connect_all()
        self.after_step()

    def after_step(self) -> None:
        """Called after each step."""

    @rule(
        target=subs,
        node=st.sampled_from(NODES),
        receiver=st.integers(0, 1),
        pattern=st.sampled_from(PATTERNS),
        queue=st.sampled_from([b"", b"", b"q", b"r"]),
    )
    def subscribe(self, node: str, receiver: int, pattern: bytes, queue: bytes) -> Subscription:
        sub = Subscription(self.receivers[node][receiver], pattern, queue, b"1")
        self.alive[sub] = node
        self.cores[node].subscribe(sub)
        self.after_step()
        return sub

    @rule(sub=consumes(subs))
    def unsubscribe(self, sub: Subscription) -> None:
        self.cores[self.alive.pop(sub)].unsubscribe(sub)
        self.after_step()

    @rule(dialer=st.sampled_from(NODES), acceptor=st.sampled_from(NODES))
    def cut(self, dialer: str, acceptor: str) -> None:
        self.network.cut(dialer, acceptor)
        self.after_step()

    @rule()
    def connect(self) -> None:
        self.network.connect_all()
        self.after_step()

    def teardown(self) -> None:
        """After all subscriptions have ended, no state is left."""
        self.network.connect_all()
        for sub, node in self.alive.items():
            self.cores[node].unsubscribe(sub)
        while self.loop.turn() or self.network.step():
            pass
        for core in self.cores.values():
            assert len(core.sublist) == len(core.interest._remote) == 0
            assert not core.interest._local


class SettledMachine(RouterMachine):
    """Every change arrives everywhere before the next step.

    So the receivers are exactly those of one broker.
    """

    def after_step(self) -> None:
        while self.loop.turn() or self.network.step():
            pass

    def _is_connected(self, one: str, other: str) -> bool:
        return one == other or {(one, other), (other, one)} <= self.network.dialed.keys()

    @rule(
        node=st.sampled_from(NODES),
        publisher=st.integers(0, 1),
        subject=st.sampled_from(SUBJECTS),
        echo=st.booleans(),
    )
    def publish(self, node: str, publisher: int, subject: bytes, echo: bool) -> None:
        single = CoreRouter()
        for sub, other in self.alive.items():
            if self._is_connected(node, other):
                single.subscribe(sub)
        exclude = None if echo else self.receivers[node][publisher]
        found = single.sublist.match(subject)
        assert found is not None
        plain = {sub for sub in found.plain if sub.client is not exclude}
        groups = [{sub for sub in members if sub.client is not exclude} for members in found.queues]
        self.published += 1
        payload = b"%d" % self.published
        count = self.cores[node].publish(subject, b"", b"", payload, exclude)
        self.after_step()
        reached = self._reached(payload)
        assert {sub for sub in reached if not sub.queue} == plain
        assert (
            len(reached) == len(set(reached)) == len(plain) + sum(bool(group) for group in groups)
        )
        for group in filter(None, groups):
            [chosen] = group & set(reached)
            local = {sub for sub in group if self.alive[sub] == node}
            assert chosen in local or not local
        assert bool(count) == bool(reached)

    def _reached(self, payload: bytes) -> list[Subscription]:
        receivers = [each for pair in self.receivers.values() for each in pair]
        return [
            sub
            for each in receivers
            for sub, payloads in each.by_sub.items()
            for _ in range(payloads.count(payload))
        ]


class RacingMachine(RouterMachine):
    """Subscriptions change while messages and interest are on their way.

    Every message arrives in order and at most once.
    """

    @rule(node=st.sampled_from(NODES), subject=st.sampled_from(SUBJECTS))
    def publish(self, node: str, subject: bytes) -> None:
        self.published += 1
        self.cores[node].publish(
            subject,
            b"",
            node.encode(),
            b"%s %d %s" % (node.encode(), self.published, subject),
            None,
        )

    @rule()
    def turn(self) -> None:
        self.loop.turn()

    @rule()
    def step(self) -> None:
        self.network.step()

    @rule(dialer=st.sampled_from(NODES), acceptor=st.sampled_from(NODES))
    def hold(self, dialer: str, acceptor: str) -> None:
        if (dialer, acceptor) in self.network.dialed:
            self.network.hold(dialer, acceptor)

    @rule()
    def release(self) -> None:
        for pair in self.network.dialed:
            self.network.release(*pair)

    def teardown(self) -> None:
        self.release()
        super().teardown()
        chosen: Counter[tuple[bytes, bytes]] = Counter()
        for receiver in (each for pair in self.receivers.values() for each in pair):
            for sub, payloads in receiver.by_sub.items():
                for node in NODES:
                    numbers = [
                        int(payload.split()[1])
                        for payload in payloads
                        if payload.startswith(node.encode())
                    ]
                    assert numbers == sorted(set(numbers))
                chosen.update((payload, sub.queue) for payload in payloads if sub.queue)
        assert set(chosen.values()) <= {1}


test_settled = machine_test(SettledMachine, steps=40)
test_racing = machine_test(RacingMachine, steps=40)
