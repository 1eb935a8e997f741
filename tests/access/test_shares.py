"""What clients share: however much one user takes, there is something for the next one."""

from collections import Counter
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from threading import Event
from typing import Any

import pytest

from broker_node.access.rules.principal import Identity, Principal
from broker_node.base.scans import Scan, ScanQueue
from broker_node.clients.input_scheduler import InputScheduler
from broker_node.clients.websocket import WebSocketConnection
from broker_node.mailbox.model import Transfer
from broker_node.mailbox.shared.waits import WaitLimiter
from broker_node.registry.worker import Worker
from broker_node.storage.archive import Block
from broker_node.storage.downloads import Downloads
from broker_node.storage.memory_store import MemoryStore
from mq9.common.base.shares import Shares, has_capacity
from mq9.common.config.limits import SCAN_ROWS, SLICE_S, WAITERS_PER_CONNECTION_MAX
from mq9.errors import Mq9Error, NotLoaded
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from mq9.testing.clock import ManualClock, ManualLoop
from tests.broker.socketless import SocketlessConnection, Wire
from tests.cluster.in_process_cluster import InProcessCluster

WAIT = {"deliver": "latest", "config": {"max_wait_ms": 60_000}}


@pytest.fixture
def broker() -> Iterator[InProcessBroker]:
    broker = InProcessBroker(embedding="none", max_memory=4 << 20)
    yield broker
    broker.close()


def connect(broker: InProcessBroker, account: str) -> InProcessClient:
    client = broker.client()
    client.account = Principal(account)
    return client


def take_all(shares: Shares, account: str) -> int:
    while shares.has_capacity(account):
        shares.add(account)
    return shares.of(account)


def test_each_user_gets_most_of_what_the_others_leave() -> None:
    shares = Shares(1000)
    assert [take_all(shares, account) for account in "abcd"] == [900, 90, 9, 1]
    assert [take_all(Shares(limit), "a") for limit in (1, 3, 10)] == [1, 3, 9]
    shares.add("a", -500)
    assert take_all(shares, "b") == 531  # 90 % of what 400 of a, 9 of c and 1 of d leave
    assert take_all(shares, "") == 59  # the broker itself


def test_places_without_a_counter_have_the_same_shares() -> None:
    owners: list[str] = []
    for account in "abcd":
        while has_capacity(account, 1000, len(owners), owners):
            owners.append(account)
    assert [owners.count(account) for account in "abcd"] == [900, 90, 9, 1]


def test_one_user_cannot_create_all_groups_of_a_mailbox(broker: InProcessBroker) -> None:
    eve, bob = connect(broker, "eve"), connect(broker, "bob")
    eve.command("MAILBOX.CREATE", {"name": "box"})
    replies = [
        eve.command("MSG.FETCH.box", {"group_name": f"g{n}", "config": {"max_wait_ms": 0}})
        for n in range(1000)
    ]
    assert [reply["error"] for reply in replies].count("") == 900
    assert replies[-1]["code"] == "LIMIT_EXCEEDED"
    assert "eve has its share" in replies[-1]["error"]
    assert (
        bob.command("MSG.FETCH.box", {"group_name": "bob", "config": {"max_wait_ms": 0}})["error"]
        == ""
    )


def test_groups_keep_their_user_after_a_restart() -> None:
    broker = InProcessBroker(embedding="none", store=MemoryStore())
    eve = connect(broker, "eve")
    eve.command("MAILBOX.CREATE", {"name": "box"})
    eve.command("MSG.FETCH.box", {"group_name": "g", "config": {"max_wait_ms": 0}})
    broker.restart()
    partition = broker.broker.partition
    group = partition.groups.find(partition.mailboxes.find(b"box", b""), "g")
    assert group is not None
    assert group.account == "eve"
    broker.close()


def test_one_user_cannot_use_all_waits_of_a_mailbox(broker: InProcessBroker) -> None:
    eve, more, bob = connect(broker, "eve"), connect(broker, "eve"), connect(broker, "bob")
    eve.command("MAILBOX.CREATE", {"name": "box"})
    for client in (eve, more):
        for _ in range(500):
            client.publish("MSG.FETCH.box", WAIT)
    reply = bob.publish("MSG.FETCH.box", WAIT)
    broker.loop.run()
    assert len(broker.broker.partition.mailboxes.find(b"box", b"").waiters.long_polls) == 901
    assert bob.replies(reply) == []
    bob.send("box", b"x")
    assert bob.decode(reply)["messages"]


def test_one_user_cannot_use_all_waits_of_the_broker() -> None:
    waits = WaitLimiter()
    connections = [number for number in range(100) for _ in range(WAITERS_PER_CONNECTION_MAX)]
    with pytest.raises(Mq9Error, match="waiting"):
        for number in connections:
            waits.begin(number, "eve")
    waits.begin(100, "bob")
    waits.end(100, "bob")
    waits.end(0, "eve")
    waits.begin(99, "eve")


@pytest.mark.slow
def test_one_user_cannot_fill_the_memory(broker: InProcessBroker) -> None:
    """Whatever it stores there: messages, also small ones that expire, groups, ids or descriptions."""
    eve, bob = connect(broker, "eve"), connect(broker, "bob")
    bob.command("MAILBOX.CREATE", {"name": "own", "storage": "memory"})
    eve.command("MAILBOX.CREATE", {"name": "box", "storage": "memory"})

    def create(number: int) -> dict[str, Any]:
        return eve.command(
            "MAILBOX.CREATE", {"name": f"m{number}", "storage": "memory", "desc": "x" * 4000}
        )

    requests: tuple[Callable[[int], dict[str, Any]], ...] = (
        lambda _: eve.send("box", b"x" * 100_000),
        lambda _: eve.send("box", b"", ttl=3600),
        create,
    )
    number = 0
    for request in requests:
        number = 0
        while not (reply := request(number))["error"]:
            number += 1
        assert reply["code"] == "STORAGE_FULL"
        assert bob.send("own", b"x" * 50_000)["error"] == ""
    for name in ("box", *(f"m{each}" for each in range(number))):
        eve.command(f"MAILBOX.REMOVE.{name}")
    broker.advance(3700)
    assert broker.broker.memory.shares.of("eve") == 0
    assert broker.broker.memory.shares.of("bob") > 0


def test_share_follows_the_client_to_another_broker() -> None:
    cluster = InProcessCluster()
    box = cluster.address_at("b")
    eve, bob = cluster["a"].client(), cluster["a"].client()
    eve.account, bob.account = Principal("eve"), Principal("bob")
    eve.command("MAILBOX.CREATE", {"name": box})
    for number in range(950):
        eve.publish(
            f"MSG.FETCH.{box}",
            {"group_name": f"g{number}", "config": {"max_wait_ms": 60_000, "hold": True}},
        )
    reply = bob.publish(
        f"MSG.FETCH.{box}", {"group_name": "bob", "config": {"max_wait_ms": 60_000}}
    )
    cluster.run()
    partition = cluster["b"].partition(cluster.slot(box))
    assert partition is not None
    mailbox = partition.mailboxes.find(box.encode(), b"")
    assert Counter(group.account for group in mailbox.groups.values()) == {"eve": 900, "bob": 1}
    assert Counter(poll.params.account for poll in mailbox.waiters.long_polls) == {
        "eve": 900,
        "bob": 1,
    }
    forwarder = cluster["a"].router.forwarder
    assert (forwarder.long_polls.of("eve"), forwarder.long_polls.of("bob")) == (900, 1)
    eve.close()
    bob.send(box, b"x")
    assert bob.decode(reply)["messages"]
    assert forwarder.long_polls.used == len(mailbox.waiters.long_polls) == 0
    cluster.close()


def test_one_user_cannot_register_all_agents() -> None:
    broker = InProcessBroker(embedding="none", max_agents=20)
    eve, bob = connect(broker, "eve"), connect(broker, "bob")

    def register(client: InProcessClient, name: str) -> str:
        reply = client.publish("AGENT.REGISTER", {"name": name})
        broker.loop.run_until(lambda: any(subject == reply for subject, _, _ in client.received))
        return str(client.decode(reply).get("code", ""))

    assert [register(eve, f"agent{number}") for number in range(19)] == [""] * 18 + [
        "LIMIT_EXCEEDED"
    ]
    assert register(eve, "agent0") == register(bob, "bob") == ""
    broker.close()


class Busy:
    """A connection that always has input for a slice of 5 ms."""

    def __init__(
        self, scheduler: InputScheduler, user: str, clock: ManualClock, order: list[str]
    ) -> None:
        self.scheduler, self.user, self.clock, self.order = scheduler, user, clock, order

    def on_next_slice(self) -> None:
        self.order.append(self.user)
        self.clock.advance(SLICE_S)
        self.scheduler.on_used(self.user, SLICE_S)
        if len(self.order) < 100:
            self.scheduler.wait(self.user, self)


def test_users_share_the_time_and_not_their_connections() -> None:
    loop = ManualLoop(clock := ManualClock())
    scheduler = InputScheduler(loop, accounts := Shares(100))
    accounts.add("eve", 50)
    assert scheduler.may_begin("eve")
    scheduler.on_used("eve", 1)
    assert scheduler.may_begin("eve"), "nobody else is connected"
    accounts.add("bob")
    scheduler.on_used("eve", 1)
    assert (scheduler.may_begin("eve"), scheduler.may_begin("bob"), scheduler.may_begin("")) == (
        False,
        True,
        True,
    )
    order: list[str] = []
    for user in ["eve"] * 50 + ["bob"]:
        scheduler.wait(user, Busy(scheduler, user, clock, order))
    loop.run()
    assert order.count("bob") >= 30
    assert scheduler.may_begin("eve")


def test_scans_of_one_user_share_one_slice() -> None:
    """A user with many connections delayed each request of others by one slice for each of them."""
    loop = ManualLoop(clock := ManualClock())
    queue = ScanQueue(clock, loop.call_soon)
    order: list[str] = []

    def scan(user: str) -> Scan:
        for _ in range(10):
            order.append(user)
            yield SCAN_ROWS

    for connection in range(50):
        queue.run(connection, scan("eve"), order.append, "eve")  # type: ignore[arg-type]  # no scan fails
    queue.run(50, scan("bob"), order.append, "bob")  # type: ignore[arg-type]
    queue.run(51, scan(""), order.append)  # type: ignore[arg-type]
    queue.drop(49)
    loop.run()
    assert order[:33].count("bob") == order[:33].count("") == 10
    assert order.count("eve") == 49 * 10


def test_searches_of_one_user_share_one_slice() -> None:
    groups: SimpleQueue[list[str]] = SimpleQueue()
    may_continue = Event()

    def search(group: list[str]) -> None:
        groups.put(group)
        may_continue.wait()

    worker = Worker("test", search, lambda _: None, group_max=4)
    worker.submit("first", "eve")
    assert groups.get() == ["first"]
    for number in range(10):
        worker.submit(f"eve {number}", "eve")
    worker.submit("bob 0", "bob")
    assert (len(worker), worker.waiting("eve"), worker.waiting("bob")) == (11, 10, 1)
    may_continue.set()
    assert [groups.get() for _ in range(3)] == [
        ["eve 0", "bob 0", "eve 1", "eve 2"],
        ["eve 3", "eve 4", "eve 5", "eve 6"],
        ["eve 7", "eve 8", "eve 9"],
    ]
    worker.close()


def test_one_user_cannot_use_the_memory_for_subscriptions() -> None:
    rig = SocketlessConnection(max_memory=4 << 20, max_pending=1 << 20)
    eve = [rig.open("192.0.2.1") for _ in range(2)]
    bob = rig.open("192.0.2.2")
    for wire in (*eve, bob):
        wire.protocol.data_received(b'CONNECT {"verbose":false}\r\n')
        wire.protocol.data_received(
            b"".join(b"SUB s.%d %d\r\n" % (number, number) for number in range(600))
        )
        rig.loop.run()
    errors = [wire.flushed.count(b"maximum subscriptions exceeded") for wire in (*eve, bob)]
    assert errors == [0, 1200 - 922, 600 - 92], "there is room for 1024"
    for wire in (*eve, bob):
        wire.protocol.connection_lost(None)
    rig.finish()
    assert rig.manager.subscriptions.used == rig.manager.subscriptions.of("192.0.2.1") == 0


def test_one_user_cannot_use_all_scans() -> None:
    """Neither with many connections, nor with scans that wait for archived messages."""
    loop = ManualLoop(clock := ManualClock())
    queue = ScanQueue(clock, loop.call_soon)
    queue._places.limit = 1000
    codes: Counter[tuple[str, str]] = Counter()
    loads: dict[str, Callable[[Mq9Error | None], None]] = {}

    def scan(name: str) -> Scan:
        yield NotLoaded(lambda done, account: loads.update({account: done}))
        codes[name, ""] += 1

    def start(connection: int, user: str) -> None:
        queue.run(
            connection, scan(user), lambda failure: codes.update([(user, failure.code)]), user
        )

    for number in range(1000):
        start(number % 20, "eve")
    start(20, "bob")
    loop.run()
    assert codes == {("eve", "LIMIT_EXCEEDED"): 100}
    for done in loads.values():
        done(None)
    loop.run()
    assert (codes["eve", ""], codes["bob", ""]) == (1, 1)
    for connection in range(21):
        queue.drop(connection)
    assert queue._places.used == 0


class Store:
    """An object store whose downloads end when the test says so."""

    def __init__(self) -> None:
        self.url = "s3://bucket"
        self.reads: list[tuple[str, Callable[[Mq9Error | None, bytes], None]]] = []

    def read(self, url: str, _size: int, done: Callable[[Mq9Error | None, bytes], None]) -> None:
        self.reads.append((url, done))


def test_one_user_cannot_use_all_downloads_of_archived_messages() -> None:
    store, results = Store(), Counter[tuple[str, str]]()

    def on_read(_: Block, failure: Mq9Error | None, data: bytes) -> Mq9Error | None:
        assert data == b"content"
        return failure

    downloads = Downloads(store, on_read)  # type: ignore[arg-type]  # they need no other method

    def load(user: str, number: int) -> None:
        block = Block(digest=b"%d" % number, object=str(number))
        downloads.load(
            block, lambda failure: results.update([(user, failure.code if failure else "")]), user
        )

    for number in range(1000):
        load("eve", number)
    assert results == {("eve", "UNAVAILABLE"): 100}
    load("bob", 899)  # the last one of eve
    load("bob", 2000)
    for _ in range(8):
        store.reads.pop(0)[1](None, b"content")
    assert results["bob", ""] == 2, "users alternate"
    load("eve", 2001)
    downloads.close()
    assert results == {("eve", ""): 7, ("eve", "UNAVAILABLE"): 100 + 894, ("bob", ""): 2}
    assert downloads._places.used == 0


@pytest.mark.slow
def test_one_user_cannot_use_all_transfers_to_a_slot() -> None:
    """For example the copies for sessions, in a mailbox that several users share."""
    cluster = InProcessCluster()
    cluster["a"].broker.access.load("anyone may manage, send, receive >")
    source, target = cluster.address_at("a"), cluster.address_at("b")
    clients = {}
    for user in ("alice", "eve", "bob"):
        clients[user] = cluster["a"].client()
        clients[user].access = cluster["a"].broker.access.access_of(
            Identity(Principal(user), "key", ""), "192.0.2.1"
        )
    for box in (source, target):
        clients["alice"].command("MAILBOX.CREATE", {"name": box})
    partition = cluster["a"].partition(cluster.slot(source))
    assert partition is not None
    mailbox = partition.mailboxes.find(source.encode(), b"")
    for _ in range(9000):
        partition.transfers.stage(mailbox, Transfer(target.encode(), b"", b"", b"", account="eve"))

    def send(user: str) -> bytes:
        return clients[user].publish(f"MSG.SEND.{source}", b"x", header_block(session=target))

    replies = {user: send(user) for user in ("eve", "bob")}
    cluster.run()
    assert clients["eve"].decode(replies["eve"])["code"] == "UNAVAILABLE"
    assert clients["bob"].decode(replies["bob"])["error"] == ""
    assert (
        clients["eve"].command(f"MSG.SEND.{source}", b"x", header_block(session=target))["error"]
        == ""
    )
    cluster.close()


class BusyClock(ManualClock):
    """Time passes while the broker works: each reading takes a millisecond."""

    def monotonic_s(self) -> float:
        self.advance(0.001)
        return super().monotonic_s()


def test_empty_websocket_frames_yield() -> None:
    """240 kB of pings without content held the broker for a second, before any login."""
    rig = SocketlessConnection(clock=BusyClock())
    connection = WebSocketConnection(rig.manager)
    wire = Wire(connection)  # type: ignore[arg-type]  # it has the same methods
    connection.connection_made(wire)
    key = b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    connection.data_received(
        b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n" + key
    )
    connection.data_received(b"\x89\x80\0\0\0\0" * 40_000)
    assert 0 < wire.flushed.count(b"\x8a\0") < 2000
    rig.loop.run()
    assert wire.flushed.count(b"\x8a\0") == 40_000
    connection.connection_lost(None)
    rig.finish()
