"""The rows of a cluster as those of a single server: which copy of a slot is taken, and what was between slots."""

from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from broker_node.cluster.replication.shard_log import SLOT_TABLES, SlotRow, encode
from broker_node.features.federation.rows import Kind, digest
from broker_node.mailbox.idempotency import ENTRIES_MAX
from broker_node.maintenance.restore_checks import find_losses
from broker_node.protocols.kafka.offset_keys import kafka_offset_key
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.restoration.slot_copies import BrokerDisk, Copy, SlotCopies
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import (
    Direction,
    ExpiryKind,
    expiry_key,
    pin_key,
    slot_of,
    slot_range,
    unpack_transfer_key,
)
from broker_node.storage.memory_store import MemoryStore
from broker_node.storage.records import verified_payload, with_checksum
from meta_service.api.shards import origin_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import View
from meta_service.disk import Disk
from meta_service.journal import LmdbJournal
from meta_service.stored_state import read_state
from mq9.testing.broker import InProcessBroker
from tests.cluster.exchanging_mailboxes import Exchange
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.server_data import merged, rows
from tests.features.federation.link_requests import ack_with_sends
from tests.features.federation.linked_sites import FederatedSite, Wire, copy_of


def payloads(broker: InProcessBroker, box: str) -> list[str]:
    messages = broker.client().command(f"MSG.QUERY.{box}", {"encoding": "text", "limit": 1000})[
        "messages"
    ]
    return [
        message["payload"] for message in sorted(messages, key=lambda message: message["msg_id"])
    ]


# --- Which copy ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("step", [1, -1])
def test_newest_complete_copy_replaces_all_others(tmp_path: Path, step: int) -> None:
    copies = {
        b"longer, but of an old epoch": SlotRow(9, [(1, 1)]),
        b"an epoch without an entry": SlotRow(6, [(1, 1), (5, 7)]),
        b"behind": SlotRow(7, [(1, 1), (2, 7)]),
        b"newest": SlotRow(8, [(1, 1), (2, 7)]),
        b"incomplete": SlotRow(20, [(3, 1)], needs_snapshot=True),
    }
    slot = slot_range(3)[0]
    with closing(FileWriter(tmp_path / "all")) as target:
        collected = SlotCopies(target)
        for name, row in list(copies.items())[::step]:
            with closing(FileWriter(tmp_path / name.decode())) as broker:
                broker.put_payload(Table.SLOT, slot, encode(row))
                broker.put_payload(Table.AGENT, slot + name, b"")
                broker.flush()
            with closing(FileReader(tmp_path / name.decode())) as source:
                assert collected.add(source).incomplete == ({3} if row.needs_snapshot else set())
    with closing(FileReader(tmp_path / "all")) as result:
        assert [key for key, _ in result.rows(Table.AGENT)] == [slot + b"newest"]
    assert collected.newest == {3: Copy(range(3, 4), (2, 8))}


@pytest.mark.parametrize(
    ("present", "incomplete", "offset", "is_one_moment", "problem"),
    [
        ("a", (), 5, True, ""),
        ("b", (), 5, True, ""),
        ("c", (), 5, True, "1 of 1 slots; it lacks an intact part of a, b"),
        ("ac", (0,), 5, True, "it lacks an intact part of b"),
        ("abc", (), 4, True, "1 of 1 slots"),
        ("abc", (), 4, False, ""),
    ],
)
def test_slot_needs_a_holder_that_reaches_the_mark(
    present: str, incomplete: tuple[int, ...], offset: int, is_one_moment: bool, problem: str
) -> None:
    view = View(
        brokers={name: meta.Broker(id=name, disk_id=name.encode()) for name in "abc"},
        slots={0: meta.Slot(replicas="abc", isr=["a"], eligible=["b"])},
        marks={0: meta.LogPosition(epoch=2, offset=5)},
    )
    disks = [BrokerDisk(name.encode(), b"cluster", frozenset(incomplete)) for name in present]
    found = find_losses(view, disks, {0: Copy(range(1), (2, offset))}, is_one_moment=is_one_moment)
    assert found.endswith(problem) if problem else not found


@pytest.mark.parametrize(
    ("offset", "mark", "is_lost"), [(5, (3, 0), False), (4, (3, 0), True), (5, (4, 9), True)]
)
def test_logs_from_before_a_merge_reach_its_first_mark(
    offset: int, mark: tuple[int, int], is_lost: bool
) -> None:
    shared = {
        "replicas": "a",
        "isr": "a",
        "origin": origin_of([(range(1), 1, 7), (range(1, 3), 2, 5)]),
        "origin_epoch": 3,
    }
    view = View(
        brokers={"a": meta.Broker(id="a", disk_id=b"a")},
        slots={
            slot: meta.Slot(slot=slot, slots_before=slot, slots_after=2 - slot, **shared)
            for slot in range(3)
        },
        marks={0: meta.LogPosition(epoch=mark[0], offset=mark[1])},
    )
    copies = {0: Copy(range(1), (1, 7))} | dict.fromkeys((1, 2), Copy(range(1, 3), (2, offset)))
    found = find_losses(
        view, [BrokerDisk(b"a", b"cluster", frozenset())], copies, is_one_moment=True
    )
    assert found.endswith("3 of 3 slots") if is_lost else not found


def test_meta_entries_that_are_not_applied_count(tmp_path: Path) -> None:
    found = pb.Found(cluster_id=b"cluster", slots=3, replication_factor=1, min_in_sync=1)
    with closing(Disk(tmp_path, sync=False)) as disk:
        journal = LmdbJournal(disk)
        journal.add(b"\0" + pb.MetaCommand(version=2, found=found).SerializeToString(), 2, 7)
        journal.flush()
    state = read_state(tmp_path)
    assert (state.last_entry, state.view.config.slots) == ((7, 2), 3)


# --- What a single server makes of it -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_messages_between_slots_arrive_once_and_in_order(tmp_path: Path) -> None:
    """A copy is taken after each commit: before a message is sent, after it is stored, and after the reply."""
    copies: list[MemoryStore] = []

    class CopiedStore(MemoryStore):
        def commit(self, batch: Batch) -> None:
            super().commit(batch)
            copies.append(copy_of(self))

    exchange = Exchange(store=CopiedStore())
    cluster, (source, *targets) = exchange.cluster, exchange.boxes
    for text in "123":
        exchange.send(source, targets, text)
    cluster.run()
    cases = set()
    for number, store in enumerate(copies):
        directions = Counter(unpack_transfer_key(key)[1] for key in rows(store, Table.TRANSFER))
        if directions[Direction.LAST_OUT] < len(targets):
            continue
        cases.add((bool(directions[Direction.OUT]), bool(directions[Direction.LAST_IN])))
        (tmp_path / str(number)).mkdir()
        single = merged(store, tmp_path / str(number))
        with closing(
            InProcessBroker(store=single, clock=cluster.clock, embedding="none")
        ) as broker:
            broker.restart()
            assert [payloads(broker, box) for box in targets] == [["1", "2", "3"]] * len(targets)
            assert not rows(single, Table.TRANSFER)
    assert cases >= {(True, False), (True, True)}


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, ENTRIES_MAX + 10, 10 * ENTRIES_MAX])
def test_idempotency_ids_stay_until_their_end(tmp_path: Path, count: int) -> None:
    """With many mailboxes, the row of all slots is too large; with more, also that of each slot."""
    cluster, boxes = InProcessCluster("a"), [f"box{number}" for number in range(count)]
    client = cluster["a"].client()
    for box in boxes:
        client.command("MAILBOX.CREATE", {"name": box})
        client.send(box, b"first", msg_id="the id", ttl=3600)
    single = merged(cluster.store, tmp_path)
    with closing(InProcessBroker(store=single, clock=cluster.clock, embedding="none")) as broker:
        client = broker.client()
        assert all(client.send(box, b"again", msg_id="the id").get("duplicate") for box in boxes)
        assert client.send(boxes[0], b"other", msg_id="the ie", ttl=3600) == {
            "error": "",
            "msg_id": 2,
        }
        assert [each.mailboxes.count() for each in broker.broker.cluster.partitions()] == [count]
        broker.clock.advance(3 * 86_400)
        broker.advance(120)
        assert [rows(single, table) for table in (Table.IDS, Table.MESSAGE, Table.EXPIRY)] == [
            {},
            {},
            {},
        ]


@pytest.mark.slow
def test_schedules_run_and_removed_mailboxes_leave_nothing(tmp_path: Path) -> None:
    cluster = InProcessCluster("a")
    client = cluster["a"].client()
    for box, ttl in (("box", 600), ("removed", 0)):
        assert not client.command("MAILBOX.CREATE", {"name": box, "ttl": ttl})["error"]
        assert not client.command(
            f"SCHEDULE.SET.{box}", {"name": "s", "every": 100, "message": {"payload": "run"}}
        )["error"]
        client.send(box, b"delayed", delay=50)
    assert not client.command("MAILBOX.REMOVE.removed")["error"]
    single = merged(cluster.store, tmp_path)
    with closing(InProcessBroker(store=single, clock=cluster.clock, embedding="none")) as broker:
        broker.advance(250)
        assert payloads(broker, "box") == ["delayed", "run", "run"]
        broker.advance(500)
        assert {table.name for table in SLOT_TABLES if rows(single, table)} <= {"IDS", "EXPIRY"}


def test_outboxes_of_all_slots_arrive_once_and_in_order(tmp_path: Path) -> None:
    with (
        closing(FederatedSite("us", "eu", is_cluster=True)) as us,
        closing(FederatedSite("eu", "us", is_cluster=True)) as eu,
    ):
        eu.load("us may send orders.>")
        eu.create("orders.in")
        wire, sources = Wire(us, eu), [f"work{number}" for number in range(12)]
        wire.run(2)

        def work(site: FederatedSite, text: str) -> None:
            for box in sources:
                site.operator.send(box, b"")
                assert not ack_with_sends(
                    site.operator, box, {"to": "orders.in@eu", "payload": f"{box} {text}"}
                )["error"]

        us.create(*sources)
        work(us, "1")
        wire.move(0)  # the receipts are lost
        eu.loop.run()
        wire.cut()
        work(us, "2")
        assert eu.payloads("orders.in")
        stores = []
        for site in (us, eu):
            (tmp_path / site.name).mkdir()
            stores.append(merged(site.store, tmp_path / site.name))
        now_ms = us.clock.wall_ms()
    with (
        closing(FederatedSite("us", "eu", store=stores[0], now_ms=now_ms)) as us,
        closing(FederatedSite("eu", "us", store=stores[1], now_ms=now_ms)) as eu,
    ):
        eu.load("us may send orders.>")
        work(us, "3")
        Wire(us, eu).run(5)
        arrived = eu.payloads("orders.in")
        for box in sources:
            assert [text for text in arrived if text.split()[0] == box] == [
                f"{box} {number}" for number in "123"
            ]
        assert (us.status().waiting_bytes, rows(us.store, Table.PEER)) == (0, {})


@pytest.mark.parametrize("slots", [7, 16, 1024])
def test_rows_without_a_name_are_found_with_other_slots(tmp_path: Path, slots: int) -> None:
    store, batch, groups = MemoryStore(), Batch(), [b"group%d" % number for number in range(5)]
    keys: list[tuple[Table, bytes, Any]] = [
        (Table.KAFKA_OFFSET, kafka_offset_key(slot_of(group, slots), group, b"topic", 0), group)
        for group in groups
    ]
    pin = pin_key(slot_of(b"name", slots), b"name")
    keys += [
        (Table.STEP, pin, b"pin"),
        (Table.EXPIRY, expiry_key(slot_of(b"name", slots), 9, ExpiryKind.PIN, pin), b""),
    ]
    keys += [
        (Table.PEER, slot.to_bytes(2) + bytes((Kind.QUEUE,)) + digest(b"box@eu"), b"")
        for slot in range(slots)
    ]
    for table, key, payload in keys:
        batch.put(table, key, with_checksum(key, payload))
    store.commit(batch)
    single = merged(store, tmp_path, slots)
    for group in groups:
        key = kafka_offset_key(slot_of(group), group, b"topic", 0)
        assert verified_payload(key, rows(single, Table.KAFKA_OFFSET)[key]) == group
    assert sum(key[0] == 0 for key in rows(single, Table.PEER)) == slots
    pin = pin_key(slot_of(b"name"), b"name")
    assert verified_payload(pin, rows(single, Table.STEP)[pin]) == b"pin"
    assert list(rows(single, Table.EXPIRY)) == [expiry_key(0, 9, ExpiryKind.PIN, pin)]
