"""A lease keeps its end while its connection lives, whatever happens to the leader."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import pytest

from broker_node.commands.feeds import FeedFetch
from broker_node.core import ALL_TIERS, verified_payload, with_checksum
from broker_node.dispatch.port import MailboxReader, Port
from broker_node.mailbox.state.delivery import StoredDelivery
from broker_node.storage.interface import Batch, Table
from mq9.common.config.limits import RECONNECT_S
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker, InProcessCluster
from tests.cluster.in_process_steps import fetch

LEASE_S = 40
CONFIGS: dict[str, dict[str, object]] = {
    "ordinary": {},
    "fenced": {"fence": True},
    "window": {"fence": True, "window": 1},
}
KINDS = (*CONFIGS, "feed")  # AMQP and MQTT read through a feed.
EVENTS = ("stop", "kill", "hand-over")


class Scene(InProcessCluster):
    """The broker `a` leads `box`. The worker is a client of `c`, and its rival one of `b`."""

    def __init__(self) -> None:
        super().__init__("abc", shards={range(SLOTS): "a"})
        self.rival = self["b"].client()
        self.rival.command("MAILBOX.CREATE", {"name": "box", "ack_wait": LEASE_S})

    def lease(self, kind: str, **headers: str) -> Any:
        """Return a worker that has had a new message for two seconds."""
        self.rival.send("box", b"work", **headers)
        worker: Any
        if kind == "feed":
            worker = Port(self["c"].broker, "test", 1000)
            reader = MailboxReader(self["c"].broker, worker, b"box", "g", is_own=False)
            reader.fetch(FeedFetch(tiers=ALL_TIERS), lambda _: None)
        else:
            worker = self["c"].client()
            self.request_messages(worker, kind)
        self.advance(2)
        return worker

    def request_messages(self, worker: Any, kind: str) -> bytes:
        body = {"group_name": "g", "deliver": "earliest", "config": CONFIGS[kind]}
        reply: bytes = worker.publish("MSG.FETCH.box", body)
        return reply

    def change_leader(self, event: str, to: str) -> None:
        [partition] = self[self.leaders[0][0]].router.partitions()
        if event == "hand-over":
            partition.stage_hand_over()
        elif event == "kill":
            self.forget_new_leases(0)
        self.move(0, to)

    def has_returned(self, after_s: float = 0) -> bool:
        """Whether the message was delivered again, or the rival gets it."""
        self.advance(after_s)
        counters = self[self.leaders[0][0]].broker.counters
        return bool(fetch(self.rival, "box") or counters.leases_expired)


@pytest.fixture
def scene() -> Iterator[Scene]:
    with closing(Scene()) as scene:
        yield scene


def grace_s(kind: str) -> float:
    return RECONNECT_S if CONFIGS.get(kind) else 0


@pytest.mark.parametrize("headers", [{}, {"task": "new"}], ids=["message", "task"])
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("kind", KINDS)
def test_lease_keeps_its_end(scene: Scene, kind: str, event: str, headers: Any) -> None:
    with closing(scene.lease(kind, **headers)):
        for leader in "bca":
            scene.change_leader(event, leader)
            assert not scene.has_returned()
            assert not scene.has_returned(12)
        assert not scene.has_returned(1.5)
        # Only the connection ends the lease of a feed.
        assert not scene.has_returned(70) if kind == "feed" else scene.has_returned(1.5)


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("kind", KINDS)
def test_worker_dies_after_the_change(scene: Scene, kind: str, event: str) -> None:
    with closing(scene.lease(kind)):
        scene.change_leader(event, "b")
        assert not scene.has_returned()
    assert scene.has_returned(grace_s(kind))


@pytest.mark.parametrize("kind", KINDS)
def test_worker_dies_while_there_is_no_leader(scene: Scene, kind: str) -> None:
    with closing(scene.lease(kind)):
        scene.remove_leader(0)
    scene.elect(0, "b")
    assert scene.has_returned() or scene.has_returned(grace_s(kind))


@pytest.mark.parametrize("is_later", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_broker_of_the_worker_dies(scene: Scene, kind: str, is_later: bool) -> None:
    with closing(scene.lease(kind)):
        scene.remove_leader(0)
        if is_later:
            scene.elect(0, "b")
            assert not scene.has_returned()
        scene.network.leave("c")
        if not is_later:
            scene.elect(0, "b")
        assert scene.has_returned() or scene.has_returned(grace_s(kind))


@pytest.mark.parametrize("is_new_process", [False, True])
def test_broker_of_the_worker_registers_again(scene: Scene, is_new_process: bool) -> None:
    """A new process gives the id of the worker to another client."""
    worker = scene.lease("ordinary")
    scene.remove_leader(0)
    for other in "ab":
        scene.network.cut("c", other)
        scene.network.cut(other, "c")
    if is_new_process:
        worker.close()
        scene["c"].close()
        scene.brokers["c"] = ClusterBroker(scene, "c")
    scene["c"].links.incarnation = 2
    scene.network.connect_all()
    scene.elect(0, "b")
    scene["c"].client().command("MAILBOX.INFO.box")
    assert (scene.has_returned() or scene.has_returned(15)) == is_new_process


def test_leader_asks_again_when_its_link_opens(scene: Scene) -> None:
    scene.lease("ordinary")
    scene.network.cut("b", "c")
    scene.change_leader("kill", "b")
    assert not scene.has_returned()
    assert not scene.has_returned(3)
    scene.network.connect("b", "c")
    assert not scene.has_returned(20)


def test_renewal_moves_the_end_and_the_connection(scene: Scene) -> None:
    scene.rival.send("box", b"work")
    with closing(scene["a"].client()) as first:
        [message] = fetch(first, "box", fence=True)
        scene.advance(2)
    ack = {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"]}
    renewal = ack | {"outcome": "working", "ack_wait_ms": 60_000}
    assert not scene["c"].client().command("MSG.ACK.box", renewal)["error"]
    scene.change_leader("kill", "b")
    assert not scene.has_returned()
    assert not scene.has_returned(59)
    assert scene.has_returned(2)


@pytest.mark.parametrize(
    ("kind", "event", "headers"), [("ordinary", "stop", {}), ("fenced", "kill", {"task": "new"})]
)
def test_lease_in_its_first_second(scene: Scene, kind: str, event: str, headers: Any) -> None:
    scene.rival.send("box", b"work", **headers)
    assert fetch(scene["c"].client(), "box", 1, **CONFIGS[kind])
    scene.change_leader(event, "b")
    assert not scene.has_returned()
    assert not scene.has_returned(LEASE_S - 1)


def test_ordinary_lease_keeps_its_order_and_its_owner(scene: Scene) -> None:
    for priority in ("low", "normal", "urgent"):
        scene.rival.send("box", priority.encode(), priority=priority)
    worker = scene["c"].client()
    _, second, _ = fetch(worker, "box")
    scene.change_leader("stop", "b")
    ack = {"group_name": "g", "msg_id": second["msg_id"]}
    assert not worker.command("MSG.ACK.box", ack)["error"]
    assert [each["payload"] for each in fetch(worker, "box")] == ["low"]


def test_stored_lease_without_its_connection(scene: Scene) -> None:
    """Earlier releases have stored no tenure, so the worker only gets the time to reconnect."""
    scene.lease("fenced")
    scene.remove_leader(0)
    [(key, value)] = scene.store.scan(Table.DELIVERY, b"", b"\xff", 9)
    row = msgspec.msgpack.decode(verified_payload(key, value), type=StoredDelivery)
    assert row.tenure is not None
    row.tenure, batch = None, Batch()
    batch.put(Table.DELIVERY, key, with_checksum(key, msgspec.msgpack.encode(row)))
    scene.store.commit(batch)
    scene.elect(0, "b")
    assert not scene.has_returned()
    assert scene.has_returned(RECONNECT_S)


@pytest.mark.parametrize("leader", "bc")
@pytest.mark.parametrize("command", ["MSG.ACK", "TASK.UPDATE"])
def test_late_renewal_binds_no_closed_connection(scene: Scene, command: str, leader: str) -> None:
    task = scene.rival.send("box", b"work", task="new")["task"]
    with closing(scene["c"].client()) as worker:
        body = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
        [message] = worker.command("MSG.FETCH.box", body)["messages"]
        scene.remove_leader(0)
        fence = {"fence": message["fence"]}
        if command == "MSG.ACK":
            report = {"group_name": "g", "msg_id": message["msg_id"], "outcome": "working"}
            worker.publish("MSG.ACK.box", report | fence)
        else:
            worker.publish(f"TASK.UPDATE.box.{task}", fence)
    scene.elect(0, leader)
    assert not scene.has_returned(LEASE_S - 1)
    [partition] = scene[leader].router.partitions()
    assert not partition.fetcher.leases.groups_of
    assert scene.has_returned(2)
