"""Groups whose members fetch by random tags, compared with a list of their open messages."""

import random
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import pytest

from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.crashing_broker import CrashingBroker

PRIORITIES = ("urgent", "normal", "normal", "low")
TAGS = ("", "a", "b", "c", "ab", "bc")  # Each letter is a tag.
# Odd ones run in a cluster.
SEEDS = (
    0,
    *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2)),
    *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 40)),
)


@dataclass
class ModelGroup:
    name: str
    fixed_tags: str = ""
    open_ids: set[int] = field(default_factory=set)  # Neither acknowledged nor deleted.
    fences: dict[int, str] = field(default_factory=dict)  # Those of the leased messages.


class World:
    """One mailbox, on a broker that crashes or in a cluster whose leader changes."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.cluster = InProcessCluster("ab") if seed % 2 else None
        self.broker = CrashingBroker() if self.cluster is None else self.cluster["a"]
        self.client = self.broker.client()
        self.groups = [ModelGroup("g"), ModelGroup("h", "a"), ModelGroup("i", "bc")]
        self.tags: dict[int, set[str]] = {}
        self.ranks: dict[int, tuple[int, int]] = {}
        retention = self.random.choice(("until_full", "until_acked"))
        self.command("MAILBOX.CREATE", name="box", ack_wait=3600, retention=retention)
        for group in self.groups:
            self.fetch(group)

    def command(self, command: str, /, **body: Any) -> dict[str, Any]:
        reply = self.client.command(command, body)
        assert reply["error"] == "", (command, body)
        return reply

    def send(self, _: ModelGroup) -> None:
        tags, priority = self.random.choice(TAGS), self.random.choice(PRIORITIES)
        msg_id = self.client.send("box", b"m", priority=priority, tags=",".join(tags))["msg_id"]
        self.tags[msg_id], self.ranks[msg_id] = set(tags), (PRIORITIES.index(priority), msg_id)
        for group in self.groups:
            if set(group.fixed_tags) <= set(tags):
                group.open_ids.add(msg_id)

    def matching(self, msg_ids: set[int], tags: str) -> list[int]:
        """Return the ids with all these tags, in the order of delivery."""
        wanted = [each for each in msg_ids if set(tags) <= self.tags[each]]
        return sorted(wanted, key=self.ranks.__getitem__)

    def fetch(self, group: ModelGroup) -> None:
        tags, count = group.fixed_tags or self.random.choice(TAGS), self.random.randint(1, 3)
        sent_tags = {"fixed": list(tags)} if group.fixed_tags else list(tags)
        expected = self.matching(group.open_ids - group.fences.keys(), tags)[:count]
        config = {"num_msgs": count, "max_wait_ms": 0, "hold": True, "fence": True}
        reply = self.command("MSG.FETCH.box", group_name=group.name, tags=sent_tags, config=config)
        fences = {each["msg_id"]: each["fence"] for each in reply["messages"]}
        # A reply can end early at the limit of its work, but not before its first message.
        assert list(fences) == expected[: max(len(fences), 1)]
        group.fences |= fences

    def read_without_group(self, _: ModelGroup) -> None:
        tags, from_id = self.random.choice(TAGS), self.random.randint(1, len(self.tags) + 1)
        config = {"num_msgs": 3, "max_wait_ms": 0}
        reply = self.command("MSG.FETCH.box", from_id=from_id, tags=list(tags), config=config)
        msg_ids = [each["msg_id"] for each in reply["messages"]]
        # Retention may have removed any message that no group needs.
        stored_ids = set(msg_ids).union(*(group.open_ids for group in self.groups))
        expected = self.matching({each for each in stored_ids if each >= from_id}, tags)
        assert msg_ids == expected[: max(len(msg_ids), 1)]

    def report(self, group: ModelGroup, msg_id: int, outcome: str) -> None:
        body = {"group_name": group.name, "msg_id": msg_id, "fence": group.fences[msg_id]}
        self.command("MSG.ACK.box", mode="single", outcome=outcome, **body)

    def finish_one(self, group: ModelGroup) -> None:
        if not group.fences:
            return
        msg_id = self.random.choice(list(group.fences))
        outcome = self.random.choice(("done", "done", "release"))
        self.report(group, msg_id, outcome)
        del group.fences[msg_id]
        if outcome == "done":
            group.open_ids.remove(msg_id)

    def delete_one(self, group: ModelGroup) -> None:
        if not group.open_ids:
            return
        msg_id = self.random.choice(sorted(group.open_ids))
        self.command(f"MSG.DELETE.box.{msg_id}")
        for each in self.groups:
            each.open_ids.discard(msg_id)
            each.fences.pop(msg_id, None)

    def change_leader(self, _: ModelGroup) -> None:
        self.broker.advance(1.1)  # All leases are stored after a second.
        if isinstance(self.broker, CrashingBroker):
            self.broker.crash()
            self.client = self.broker.client()
        elif self.cluster is not None:
            self.cluster.move(self.cluster.slot("box"), self.random.choice("ab"))
        for group in self.groups:
            for msg_id in group.fences:
                self.report(group, msg_id, "working")

    def check_lag(self, group: ModelGroup) -> None:
        lags = {each["name"]: each["lag"] for each in self.command("MAILBOX.INFO.box")["groups"]}
        assert lags[group.name] == len(group.open_ids)

    def close(self) -> None:
        (self.cluster or self.broker).close()


@pytest.mark.parametrize("seed", SEEDS)
def test_each_group_gets_its_messages_once_and_in_order(seed: int) -> None:
    with closing(World(seed)) as world:
        weights = {
            world.send: 12,
            world.fetch: 12,
            world.finish_one: 16,
            world.read_without_group: 4,
            world.check_lag: 2,
            world.delete_one: 1,
            world.change_leader: 1,
        }
        steps = 400 if seed else 120
        for step in world.random.choices(list(weights), list(weights.values()), k=steps):
            step(world.random.choice(world.groups))
        for group in world.groups:
            while group.open_ids:
                world.fetch(group)
                world.finish_one(group)
            world.check_lag(group)
