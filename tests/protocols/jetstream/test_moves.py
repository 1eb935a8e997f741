"""Watches and waiting pull requests continue at once when their stream, or their client, moves to another broker."""

from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.protocols.jetstream.consumers.moved_pulls import moved_status
from broker_node.protocols.jetstream.streams.host import StreamHost
from tests.protocols.jetstream.brokers import WATCH, Moves
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consuming import SECOND, numbers, seqs, statuses

EVERYWHERE = pytest.mark.parametrize(
    "node", ["a", "b", "c"], ids=["old leader", "other broker", "new leader"]
)


@pytest.fixture
def cluster() -> Iterator[Moves]:
    brokers = Moves()
    yield brokers
    assert not any(each.broker.counters.errors for each in brokers.brokers.values())
    brokers.close()


@EVERYWHERE
def test_a_watch_continues_without_a_gap(cluster: Moves, node: str) -> None:
    got = cluster.clients[node].listen("out")
    cluster.consumer(**WATCH)
    cluster.put(2)
    cluster.hand_over("c")
    cluster.put(2)
    assert (
        [numbers(each).consumer_seq for each in got if not each.status] == seqs(got) == [1, 2, 3, 4]
    )


def test_a_watch_gets_its_position_after_a_failover(cluster: Moves) -> None:
    got = cluster.clients["b"].listen("out")
    cluster.consumer(**WATCH)
    cluster.put(2)
    cluster.advance(1)
    cluster.move(cluster.stream_slot, "c")
    cluster.advance(0.2)
    assert (got[-1].status, got[-1].headers["Nats-Last-Consumer"]) == ("100 Idle Heartbeat", "2")


def test_a_watch_that_returns_gets_its_position(cluster: Moves) -> None:
    cluster.clients["b"].listen("out")
    cluster.consumer(**WATCH)
    cluster.put()
    cluster.clients["b"].stop_listening("out")
    cluster.run()
    got = cluster.clients["c"].listen("out")
    cluster.advance(0.2)
    assert [each.headers["Nats-Last-Consumer"] for each in got] == ["1"]


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_watch_that_has_ended_does_not_return(cluster: Moves, is_deleted: bool) -> None:
    cluster.consumer(**WATCH)
    cluster.hand_over("c")
    if is_deleted:
        assert cluster.clients["b"].api(f"CONSUMER.DELETE.{cluster.name}.C")["success"]
    else:
        cluster.advance(6)
    cluster.hand_over("a")
    assert cluster.clients["b"].api(f"CONSUMER.NAMES.{cluster.name}")["consumers"] == []


@EVERYWHERE
@pytest.mark.parametrize("config", [{"durable_name": "C"}, {"mem_storage": True}])
def test_a_waiting_pull_gets_the_rest_of_its_batch(
    cluster: Moves, node: str, config: dict[str, Any]
) -> None:
    cluster.consumer(ack_policy="none", **config)
    observed = JsClient(cluster[node]).listen("_INBOX.>")
    got = cluster.pull(node, batch=3, expires=30 * SECOND)
    cluster.put()
    cluster.hand_over("c")
    cluster.put(4)
    assert (seqs(got), statuses(got)) == ([1, 2, 3], [])
    assert "409 Leadership Change" in statuses(observed)


def test_a_moved_pull_keeps_its_end(cluster: Moves) -> None:
    cluster.consumer(durable_name="C", ack_policy="none")
    got = cluster.pull("b", batch=3, expires=10 * SECOND, idle_heartbeat=5 * SECOND)
    cluster.advance(8)
    cluster.hand_over("c")
    assert "408 Request Timeout" not in statuses(got)
    cluster.advance(3)
    assert (got[-1].status, got[-1].headers["Nats-Pending-Messages"]) == (
        "408 Request Timeout",
        "3",
    )


def test_a_pull_ends_if_no_broker_takes_over(cluster: Moves) -> None:
    cluster.consumer(durable_name="C", ack_policy="none")
    got = cluster.pull("b", batch=1)
    cluster.remove_leader(cluster.stream_slot)
    cluster.announce(cluster.stream_slot)
    cluster.advance(10)
    assert statuses(got) == ["409 Leadership Change"]


def test_a_pull_learns_that_too_few_brokers_run(cluster: Moves) -> None:
    cluster.consumer(durable_name="C", ack_policy="none")
    cluster.remove_leader(cluster.stream_slot)
    cluster.announce(cluster.stream_slot)
    cluster["b"].shortages[cluster.stream_slot] = "too few brokers"
    got = cluster.pull("b", batch=1)
    cluster.advance(0.2)
    assert statuses(got) == ["409 Leadership Change"]
    assert got[0].headers["mq9-reason"] == "unavailable: too few brokers"


@pytest.mark.parametrize(("absent_s", "expected"), [(1, [1]), (20, [])])
def test_a_pull_follows_its_client(cluster: Moves, absent_s: float, expected: list[int]) -> None:
    cluster.consumer(durable_name="C", ack_policy="none")
    cluster.pull("b", batch=1, expires=60 * SECOND)
    cluster.clients["b"].stop_listening("_INBOX.own.*")
    cluster.put()
    cluster.advance(absent_s)
    got = cluster.clients["c"].listen("_INBOX.own.*")
    cluster.advance(0.2)
    assert seqs(got) == expected


def test_a_republished_status_causes_no_pull(cluster: Moves) -> None:
    cluster.consumer(durable_name="C", ack_policy="none")
    cluster.put()
    got = cluster.clients["b"].listen("to")
    header = moved_status(1, 0, f"{cluster.name}.C", b"{}")[:-2] + b"Nats-Stream: other\r\n\r\n"
    cluster["a"].broker.parts[StreamHost].outlet.send(b"to", b"to", b"", header, b"")
    cluster.run()
    assert (seqs(got), statuses(got)) == ([], ["409 Leadership Change"])
