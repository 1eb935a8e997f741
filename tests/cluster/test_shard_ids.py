"""No idempotency id is forgotten while it moves between the rows of a shard and those of its slots."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker_node.mailbox.idempotency import ENTRIES_MAX, ENTRY
from broker_node.mailbox.writing.id_mover import WANTED_S
from broker_node.partitions.partition import Partition
from broker_node.storage.interface import Table
from broker_node.storage.layout import OF_SHARD, SEQUENCE_BITS, shard_range
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import verified_payload
from mq9.testing.broker import header_block
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster

ALL = range(SLOTS)
BOXES = [f"box{number}" for number in range(12)]


class Sender:
    """A client that remembers its messages."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster, self.client = cluster, cluster["b"].client()
        self.sent: dict[tuple[str, bytes, bytes], int] = {}
        for box in BOXES:
            self.client.command("MAILBOX.CREATE", {"name": box})

    def send(self, ids: list[str]) -> None:
        """The mailboxes alternate."""
        run = [
            (BOXES[number % len(BOXES)], header_block(msg_id=each), b"")
            for number, each in enumerate(ids)
        ]
        replies = self.client.send_mixed(run)
        assert not any("duplicate" in reply for reply in replies)
        self.sent.update(zip(run, [reply["msg_id"] for reply in replies], strict=True))

    def count(self, count: int, start: str = "id") -> None:
        self.send([f"{start}{len(self.sent) + number:04x}" for number in range(count)])

    def check(self) -> None:
        replies = self.client.send_mixed(self.sent)
        assert [(each["msg_id"], each.get("duplicate")) for each in replies] == [
            (each, True) for each in self.sent.values()
        ]

    def rows(self) -> tuple[int, int]:
        """How many belong to a shard, and to a slot."""
        kinds = []
        for key, row in self.cluster.store.scan(Table.IDS, *shard_range(None), 10_000):
            slots = [
                entry[3] >> SEQUENCE_BITS
                for entry in ENTRY.iter_unpack(verified_payload(key, row))
                if entry[3]
            ]
            assert len(slots) <= ENTRIES_MAX
            assert set(slots) <= set(self.cluster.shard(key[1]) if key[8] & OF_SHARD else [key[1]])
            kinds += [] if any(key[2:8]) else [key[8] & OF_SHARD]
        return kinds.count(OF_SHARD), kinds.count(0)

    @property
    def partition(self) -> Partition:
        partition = self.cluster[self.cluster.leaders[0][0]].partition(0)
        assert partition is not None
        return partition


@pytest.fixture
def sender(tmp_path: Path) -> Iterator[Sender]:
    """On a disk: a store in memory has no shared rows."""
    cluster = InProcessCluster(
        "ab", LmdbStore(tmp_path, sync=False), {ALL: "a"}, dedup_window_s=120
    )
    yield Sender(cluster)
    cluster.close()


def test_slots_share_rows_except_while_a_change_is_wanted(sender: Sender) -> None:
    sender.count(32)
    assert sender.rows() == (2, 0)
    sender.cluster["a"].client().publish("MSG.SEND.box1", b"", header_block(msg_id="staged"))
    assert not sender.partition.prepare_reshape()
    sender.cluster.advance(1)
    assert sender.partition.prepare_reshape()
    sender.count(16)
    assert sender.rows()[0] == 0
    sender.cluster.advance(WANTED_S + 1)
    assert sender.rows() == (4, 0)
    assert not sender.partition.durable.are_ids_moving
    sender.check()
    sender.cluster.clock.advance(200)
    sender.cluster.advance(2)
    assert sender.rows() == (0, 0)
    assert not sender.cluster.store.keys(Table.EXPIRY, *shard_range(None), 1)


@pytest.mark.slow
@pytest.mark.parametrize("fails_after", [-1, 0, 1, 2])
def test_ids_are_found_after_each_step(sender: Sender, fails_after: int) -> None:
    cluster = sender.cluster
    sender.count(400)
    sender.count(20, "long" * 20)
    sender.send([f"full{number:x}" for number in range(16) for _ in BOXES])
    steps = 0
    while not sender.partition.prepare_reshape():
        if steps == fails_after:
            cluster.move(0, "b")
            cluster.advance(0.06)
        sender.count(5)
        sender.check()
        cluster.advance(0.006)
        steps += 1
    assert steps > 2
    assert sender.rows()[0] == 0
    cluster.reshape({range(slot, slot + 1): "ab"[slot % 2] for slot in ALL})
    sender.send([f"full after the merge{number:x}" for number in range(16) for _ in BOXES])
    sender.check()
    cluster.reshape({ALL: "a"})
    while sender.rows()[1]:
        sender.count(5)
        cluster.advance(0.06)
        sender.check()
    cluster.reshape({range(3): "b", range(3, SLOTS): "a"})
    sender.check()
