"""Fair keys and limits with random messages, workers and changes of leader: the rules of docs/build/scheduling.md always hold."""

import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from broker_node.storage.interface import Table
from mq9.common.config.limits import RATE_TOLERANCE_S
from mq9.testing.broker import InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.crashing_broker import CrashingBroker

# Odd ones run in a cluster. With 46, a message is deleted before its group is loaded.
SEEDS = (46, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (0, 3)))


@dataclass
class Sent:
    key: str
    priority: str
    tag: str


class FairMailbox:
    """One mailbox with the group `g`, on a broker that crashes or in a cluster whose leader changes."""

    def __init__(self, seed: int, **options: Any) -> None:
        self.random = random.Random(seed)
        self.cluster = InProcessCluster("ab") if seed % 2 else None
        self.broker = CrashingBroker() if self.cluster is None else self.cluster["a"]
        self.client: InProcessClient = self.broker.client()
        self.open: dict[int, Sent] = {}  # neither acknowledged nor deleted
        self.held: dict[int, str] = {}  # the messages that workers process: their fencing tokens
        self.command("MAILBOX.CREATE", {"name": "box", "ack_wait": 3600, **options})

    def command(self, name: str, body: dict[str, Any] | bytes = b"") -> dict[str, Any]:
        reply = self.client.command(name, body)
        assert reply["error"] == "", (name, body)
        return reply

    def send(self, keys: str = "aaaabc-", priorities: tuple[str, ...] = ("normal",)) -> None:
        sent = Sent(
            self.random.choice(keys).strip("-"),
            self.random.choice(priorities),
            self.random.choice("xy"),
        )
        for _ in range(self.random.choice((1, 1, 4))):
            reply = self.client.send(
                "box", b"m", priority=sent.priority, tags=sent.tag, fair_key=sent.key
            )
            self.open[reply["msg_id"]] = sent

    def fetch(self, count: int, tags: tuple[str, ...] = (), **config: Any) -> list[int]:
        config |= {"num_msgs": count, "max_wait_ms": 0, "hold": True, "fence": True}
        reply = self.command("MSG.FETCH.box", {"group_name": "g", "tags": tags, "config": config})
        ids = [message["msg_id"] for message in reply["messages"]]
        assert len(set(ids)) == len(ids)
        assert set(ids) <= self.open.keys() - self.held.keys()
        self.held |= {message["msg_id"]: message["fence"] for message in reply["messages"]}
        return ids

    def report(self, msg_id: int, outcome: str = "done", **more: Any) -> None:
        fence = self.held[msg_id] if outcome == "working" else self.held.pop(msg_id)
        body = {
            "group_name": "g",
            "msg_id": msg_id,
            "mode": "single",
            "fence": fence,
            "outcome": outcome,
            **more,
        }
        self.command("MSG.ACK.box", body)
        if outcome in ("done", "dead"):
            del self.open[msg_id]

    def delete_one(self) -> None:
        if self.waiting:
            msg_id = self.random.choice(self.waiting)
            self.command(f"MSG.DELETE.box.{msg_id}")
            del self.open[msg_id]

    @property
    def waiting(self) -> list[int]:
        return [msg_id for msg_id in self.open if msg_id not in self.held]

    def change_leader(self) -> None:
        if isinstance(self.broker, CrashingBroker):
            self.broker.crash()
            self.client = self.broker.client()
        elif self.cluster is not None:
            self.cluster.move(self.cluster.slot("box"), self.random.choice("ab"))

    def finish(self) -> None:
        """Every message arrives in the end, and nothing of the group or the index remains."""
        self.command("MAILBOX.UPDATE.box", {"rate_limit": 0})
        self.broker.advance(11)  # retries and the leases of lost workers
        while self.held or self.fetch(50):
            for msg_id in list(self.held):
                self.report(msg_id)
        assert not self.open
        assert self.command("MAILBOX.INFO.box")["groups"][0]["lag"] == 0
        for message in self.command("MSG.QUERY.box", {"limit": 1000})["messages"]:
            self.command(f"MSG.DELETE.box.{message['msg_id']}")
        self.client.command("MAILBOX.REMOVE.dead")
        self.broker.advance(1)
        if isinstance(self.broker, CrashingBroker):
            assert [
                self.broker.rows(table) for table in (Table.FAIR_KEY, Table.DELIVERY, Table.MESSAGE)
            ] == [0, 0, 0]
        (self.cluster or self.broker).close()

    def steps(self, count: int, **weights: int) -> Iterator[str]:
        yield from self.random.choices(list(weights), list(weights.values()), k=count)


class RotationCheck:
    """Checks the order of deliveries: by priority, by key round-robin, and by id within a key."""

    def __init__(self, world: FairMailbox) -> None:
        self.world = world
        # by priority and waiting key: the keys that were served meanwhile
        self.passed: dict[tuple[str, str], set[str]] = {}

    def fetch(self, count: int) -> None:
        world, waiting = self.world, self.world.waiting
        ids = world.fetch(count)
        assert len(ids) == min(count, len(waiting))
        for msg_id in ids:
            sent = world.open[msg_id]
            queues = {
                (world.open[each].priority, world.open[each].key): each
                for each in reversed(waiting)
            }
            assert queues[sent.priority, sent.key] == msg_id
            assert sent.priority == max(priority for priority, _ in queues)  # urgent > normal
            self.passed = {
                name: self.passed.get(name, set())
                for name in queues
                if name != (sent.priority, sent.key)
            }
            for (priority, _), served in self.passed.items():
                if priority == sent.priority:
                    assert sent.key not in served
                    served.add(sent.key)
            waiting.remove(msg_id)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_key_is_served_twice_while_another_one_waits(seed: int) -> None:
    world = FairMailbox(seed)
    rotation = RotationCheck(world)
    for step in world.steps(250, send=6, fetch=6, done=8, retry=2, delete=1, leader=1):
        if step == "send":
            world.send(priorities=("normal", "normal", "urgent"))
        elif step == "fetch":
            rotation.fetch(world.random.randint(1, 3))
            assert world.command("MAILBOX.INFO.box")["groups"][0]["lag"] == len(world.open)
        elif step == "delete":
            world.delete_one()
            rotation.passed.clear()
        elif step == "leader":
            world.broker.advance(1.1)  # all leases are stored
            world.change_leader()
            rotation.passed.clear()
            for msg_id in world.held:
                world.report(msg_id, "working")
        elif world.held:
            world.report(
                world.random.choice(list(world.held)),
                step,
                **({"delay": 0} if step == "retry" else {}),
            )
    world.finish()


def fetch_within_limit(
    world: FairMailbox, limit: int, tags: tuple[str, ...], **config: Any
) -> list[int]:
    ids = world.fetch(world.random.randint(1, 4), tags, **config)
    counts = Counter(world.open[msg_id].key for msg_id in world.held)
    for msg_id in ids:
        sent = world.open[msg_id]
        assert not sent.key or counts[sent.key] <= limit
        if sent.key and limit == 1:
            same = [
                each
                for each, other in world.open.items()
                if (other.key, other.priority) == (sent.key, sent.priority)
            ]
            assert msg_id == same[0]
    return ids


@pytest.mark.parametrize("limit", [1, 2])
@pytest.mark.parametrize("seed", SEEDS)
def test_the_key_limit_holds_while_leaders_change(seed: int, limit: int) -> None:
    world = FairMailbox(seed, key_limit=limit, dead_letter="dead", overtake_limit=3)
    weights = {
        "send": 5,
        "fetch": 8,
        "tags": 2,
        "lose": 1,
        "done": 9,
        "retry": 2,
        "dead": 1,
        "delete": 1,
        "time": 2,
        "leader": 2,
    }
    for step in world.steps(250, **weights):
        if step == "send":
            world.send("aaabcccd-", ("normal", "normal", "urgent"))
        elif step in ("fetch", "tags"):
            fetch_within_limit(world, limit, ("x",) if step == "tags" else ())
        elif step == "lose":  # the worker dies, and its lease expires
            for msg_id in fetch_within_limit(world, limit, (), ack_wait_ms=1000):
                del world.held[msg_id]
        elif step == "delete":
            world.delete_one()
        elif step == "time":
            world.broker.advance(0.7)
        elif step == "leader":  # at once: leases without a limit may not be stored yet
            for msg_id in [each for each in world.held if not world.open[each].key]:
                world.report(msg_id)
            world.change_leader()
            for msg_id in world.held:
                world.report(msg_id, "working")
        elif world.held:
            delay = {"delay": world.random.choice((0, 1))} if step == "retry" else {}
            world.report(world.random.choice(list(world.held)), step, **delay)
    world.finish()


@pytest.mark.parametrize("seed", SEEDS)
def test_changes_of_the_key_limit_lose_no_message(seed: int) -> None:
    world, limit = FairMailbox(seed), 0
    for step in world.steps(200, send=5, fetch=8, tags=2, done=6, retry=2, update=2):
        if step == "send":
            world.send()
        elif step == "update":
            limit = world.random.randint(0, 3)
            world.command("MAILBOX.UPDATE.box", {"key_limit": limit})
        elif step in ("fetch", "tags"):
            keys = {
                world.open[msg_id].key
                for msg_id in world.fetch(3, ("x",) if step == "tags" else ())
            } - {""}
            counts = Counter(world.open[msg_id].key for msg_id in world.held)
            assert not limit or all(counts[key] <= limit for key in keys)
        elif world.held:
            world.report(
                world.random.choice(list(world.held)),
                step,
                **({"delay": 0} if step == "retry" else {}),
            )
    world.finish()


@pytest.mark.parametrize("rate", [pytest.param(0.2, marks=pytest.mark.slow), 3, 40])
@pytest.mark.parametrize("seed", range(2))
def test_the_rate_limit_holds_while_leaders_change(seed: int, rate: float) -> None:
    world = FairMailbox(seed, rate_limit=rate)
    times: list[float] = []
    for step in world.steps(200, fetch=10, time=6, pause=1, leader=2):
        if step == "fetch":
            if len(world.open) < 5:
                world.send("ab-")
            for msg_id in world.fetch(10):
                times.append(world.broker.clock.monotonic_s())
                world.report(msg_id, world.random.choice(("done", "done", "release")))
        elif step == "leader":
            world.change_leader()
        else:
            world.broker.advance(2 + 5 / rate if step == "pause" else world.random.random() / rate)
    assert len(times) > 10
    for first, start_s in enumerate(times):
        for count, end_s in enumerate(times[first:], 1):
            assert count <= 1 + rate * (end_s - start_s + RATE_TOLERANCE_S) + 1e-3
    world.finish()


@pytest.mark.parametrize("seed", range(2))
def test_a_waiting_priority_is_overtaken_only_so_often(seed: int) -> None:
    priorities = ("critical", "urgent", "normal", "low")
    world, passed = FairMailbox(seed, overtake_limit=4), Counter[str]()
    for step in world.steps(200, send=1, fetch=1):
        if step == "send":
            world.send("a-", ("critical", "critical", *priorities))
            continue
        for msg_id in world.fetch(world.random.randint(1, 3)):
            served = world.open[msg_id].priority
            world.report(msg_id)
            passed[served] = 0
            passed.update(
                {sent.priority for sent in world.open.values()}
                & set(priorities[priorities.index(served) + 1 :])
            )
            assert passed["urgent"] <= 4
            assert passed["normal"] <= 4 + 1  # each priority between may be served first
            assert passed["low"] <= 4 + 2
    world.finish()
