"""Corruption on the disk of one broker: another broker with an intact copy serves the slot, and repairs it."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nats
import pytest
from nats.aio.client import Client

from broker_node.cluster.replication.shard_log import SLOT_TABLES, ShardLog
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import sequence_key, slot_of, slot_range
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import verified_payload
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import Mq9Error, StorageError
from tests.cluster.in_process_cluster import InProcessCluster, StubLeader
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal
from tests.cluster.single_replicator import SLOT, SingleReplicator
from tests.meta.cluster import until

SENT = [f"message {number}" for number in range(10)]
ACKED = 3
NOW = {"max_wait_ms": 0}
FETCH: dict[str, Any] = {
    "group_name": "g",
    "deliver": "earliest",
    "config": {**NOW, "num_msgs": 100},
}


def corrupt_rows(store: Store, table: Table, slot: int) -> int:
    """Change the last byte of every row of a slot in a table. Returns the number of rows."""
    rows = store.scan(table, *slot_range(slot), 1 << 20)
    batch = Batch()
    for key, value in rows:
        batch.put(table, key, value[:-1] + bytes((value[-1] ^ 1,)))
    store.commit(batch)
    return len(rows)


def unreadable_rows(directory: Path, slot: int) -> list[str]:
    """The rows of a slot that cannot be read, in the directory of a stopped broker."""
    failures = []
    store = LmdbStore(directory)
    try:
        for table in (*SLOT_TABLES, Table.SLOT, Table.SLOT_LOG):
            for key, value in store.scan(table, *slot_range(slot), 1 << 20):
                try:
                    verified_payload(key, value)
                except Mq9Error as failure:
                    failures.append(f"{table.name}: {failure.text}")
    finally:
        store.close()
    return failures


# --- Reports ----------------------------------------------------------------------------------------------------


class ObservedMailbox:
    """A mailbox of broker b, and the corruption that its partition reports."""

    def __init__(self, cluster: InProcessCluster, *, is_intact_elsewhere: bool) -> None:
        self.leaders: list[StubLeader] = []
        self.box = cluster.address_at("b")
        self.slot = cluster.slot(self.box)
        self.cluster = cluster
        self.is_intact_elsewhere = is_intact_elsewhere
        self.reopen()

    def reopen(self) -> None:
        """Open the partition again, so that nothing of it is in memory."""
        self.cluster.move(self.slot, "b")
        leader = self.cluster["b"].router.partitions_here._leaders[self.slot]
        assert isinstance(leader, StubLeader)
        leader.is_intact_elsewhere = self.is_intact_elsewhere
        self.leaders.append(leader)

    @property
    def reports(self) -> list[StorageError]:
        return [failure for leader in self.leaders for failure in leader.reports]


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    instance = InProcessCluster()
    yield instance
    instance.close()


@pytest.mark.parametrize("node", "ab")
@pytest.mark.parametrize("is_intact_elsewhere", [True, False])
@pytest.mark.parametrize("table", [Table.MESSAGE, Table.MAILBOX, Table.STATE, Table.GROUP])
def test_request_reports_corruption_and_is_repeated_if_possible(
    cluster: InProcessCluster, table: Table, node: str, *, is_intact_elsewhere: bool
) -> None:
    client = cluster[node].client()
    mailbox = ObservedMailbox(cluster, is_intact_elsewhere=is_intact_elsewhere)
    client.command("MAILBOX.CREATE", {"name": mailbox.box})
    client.send(mailbox.box, b"x")
    assert len(client.command(f"MSG.FETCH.{mailbox.box}", FETCH)["messages"]) == 1
    mailbox.reopen()
    assert corrupt_rows(cluster.store, table, mailbox.slot) == 1
    reply = client.command(f"MSG.FETCH.{mailbox.box}", FETCH)
    if is_intact_elsewhere:
        assert reply["code"] == "UNAVAILABLE"
    elif table is Table.MESSAGE:  # other messages are still served
        assert (reply["error"], reply["messages"]) == ("", [])
    else:
        assert reply["code"] == "DATA_DAMAGED"
    assert {failure.code for failure in mailbox.reports} == {"DATA_DAMAGED"}


def test_list_of_public_mailboxes_reports_corruption(cluster: InProcessCluster) -> None:
    client = cluster["a"].client()
    mailbox = ObservedMailbox(cluster, is_intact_elsewhere=True)
    client.command("MAILBOX.CREATE", {"name": mailbox.box, "public": True})
    mailbox.reopen()
    assert corrupt_rows(cluster.store, Table.MAILBOX, mailbox.slot) == 1
    assert client.command("MAILBOX.LS", {})["code"] == "UNAVAILABLE"
    assert mailbox.reports


def test_expired_mailbox_reports_corruption(cluster: InProcessCluster) -> None:
    client = cluster["b"].client()
    mailbox = ObservedMailbox(cluster, is_intact_elsewhere=True)
    client.command("MAILBOX.CREATE", {"name": mailbox.box, "ttl": 1})
    mailbox.reopen()
    assert corrupt_rows(cluster.store, Table.STATE, mailbox.slot) == 1
    cluster.advance(5)
    assert mailbox.reports


def test_delayed_message_reports_corruption_without_a_traceback(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    client = cluster["b"].client()
    mailbox = ObservedMailbox(cluster, is_intact_elsewhere=True)
    client.command("MAILBOX.CREATE", {"name": mailbox.box})
    client.send(mailbox.box, b"x", key="k")
    client.send(mailbox.box, b"y", key="k", delay=2)
    assert corrupt_rows(cluster.store, Table.KEY, mailbox.slot) == 1
    cluster.advance(5)
    assert mailbox.reports
    assert "Traceback" not in caplog.text


def test_subscription_reports_corruption(cluster: InProcessCluster) -> None:
    mailbox = ObservedMailbox(cluster, is_intact_elsewhere=True)
    cluster["b"].client().command("MAILBOX.CREATE", {"name": mailbox.box})
    mailbox.reopen()
    assert corrupt_rows(cluster.store, Table.MAILBOX, mailbox.slot) == 1
    cluster["a"].client().subscribe(b"MAILBOX.MSG." + mailbox.box.encode())
    cluster.run()
    assert mailbox.reports


# --- Leading ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_intact", [True, False])
def test_broker_with_incomplete_data_lets_another_one_lead(*, is_intact: bool) -> None:
    broker = SingleReplicator()
    batch = Batch()
    ShardLog(broker.store, range(SLOT, SLOT + 1)).append(batch, 1, {})
    broker.store.commit(batch)
    if not is_intact:
        corrupt_rows(broker.store, Table.SLOT, SLOT)
    broker.start()
    broker.tick()
    assert bool(broker.replicator.leaders) is is_intact
    assert broker.session.reregistrations == 0, "no other broker is in sync"
    broker.change_slot(meta.Slot(slot=SLOT, epoch=5, ver=6, primary="a", replicas="abc", isr="ab"))
    broker.tick()
    assert broker.session.reregistrations == (0 if is_intact else 1)


# --- Repair -----------------------------------------------------------------------------------------------------


async def command(
    client: Client, name: str, body: bytes | dict[str, Any], **headers: str
) -> dict[str, Any]:
    payload = body if isinstance(body, bytes) else json.dumps(body).encode()
    message = await client.request(f"$mq9.AI.{name}", payload, timeout=10, headers=headers or None)
    reply: dict[str, Any] = json.loads(message.data)
    return reply


async def retried(
    client: Client, name: str, body: bytes | dict[str, Any], **headers: str
) -> dict[str, Any]:
    """Repeat a command while its error is UNAVAILABLE, and return the reply."""
    reply = await command(client, name, body, **headers)
    while reply["error"]:
        assert reply["code"] == "UNAVAILABLE", reply
        reply = await command(client, name, body, **headers)
    return reply


async def transfer(cluster: Cluster, number: int, name: str) -> int:
    """Let a broker lead a slot. Returns its epoch; by then there may be a newer one."""
    epoch = 0

    async def moved() -> bool:
        nonlocal epoch
        async with cluster.client() as client:
            slot = next(each for each in (await client.view()).slots if each.slot == number)
            change = meta.TransferPrimary(slot=number, epoch=slot.epoch, ver=slot.ver, to=name)
            reply = await client.admin(meta.AdminRequest(transfer=change))
        epoch = slot.epoch + 1
        return bool(reply.result.outcome == meta.OK)

    await until(f"{name} to lead slot {number}", moved)
    return epoch


async def wait_for_newer_epoch(cluster: Cluster, number: int, epoch: int) -> None:

    async def newer() -> bool:
        return (
            next(each.epoch for each in (await cluster.view()).slots if each.slot == number) > epoch
        )

    await until(f"a newer epoch of slot {number}", newer)


@pytest.mark.slow
@pytest.mark.anyio
async def test_corrupt_broker_hands_slots_over_and_is_repaired(tmp_path: Path) -> None:
    tables = [
        Table.SLOT_LOG,
        Table.SLOT,
        Table.MESSAGE,
        Table.MAILBOX,
        Table.STATE,
        Table.GROUP,
        Table.META,
        Table.AGENT,
    ]
    async with Cluster(tmp_path, metas=1) as cluster:
        boxes: dict[Table, str] = {}
        names = iter(f"box{number}" for number in range(1000))
        used: set[int] = set()
        for table in tables:
            boxes[table] = next(
                name for name in names if slot_of(name.encode(), cluster.slots) not in used
            )
            used.add(slot_of(boxes[table].encode(), cluster.slots))
        slots = {table: slot_of(box.encode(), cluster.slots) for table, box in boxes.items()}
        client = await nats.connect(cluster.brokers["b0"].url)
        for box in boxes.values():
            await retried(client, "MAILBOX.CREATE", {"name": box, "exist_ok": True})
            for number, text in enumerate(SENT):
                await retried(
                    client, f"MSG.SEND.{box}", text.encode(), **{"mq9-msg-id": str(number)}
                )
            first = {**FETCH, "config": {**NOW, "num_msgs": ACKED}}
            found = await retried(client, f"MSG.FETCH.{box}", first)
            assert [message["payload"] for message in found["messages"]] == SENT[:ACKED]
            await retried(client, f"MSG.ACK.{box}", {"group_name": "g", "msg_id": ACKED})
            await retried(client, "AGENT.REGISTER", {"name": box, "agent_card": {"name": box}})
        process = cluster.brokers["b1"]
        # one at a time, because a repair replaces the rows of a whole shard
        for table, box in boxes.items():
            shard = next(
                shard_of(each) for each in (await cluster.view()).slots if each.slot == slots[table]
            )
            is_of_shard = table in (Table.SLOT, Table.SLOT_LOG)
            assert await asyncio.to_thread(process.stop) == 0
            corrupt_tables(process.data_dir, {table: shard.start if is_of_shard else slots[table]})
            await asyncio.to_thread(process.start)
            await cluster.settled()
            epoch = await transfer(cluster, slots[table], "b1")
            found = await retried(client, f"MSG.FETCH.{box}", FETCH)
            assert [message["payload"] for message in found["messages"]] == SENT[ACKED:], table.name
            assert (await retried(client, f"MSG.QUERY.{box}", {"limit": 100}))["messages"], (
                table.name
            )
            assert (await retried(client, "AGENT.REPORT", {"name": box}))["error"] == "", table.name
            # Corruption of these is detected at the start, and repaired at once.
            if not is_of_shard:
                await wait_for_newer_epoch(cluster, slots[table], epoch)
            await cluster.settled()
        await wait_until_equal(cluster)
        await client.close()
        assert await asyncio.to_thread(process.stop) == 0
        assert [
            row for slot in range(cluster.slots) for row in unreadable_rows(process.data_dir, slot)
        ] == []
        await asyncio.to_thread(process.start)


def corrupt_tables(directory: Path, slots: dict[Table, int]) -> None:
    """Corrupt the rows of one table in each slot."""
    store = LmdbStore(directory)
    try:
        for table, slot in slots.items():
            if table is Table.META:
                corrupt_counters(store, slot)
            else:
                assert corrupt_rows(store, table, slot), table.name
    finally:
        store.close()


def corrupt_counters(store: Store, slot: int) -> None:
    """Corrupt the row without which the partition cannot be opened."""
    key = sequence_key(slot)
    row = store.get(Table.META, key)
    assert row is not None
    batch = Batch()
    batch.put(Table.META, key, row[:-1] + bytes((row[-1] ^ 1,)))
    store.commit(batch)
