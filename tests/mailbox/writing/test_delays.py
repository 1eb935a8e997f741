"""Delayed messages and tasks that are canceled and moved."""

import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import delayed_key, pack_u64
from broker_node.storage.memory_store import MemoryStore
from broker_node.storage.records import pack_message, pack_state, unpack_state
from mq9.protocol.message import StoredMessage
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.tasks.commands import fetch, get, send, states
from tests.mailbox.unreliable import Cluster, OneBroker, UnreliableSystem, rows
from tests.support import old_rows
from tests.support.stored_keys import data_keys


@pytest.fixture
def broker() -> Iterator[OneBroker]:
    broker = OneBroker()
    for name in ("box", "talk"):
        broker.client().command("MAILBOX.CREATE", {"name": name, "task_keep": 5})
    yield broker
    broker.close()


def stored(client: InProcessClient, box: str = "box") -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = client.command(
        f"MSG.QUERY.{box}", {"encoding": "text", "limit": 1000}
    )["messages"]
    return messages


@dataclass
class Planned:
    """A delayed message, as its sender knows it."""

    name: str
    first_reply: dict[str, Any]
    due_ms: int
    is_canceled: bool = False


class Model:
    """Random requests. A message appears once, at its latest due time, unless its cancellation has succeeded."""

    def __init__(self, world: UnreliableSystem, seed: int) -> None:
        self.world, self.random = world, random.Random(seed)
        self.client = world.client()
        self.planned: list[Planned] = []
        self.client.command("MAILBOX.CREATE", {"name": "box"})

    def send(self) -> None:
        name, delay_s = f"m{len(self.planned)}", self.random.randint(1, 6)
        task = {"task": "new"} if self.random.random() < 0.5 else {}
        reply = self.client.send("box", name.encode(), delay=delay_s, msg_id=name, **task)
        self.planned.append(Planned(name, reply, self.world.clock.wall_ms() + 1000 * delay_s))

    def repeat(self) -> None:
        one = self.random.choice(self.planned)
        task = {"task": "new", "use_existing": 1} if "task" in one.first_reply else {}
        reply = self.client.send("box", b"again", delay=1, msg_id=one.name, **task)
        assert {**reply, "generation": 0} == {**one.first_reply, "generation": 0, "duplicate": True}

    def change(self) -> None:
        """Several requests for the same message, without waiting for their replies."""
        one, now_ms = self.random.choice(self.planned[-5:]), self.world.clock.wall_ms()
        waits = [self.random.choice((None, 1, 2, 5)) for _ in range(self.random.randint(1, 3))]
        subjects = [self.publish(one, wait_s) for wait_s in waits]
        self.world.advance(0)
        for wait_s, reply in zip(waits, map(self.client.decode, subjects), strict=True):
            is_waiting = one.due_ms > now_ms and not one.is_canceled
            assert (not reply["error"]) == (is_waiting or (one.is_canceled and wait_s is None)), (
                reply
            )
            if is_waiting and wait_s is not None:
                one.due_ms = now_ms + 1000 * wait_s
                assert reply["due_ms"] == one.due_ms
            one.is_canceled |= is_waiting and wait_s is None

    def publish(self, one: Planned, wait_s: int | None) -> bytes:
        if wait_s is None:
            return self.client.publish(f"MSG.CANCEL.box.{one.first_reply['delay_id']}")
        if "task" in one.first_reply and self.random.random() < 0.5:
            return self.client.publish(
                f"TASK.MOVE.box.{one.first_reply['task']}", {"delay": wait_s}
            )
        return self.client.publish(
            f"MSG.MOVE.box.{one.first_reply['delay_id']}",
            {"at": self.world.clock.wall_ms() + 1000 * wait_s},
        )

    def lose_a_change(self) -> None:
        if isinstance(self.world, OneBroker):
            with self.world.full_disk():
                self.publish(
                    self.random.choice(self.planned[-5:]), self.random.choice((None, 1, 5))
                )

    def wait(self) -> None:
        self.world.advance(1)

    def restart(self) -> None:
        self.world.restart()
        self.client = self.world.client()

    def check(self) -> None:
        now_ms = self.world.clock.wall_ms()
        live = [each for each in self.planned if not each.is_canceled]
        due = {each.name: each.due_ms for each in live if each.due_ms <= now_ms}
        assert sorted(
            (each["payload"], each["create_time_ms"]) for each in stored(self.client)
        ) == sorted(due.items())
        assert self.client.command("MAILBOX.INFO.box")["delayed"] == len(live) - len(due)
        for each in self.planned[-5:]:
            if "task" in each.first_reply:
                task = get(self.client, each.first_reply["task"])
                assert task["state"] == ("canceled" if each.is_canceled else "submitted")
                assert task.get("due_ms") == (
                    None if each.is_canceled or each.name in due else each.due_ms
                )


@pytest.mark.parametrize("seed", [0, 1, pytest.param(2, marks=pytest.mark.slow)])
@pytest.mark.parametrize("make", [OneBroker, Cluster])
def test_model(make: type[UnreliableSystem], seed: int) -> None:
    model = Model(make(), seed)
    model.send()
    steps = (model.send, model.repeat, model.change, model.lose_a_change, model.wait, model.restart)
    for step in model.random.choices(steps, (8, 2, 8, 2, 5, 1), k=100):
        step()
        model.check()
    model.world.close()


@pytest.mark.parametrize("command", ["CANCEL", "MOVE"])
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("task", ["", "new"])
def test_request_and_due_time_in_one_commit(
    broker: OneBroker, command: str, is_first: bool, task: str
) -> None:
    client, partition = broker.client(), broker.broker.partition
    delay_id = client.send("box", b"x", delay=1, **({"task": task} if task else {}))["delay_id"]
    mailbox = partition.mailboxes.find(b"box", None)
    broker.clock.advance(1)
    if not is_first:
        partition.delay_queue.promote_due(mailbox)
    reply = client.publish(f"MSG.{command}.box.{delay_id}", {"delay": 100})
    partition.delay_queue.promote_due(mailbox)
    broker.advance(1)
    assert client.decode(reply).get("code") == (None if is_first else "MESSAGE_NOT_FOUND")
    assert len(stored(client)) == (0 if is_first else 1)


def test_message_is_due_while_its_cancellation_fails(broker: OneBroker) -> None:
    client, partition = broker.client(), broker.broker.partition
    delay_id = client.send("box", b"x", delay=1)["delay_id"]
    broker.clock.advance(1)
    with broker.full_disk():
        reply = client.publish(f"MSG.CANCEL.box.{delay_id}")
        partition.timers.run_due(broker.clock.monotonic_s())
    assert client.decode(reply)["code"] == "STORAGE_FULL"
    broker.advance(2)
    assert len(stored(client)) == 1


def test_message_of_an_earlier_release_becomes_due(broker: OneBroker) -> None:
    mailbox_id, now_ms = (
        broker.broker.partition.mailboxes.find(b"box", None).id,
        broker.clock.wall_ms(),
    )
    key, state_key, batch = delayed_key(mailbox_id, now_ms + 5000, 1), pack_u64(mailbox_id), Batch()
    record = pack_message(
        key, StoredMessage(now_ms, 0, header_block(delay=5), b"", b"", b"", b"old")
    )
    state = unpack_state(state_key, broker.store.get(Table.STATE, state_key) or b"")
    batch.put(Table.DELAYED, key, record)
    batch.put(
        Table.STATE, state_key, pack_state(state_key, state._replace(delayed=1, size=len(record)))
    )
    broker.store.commit(batch)
    broker.restart()
    broker.advance(5)
    assert [each["payload"] for each in stored(broker.client())] == ["old"]


def test_nothing_stays(broker: OneBroker) -> None:
    client = broker.client()
    for task in ({}, {"task": "new"}):
        delay_id = client.send("box", b"x", delay=9000, **task)["delay_id"]
        assert not client.command(f"MSG.MOVE.box.{delay_id}", {"delay": 8000})["error"]
        assert not client.command(f"MSG.CANCEL.box.{delay_id}")["error"]
    broker.clock.advance(600)
    broker.advance(1)
    assert rows(broker, Table.DELAYED, Table.DELAY_ID, Table.TASK, Table.EXPIRY) == 0
    assert client.command("MAILBOX.INFO.box")["bytes"] == 0


def test_mailbox_is_loaded_when_a_message_is_due(broker: OneBroker) -> None:
    """Otherwise neither a webhook nor a session would learn about it after a restart."""
    broker.client().send("box", b"x", delay=2)
    broker.restart()
    broker.advance(3)
    assert (rows(broker, Table.MESSAGE), rows(broker, Table.DELAYED, Table.DELAY_ID)) == (1, 0)


def test_deadline_begins_when_the_task_is_due(broker: OneBroker) -> None:
    client, now_ms = broker.client(), broker.clock.wall_ms()
    task = send(client, delay=10, ttl=2)["task"]
    assert get(client, task)["deadline_ms"] == now_ms + 12_000
    assert send(client, task=task)["code"] == "INVALID_REQUEST"
    client.command(f"TASK.MOVE.box.{task}", {"delay": 20})
    broker.advance(19)
    assert (fetch(client), get(client, task)["deadline_ms"]) == ([], now_ms + 22_000)
    broker.advance(1)
    [message] = fetch(client)
    assert message["headers"] == {"mq9-task": task, "mq9-attempt": "1", "mq9-ttl": "2"}
    assert client.command(f"TASK.MOVE.box.{task}", {"delay": 20})["code"] == "TASK_CHANGED"
    broker.advance(3)
    assert states(client, task) == ["submitted", "submitted", "working", "failed"]
    assert client.command(f"TASK.MOVE.box.{task}", {"delay": 20})["code"] == "TASK_ENDED"


def test_task_whose_deadline_passes_without_a_broker(broker: OneBroker) -> None:
    task = send(broker.client(), delay=10, ttl=2)["task"]
    broker.clock.advance(60)
    broker.restart()
    assert fetch(broker.client()) == []
    broker.advance(1)
    assert get(broker.client(), task)["reason"] == "the deadline has passed"


def test_session_gets_the_message_at_once(broker: OneBroker) -> None:
    client = broker.client()
    task = send(client, b"later", delay=10, session="talk")["task"]
    assert stored(client, "talk")[0]["payload"] == "later"
    assert not client.command(f"TASK.CANCEL.box.{task}")["error"]
    broker.advance(11)
    assert (len(stored(client, "talk")), stored(client)) == (3, [])


def test_moved_message_keeps_its_options(broker: OneBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.UPDATE.box", {"key_limit": 1})
    client.send("box", b"first", priority="urgent", fair_key="anna")
    delay_id = client.send(
        "box", b"second", delay=100, priority="urgent", fair_key="anna", tags="a"
    )["delay_id"]
    client.command(f"MSG.MOVE.box.{delay_id}", {"delay": 1})
    broker.advance(1)
    [first] = fetch(client)
    client.command(
        "MSG.ACK.box", {"group_name": "g", "msg_id": first["msg_id"], "fence": first["fence"]}
    )
    [second] = fetch(client)
    assert (second["payload"], second["priority"], second["tags"], "expires_at" in second) == (
        "second",
        "urgent",
        ["a"],
        False,
    )


def test_next_agent_waits_for_the_due_time(broker: OneBroker) -> None:
    client = broker.client()
    task = send(client, delay=10, alternatives="talk", start_within=2)["task"]
    broker.advance(11)
    assert "moved_to" not in get(client, task)
    broker.advance(2)
    assert [message["task"] for message in fetch(client, box="talk")] == [task]


def test_acknowledgement_opens_a_delayed_task_elsewhere() -> None:
    cluster = InProcessCluster()
    here, there, client = cluster.address_at("a"), cluster.address_at("b"), cluster["a"].client()
    for name in (here, there):
        client.command("MAILBOX.CREATE", {"name": name})
    client.send(here, b"x")
    [message] = fetch(client, box=here)
    item = {"to": there, "payload": "next", "headers": {"mq9-task": "new", "mq9-delay": "60"}}
    [task] = client.command(
        f"MSG.ACK.{here}",
        {"group_name": "g", "msg_id": 1, "fence": message["fence"], "sends": [item]},
    )["tasks"]
    cluster.advance(1)
    assert fetch(client, box=there) == []
    assert not client.command(f"TASK.MOVE.{there}.{task}", {"at": 1})["error"]
    cluster.advance(0)
    assert [each["task"] for each in fetch(client, box=there)] == [task]
    cluster.close()


@pytest.mark.parametrize("storage", ["mailbox", "message"])
def test_messages_in_memory(broker: OneBroker, storage: str) -> None:
    client = broker.client()
    client.command(
        "MAILBOX.CREATE", {"name": "fast", "storage": "memory" if storage == "mailbox" else "disk"}
    )
    first, second = (
        client.send("fast", payload, delay=5, storage="memory")["delay_id"]
        for payload in (b"1", b"2")
    )
    client.command(f"MSG.CANCEL.fast.{first}")
    client.command(f"MSG.MOVE.fast.{second}", {"delay": 9})
    broker.advance(8)
    assert stored(client, "fast") == []
    broker.advance(1)
    assert [each["payload"] for each in stored(client, "fast")] == ["2"]


def test_wrong_requests(broker: OneBroker) -> None:
    client = broker.client()
    delay_id = client.send("box", b"x", delay=5, msg_id="one")["delay_id"]
    for body in (
        {},
        {"delay": 1, "at": 1},
        {"delay": -1},
        {"delay": 1e300},
        {"at": 9e9},
        {"at": -1},
        {"delay": "5"},
    ):
        assert client.command(f"MSG.MOVE.box.{delay_id}", body)["code"] == "INVALID_REQUEST"
    for subject in (f"talk.{delay_id}", "box.-1", "box.1", "box." + "f" * 16):
        assert client.command(f"MSG.CANCEL.{subject}")["code"] == "MESSAGE_NOT_FOUND"
    assert client.send("box", b"x", msg_id="one") == {"error": "", "msg_id": -1, "duplicate": True}
    assert client.command("MAILBOX.MSG.box", b"x", header_block(delay=5)) == {"msg_id": -1}


def test_message_of_release_0_1_without_a_delay_id_arrives() -> None:
    with closing(InProcessBroker(store=MemoryStore(), embedding="none")) as broker:
        broker.client().command("MAILBOX.CREATE", {"name": "box"})
        broker.client().send("box", b"x", delay=1)
        store, batch = broker.broker.store, Batch()
        [key] = data_keys(store, Table.DELAYED)
        without_id = StoredMessage(broker.clock.wall_ms(), 0, b"", b"", b"", b"", b"x")
        batch.put(Table.DELAYED, key, pack_message(key, without_id))
        store.commit(batch)
        old_rows.delete(store, Table.DELAY_ID, bool)
        broker.restart()
        broker.advance(1)
        assert len(stored(broker.client())) == 1
