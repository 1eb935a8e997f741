"""The reports do not visit idle mailboxes, and still have the results of a walk over all rows."""

import random
from collections.abc import Collection
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker_node.mailbox.reports import unread
from broker_node.mailbox.reports.lag_reporter import (
    REPORTED_GROUPS_MAX,
    REREAD_S,
    ROUND_S,
    Backlog,
    LagReporter,
)
from broker_node.mailbox.reports.watchlist import MAILBOXES_MAX, ChangedRows, Watchlist
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import pack_u64
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import SLOTS
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.mailbox_with_users import good

IDLE = 3 * REPORTED_GROUPS_MAX
BOXES = ("one", "two", "dead")
FETCH = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0, "num_msgs": 1}}


class WatchedStore(MemoryStore):
    """Remembers the keys of the rows that are read, and of those that are missing."""

    def __init__(self) -> None:
        super().__init__()
        self.read: set[bytes] = set()

    def get(self, table: Table, key: bytes) -> bytes | None:
        self.read.add(key)
        return super().get(table, key)

    def scan(self, *arguments: Any) -> list[tuple[bytes, bytes]]:
        rows = super().scan(*arguments)
        self.read.update(key for key, _ in rows)
        return rows


def add_idle(client: InProcessClient, count: int) -> None:
    """As running agents have them."""
    for box in (f"idle{number}" for number in range(count)):
        good(
            client.command(
                "MAILBOX.CREATE", {"name": box, "max_deliver": 3, "dead_letter": f"{box}.dead"}
            )
        )
        good(client.command(f"MSG.FETCH.{box}", FETCH))


def finish_round(reporter: LagReporter, served: Collection[int]) -> Backlog:
    """The clock stands still, so that no other round begins."""
    reporter.step(served)
    while reporter._walk is not None or reporter._unread._walk is not None:
        reporter.step(served)
    return reporter.report()


def assert_right(broker: InProcessBroker, served: Collection[int] = range(SLOTS)) -> Backlog:
    """Compare the reporter of the broker with a new one, which reads all rows."""
    reporters = (
        broker.broker.lag_reporter,
        LagReporter(broker.broker.store, broker.clock, broker.broker.cluster.partitions),
    )
    # for the changes, for the unread mailboxes among them, and for the report with these
    for _ in range(3):
        broker.clock.advance(ROUND_S)
        for each in reporters:
            each._unread._next_round_s = 0.0  # in a minute, all mailboxes would be read again
        found, expected = (finish_round(each, served) for each in reporters)
    assert comparable(found) == comparable(expected)
    return found


def comparable(backlog: Backlog) -> dict[str, object]:
    """Without the choice among groups that have no lag, and their addresses."""
    return msgspec.structs.asdict(backlog) | {
        "groups": [each for each in backlog.groups if each.lag],
        "public": {},
    }


def test_idle_mailboxes_are_not_read() -> None:
    store = WatchedStore()
    broker = InProcessBroker(store=store, embedding="none")
    client = broker.client()
    add_idle(client, IDLE)
    broker.clock.advance(-broker.clock.monotonic_s() % REREAD_S)
    broker.advance(5 * ROUND_S)
    good(client.send("idle0", b"x"))
    good(client.command("MSG.FETCH.idle0", FETCH))
    store.read.clear()
    broker.advance(5 * ROUND_S)
    report, mailboxes = broker.broker.lag_reporter.report(), broker.broker.partition.mailboxes
    assert (report.lag, report.leased, len(report.groups)) == (1, 1, REPORTED_GROUPS_MAX)
    by_id = {int.from_bytes(key[:8]) for key in store.read}
    by_address = {key[2:].removesuffix(b".dead") for key in store.read}
    visited = [
        each for each in mailboxes.active.values() if each.id in by_id or each.address in by_address
    ]
    assert len(visited) == REPORTED_GROUPS_MAX + 1, "the busy one, and those in the list of groups"
    assert not mailboxes.durable.large
    broker.close()


def change_something(rng: random.Random, broker: InProcessBroker, client: InProcessClient) -> None:
    """Many of these requests fail."""
    box, group, task = (
        rng.choice(BOXES),
        rng.choice(["g", "g", "mq9-redrive"]),
        f"task{rng.randrange(2)}",
    )
    match rng.randrange(12):
        case 0:
            client.command(
                "MAILBOX.CREATE", {"name": box, "public": True, "ttl": rng.choice([0, 30])}
            )
        case 1:
            client.command(
                f"MAILBOX.UPDATE.{box}",
                {"max_deliver": 1, "dead_letter": rng.choice(["dead", "idle0.dead"])},
            )
        case 2 | 3:
            client.send(box, b"x", **rng.choice([{}, {"ttl": 10}, {"delay": 5}]))
        case 4:
            client.command(f"MSG.FETCH.{box}", FETCH | {"group_name": group})
        case 5 | 6:
            for message in client.command(f"MSG.FETCH.{box}", FETCH).get("messages", ()):
                outcome = rng.choice([{}, {"outcome": "dead"}])
                client.command(
                    f"MSG.ACK.{box}", {"group_name": "g", "msg_id": message["msg_id"], **outcome}
                )
        case 7:
            state = rng.choice(["working", "input-required", "completed", "failed"])
            client.command(f"TASK.UPDATE.{box}.{task}", {"if_generation": 0, "state": state})
        case 8:
            client.command(
                rng.choice(
                    [
                        f"TASK.CANCEL.{box}.{task}",
                        f"TASK.DELETE.{box}.{task}",
                        f"MAILBOX.PURGE.{box}",
                    ]
                )
            )
        case 9:
            client.command(f"GROUP.REMOVE.{box}", {"group_name": group})
        case 10:
            client.command(f"MAILBOX.REMOVE.{box}")
        case _:
            broker.advance(6)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [1, pytest.param(40, marks=pytest.mark.long)])
def test_report_equals_a_walk_over_all_rows(seeds: int) -> None:
    for seed in range(seeds):
        rng, broker = random.Random(seed), InProcessBroker(embedding="none")
        client = broker.client()
        add_idle(client, IDLE)
        for _ in range(25):
            for _ in range(3):
                change_something(rng, broker, client)
            assert_right(broker)
        broker.close()


def test_dead_letters_of_an_idle_mailbox_are_counted() -> None:
    broker = InProcessBroker(embedding="none")
    client = broker.client()
    add_idle(client, IDLE)
    good(client.command("MAILBOX.CREATE", {"name": "other"}))
    good(client.send("other", b"x"))
    assert assert_right(broker).dead_letters == {}
    good(client.command("MAILBOX.CREATE", {"name": "idle0.dead"}))
    assert assert_right(broker).dead_letters == {}
    for count in (1, 2):
        good(client.send("idle0.dead", b"x"))
        assert list(assert_right(broker).dead_letters.values()) == [count]
    good(client.command("MAILBOX.UPDATE.idle1", {"dead_letter": "other"}))
    assert sorted(assert_right(broker).dead_letters.values()) == [1, 2]
    good(client.command("MAILBOX.REMOVE.idle0"))
    assert list(assert_right(broker).dead_letters.values()) == [1]
    broker.close()


@pytest.mark.parametrize("idle", [0, IDLE], ids=["all rows", "changed rows"])
def test_own_dead_letters_are_counted(idle: int) -> None:
    broker = InProcessBroker(embedding="none")
    client = broker.client()
    add_idle(client, idle)
    good(client.command("MAILBOX.CREATE", {"name": "jobs"}))
    for count in (1, 2):
        good(client.send("jobs", b"x"))
        good(client.command("MSG.FETCH.jobs", {"group_name": "g", "deliver": "earliest"}))
        good(
            client.command("MSG.ACK.jobs", {"group_name": "g", "msg_id": count, "outcome": "dead"})
        )
        assert list(assert_right(broker).dead_letters.values()) == [count]
    good(client.command("MAILBOX.PURGE.jobs:mq9-dead", {"what": "messages"}))
    assert assert_right(broker).dead_letters == {}
    broker.close()


def test_mailbox_is_unread_after_its_group_is_removed() -> None:
    broker = InProcessBroker(embedding="none")
    client = broker.client()
    add_idle(client, IDLE)
    good(client.send("idle0", b"x"))
    broker.clock.advance(unread.UNREAD_MS / 1000)
    assert assert_right(broker).unread == {}
    good(client.command("GROUP.REMOVE.idle0", {"group_name": "g"}))
    broker.advance(2 * ROUND_S)
    for _ in range(2):
        broker.clock.advance(unread.ROUND_S)
        assert list(assert_right(broker).unread.values()) == [1]
    assert len(broker.broker.lag_reporter._unread.watchlist.selected) == 1
    broker.close()


def test_backlog_is_reported_after_a_restart(tmp_path: Path) -> None:
    broker = InProcessBroker(tmp_path, embedding="none", sync=False, max_mailbox_messages=10)
    client = broker.client()
    add_idle(client, IDLE)
    for _ in range(9):
        good(client.send("idle0", b"x"))
    broker.restart()
    assert (assert_right(broker).lag, assert_right(broker).almost_full) == (9, {})
    good(broker.client().command("MAILBOX.INFO.idle0"))
    assert list(assert_right(broker).almost_full.values()) == [90]
    broker.close()


@pytest.mark.parametrize("storage", ["disk", "memory"])
def test_delayed_messages_fill_a_mailbox(storage: str) -> None:
    broker = InProcessBroker(embedding="none", max_mailbox_messages=10)
    client = broker.client()
    good(client.command("MAILBOX.CREATE", {"name": "box", "storage": storage}))
    assert assert_right(broker).almost_full == {}
    for _ in range(9):
        good(client.send("box", b"x", delay=3600))
    assert list(assert_right(broker).almost_full.values()) == [90]
    good(client.command("MAILBOX.REMOVE.box"))
    assert assert_right(broker).almost_full == {}
    mailboxes = broker.broker.partition.mailboxes
    assert mailboxes.durable.large == mailboxes.memory.large == set()
    broker.close()


def test_new_leader_reports_what_has_not_changed() -> None:
    cluster = InProcessCluster()
    box, client = cluster.address_at("a"), cluster["a"].client()
    add_idle(client, 2 * IDLE)
    good(client.command("MAILBOX.CREATE", {"name": box}))
    good(client.command(f"MSG.FETCH.{box}", FETCH))
    good(client.send(box, b"x"))
    for leader, lags in (("a", [1, 0]), ("b", [0, 1]), ("a", [1, 0])):
        cluster.move(cluster.slot(box), leader)
        assert [
            assert_right(each, each.router.partitions_here.slots).lag
            for each in cluster.brokers.values()
        ] == lags
    cluster.close()


def test_corruption_in_an_idle_mailbox_is_found() -> None:
    store = MemoryStore()
    broker = InProcessBroker(store=store, embedding="none")
    add_idle(broker.client(), IDLE)
    assert_right(broker)
    key, batch = store.keys(Table.GROUP, b"", b"\xff" * 9, 1)[0], Batch()
    batch.put(Table.GROUP, key, b"damaged")
    store.commit(batch)
    broker.clock.advance(REREAD_S)
    assert [slot for slot, _ in broker.broker.lag_reporter.step(range(SLOTS))] == [
        int.from_bytes(key[:2])
    ]
    broker.close()


def listed(watchlist: Watchlist, served: Collection[int] = range(SLOTS)) -> list[int]:
    """The mailboxes of one round."""
    found: list[int] = []
    watchlist.begin(served)
    list(watchlist.read(Table.STATE, lambda row: found.append(int.from_bytes(row[0])) or ()))
    return found


def watchlist_of(count: int) -> Watchlist:
    store, batch = MemoryStore(), Batch()
    for number in range(count):
        batch.put(Table.STATE, pack_u64(number), b"state")
    store.commit(batch)
    watchlist = Watchlist(store)
    assert listed(watchlist) == list(range(count))
    return watchlist


def test_idle_mailboxes_alternate() -> None:
    watchlist, rounds = watchlist_of(8), []
    for _ in range(4):
        watchlist.add_round_robin(3)
        rounds.append(listed(watchlist))
    assert (rounds, listed(watchlist)) == ([[0, 1, 2], [3, 4, 5], [6, 7], [0, 1, 2]], [])


@pytest.mark.parametrize("table", [Table.STATE, Table.MAILBOX])
def test_very_many_changes_need_no_memory_and_select_all(table: Table) -> None:
    watchlist, changed, batch = watchlist_of(8), ChangedRows(), Batch()
    batch.update({table: dict.fromkeys(map(pack_u64, range(100, 101 + MAILBOXES_MAX)))})
    changed.add(batch)
    changed.limit()
    watchlist.add_changed(changed)
    assert (changed.mailboxes, changed.definitions, len(listed(watchlist))) == (set(), set(), 8)
