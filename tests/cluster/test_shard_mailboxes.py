"""Mailboxes keep everything when their slots are merged, split and handed over, also in the middle of a commit."""

from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.access.rules.principal import Principal
from broker_node.mailbox.reading.hand_over import PATIENCE_S
from broker_node.partitions.partition import Partition
from broker_node.storage.interface import Table
from broker_node.storage.layout import shard_range
from mq9.testing.broker import InProcessClient, header_block
from mq9.testing.work import WorkCounter
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.cluster.in_process_steps import fetch
from tests.cluster.shard_layouts import ALL, HALVES, SINGLE
from tests.mailbox.writing.large_files import File
from tests.support.stored_keys import data_keys

BOXES = [f"box{number}" for number in range(8)]


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    cluster = InProcessCluster("ab", shards={ALL: "a"})
    yield cluster
    cluster.close()


def first(cluster: InProcessCluster) -> Partition:
    partition = cluster[cluster.leaders[0][0]].partition(0)
    assert partition is not None
    return partition


def create(cluster: InProcessCluster, **options: object) -> InProcessClient:
    """Returns a client of the broker that leads nothing."""
    owner = cluster["a"].client()
    owner.account = Principal("ann", frozenset())
    for box in BOXES:
        assert not owner.command("MAILBOX.CREATE", {"name": box, **options}).get("error")
    return cluster["b"].client()


def counted(cluster: InProcessCluster, name: str) -> tuple[int, int]:
    """Mailboxes and bytes of the owner."""
    row = cluster[name].broker.accounts._sums.get("ann")
    return (row.mailboxes, row.size_bytes) if row else (0, 0)


def keys(cluster: InProcessCluster, table: Table) -> list[bytes]:
    return list(cluster.store.keys(table, *shard_range(None), 1000))


def lose_patience(cluster: InProcessCluster) -> None:
    first(cluster).can_hand_over(stays=True)
    cluster.advance(PATIENCE_S + 0.01)


@pytest.mark.parametrize("shapes", [(), (SINGLE,), (SINGLE, {ALL: "b"})])
def test_rows_are_in_their_slots_and_expire(
    cluster: InProcessCluster, shapes: tuple[dict[range, str], ...]
) -> None:
    client = create(cluster, ttl=8)
    cluster.advance(1)
    files = [File(box).put(client) for box in BOXES]
    for file in files:
        file.send(client)
        client.send(file.mailbox, b"short", ttl=1)
    for table in (Table.MAILBOX, Table.MESSAGE, Table.ACCOUNT, Table.EXPIRY, Table.OBJECT):
        assert {key[1] for key in keys(cluster, table)} == set(map(cluster.slot, BOXES))
    for shape in shapes:
        cluster.reshape(shape)
    assert sum(cluster[name].router.partitions_here.count_mailboxes() for name in "ab") == len(
        BOXES
    )
    assert sum(counted(cluster, name)[0] for name in "ab") == len(BOXES)
    cluster.advance(3)
    assert len(keys(cluster, Table.MESSAGE)) == len(BOXES)
    assert all(file.exists(client) for file in files)
    cluster.advance(8)
    for table in (
        Table.MAILBOX,
        Table.MESSAGE,
        Table.ACCOUNT,
        Table.EXPIRY,
        Table.OBJECT,
        Table.TRASH,
    ):
        assert not data_keys(cluster.store, table)
    assert counted(cluster, "a") == counted(cluster, "b") == (0, 0)


def test_the_file_of_a_dead_letter_ends_with_it_after_a_split(cluster: InProcessCluster) -> None:
    client = create(cluster, max_deliver=1, dead_letter="letters")
    files = [File(box).put(client) for box in BOXES]
    for file in files:
        file.send(client)
        fetch(client, file.mailbox)
        client.command(f"MSG.ACK.{file.mailbox}", {"group_name": "g", "msg_id": 1, "nack": True})
        client.command(f"MAILBOX.REMOVE.{file.mailbox}")
    cluster.reshape(SINGLE)
    cluster.advance(3)
    assert all(file.exists(client) for file in files)
    client.command("MAILBOX.REMOVE.letters")
    cluster.advance(4)
    assert not keys(cluster, Table.OBJECT)


def test_rest_costs_the_same_for_each_size_of_a_shard(cluster: InProcessCluster) -> None:
    create(cluster, ttl=1000)
    cluster.reshape({range(1): "a", range(1, SLOTS): "a"})
    cluster.advance(2)
    cluster.clock.advance(2)
    calls = []
    for partition in cluster["a"].router.partitions_here.all():
        with WorkCounter(cluster.loop) as work:
            partition.reclaimer.step(writable=True)
        calls.append(work.total)
    assert calls[0] == calls[1] > 0


def test_generated_addresses_are_in_all_slots_of_the_shard(cluster: InProcessCluster) -> None:
    cluster.reshape(HALVES)
    assert {
        cluster.slot(first(cluster).mailboxes.unused_address().decode()) for _ in range(200)
    } == set(range(4))


def test_a_list_continues_after_each_change(cluster: InProcessCluster) -> None:
    client = create(cluster, public=True)
    found, after = [], ""
    for shape in (SINGLE, HALVES, {ALL: "b"}):
        page = client.command("MAILBOX.LS", {"limit": 3, "after": after})
        found += [each["mail_address"] for each in page["mailboxes"]]
        after = page.get("next", "")
        cluster.reshape(shape)
    assert sorted(found) == BOXES


def test_memory_mailboxes_stay_while_their_broker_does(cluster: InProcessCluster) -> None:
    client = create(cluster, storage="memory")
    for box in BOXES:
        client.send(box, b"leased", msg_id="once")
        client.send(box, b"later", delay=2)
    fences = {box: fetch(client, box, fence=True)[0]["fence"] for box in BOXES}
    assert first(cluster).kept_slots() == sorted(set(map(cluster.slot, BOXES)))
    assert not first(cluster).prepare_hand_over()
    before = counted(cluster, "a")
    for shape in ({ALL: "a"}, HALVES, {ALL: "a"}, HALVES):
        cluster.reshape(shape)
        assert counted(cluster, "a") == before
    cluster.advance(4)
    for box, fence in fences.items():
        assert client.send(box, b"leased", msg_id="once")["duplicate"]
        assert [each["payload"] for each in fetch(cluster["a"].client(), box, fence=True)] == [
            "later"
        ]
        assert client.command(
            f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1, "fence": fence}
        ) == {"error": ""}
    cluster.reshape({range(4): "b"})
    cluster.move(0, "a")
    assert [not client.send(box, b"")["error"] for box in BOXES] == [
        cluster.slot(box) >= 4 for box in BOXES
    ]
    cluster.move(4, "b")
    assert (counted(cluster, "a"), cluster["a"].broker.memory.shares.used) == ((0, 0), 0)


def test_ordinary_leases_do_not_keep_a_shard(cluster: InProcessCluster) -> None:
    worker, other = create(cluster), cluster["a"].client()
    for box in BOXES[:3]:
        worker.send_run(box, [(b"", b"job")] * 3)
        assert len(fetch(worker, box, ack_wait_ms=5000)) == 3
    assert not first(cluster).prepare_hand_over()
    lose_patience(cluster)
    assert first(cluster).prepare_hand_over()
    cluster.move(0, "b")
    assert not any(fetch(other, box) for box in BOXES)
    assert worker.command("MSG.ACK.box0", {"group_name": "g", "msg_id": 3}) == {"error": ""}
    assert len(fetch(worker, "box1")) == 3, "the next FETCH of the worker ends its lease"
    cluster.advance(5)
    assert [[each["deliveries"] for each in fetch(other, box)] for box in BOXES[:3]] == [
        [],
        [],
        [2, 2, 2],
    ]


@pytest.mark.parametrize("moves", [True, False])
def test_busy_queue_groups_pause_for_a_hand_over(cluster: InProcessCluster, moves: bool) -> None:
    subscriber, sender = create(cluster), cluster["a"].client()
    subscriber.subscribe(b"MAILBOX.MSG.box1.*", b"workers")
    lose_patience(cluster)
    sent = 0
    while sent < 20 or not first(cluster).prepare_hand_over():
        sender.publish("MSG.SEND.box1", b"job")
        sent += 1
        cluster.loop.turn()
        cluster.clock.advance(0.005)
        assert sent < 60
    assert sent > 20
    if moves:
        cluster.move(0, "b")
    cluster.advance(1)
    assert [b"mq9-deliveries" in header for _, header, _ in subscriber.received] == [False] * sent


@pytest.mark.parametrize(
    ("name", "storage"), [("a", "disk"), ("b", "disk"), ("a", "memory"), ("b", "memory")]
)
@pytest.mark.parametrize("iterations", range(5))
def test_requests_in_the_last_commit_succeed(
    cluster: InProcessCluster, name: str, storage: str, iterations: int
) -> None:
    create(cluster, storage=storage)
    client = cluster[name].client()
    client.send("box1", b"done")
    task = client.send("box2", b"work", task="new")["task"]
    [leased] = fetch(client, "box1", fence=True)
    fenced: dict[str, Any] = {
        "group_name": "g",
        "deliver": "earliest",
        "config": {"fence": True, "max_wait_ms": 5000},
    }
    window = client.publish(
        "MSG.FETCH.box3", {**fenced, "config": {**fenced["config"], "window": 5}}
    )
    waiting = client.publish("MSG.FETCH.box4", fenced)
    lose_patience(cluster)
    client.replies(window)
    replies = [
        client.publish("MSG.FETCH.box2", fenced),
        waiting,
        client.publish("MSG.SEND.box0", b"plain"),
        client.publish("MSG.QUERY.box0", {}),
        client.publish("MSG.DELETE.box0.1"),
        client.publish("MSG.ACK.box1", {"group_name": "g", "msg_id": 1, "fence": leased["fence"]}),
        client.publish("MSG.SEND.box3", b"work", header_block(task="new")),
        client.publish("MSG.SEND.box4", b"work", header_block(task="new")),
        client.publish(f"TASK.GET.box2.{task}", {}),
    ]
    for _ in range(iterations):
        cluster.loop.turn()
    if storage == "memory" and not first(cluster).can_hand_over(stays=True):
        cluster.loop.turn()
    assert first(cluster).prepare_hand_over(stays=True)
    cluster["a"].router.partitions_here.close(0, keeps_memory=True)
    cluster.run()
    assert counted(cluster, "a") == (0, 0)
    cluster.move(0, "a")
    cluster.advance(0.5)
    found = [client.decode(reply) for reply in replies]
    assert not [each for each in found if not each or each.get("error")]
    assert [
        [message.get("deliveries", 1) for message in each["messages"]] for each in found[:2]
    ] == [[1], [1]]
    assert [
        b"mq9-deliveries: 2" in header for header, payload in client.replies(window) if payload
    ] == [False]
    assert [fetch(cluster["a"].client(), box) for box in BOXES] == [[]] * len(BOXES)


def test_memory_mailboxes_outlast_a_pause_of_their_leader(cluster: InProcessCluster) -> None:
    """The leader had no lease for a while."""
    client = create(cluster, storage="memory")
    for box in BOXES:
        client.send(box, b"a value")
    before = counted(cluster, "a")
    cluster["a"].router.partitions_here.pause(0)
    cluster["a"].commits.pop(0).close()
    cluster.advance(4)
    cluster["a"].open_slot(0)
    assert [len(fetch(client, box)) for box in BOXES] == [1] * len(BOXES)
    assert counted(cluster, "a") == before
