"""When an attempt ends and when it continues, and what that means for the places of its key, its window and its group."""

from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.storage.interface import Table
from mq9.common.config.limits import RECONNECT_S, UNACKED_PER_GROUP_MAX
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.reading.attempts import fetch, report
from tests.mailbox.reading.workers import Box, Worker
from tests.mailbox.tasks.task_groups import create
from tests.mailbox.writing.large_files import File
from tests.support.server import ServerProcess

YEAR_S = 31_000_000


@pytest.fixture
def box() -> Iterator[Box]:
    box = Box()
    yield box
    box.broker.close()


def ids(messages: list[dict[str, Any]]) -> list[int]:
    return [each["msg_id"] for each in messages]


# --- An attempt that ends frees its places ------------------------------------------------------------------------------


@pytest.mark.parametrize("fair_key", ["", "a"])
@pytest.mark.parametrize(
    "end",
    [
        "cancellation",
        "group cancellation",
        "deadline",
        "deletion",
        "expiry",
        "time limit",
        "question",
    ],
)
def test_the_next_message_starts_at_once(box: Box, end: str, fair_key: str) -> None:
    box.update(key_limit=1, max_deliver=1, ack_wait=600)
    group = create(box.client, 1)["group"]
    options: dict[str, dict[str, Any]] = {
        "group cancellation": {"task": "new", "task_group": f"{group}.0"},
        "deadline": {"task": "new", "ttl": 2},
        "deletion": {},
        "expiry": {"ttl": 2},
        "time limit": {"attempt_timeout": 2},
    }
    key: dict[str, Any] = {"fair_key": fair_key} if fair_key else {}
    task = box.client.send("box", b"first", **options.get(end, {"task": "new"}), **key).get("task")
    box.client.send("box", b"second", **key)
    worker = Worker(box.broker, 2 if fair_key else 1)
    box.broker.advance(1.9)
    assert worker.ids() == [1]
    fence = worker.subjects[1].decode().rpartition(".")[2].partition("-")[0]
    requests = {
        "cancellation": (f"TASK.CANCEL.box.{task}", {}),
        "group cancellation": (f"TASKGROUP.CANCEL.box.{group}", {}),
        "deletion": ("MSG.DELETE.box.1", {}),
        "question": (f"TASK.UPDATE.box.{task}", {"fence": fence, "state": "input-required"}),
    }
    if end in requests:
        box.command(requests[end][0], **requests[end][1])
    box.broker.advance(0.5)
    assert worker.ids() == [2]
    assert worker.request(1)["code"] in ("TASK_ENDED", "DELIVERY_LOST")
    assert worker.request(2) == {"error": ""}


def test_a_cancellation_touches_only_its_own_message(box: Box) -> None:
    tasks = [box.client.send("box", b"x", task="new")["task"] for _ in range(2)]
    first, second = fetch(box.client, fence=True)
    box.command(f"TASK.CANCEL.box.{tasks[0]}")
    assert report(box.client, first, outcome="working") == "TASK_ENDED"
    assert report(box.client, first) == "DELIVERY_LOST"
    assert report(box.client, second) == ""


def test_the_ack_of_a_canceled_task_covers_its_batch(box: Box) -> None:
    box.update(key_limit=1)
    box.send("a")
    task = box.client.send("box", b"x", task="new", fair_key="b")["task"]
    box.send("ab")
    assert box.fetch() == [1, 2]
    box.command(f"TASK.CANCEL.box.{task}")
    assert box.fetch() == [4]
    box.command("MSG.ACK.box", group_name="g", msg_id=2)
    assert box.fetch() == [3]
    assert box.group.unacked_count == 2


def test_a_late_worker_of_a_task_that_asks_has_lost_it(box: Box) -> None:
    task = box.client.send("box", b"x", task="new")["task"]
    [late] = fetch(box.client, fence=True, ack_wait_ms=1000)
    box.broker.advance(2)
    [second] = fetch(box.client, fence=True)
    box.command(f"TASK.UPDATE.box.{task}", fence=second["fence"], state="input-required")
    for command in ("UPDATE", "GET"):
        assert (
            box.client.command(f"TASK.{command}.box.{task}", {"fence": late["fence"]})["code"]
            == "DELIVERY_LOST"
        )


def test_a_cancellation_right_after_a_restart_frees_the_key(box: Box) -> None:
    box.update(key_limit=1)
    task = box.client.send("box", b"x", task="new", fair_key="a")["task"]
    box.send("a")
    [first] = fetch(box.client, fence=True)
    box.crash()
    box.command(f"TASK.CANCEL.box.{task}")
    assert box.fetch() == [2]
    assert report(box.client, first) == "TASK_ENDED"


# --- A key replaces only a message that waits ---------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(
    "headers", [{}, {"delay": 1}, {"priority": "urgent"}, {"fair_key": "a"}], ids=str
)
def test_a_running_attempt_continues(box: Box, headers: dict[str, Any], crashes: bool) -> None:
    box.client.send("box", b"one", key="k", **headers)
    box.broker.advance(1.1)
    assert fetch(box.client, "waits") != []
    box.command("MSG.ACK.box", group_name="waits", msg_id=1, outcome="retry", delay=3)
    [running] = fetch(box.client, fence=True)
    for payload in (b"two", b"three"):
        box.client.send("box", payload, key="k", **headers)
    box.broker.advance(4)
    if crashes:
        box.crash()
    assert report(box.client, running, outcome="working") == ""
    assert ids(box.command("MSG.QUERY.box")["messages"]) == [3]
    assert [ids(fetch(box.client, group)) for group in ("waits", "new", "g")] == [[3]] * 3
    box.ack(3)
    if crashes:
        box.crash()
    assert report(box.client, running) == ""
    box.crash()
    assert box.fetch() == []
    assert box.group.unacked_count == box.broker.rows(Table.DELIVERY) == 0


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(
    "end", ["done", "retry", "release", "dead", "expiry", "time limit", "removal"]
)
def test_a_replaced_attempt_keeps_its_place_and_its_file(box: Box, end: str, crashes: bool) -> None:
    box.update(
        key_limit=1, retry_delay=[600], ack_wait=5, attempt_timeout=3 if end == "time limit" else 0
    )
    file = File().put(box.client)
    file.send(box.client, key="k", fair_key="a")
    [running] = fetch(box.client, fence=True)
    box.client.send("box", b"new", key="k", fair_key="a")
    if crashes:
        box.crash()
    box.broker.advance(2)
    assert box.fetch() == []
    assert file.exists(box.client)
    if end in ("expiry", "time limit"):
        box.broker.advance(RECONNECT_S if end == "expiry" else 1.1)
    elif end == "removal":
        box.command("GROUP.REMOVE.box", group_name="g")
    else:
        assert report(box.client, running, outcome=end) == ""
    assert box.fetch() == [2]
    box.ack(2)
    box.broker.advance(1)
    assert not file.exists(box.client)
    assert box.group.unacked_count == box.broker.rows(Table.DELIVERY) == 0


@pytest.mark.parametrize("crashes", [False, True])
def test_an_attempt_can_begin_during_the_replacement(box: Box, crashes: bool) -> None:
    box.update(key_limit=1)
    box.send("a")
    box.client.send("box", b"old", key="k", fair_key="a")
    worker = Worker(box.broker, 2)
    assert worker.ids() == [1]
    # the loop does not run yet
    box.broker.broker.on_command(worker.client, worker.subjects[1], b"", b"", b"")
    box.client.send("box", b"new", key="k", fair_key="a")
    assert worker.ids() == [2]
    if crashes:
        box.crash()
    else:
        worker.client.close()
    assert box.fetch() == []
    assert worker.request(2, client=box.client) == {"error": ""}
    assert box.fetch() == [3]


@pytest.mark.parametrize("first", ["replaced", "task"])
def test_one_ack_for_a_stored_attempt_and_a_new_batch(box: Box, first: str) -> None:
    options = {"key": "k"} if first == "replaced" else {"task": "new"}
    task = box.client.send("box", b"one", **options).get("task")
    assert box.fetch() == [1]
    box.send("--")
    box.client.send("box", b"two", **({"task": task} if task else options))
    assert box.fetch(2) == [2, 3]
    box.command("MSG.ACK.box", group_name="g", msg_ids=[1, 3])
    assert box.group.unacked_count == 0
    assert box.fetch() == [4]


def test_a_file_stays_until_the_last_group_has_finished(box: Box) -> None:
    file = File().put(box.client)
    file.send(box.client, key="k")
    running = {group: fetch(box.client, group, fence=True)[0] for group in "gh"}
    box.client.send("box", b"new", key="k")
    for group, message in running.items():
        box.broker.advance(1)
        assert file.exists(box.client)
        assert report(box.client, message, group) == ""
    box.broker.advance(1)
    assert not file.exists(box.client)


def test_a_run_of_a_schedule_outlasts_the_next_ones(box: Box) -> None:
    box.command("SCHEDULE.SET.box", name="poll", every=4, message={"headers": {"mq9-key": "poll"}})
    worker = Worker(box.broker, 1)
    box.broker.advance(17)
    assert worker.ids() == [1]
    assert worker.request(1) == {"error": ""}
    assert worker.ids() == [4]


# --- `key_limit` holds without a fencing token --------------------------------------------------------------------------


def test_a_lease_with_places_continues_after_a_crash(box: Box) -> None:
    box.update(key_limit=1, ack_wait=60)
    box.send("aab-c")
    box.client.send("box", b"first", priority="urgent", fair_key="d")
    assert box.fetch() == [6, 1, 3, 4, 5]
    for _ in range(2):
        box.crash()
        box.broker.advance(25)
        assert box.fetch() == []
    box.command("MSG.ACK.box", group_name="g", msg_id=4)  # and those before it in the reply
    assert box.fetch() == [2]
    box.broker.advance(10.1)
    assert box.fetch() == [5]


def test_such_a_lease_keeps_its_order_after_a_replacement(box: Box) -> None:
    box.update(key_limit=1)
    for key in "abcd":
        box.client.send("box", b"old", key=key, fair_key=key)
    assert box.fetch() == [1, 2, 3, 4]
    box.ack(1, 2)
    box.crash()
    box.client.send("box", b"new", key="d", fair_key="d")
    box.crash()
    box.command("MSG.ACK.box", group_name="g", msg_id=4)
    assert box.group.unacked_count == 0


@pytest.mark.slow
def test_such_a_lease_continues_after_sigterm(server: ServerProcess) -> None:
    """The broker closes the connection of the worker before it stops."""
    worker, body = server.raw(), {"group_name": "g", "config": {"max_wait_ms": 0}}
    worker.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box", "key_limit": 1, "ack_wait": 600})
    for _ in range(2):
        worker.call(b"$mq9.AI.MSG.SEND.box", b"x", headers={"mq9-fair-key": "a"})
    assert ids(worker.call(b"$mq9.AI.MSG.FETCH.box", body)["messages"]) == [1]
    worker = server.restart().raw()
    assert worker.call(b"$mq9.AI.MSG.FETCH.box", body)["messages"] == []
    assert worker.call(b"$mq9.AI.MSG.ACK.box", {"group_name": "g", "msg_id": 1}) == {"error": ""}
    assert ids(worker.call(b"$mq9.AI.MSG.FETCH.box", body)["messages"]) == [2]


def test_a_time_limit_ends_such_a_lease_after_a_crash(box: Box) -> None:
    box.update(key_limit=1, attempt_timeout=5, retry_delay=[0])
    box.send("aa")
    assert box.fetch() == [1]
    box.crash()
    assert box.fetch() == []
    box.broker.advance(5.1)
    assert box.fetch() == [1]


@pytest.mark.parametrize("at", "ab")
@pytest.mark.parametrize("event", ["new leader", "lost link", "sent away", "closed", "next fetch"])
def test_only_its_client_ends_a_lease_with_places(at: str, event: str) -> None:
    cluster = InProcessCluster("abc")
    address = cluster.address_at("b")
    worker, other = cluster[at].client(), cluster["c"].client()
    other.command("MAILBOX.CREATE", {"name": address, "key_limit": 1})
    for _ in range(2):
        other.send(address, b"x", fair_key="k")
    [first] = fetch(worker, address=address)
    if event in ("new leader", "next fetch"):
        cluster.move(cluster.slot(address), "c")
    elif event == "lost link":
        cluster.network.cut("a", "b")
        cluster.network.connect("a", "b")
    else:
        worker.presence.is_sent_away = event == "sent away"
        worker.close()
    cluster.advance(20)
    assert ids(fetch(other, address=address)) == ([1] if event == "closed" else [])
    if event == "next fetch":
        assert ids(fetch(worker, address=address, hold=False)) == [1]
    assert report(cluster[at].client(), first, address=address) == ""
    assert ids(fetch(other, address=address)) == [2]
    cluster.close()


# --- No sender keeps the places of a group ------------------------------------------------------------------------------


def crowd(box: Box) -> None:
    """Lease half as many messages as a group can have."""
    for _ in range(UNACKED_PER_GROUP_MAX // 2000):
        box.client.send_run("box", [(b"", b"x")] * 1000)
        assert len(box.fetch(1000, ack_wait_ms=3_600_000)) == 1000


@pytest.mark.slow
def test_limits_of_a_sender_give_way_in_a_crowded_group(box: Box) -> None:
    box.update(retry_delay=[2])
    box.send("-", attempt_timeout=0.1, retry_delay=YEAR_S)
    task = box.client.send("box", b"x", task="new", attempt_timeout=0.1, retry_delay=YEAR_S)["task"]
    assert box.fetch() == [1, 2]
    box.broker.advance(3)
    crowd(box)
    msg_id = box.client.send("box", b"x", attempt_timeout=0.1, retry_delay=YEAR_S)["msg_id"]
    box.client.send("box", b"waits behind the first message", task=task)
    assert box.fetch() == [msg_id]
    box.broker.advance(1.9)
    assert box.fetch() == []
    box.broker.advance(0.3)
    again = fetch(box.client, fence=True)
    assert ids(again) == [2, msg_id]
    box.broker.advance(29)
    assert [report(box.client, each) for each in again] == ["", ""]
