"""A leader hands a slot over: clients notice nothing but a short wait."""

from collections.abc import Iterator
from functools import partial

import pytest

from broker_node.cluster.membership.delays import FORGET_S, DelayedJobs
from broker_node.mailbox.reading.hand_over import LEASE_S_MAX
from broker_node.storage.interface import Table
from meta_service.api.jobs import SPLIT, new_job
from mq9.common.config.limits import HAND_OVER_WAIT_S_MAX
from mq9.testing.clock import ManualClock
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import fetch, hand_over


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    cluster = InProcessCluster("ab")
    yield cluster
    cluster.close()


def test_workers_continue_and_no_message_is_repeated(cluster: InProcessCluster) -> None:
    box = cluster.address_at("a")
    slot = cluster.slot(box)
    worker, other = cluster["b"].client(), cluster["a"].client()
    worker.command("MAILBOX.CREATE", {"name": box})
    for number in range(6):
        worker.send(box, b"%d" % number)
    messages = fetch(worker, box, 4, fence=True)
    assert hand_over(cluster, slot, "b")
    assert [message["payload"] for message in fetch(other, box, fence=True)] == ["4", "5"], (
        "the other worker gets only new messages"
    )
    assert hand_over(cluster, slot, "a"), "and once more"
    ack = {
        "group_name": "g",
        "msg_id": messages[-1]["msg_id"],
        "mode": "cumulative",
        "fence": messages[0]["fence"],
    }
    assert worker.command(f"MSG.ACK.{box}", ack) == {"error": ""}
    cluster.advance(9)
    assert fetch(worker, box) == []
    cluster.advance(30)
    assert [message["payload"] for message in fetch(worker, box)] == ["4", "5"], (
        "the other worker has not continued its lease"
    )


@pytest.mark.parametrize("fence", [False, True])
def test_leases_that_are_stored_ahead_continue(cluster: InProcessCluster, fence: bool) -> None:
    """Between the steps and the hand-over, the worker acknowledges one message, returns one, and gets a new one."""
    box = cluster.address_at("a")
    worker, other = cluster["b"].client(), cluster["a"].client()
    worker.command("MAILBOX.CREATE", {"name": box})
    for number in range(13):
        worker.send(box, b"%d" % number)
    lease = partial(fetch, worker, box, hold=True, fence=fence, ack_wait_ms=40_000)
    messages = [message for _ in range(6) for message in lease(2)]
    partition = cluster["a"].partition(cluster.slot(box))
    assert partition is not None
    assert len([cluster.run() for _ in partition.stage_leases_ahead(step_rows=4)]) == 3
    assert not list(partition.stage_leases_ahead(step_rows=4))
    assert [message["payload"] for message in lease(1)] == ["12"]
    for message, outcome in ((messages[0], "done"), (messages[5], "release")):
        ack = {
            "group_name": "g",
            "msg_id": message["msg_id"],
            "mode": "single",
            "outcome": outcome,
            "fence": message.get("fence"),
        }
        assert worker.command(f"MSG.ACK.{box}", ack) == {"error": ""}
    partition.stage_hand_over()
    assert len(partition.durable.commit.batch.tables[Table.DELIVERY]) == 1
    cluster.move(cluster.slot(box), "b")
    cluster.advance(15)
    returned = fetch(other, box, 20)
    assert [message["payload"] for message in returned] == ["5"]
    cluster.advance(26)
    assert sorted(int(message["payload"]) for message in fetch(other, box, 20)) == list(
        range(1, 13)
    )


def test_all_attempts_count(cluster: InProcessCluster) -> None:
    box = cluster.address_at("a")
    worker = cluster["b"].client()
    worker.command("MAILBOX.CREATE", {"name": box, "max_deliver": 2})
    worker.send(box, b"poison")
    assert len(fetch(worker, box, ack_wait_ms=2000)) == 1
    assert not hand_over(cluster, cluster.slot(box), "b"), (
        "the lease ends with its connection, which the next leader does not know"
    )
    cluster.advance(3)
    assert hand_over(cluster, cluster.slot(box), "b")
    [message] = fetch(worker, box, ack_wait_ms=2000)
    assert message["deliveries"] == 2
    cluster.advance(3)
    assert hand_over(cluster, cluster.slot(box), "a")
    assert fetch(worker, box) == [], "two attempts have failed, one on each broker"


def test_a_waiting_fetch_moves_with_the_slot(cluster: InProcessCluster) -> None:
    box = cluster.address_at("a")
    near, far = cluster["a"].client(), cluster["b"].client()
    near.command("MAILBOX.CREATE", {"name": box})
    replies = [
        client.publish(
            f"MSG.FETCH.{box}",
            {"group_name": "g", "config": {"num_msgs": 1, "max_wait_ms": 20_000}},
        )
        for client in (near, far)
    ]
    cluster.advance(1)
    assert hand_over(cluster, cluster.slot(box), "b")
    cluster.advance(1)
    assert [near.send(box, b"%d" % number)["error"] for number in range(2)] == ["", ""]
    cluster.advance(1)
    found = [
        client.decode(reply)["messages"][0]["payload"]
        for client, reply in zip((near, far), replies, strict=True)
    ]
    assert sorted(found) == ["0", "1"]


def test_a_slot_with_something_to_lose_stays(cluster: InProcessCluster) -> None:
    box, memory = cluster.address_at("a"), cluster.address_at("b")
    client = cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": memory, "storage": "memory"})
    assert not hand_over(cluster, cluster.slot(memory), "a"), "the mailbox exists only there"
    client.command("MAILBOX.CREATE", {"name": box})
    client.send(box, b"long work")
    assert len(fetch(client, box, fence=True, ack_wait_ms=2000 * round(LEASE_S_MAX))) == 1
    assert not hand_over(cluster, cluster.slot(box), "b"), (
        "the next leader would not notice that the worker has stopped"
    )
    cluster.advance(LEASE_S_MAX + 1)
    assert hand_over(cluster, cluster.slot(box), "b")
    client.send(box, b"not now")
    assert len(fetch(client, box, hold=True)) == 1
    client.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 2, "nack": True, "delay": 30})
    assert hand_over(cluster, cluster.slot(box), "a")
    cluster.advance(29)
    assert fetch(client, box, hold=True) == [], "the pause continues"
    cluster.advance(2)
    assert "not now" in [message["payload"] for message in fetch(client, box)]


def test_repeated_fetch_gets_what_a_dead_leader_leased(cluster: InProcessCluster) -> None:
    """The leader has stored the lease, and dies before its reply reaches the broker of the worker."""
    box = cluster.address_at("b")
    worker, sender = cluster["a"].client(), cluster["b"].client()
    worker.command("MAILBOX.CREATE", {"name": box})
    config = {"max_wait_ms": 30_000, "fence": True, "hold": True}
    reply = worker.publish(f"MSG.FETCH.{box}", {"group_name": "g", "config": config})
    cluster.run()
    cluster.network.hold("a", "b")
    sender.send(box, b"job")
    assert not worker.decode(reply)
    cluster.remove_leader(cluster.slot(box))
    cluster.network.cut("a", "b")
    cluster.run()
    cluster.elect(cluster.slot(box), "a")
    assert [(each["payload"], each["deliveries"]) for each in worker.decode(reply)["messages"]] == [
        ("job", 1)
    ]


def test_overdue_hand_over_keeps_ordinary_leases(cluster: InProcessCluster) -> None:
    box = cluster.address_at("a")
    slot, worker = cluster.slot(box), cluster["b"].client()
    worker.command("MAILBOX.CREATE", {"name": box})
    worker.send(box, b"work")
    [message] = fetch(worker, box)
    partition = cluster["a"].partition(slot)
    assert partition is not None
    assert (
        partition.hand_over_obstacle()
        == "clients hold leases that end with their connection, or that are long"
    )
    partition.stage_hand_over()
    cluster.move(slot, "b")
    assert fetch(cluster["a"].client(), box) == []
    assert (
        worker.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": message["msg_id"]})["error"]
        == ""
    )


def test_only_clients_make_a_job_overdue() -> None:
    clock = ManualClock()
    delays, by_clients, other = (
        DelayedJobs(clock.monotonic_s),
        new_job(range(4), SPLIT),
        new_job(range(4, 8), SPLIT),
    )
    for is_overdue in (False, False, True):
        delays.add(by_clients, by_clients=True)
        delays.add(other)
        assert (delays.is_overdue(by_clients), delays.is_overdue(other)) == (is_overdue, False)
        clock.advance(HAND_OVER_WAIT_S_MAX / 2)
    delays.remove(by_clients)
    assert (delays.is_overdue(by_clients), delays.jobs()) == (False, [other])
    clock.advance(FORGET_S)
    assert delays.jobs() == []
