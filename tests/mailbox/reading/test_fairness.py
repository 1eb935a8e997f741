"""Fair keys and limits on each way into a mailbox and out of it. test_fair_model.py checks the rules with random events."""

from collections.abc import Iterator

import pytest

from broker_node.storage.interface import Table
from mq9.common.config.limits import FAIR_GAPS_MAX, FAIR_KEYS_MAX, SCAN_ROWS
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.archiving_broker import ArchivingBroker
from tests.mailbox.leaps import leap
from tests.mailbox.reading.workers import Box, Worker


@pytest.fixture
def box() -> Iterator[Box]:
    box = Box()
    yield box
    box.broker.close()


def check_backlog(box: Box, count: int) -> None:
    box.send("a" * count + "b-c")
    assert box.fetch(2, fence=True) == [1, count + 1]
    box.broker.advance(1.1)  # the lease is stored
    box.crash()
    assert box.fetch(3) == [2, count + 2, count + 3]
    assert box.group.unacked_count == 5
    box.send("d")
    read = box.broker.store.keys_read
    assert count + 4 in box.fetch(2)
    assert box.broker.store.keys_read - read < 50


def test_a_backlog_delays_no_other_key_after_a_crash(box: Box) -> None:
    check_backlog(box, 4 * SCAN_ROWS)


@pytest.mark.long
def test_the_same_with_100000_messages(box: Box) -> None:
    check_backlog(box, 100_000)


def test_other_requests_run_while_the_keys_are_searched(box: Box) -> None:
    box.fetch()
    box.send("a" * 7 * SCAN_ROWS + "b")
    fetch = box.client.publish(
        "MSG.FETCH.box", {"group_name": "g", "config": {"num_msgs": 2, "max_wait_ms": 0}}
    )
    assert not box.client.received
    box.broker.loop.run()
    assert [each["msg_id"] for each in box.client.decode(fetch)["messages"]] == [
        1,
        7 * SCAN_ROWS + 1,
    ]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_more_keys_and_gaps_than_the_limits_lose_nothing(box: Box) -> None:
    box.update(key_limit=1)
    count = FAIR_GAPS_MAX + FAIR_KEYS_MAX
    box.send([key for number in range(count) for key in ("a", f"k{number}")])
    received = set(box.fetch(1))  # it blocks the key `a`
    while ids := box.fetch(1000):
        box.ack(*ids)
        received.update(ids)
        assert len(box.group.tiers[2].unread_ranges) < FAIR_GAPS_MAX + 1000
    assert len(received) >= FAIR_GAPS_MAX
    box.update(key_limit=0)
    while ids := box.fetch(1000):
        box.ack(*ids)
        assert received.isdisjoint(ids)
        received.update(ids)
    assert len(received) == 2 * count


def test_delayed_messages_tasks_and_schedules_alternate(box: Box) -> None:
    box.send("aaaa")
    box.send("b", delay=1)
    box.send("c", task="new")
    box.send("d", task="new", delay=2)
    at = box.broker.clock.wall_ms() / 1000 + 3
    box.command(
        "SCHEDULE.SET.box", at=at, message={"payload": "x", "headers": {"mq9-fair-key": "e"}}
    )
    box.broker.advance(4)
    assert box.fetch() == [1, 5, 6, 7, 8, 2, 3, 4]


def test_messages_from_another_slot_alternate() -> None:
    cluster = InProcessCluster("ab")
    client, source, target = cluster["a"].client(), cluster.address_at("a"), cluster.address_at("b")
    for name in (source, target):
        client.command("MAILBOX.CREATE", {"name": name})
    client.send(source, b"x")
    fetch = {"group_name": "g", "config": {"max_wait_ms": 0, "fence": True}}
    fence = client.command(f"MSG.FETCH.{source}", fetch)["messages"][0]["fence"]
    sends = [{"to": target, "payload": "x", "headers": {"mq9-fair-key": key}} for key in "aaab"]
    assert (
        client.command(
            f"MSG.ACK.{source}", {"group_name": "g", "msg_id": 1, "fence": fence, "sends": sends}
        )["error"]
        == ""
    )
    cluster.advance(1)
    assert [
        each["msg_id"] for each in client.command(f"MSG.FETCH.{target}", fetch)["messages"]
    ] == [1, 4, 2, 3]
    cluster.close()


def test_archived_messages_alternate() -> None:
    broker = ArchivingBroker()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "storage": "archive"})
    for key in "aaaabb":
        client.send("box", b"x", fair_key=key)
    broker.archive()
    assert broker.broker.counters.archived == 6
    assert client.command("MSG.DELETE.box.5")["deleted"]
    messages = client.command("MSG.FETCH.box", {"group_name": "g"})["messages"]
    assert [each["msg_id"] for each in messages] == [1, 6, 2, 3, 4]
    broker.close()


def test_a_mailbox_in_memory_is_fair(box: Box) -> None:
    box.command("MAILBOX.REMOVE.box")
    box.command("MAILBOX.CREATE", name="box", storage="memory", key_limit=2)
    box.send("aaab")
    assert box.fetch() == [1, 4, 2]


def test_a_window_gets_the_next_message_of_a_key_after_the_ack(box: Box) -> None:
    box.update(key_limit=1)
    worker = Worker(box.broker, 10)
    box.send("aab")
    box.send("-")
    assert worker.ids() == [1, 3, 4]
    worker.report(1)
    assert worker.ids() == [2]


def test_messages_without_a_key_return_to_the_fast_path(box: Box) -> None:
    worker = Worker(box.broker, 10)
    box.send("aab")
    for msg_id in worker.ids():
        worker.report(msg_id)
    read = box.broker.store.keys_read
    box.send("-")
    assert box.broker.store.keys_read == read
    assert box.group.are_joined((4,), next(iter(next(iter(box.group.leases.values())))).fence)


def test_a_waiting_fetch_gets_the_place_of_a_deleted_message(box: Box) -> None:
    box.update(key_limit=1)
    box.send("aa")
    assert box.fetch() == [1]
    other = box.broker.client()
    fetch = other.publish("MSG.FETCH.box", {"group_name": "g", "config": {"max_wait_ms": 5000}})
    box.command("MSG.DELETE.box.1")
    assert [each["msg_id"] for each in other.decode(fetch)["messages"]] == [2]


def test_an_update_applies_to_waiting_requests(box: Box) -> None:
    box.update(key_limit=1, rate_limit=0.001)
    worker = Worker(box.broker, 10)
    box.send("aaab")
    assert worker.ids() == [1]
    box.update(rate_limit=1)
    box.broker.advance(5)
    assert worker.ids() == [4]
    box.update(key_limit=0, rate_limit=0)
    assert worker.ids() == [2, 3]


@pytest.mark.parametrize("rate", [0.5, 10, 200])
def test_a_window_gets_messages_at_the_rate_limit(box: Box, rate: float) -> None:
    box.update(rate_limit=rate)
    worker = Worker(box.broker, 1000)
    box.broker.advance(100)  # a pause permits no burst
    for _ in range(60):
        box.send("-")
    for _ in range(100):
        box.broker.advance(0.2 / rate)
    headers = [header for _, header, _ in worker.client.received]
    assert 20 <= len(headers) <= 21 + rate * 0.05
    assert all(b"mq9-rate-limit: %g\r\n" % rate in header for header in headers)


def test_a_later_message_of_a_task_does_not_block_its_key(box: Box) -> None:
    box.update(key_limit=1)
    task = box.client.send("box", b"first", task="new", fair_key="a")["task"]
    box.send("a", task=task, priority="urgent")
    assert box.fetch() == [1]
    box.ack(1)
    assert box.fetch() == [2]


def test_a_queue_group_has_the_limits_but_no_rotation(box: Box) -> None:
    box.update(key_limit=1, rate_limit=1)
    box.send("aaab")
    subscriber = box.broker.client()
    subscriber.subscribe(b"MAILBOX.MSG.box.*", b"q")
    for count in range(1, 5):
        assert len(subscriber.received) == count
        box.broker.advance(1)
    assert box.command("MAILBOX.INFO.box")["groups"][0]["lag"] == 0


def test_each_priority_is_served(box: Box) -> None:
    box.update(overtake_limit=3)
    box.send("--")
    box.send("-------", priority="urgent")
    assert box.fetch(2) + box.fetch() == [3, 4, 5, 1, 6, 7, 8, 2, 9]


def test_the_index_ends_with_its_messages(box: Box) -> None:
    box.update(key_limit=1)
    box.send("abc", key="state")  # each replaces one that is not stored yet
    box.send("d", key="state")
    box.send("aa", ttl=1)
    box.send("a")
    assert box.fetch() == [4, 5]
    box.broker.advance(2)
    assert box.broker.rows(Table.FAIR_KEY) == 2 * box.broker.rows(Table.MESSAGE) == 4
    assert box.fetch() == [7]
    box.command("MAILBOX.REMOVE.box")
    box.broker.advance(2)
    assert box.broker.rows(Table.FAIR_KEY) == 0


def test_only_acknowledged_messages_make_space() -> None:
    box = Box(max_mailbox_messages=8)
    box.update(key_limit=1, ack_wait=3600)
    box.send("aaa")
    assert box.fetch() == [1]
    for msg_id in range(4, 40):
        box.send("b")
        assert box.fetch() == [msg_id]
        box.ack(msg_id)
        box.broker.advance(1)
    assert box.broker.rows(Table.ACKED) == 1
    assert box.broker.rows(Table.FAIR_KEY) == 2 * box.broker.rows(Table.MESSAGE)
    box.crash()
    box.update(key_limit=0)
    leap(box.broker.loop, 3601)  # until the lease of the first message expires
    assert box.fetch() == [1, 2, 3]
    box.broker.close()
