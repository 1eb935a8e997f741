"""The lag of consumer groups is found by a walk over the rows, a limited number at a time."""

import random
from collections.abc import Collection
from typing import Any

import pytest

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.reports.lag_reporter import (
    REPORTED_GROUPS_MAX,
    REREAD_S,
    ROUND_S,
    LagReporter,
)
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import mailbox_id, slot_of
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import SLOTS
from mq9.testing.broker import InProcessBroker, InProcessClient

PRIORITIES = ("critical", "urgent", "normal", "low")
NOW = {"max_wait_ms": 0}


class CountingStore(MemoryStore):
    """Counts the rows and keys that are read."""

    read = 0

    def scan(self, *arguments: Any) -> list[tuple[bytes, bytes]]:
        rows = super().scan(*arguments)
        self.read += len(rows)
        return rows

    def keys(self, *arguments: Any) -> list[bytes]:
        keys = super().keys(*arguments)
        self.read += len(keys)
        return keys


def complete_round(
    reporter: LagReporter, broker: InProcessBroker, served: Collection[int] = range(SLOTS)
) -> int:
    """Run one round. Returns the number of its steps."""
    broker.clock.advance(ROUND_S)
    steps = 1
    reporter.step(served)
    while reporter._walk is not None:
        reporter.step(served)
        steps += 1
    return steps


def reported_lags(reporter: LagReporter) -> dict[tuple[str, str], int]:
    return {(each.address, each.group): each.lag for each in reporter.worst()}


class Traffic:
    """Random messages, acknowledgements and deletions."""

    def __init__(self, client: InProcessClient, seed: int) -> None:
        self.rng = random.Random(seed)
        self.client = client
        # ids of the messages
        self.boxes: dict[str, set[int]] = {f"box{number}": set() for number in range(4)}
        self.acked: dict[tuple[str, str], set[int]] = {}
        for box in self.boxes:
            client.command("MAILBOX.CREATE", {"name": box, "public": True})

    def run(self) -> None:
        rng, command = self.rng, self.client.command
        for _ in range(60):
            box = rng.choice(list(self.boxes))
            self.boxes[box].add(
                self.client.send(box, b"x", priority=rng.choice(PRIORITIES))["msg_id"]
            )
        for _ in range(12):
            box, group = rng.choice(list(self.boxes)), rng.choice(["g", "h", "i"])
            body = {
                "group_name": group,
                "deliver": "earliest",
                "config": {**NOW, "num_msgs": rng.randint(1, 20)},
            }
            fetched = [
                message["msg_id"] for message in command(f"MSG.FETCH.{box}", body)["messages"]
            ]
            acked = rng.sample(fetched, rng.randint(0, len(fetched)))
            self.acked.setdefault((box, group), set()).update(acked)
            if acked:
                command(
                    f"MSG.ACK.{box}",
                    {"group_name": group, "msg_ids": acked, "msg_id": acked[-1], "mode": "single"},
                )
        for _ in range(5):
            box = rng.choice(list(self.boxes))
            msg_id = rng.choice(sorted(self.boxes[box]) or [1])
            if not command(f"MSG.DELETE.{box}.{msg_id}")["error"]:
                self.boxes[box].discard(msg_id)

    def lags(self) -> dict[tuple[str, str], int]:
        return {
            (box, group): len(self.boxes[box] - ids) for (box, group), ids in self.acked.items()
        }


@pytest.mark.parametrize("seeds", [5, pytest.param(100, marks=pytest.mark.long)])
def test_lag_is_the_number_of_unacknowledged_messages(seeds: int) -> None:
    for seed in range(seeds):
        store = MemoryStore()
        broker = InProcessBroker(store=store)
        traffic = Traffic(broker.client(), seed)
        reporter = LagReporter(store, broker.clock)
        broker.broker.commit.on_committed = reporter.changed.add
        for _ in range(3):
            traffic.run()
            complete_round(reporter, broker)
            assert reported_lags(reporter) == traffic.lags(), seed
        broker.close()


def test_largest_lags_of_served_slots_are_reported() -> None:
    store = MemoryStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    for number in range(2 * REPORTED_GROUPS_MAX):
        box = f"box{number}"
        client.command("MAILBOX.CREATE", {"name": box})
        for _ in range(number + 1):
            client.send(box, b"x")
        client.command(
            f"MSG.FETCH.{box}",
            {"group_name": "g", "deliver": "earliest", "config": {**NOW, "num_msgs": 1}},
        )
    served = set(range(SLOTS))
    reporter = LagReporter(store, broker.clock)
    complete_round(reporter, broker, served)
    assert [each.lag for each in reporter.worst()] == list(
        range(2 * REPORTED_GROUPS_MAX, REPORTED_GROUPS_MAX, -1)
    )
    served.discard(slot_of(f"box{2 * REPORTED_GROUPS_MAX - 1}".encode()))
    assert 2 * REPORTED_GROUPS_MAX not in [each.lag for each in reporter.worst()]
    broker.close()


def test_private_address_is_hidden_and_age_is_of_the_oldest() -> None:
    store = MemoryStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "everybody.knows", "public": True})
    client.command("MAILBOX.CREATE", {"name": "private"})
    for box in ("everybody.knows", "private"):
        client.send(box, b"first")
        broker.advance(10)
        client.send(box, b"second")
        client.command(
            f"MSG.FETCH.{box}",
            {"group_name": "g", "deliver": "earliest", "config": {**NOW, "num_msgs": 1}},
        )
        client.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1})
        broker.advance(10)
    reporter = LagReporter(store, broker.clock)
    complete_round(reporter, broker)
    private = mailbox_id(b"private", 2)
    assert reported_lags(reporter) == {("everybody.knows", "g"): 1, (f"id {private}", "g"): 1}
    ages_s = sorted(each.oldest_age_ms // 1000 for each in reporter.worst())
    assert ages_s[1] - ages_s[0] == 20
    broker.close()


def test_unchanged_rows_are_read_once_a_minute() -> None:
    store = CountingStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "public": True})
    client.send("box", b"x")
    client.command("MSG.FETCH.box", {"group_name": "g", "deliver": "earliest", "config": NOW})
    broker.clock.advance(-broker.clock.monotonic_s() % REREAD_S)
    reporter = LagReporter(store, broker.clock)
    for _ in range(3):
        store.read = 0
        complete_round(reporter, broker)
    assert (store.read, reporter.backlog.lag, reported_lags(reporter)) == (0, 1, {("box", "g"): 1})
    for lag, on_committed, pause_s in ((2, reporter.changed.add, 0), (3, ignore_result, REREAD_S)):
        broker.broker.commit.on_committed = on_committed
        client.send("box", b"x")
        broker.clock.advance(pause_s)
        complete_round(reporter, broker)
        assert reporter.backlog.lag == lag
    complete_round(reporter, broker, ())
    assert reporter.backlog.lag == 0
    broker.close()


def test_one_step_reads_a_limited_number_of_rows() -> None:
    store = CountingStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "long"})
    for _ in range(6000):
        client.publish("MSG.SEND.long", b"x")
    broker.loop.run()
    for number in range(5):
        body = {"group_name": f"g{number}", "deliver": "earliest", "config": {**NOW, "num_msgs": 1}}
        client.command("MSG.FETCH.long", body)
    reporter = LagReporter(store, broker.clock)
    broker.clock.advance(ROUND_S)
    rows_max = 0
    while not reporter.worst():
        before = store.read
        reporter.step(range(SLOTS))
        rows_max = max(rows_max, store.read - before)
    assert [each.lag for each in reporter.worst()] == [6000] * 5
    assert rows_max < 2000
    broker.close()


@pytest.mark.parametrize("table", [Table.GROUP, Table.STATE, Table.MAILBOX])
def test_corrupt_group_is_skipped_and_reported(table: Table) -> None:
    store = MemoryStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    for box in ("one", "two"):
        client.command("MAILBOX.CREATE", {"name": box})
        client.send(box, b"x")
        client.command(
            f"MSG.FETCH.{box}",
            {"group_name": "g", "deliver": "earliest", "config": {**NOW, "num_msgs": 1}},
        )
    first = store.keys(table, b"", b"\xff" * 9, 1)[0]
    batch = Batch()
    batch.put(table, first, b"damaged")
    store.commit(batch)
    reporter = LagReporter(store, broker.clock)
    broker.clock.advance(ROUND_S)
    corruption = reporter.step(range(SLOTS))
    while reporter._walk is not None:
        corruption += reporter.step(range(SLOTS))
    assert len(reported_lags(reporter)) == 1
    assert [slot for slot, _ in corruption] == [int.from_bytes(first[:2])]
    broker.close()


def test_tasks_are_counted(broker: InProcessBroker) -> None:
    client = broker.client()
    for state in ("working", "input-required", "completed"):
        client.command(f"TASK.UPDATE.box.{state}", {"if_generation": 0, "state": state})
    for _ in range(2):  # the first round began before
        complete_round(broker.broker.lag_reporter, broker)
    backlog = broker.broker.lag_reporter.backlog
    assert (backlog.tasks, backlog.questions) == (2, 1)


def test_backlog_sums_all_groups(broker: InProcessBroker) -> None:
    client = broker.client()
    for _ in range(3):
        client.command("MSG.SEND.box", b"x")
        broker.clock.advance(10)
    leased = client.command(
        "MSG.FETCH.box",
        {"group_name": "a", "deliver": "earliest", "config": {"num_msgs": 2, **NOW}},
    )
    client.command("MSG.FETCH.box", {"group_name": "b", "deliver": "earliest", "config": NOW})
    broker.clock.advance(5)
    client.command("MSG.ACK.box", {"group_name": "b", "msg_id": 3})
    assert len(leased["messages"]) == 2
    reporter = broker.broker.lag_reporter
    complete_round(reporter, broker)
    backlog = reporter.backlog
    assert (backlog.lag, backlog.lag_max, backlog.leased) == (3, 3, 2)
    assert broker.clock.wall_ms() - backlog.oldest_ms == 35_000 + ROUND_S * 1000
    counters = broker.broker.counters
    assert (counters.ack_seconds.sum_s, sum(counters.ack_seconds.counts)) == (15, 3)
    assert (sum(counters.send_seconds.counts), sum(counters.fetch_seconds.counts)) == (3, 2)
