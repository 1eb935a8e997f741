"""Task groups: their counters, the order of their ends, their cancellation and their expiry."""

import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.access.rules.principal import Identity, Principal
from broker_node.storage.interface import Batch, Table
from mq9.common.config.limits import TASK_DEDUP_WINDOW_S
from mq9.testing.broker import InProcessClient, header_block
from tests.conftest import MakeServer
from tests.fuzz.seeds import seeds
from tests.mailbox.tasks.commands import fetch, get, send, update
from tests.mailbox.tasks.task_groups import create, fill, status
from tests.mailbox.unreliable import Cluster, OneBroker, UnreliableSystem, rows

ENDED = ("completed", "failed", "rejected", "canceled")
TABLES = (Table.TASK_GROUP, Table.TASK, Table.TASK_ORDER, Table.DELAY_ID, Table.EXPIRY)


@pytest.fixture
def broker() -> Iterator[OneBroker]:
    broker = OneBroker()
    broker.client().command("MAILBOX.CREATE", {"name": "box", "task_keep": 5})
    yield broker
    broker.close()


class Model:
    """Random work on a group. Its status is always the sum of its tasks, and a reader gets each end once."""

    COUNT = 25

    def __init__(self, world: UnreliableSystem, seed: int) -> None:
        self.world, self.random = world, random.Random(seed)
        self.client = world.client()
        self.client.command("MAILBOX.CREATE", {"name": "box"})
        self.group = create(self.client, self.COUNT)["group"]
        self.tasks: dict[int, str] = {}  # by index
        self.states: dict[int, str] = {}
        self.held: list[dict[str, Any]] = []
        self.ends: list[dict[str, Any]] = []
        self.is_canceled = False

    def send(self) -> None:
        index = self.random.randrange(self.COUNT)
        options: dict[str, Any] = self.random.choice(({}, {}, {"ttl": 2}, {"delay": 2}))
        reply = send(self.client, task_group=f"{self.group}.{index}", **options)
        if self.is_canceled:
            assert reply["code"] == "TASK_ENDED"
        else:
            assert reply.get("duplicate", False) == (index in self.tasks)
            assert self.tasks.setdefault(index, reply["task"]) == reply["task"]

    def fetch(self) -> None:
        messages = fetch(self.client, num_msgs=2)
        assert not (messages and self.is_canceled)
        self.held += messages

    def work(self) -> None:
        if self.held:
            message = self.held.pop(self.random.randrange(len(self.held)))
            outcome = self.random.choice(
                ("completed", "rejected", "input-required", "done", "release", "dead")
            )
            if outcome in ("done", "release", "dead"):
                body = {
                    "group_name": "g",
                    "msg_id": message["msg_id"],
                    "fence": message["fence"],
                    "outcome": outcome,
                }
                self.client.command("MSG.ACK.box", body)
            else:
                update(self.client, message, state=outcome)

    def meddle(self) -> None:
        """Requests for a single task, which may be rejected."""
        if self.tasks:
            task = self.random.choice(list(self.tasks.values()))
            self.client.command(
                self.random.choice((f"TASK.CANCEL.box.{task}", f"TASK.DELETE.box.{task}"))
            )
            send(self.client, task=self.random.choice(list(self.tasks.values())))

    def lose_changes(self) -> None:
        if isinstance(self.world, OneBroker):
            with self.world.full_disk():
                member = f"{self.group}.{self.random.randrange(self.COUNT)}"
                self.client.publish(
                    "MSG.SEND.box", b"lost", header_block(task="new", task_group=member)
                )
                self.client.publish(f"TASKGROUP.CANCEL.box.{self.group}")

    def wait(self) -> None:
        self.world.advance(1)

    def restart(self) -> None:
        self.world.restart()
        self.client = self.world.client()
        assert create(self.client, self.COUNT) == {
            "error": "",
            "group": self.group,
            "duplicate": True,
        }

    def check(self) -> None:
        for index, task in self.tasks.items():
            if self.states.get(index) not in ENDED:
                self.states[index] = get(self.client, task, limit=0)["state"]
        while (reply := status(self.client, self.group, after=len(self.ends), limit=3))["tasks"]:
            self.ends += reply["tasks"]
            assert reply["next"] == len(self.ends)
        ended = [
            (index, self.tasks[index], state)
            for index, state in sorted(self.states.items())
            if state in ENDED
        ]
        assert sorted((each["index"], each["task"], each["state"]) for each in self.ends) == ended
        assert (reply["states"], reply["sent"]) == (Counter(self.states.values()), len(self.tasks))
        assert reply["canceled"] == self.is_canceled
        assert reply["ended"] == (
            len(ended) == (len(self.tasks) if self.is_canceled else self.COUNT)
        )


@pytest.mark.parametrize("seed", seeds(2, long=3))
@pytest.mark.parametrize("make", [OneBroker, Cluster])
def test_model(make: type[UnreliableSystem], seed: int) -> None:
    model = Model(make(), seed)
    steps = (
        model.send,
        model.fetch,
        model.work,
        model.meddle,
        model.lose_changes,
        model.wait,
        model.restart,
    )
    for number, step in enumerate(model.random.choices(steps, (10, 5, 7, 2, 1, 2, 1), k=80)):
        if number == 70:
            model.is_canceled = not model.client.command(f"TASKGROUP.CANCEL.box.{model.group}")[
                "error"
            ]
        step()
        model.check()
    assert status(model.client, model.group)["ended"]
    model.world.close()


@pytest.mark.parametrize("make", [OneBroker, Cluster])
def test_large_cancellation_continues_after_a_restart(make: type[UnreliableSystem]) -> None:
    world = make()
    client = world.client()
    client.command("MAILBOX.CREATE", {"name": "box", "task_keep": 5})
    group = fill(client, 450)
    assert not client.command(f"TASKGROUP.CANCEL.box.{group}", {"reason": "too late"})["error"]
    counts = []
    while not (reply := status(world.client(), group))["ended"]:
        counts.append(reply["states"]["canceled"])
        world.restart()
        world.advance(0.3)
    assert len(set(counts)) > 1
    assert reply["states"] == {"canceled": 450}
    assert (
        get(world.client(), status(world.client(), group, after=449)["tasks"][0]["task"])["reason"]
        == "too late"
    )
    for _ in range(12):
        world.advance(1)
        world.restart()
    assert rows(world, *TABLES) == 0
    world.close()


@pytest.mark.parametrize("fair_key", ["", "anna"])
def test_no_worker_starts_a_task_after_the_cancellation(broker: OneBroker, fair_key: str) -> None:
    client = broker.client()
    client.command("MAILBOX.UPDATE.box", {"key_limit": 1 if fair_key else 0})
    group = fill(client, 150, fair_key=fair_key)
    other = send(client, fair_key=fair_key)["task"]
    client.command(f"TASKGROUP.CANCEL.box.{group}")
    assert status(client, group)["states"]["submitted"]
    assert [message["task"] for message in fetch(client)] == [other]
    assert status(client, group)["states"] == {"canceled": 150}


def test_cancellation_includes_tasks_that_are_not_durable(broker: OneBroker) -> None:
    client = broker.client()
    group = create(client, 3)["group"]
    for _ in range(2):
        client.publish(
            "MSG.SEND.box", b"work", header_block(task="new", task_group=f"{group}.1", delay=60)
        )
    client.command(f"TASKGROUP.CANCEL.box.{group}")
    broker.advance(1)
    reply = status(client, group)
    assert (reply["states"], reply["ended"], rows(broker, Table.DELAYED)) == (
        {"canceled": 1},
        True,
        0,
    )


def test_reader_waits_for_the_next_end(broker: OneBroker) -> None:
    client, worker = broker.client(), broker.client()
    group = fill(client, 2)
    waiting = client.publish(f"TASKGROUP.GET.box.{group}", {"max_wait_ms": 10_000})
    for_all = client.publish(f"TASKGROUP.GET.box.{group}", {"max_wait_ms": 10_000, "after": 2})
    first, second = fetch(worker)
    assert "mq9-task-group" not in first["headers"]
    assert not client.received
    update(worker, second, state="completed")
    assert client.decode(waiting)["tasks"] == [
        {"index": 1, "task": second["task"], "state": "completed"}
    ]
    assert not client.received
    update(worker, first, state="failed")
    assert client.decode(for_all)["ended"]


def test_reply_contains_no_end_that_is_lost(broker: OneBroker) -> None:
    client = broker.client()
    group = fill(client, 1)
    [message] = fetch(client)
    with broker.full_disk():
        client.publish(f"TASK.CANCEL.box.{message['task']}")
        reply = client.publish(f"TASKGROUP.GET.box.{group}")
    assert client.decode(reply)["code"] == "STORAGE_FULL"
    assert status(client, group)["states"] == {"working": 1}


def test_results_stay_until_the_group_expires(broker: OneBroker) -> None:
    client = broker.client()
    group = fill(client, 2)
    first, second = fetch(client)
    update(client, first, state="completed", result=1)
    broker.advance(9)
    update(client, second, state="completed")
    broker.advance(4)
    assert get(client, first["task"])["result"] == 1
    broker.advance(2)
    assert status(client, group)["code"] == "TASK_NOT_FOUND"
    assert rows(broker, *TABLES) == 0
    for message in (first, second):
        client.command(f"MSG.DELETE.box.{message['msg_id']}")
    assert client.command("MAILBOX.INFO.box")["bytes"] == 0
    assert create(client, 5)["duplicate"] is False


def test_abandoned_group_expires(broker: OneBroker) -> None:
    client = broker.client()
    create(client, 1, "empty")
    group = create(client, 2)["group"]
    send(client, task_group=f"{group}.0", ttl=1)
    broker.advance(2)
    broker.clock.advance(TASK_DEDUP_WINDOW_S - 10)
    waiting = client.publish(f"TASKGROUP.GET.box.{group}", {"after": 1, "max_wait_ms": 20_000})
    broker.advance(5)
    assert not client.received
    broker.advance(6)
    assert client.decode(waiting)["code"] == "TASK_NOT_FOUND"
    assert rows(broker, *TABLES) == 0


@pytest.mark.parametrize("storage", ["disk", "memory"])
def test_removal_of_the_mailbox(broker: OneBroker, storage: str) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "short", "storage": storage})
    group = fill(client, 3, box="short")
    client.send("short", b"x", delay=100)
    waiting = client.publish(f"TASKGROUP.GET.short.{group}", {"max_wait_ms": 20_000})
    client.command("MAILBOX.REMOVE.short")
    assert client.decode(waiting)["code"] == "MAILBOX_NOT_FOUND"
    broker.advance(1)
    assert rows(broker, Table.TASK_GROUP, Table.DELAY_ID) == 0
    assert not broker.broker.partition.memory.store.keys(Table.TASK_GROUP, b"", b"\xff" * 9, 1)


def test_tasks_continue_without_their_corrupt_group(broker: OneBroker) -> None:
    client, batch = broker.client(), Batch()
    group = fill(client, 1)
    for key, value in broker.store.scan(Table.TASK_GROUP, b"", b"\xff" * 9, 9):
        batch.put(Table.TASK_GROUP, key, value + b"x")
    broker.store.commit(batch)
    assert status(client, group)["code"] == "DATA_DAMAGED"
    [message] = fetch(client)
    assert update(client, message, state="completed")["state"] == "completed"
    broker.advance(6)
    assert rows(broker, Table.TASK) == 0


def test_groups_count_as_bytes_of_the_mailbox() -> None:
    broker = OneBroker(max_mailbox_bytes=5000)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    assert {create(client, 100_000, f"job{number}").get("code") for number in range(20)} == {
        None,
        "MAILBOX_FULL",
    }
    broker.close()


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[tuple[InProcessClient, InProcessClient]]:
    """Two users of a broker with a content policy."""
    path = tmp_path / "access"
    path.write_text(
        "anyone may send, receive, manage >\nanyone may manage $mailboxes\ncheck box card=quarantine into=review\n"
    )
    broker = OneBroker(access_file=str(path))
    anna, ben = broker.client(), broker.client()
    for name, client in (("anna", anna), ("ben", ben)):
        client.access = broker.broker.access.access_of(
            Identity(Principal(name), "key", ""), "192.0.2.1"
        )
    anna.command("MAILBOX.CREATE", {"name": "box"})
    yield anna, ben
    broker.close()


def test_message_that_the_policy_holds_is_a_rejected_task(
    guarded: tuple[InProcessClient, InProcessClient],
) -> None:
    client, _ = guarded
    group = create(client, 1)["group"]
    send(client, b"harmless", msg_id="known")  # a known id must not get a message past the policy
    reply = send(client, b"4111 1111 1111 1111", task_group=f"{group}.0", msg_id="known")
    assert (reply["msg_id"], reply["state"]) == (-1, "rejected")
    assert "card" in get(client, reply["task"])["reason"]
    assert send(client, b"4111 1111 1111 1111", task_group=f"{group}.0")["task"] == reply["task"]
    assert status(client, group)["ended"]
    assert [message["payload"] for message in fetch(client)] == ["harmless"]


def test_ids_belong_to_their_user(guarded: tuple[InProcessClient, InProcessClient]) -> None:
    anna, ben = guarded
    assert create(anna, 1)["group"] == create(anna, 1)["group"] != create(ben, 1)["group"]


@pytest.mark.slow
def test_cancellation_and_delays_survive_a_crash(start_server: MakeServer) -> None:
    server = start_server()
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("box")
        group = client.submit_many("box", ["work"] * 300)
        never, moved = (
            client.send("box", text, delay_s=3600).delay_id for text in ("never", "moved")
        )
        client.delayed_cancel("box", never)
        group.cancel()
    server.kill()
    server = server.restart()
    with mq9.connect_sync(server.url) as client:
        assert {task.index for task in client.task_group(group.id).as_completed()} == set(
            range(300)
        )
        assert client.task_group(group.id).status().states == {"canceled": 300}
        client.delayed_move("box", moved, delay_s=7200)
        assert client.mailbox_info("box").delayed == 1


def test_wrong_requests(broker: OneBroker) -> None:
    client = broker.client()
    group = create(client, 2)["group"]
    assert [create(client, count)["code"] for count in (0, 3, 100_001)] == ["INVALID_REQUEST"] * 3
    assert send(client, task_group=f"{group}.2")["code"] == "INVALID_HEADER"
    assert send(client, task_group=f"{group}.0", alternatives="box")["code"] == "INVALID_HEADER"
    assert send(client, task_group="unknown.0")["code"] == "TASK_NOT_FOUND"
    assert (
        status(client, "x" * 600)["code"]
        == client.command("TASKGROUP.CANCEL.box.x")["code"]
        == "TASK_NOT_FOUND"
    )
    item = {"to": "box", "headers": {"mq9-task": "new", "mq9-task-group": f"{group}.0"}}
    assert (
        client.command("TASK.UPDATE.box.own", {"if_generation": 0, "sends": [item]})["code"]
        == "INVALID_HEADER"
    )
    assert status(client, group)["sent"] == 0
