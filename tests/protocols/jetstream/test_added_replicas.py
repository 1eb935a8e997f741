"""A stream in memory gets replicas by an update, which moves it to the disk."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.verify import verify_directory
from tests.protocols.jetstream.brokers import Moves, body
from tests.protocols.jetstream.clients import Message


class InMemory(Moves):
    """The stream is in memory, and has one replica."""

    def __init__(self, store: Store | None = None) -> None:
        super().__init__(store)
        self.client = self.clients["b"]
        self.client.api(f"STREAM.DELETE.{self.name}")
        self.config = {
            "name": self.name,
            "subjects": ["x"],
            "storage": "memory",
            "allow_msg_ttl": True,
        }
        self.client.api(f"STREAM.CREATE.{self.name}", self.config)
        self.advance(2)
        partition = self["a"].partition(self.stream_slot)
        assert partition is not None
        self.partition = partition

    def begin_update(self) -> list[Message]:
        config = self.config | {"num_replicas": 3}
        return self.clients["a"].begin(f"$JS.API.STREAM.UPDATE.{self.name}", config)

    def update(self) -> None:
        replies = self.begin_update()
        self.run()
        assert body(replies)["config"]["num_replicas"] == 3

    def stall_update(self) -> list[Message]:
        """Begin the update, and stop the disk once it has the messages, until `resume`."""
        commit = self.commit()
        commit.on_committed = lambda _: commit.pause(lambda: None)
        replies = self.begin_update()
        self.run()
        assert self.messages_on_disk()
        assert not replies
        return replies

    def resume(self) -> None:
        self.commit().on_committed = lambda _: None
        self.commit().resume()
        self.run()

    def commit(self) -> GroupCommit:
        assert isinstance(self.partition.durable.commit, GroupCommit)
        return self.partition.durable.commit

    def info(self) -> dict[str, Any]:
        return self.client.api(f"STREAM.INFO.{self.name}")

    def messages_on_disk(self) -> int:
        return len(self.store.keys(Table.MESSAGE, b"", b"\xff", 10_000))


@pytest.fixture
def cluster() -> Iterator[InMemory]:
    with closing(InMemory()) as brokers:
        yield brokers


def test_next_leader_has_messages_ids_ttls_and_consumers(cluster: InMemory) -> None:
    ids = [{"Nats-Msg-Id": "short"}, {"Nats-Msg-Id": "long" * 20}]
    cluster.consumer(durable_name="C", ack_policy="explicit")
    for headers in (*ids, {"Nats-TTL": "10s"}):
        cluster.client.put("x", b"m", headers=headers)
    assert len(cluster.pull("b", batch=1)) == 1
    before = cluster.info()["state"]
    cluster.update()
    cluster.advance(2)
    assert not cluster.partition.memory.store.keys(Table.MESSAGE, b"", b"\xff", 1)
    cluster.hand_over("c")
    assert cluster.info()["state"] == before
    assert [cluster.client.put("x", b"m", headers=each)["seq"] for each in ids] == [1, 2]
    consumer = cluster.client.api(f"CONSUMER.INFO.{cluster.name}.C")
    assert (consumer["num_ack_pending"], consumer["num_pending"]) == (1, 2)
    cluster.advance(10)
    assert cluster.info()["state"]["messages"] == 2
    cluster.client.api(f"STREAM.PURGE.{cluster.name}")
    assert cluster.info()["state"]["bytes"] == 0


@pytest.mark.parametrize("node", "ab")
def test_requests_wait_in_their_order(cluster: InMemory, node: str) -> None:
    cluster.consumer(durable_name="C")
    pulled = cluster.pull(node, batch=9)
    cluster.client.put("x", b"0", headers={"Nats-TTL": "1s"})
    updated = cluster.stall_update()
    sent = [cluster.clients[node].request("x", each) for each in (b"1", b"2")]
    listed = cluster.client.request("$JS.API.STREAM.LIST")
    cluster.advance(2)
    assert sent == [[], []]
    assert not cluster.partition.can_hand_over(stays=True)
    cluster.resume()
    cluster.advance(1)
    assert "error" not in body(updated)
    assert len(body(listed)["streams"]) == 1
    assert [body(each)["seq"] for each in sent] == [2, 3]
    assert [each.payload for each in pulled] == [b"0", b"1", b"2"]
    assert cluster.info()["state"]["messages"] == cluster.messages_on_disk() == 2


def test_group_keeps_its_position(cluster: InMemory) -> None:
    client, address = cluster["b"].client(), f"$js.{cluster.name}"
    fetch = {"group_name": "g", "deliver": "earliest"}
    cluster.put(2)
    assert len(client.command(f"MSG.FETCH.{address}", fetch)["messages"]) == 2
    assert not client.command(f"MSG.ACK.{address}", {"group_name": "g", "msg_id": 1})["error"]
    cluster.update()
    again = client.command(f"MSG.FETCH.{address}", fetch)["messages"]
    assert [each["msg_id"] for each in again] == [2]


def test_full_disk_leaves_the_stream_in_memory(cluster: InMemory) -> None:
    cluster.put(3)
    updated = cluster.stall_update()
    cluster.partition.durable.is_writable = False
    cluster.resume()
    assert "error" in body(updated)
    cluster.advance(2)
    assert cluster.info()["config"]["num_replicas"] == 1
    assert not cluster.messages_on_disk()
    cluster.update()
    assert cluster.info()["state"]["messages"] == cluster.messages_on_disk() == 3


def test_next_leader_deletes_an_unfinished_copy(cluster: InMemory) -> None:
    cluster.put(3)
    updated = cluster.stall_update()
    cluster.move(cluster.stream_slot, "c")
    cluster.advance(2)
    assert "error" in body(updated)
    assert not cluster.messages_on_disk()


@pytest.mark.slow
def test_copy_of_several_steps_is_intact_on_a_disk(tmp_path: Path) -> None:
    ids = [{"Nats-Msg-Id": f"{number:0{8 + number % 2 * 70}}"} for number in range(1100)]
    with closing(InMemory(LmdbStore(tmp_path, sync=False))) as cluster:
        for headers in ids:
            cluster.client.put("x", b"m", headers=headers)
        cluster.update()
        cluster.hand_over("c")
        assert all(cluster.client.put("x", b"m", headers=each)["duplicate"] for each in ids)
        assert cluster.messages_on_disk() == len(ids)
    report = verify_directory(tmp_path)
    assert (report.findings, report.mailboxes) == ([], 1)
