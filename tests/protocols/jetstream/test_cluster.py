"""Streams in a cluster in this process: the directory, reservations, lost links, and deliveries to other brokers."""

import random
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from broker_node.core import verified_payload, with_checksum
from broker_node.mailbox.model import Definition
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.storage.interface import Batch, Table
from tests.cluster.in_process_cluster import SLOTS
from tests.protocols.jetstream.brokers import Brokers, body
from tests.protocols.jetstream.clients import Message


@pytest.fixture
def cluster() -> Iterator[Brokers]:
    brokers = Brokers()
    yield brokers
    for broker in brokers.brokers.values():
        assert not broker.broker.counters.errors
    brokers.close()


def test_every_broker_serves_every_stream(cluster: Brokers) -> None:
    names = [cluster.create(node, f"{node}.>")[0] for node in "abc"]
    for number, client in enumerate(cluster.clients.values(), 1):
        assert [client.put(f"{node}.x", b"m")["seq"] for node in "abc"] == [number] * 3
        assert client.api("STREAM.NAMES")["streams"] == sorted(names)
        assert [each["state"]["messages"] for each in client.api("STREAM.LIST")["streams"]] == [
            number
        ] * 3
        assert client.api("INFO")["streams"] == 3
        assert client.api("STREAM.INFO.none")["error"]["err_code"] == 10059


def test_reply_to_create_waits_for_all_brokers(cluster: Brokers) -> None:
    name, directory = cluster.name_at("a"), cluster["c"].broker.parts[Directory]
    cluster.relieve("c")
    cluster.network.hold("a", "c")
    replies = cluster.clients["a"].request(
        f"$JS.API.STREAM.CREATE.{name}", {"name": name, "subjects": ["x"]}
    )
    assert cluster["b"].broker.parts[Directory].stream_of(b"x")
    assert not replies
    cluster.network.release("a", "c")
    cluster.run()
    assert "error" not in body(replies)
    assert directory.stream_of(b"x") == name.encode()


def test_publications_wait_for_the_next_leader(cluster: Brokers) -> None:
    name, slot = cluster.create("a", "x")
    assert cluster.clients["c"].api("STREAM.NAMES")["streams"] == [name]
    cluster.remove_leader(slot)
    cluster.announce(slot)
    replies = [client.request("x", b"m") for client in cluster.clients.values()]
    assert replies == [[], [], []]
    listed = cluster.clients["c"].request("$JS.API.STREAM.LIST")
    cluster.advance(3)
    assert body(listed)["missing"] == [name]
    cluster.elect(slot, "c")
    cluster.advance(1)
    assert sorted(body(each)["seq"] for each in replies) == [1, 2, 3]


def test_broker_learns_of_a_slot_without_a_leader(cluster: Brokers) -> None:
    name = cluster.name_at("a")
    cluster.clients["a"].api(f"STREAM.CREATE.{name}", {"name": name, "subjects": ["old"]})
    cluster.relieve("c")
    for pair in ("ac", "ca", "bc", "cb"):
        cluster.network.cut(*pair)
    assert "error" not in cluster.clients["a"].api(
        f"STREAM.UPDATE.{name}", {"name": name, "subjects": ["new"]}
    )
    cluster.remove_leader(cluster.slot(f"$js.{name}"))
    cluster.network.connect("b", "c")
    cluster.run()
    directory = cluster["c"].broker.parts[Directory]
    assert (directory.stream_of(b"old"), directory.stream_of(b"new")) == (b"", name.encode())


def test_no_stream_is_created_while_a_slot_is_unknown(cluster: Brokers) -> None:
    name = cluster.name_at("a")
    slot = next(slot for slot, (node, _) in cluster.leaders.items() if node == "b")
    cluster.remove_leader(slot)
    cluster.announce(slot)
    replies = cluster.clients["a"].request(f"$JS.API.STREAM.CREATE.{name}", {"name": name})
    cluster.advance(4)
    assert body(replies)["error"]["err_code"] == 10008
    cluster.elect(slot, "b")
    assert cluster.create("c", name)


@pytest.mark.parametrize("seed", range(12))
def test_only_one_of_overlapping_streams_is_created(cluster: Brokers, seed: int) -> None:
    """With odd seeds, leaders change and links break meanwhile."""
    rng = random.Random(seed)
    requests: dict[str, list[Message]] = {}
    for node, subject in zip("abca", ("x.>", "x.*.z", "x.y.*", "x.y.z"), strict=True):
        name = cluster.name_at(node, f"{rng.choice('ABC')}{len(requests)}_")
        client = cluster.clients[rng.choice("abc")]
        requests[name] = client.begin(
            f"$JS.API.STREAM.CREATE.{name}", {"name": name, "subjects": [subject]}
        )
        for _ in range(rng.randrange(3)):
            cluster.network.step()
        if seed % 2:
            cluster.network.cut(*rng.sample("abc", 2))
            cluster.move(rng.randrange(SLOTS), rng.choice("abc"))
            cluster.network.connect_all()
    cluster.advance(10)
    codes = {
        name: body(replies).get("error", {}).get("err_code") for name, replies in requests.items()
    }
    existing = [
        name for name in requests if "error" not in cluster.clients["a"].api(f"STREAM.INFO.{name}")
    ]
    assert len(existing) == 1
    assert codes.pop(existing[0]) is None
    assert set(codes.values()) <= ({10065, 10008} if seed % 2 else {10065})
    assert [client.put("x.y.z")["stream"] for client in cluster.clients.values()] == existing * 3


def test_only_safe_publications_are_repeated(cluster: Brokers) -> None:
    name, _ = cluster.create("a", "x.*")
    client = cluster.clients["b"]
    condition = {"Nats-Expected-Last-Subject-Sequence": 0}
    headers: list[dict[str, Any]] = [
        {},
        condition,
        {"Nats-Msg-Id": "1", **condition},
        {"Nats-Msg-Id": "2"},
    ]
    replies = [client.begin(f"x.{number}", b"m", each) for number, each in enumerate(headers)]
    cluster.network.step()  # the leader has the messages
    cluster.network.cut("b", "a")
    cluster.network.connect_all()
    cluster.advance(1)
    assert [body(each)["error"]["err_code"] for each in replies[:3]] == [10008] * 3
    assert (body(replies[3])["seq"], body(replies[3])["duplicate"]) == (4, True)
    assert client.api(f"STREAM.INFO.{name}")["state"]["messages"] == 4


def test_slow_subscriber_elsewhere_stops_the_sender(cluster: Brokers) -> None:
    outlet, client, sent = cluster["a"].broker.parts[StreamHost].outlet, cluster.clients["b"], [0]

    def send() -> None:
        while sent[0] < 500 and outlet.has_interest(b"to") and outlet.is_ready(b"to"):
            sent[0] += outlet.send(b"to", b"s.%d" % sent[0], b"", b"", bytes(10_000))

    outlet.watch(b"to", send)
    client.stall()
    messages = client.listen("to")
    cluster.advance(1)
    assert 0 < len(messages) < 120
    client.unstall()
    assert [each.subject for each in messages] == [f"s.{number}" for number in range(500)]


def test_queue_group_has_members_on_all_brokers(cluster: Brokers) -> None:
    members = [client.listen("to", "workers") for client in cluster.clients.values()]
    for number in range(300):
        cluster["a"].broker.parts[StreamHost].outlet.send(b"to", b"s", b"", b"", b"%d" % number)
    cluster.run()
    assert sorted(int(each.payload) for messages in members for each in messages) == list(
        range(300)
    )
    assert all(members)


def test_pull_consumer_continues_after_a_failover(cluster: Brokers) -> None:
    name, slot = cluster.create("a", "x.*")
    client = cluster.clients["b"]
    for number in range(4):
        client.put(f"x.{number}", b"m")
    config = {"durable_name": "C", "ack_policy": "explicit"}
    assert "error" not in client.api(
        f"CONSUMER.CREATE.{name}.C", {"stream_name": name, "config": config}
    )
    first = client.request(f"$JS.API.CONSUMER.MSG.NEXT.{name}.C", {"batch": 2})
    assert [each.subject for each in first] == ["x.0", "x.1"]
    client.post(first[0].reply, b"+ACK")
    assert client.request(first[1].reply, b"+ACK")[0].status == ""
    assert not cluster["b"].router.forwarder.in_flight
    cluster.move(slot, "c")
    cluster.advance(60)
    rest = client.request(f"$JS.API.CONSUMER.MSG.NEXT.{name}.C", {"batch": 2})
    assert [each.subject for each in rest] == ["x.2", "x.3"]
    assert client.request(f"$JS.API.CONSUMER.MSG.NEXT.{name}.none", {"batch": 1})[0].status == "503"


def store_without_memory_sizes(cluster: Brokers, name: str) -> None:
    """Give a stream the definition that earlier releases have stored, and load it again."""
    address, batch = f"$js.{name}", Batch()
    for key, value in cluster.store.scan(Table.MAILBOX, b"", b"\xff", 9):
        definition = msgspec.msgpack.decode(verified_payload(key, value), type=Definition)
        old = msgspec.structs.replace(definition, has_memory_sizes=False)
        batch.put(Table.MAILBOX, key, with_checksum(key, msgspec.msgpack.encode(old)))
    cluster.store.commit(batch)
    cluster.move(cluster.slot(address), "a")


@pytest.mark.parametrize(("is_old", "size"), [(False, 18), (True, 32)])
def test_memory_stream_with_replicas_survives_its_leader(
    cluster: Brokers, is_old: bool, size: int
) -> None:
    name, client = cluster.name_at("a"), cluster.clients["b"]
    config = {"name": name, "subjects": ["x"], "storage": "memory", "num_replicas": 3}
    client.api(f"STREAM.CREATE.{name}", config)
    if is_old:
        store_without_memory_sizes(cluster, name)
    client.api(f"CONSUMER.CREATE.{name}.C", {"stream_name": name, "config": {"durable_name": "C"}})
    client.put("x", b"m")
    cluster.move(cluster.slot(f"$js.{name}"), "c")
    client.put("x", b"m")
    info = client.api(f"STREAM.INFO.{name}")
    assert (info["config"]["storage"], info["state"]["bytes"]) == ("memory", 2 * size)
    assert client.api(f"CONSUMER.INFO.{name}.C")["num_pending"] == 2
    for replicas in (1, 3):
        assert "error" not in client.api(
            f"STREAM.UPDATE.{name}", config | {"num_replicas": replicas}
        )


def test_repeated_update_does_not_undo_a_later_one(cluster: Brokers) -> None:
    name, _ = cluster.create("a", "x")
    config = {"name": name, "subjects": ["x"]}
    cluster.relieve("c")
    cluster.network.dialed["c", "a"].other.is_held = True
    replies = cluster.clients["c"].request(
        f"$JS.API.STREAM.UPDATE.{name}", config | {"max_msgs": 1}
    )
    assert "error" not in cluster.clients["a"].api(
        f"STREAM.UPDATE.{name}", config | {"max_msgs": 2}
    )
    assert not replies
    cluster.network.connect("c", "a")
    cluster.advance(1)
    assert body(replies)["config"]["max_msgs"] == 1
    assert cluster.clients["a"].api(f"STREAM.INFO.{name}")["config"]["max_msgs"] == 2
