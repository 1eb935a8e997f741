"""Random steps between the lease of a new task and its commit: no task is lost, and no worker gets one that is not durable."""

import json
import random

import pytest

from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.protocol.headers import task_in
from mq9.testing.broker import header_block
from tests.mailbox.unreliable import OneBroker

STEPS = (
    "task",
    "task",
    "turn",
    "turn",
    "work",
    "message",
    "return",
    "time",
    "reconnect",
    "full disk",
)
LEASE_STAGED = ("run", "work", "run", "slow", "task", "turn")


class StagedTaskModel:
    """A caller and a worker with a window. The event loop runs only in some of the steps."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.broker = OneBroker()
        self.caller = self.broker.client()
        self.caller.command("MAILBOX.CREATE", {"name": "box"})
        self.mailbox = self.broker.broker.partition.mailboxes.find(b"box", None)
        self.connect()

    def connect(self) -> None:
        self.worker = self.broker.client()
        config = {"window": self.random.choice((1, 3, 20)), "ack_wait_ms": 2000}
        self.worker.publish(
            "MSG.FETCH.box", {"group_name": "g", "deliver": "earliest", "config": config}
        )

    def step(self, name: str) -> None:
        broker = self.broker
        if name in ("task", "message"):
            self.caller.publish(
                "MSG.SEND.box", b"work", header_block(task="new") if name == "task" else b""
            )
        elif name == "slow":
            for _ in range(4):
                broker.broker.commit.close_batch()  # each commit takes one iteration
        elif name == "return":
            outcome = self.random.choice(("release", "retry"))
            self.caller.publish(
                "MSG.ACK.box",
                {"group_name": "g", "msg_id": max(self.mailbox.last_id, 1), "outcome": outcome},
            )
        elif name == "time":
            broker.clock.advance(3)
            broker.broker.partition.timers.run_due(broker.clock.monotonic_s())
        elif name == "reconnect":
            broker.broker.client_closed(self.worker)
            self.connect()
        elif name == "run":
            broker.loop.run()
        elif name == "work":
            self.work()
        else:
            broker.store.is_full = name == "full disk"
            broker.loop.turn()
            broker.store.is_full, broker.broker.partition.durable.is_writable = False, True
        for task in filter(None, (task_in(header) for _, header, _ in self.worker.received)):
            record = TaskStore.read_record(self.mailbox, task)
            assert record is not None
            assert record.attempt

    def work(self) -> None:
        while self.worker.outcomes:
            self.broker.broker.on_command(
                self.worker, self.worker.outcomes.pop(), b"", b"", b"result"
            )
        self.worker.received.clear()


@pytest.mark.parametrize("seed", range(6))
def test_each_confirmed_task_is_completed_once(seed: int) -> None:
    world = StagedTaskModel(seed)
    for _ in range(15):
        for name in (*LEASE_STAGED, *world.random.choices(STEPS, k=6)):
            world.step(name)
    world.broker.loop.run()
    tasks = [
        reply["task"]
        for _, _, payload in world.caller.received
        if (reply := json.loads(payload)).get("task")
    ]
    world.step("reconnect")
    for _ in range(40):
        world.broker.advance(1)
        world.work()
    assert tasks
    for task in tasks:
        states = [
            event["state"]
            for event in world.caller.command(f"TASK.GET.box.{task}", {"limit": 1000})["events"]
        ]
        assert (states.count("completed"), states[-1]) == (1, "completed")
    assert len(world.caller.command("TASK.LIST.box", {"limit": 1000})["tasks"]) == len(tasks)
