"""Random requests of workers and callers share commits, and some commits are lost. No task waits for ever, and nothing stays."""

import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest

from mq9.testing.broker import header_block
from tests.fuzz.seeds import seeds
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.unreliable import OneBroker

BOXES = ("box", "other")
# The errors of requests that another one has overtaken, or whose commit has failed.
EXPECTED = {
    "DELIVERY_LOST",
    "NOT_COMPENSATED",
    "TASK_ENDED",
    "TASK_CHANGED",
    "TASK_NOT_FOUND",
    "UNAVAILABLE",
    "STORAGE_FULL",
}

Key = tuple[str, str]  # the mailbox and the task


class Model:
    """It knows what the broker has confirmed."""

    def __init__(self, desk: TaskMailboxes, rng: random.Random) -> None:
        self.desk, self.rng, self.client = desk, rng, desk.boss
        self.runs: list[Reply] = []
        self.inputs: dict[Key, str] = {}
        self.nodes: dict[Key, list[str]] = defaultdict(list)
        # the names of its steps, and of its signals
        self.confirmed: dict[tuple[Key, str], list[str]] = defaultdict(list)
        self.dropping: set[Key] = set()  # these tasks may have lost their steps in a retry
        self.open: list[tuple[bytes, Callable[[Reply], object]]] = []
        self.count = 0

    def name(self) -> str:
        self.count += 1
        return f"n{self.count}"

    def request(
        self, verb: str, key: Key, then: Callable[[Reply], object] = len, /, **body: Any
    ) -> None:
        self.open.append((self.client.publish(f"TASK.{verb}.{key[0]}.{key[1]}", body), then))

    def act_as_caller(self) -> None:
        rng, name = self.rng, self.name()
        choice = rng.random()
        if choice < 0.3 or not self.inputs:
            header = header_block(
                task="new", fair_key=rng.choice(["", "a", "b"]), ttl=rng.choice([0, 0, 30])
            )
            self.open.append((self.client.publish("MSG.SEND.box", name.encode(), header), len))
            return
        key = rng.choice(list(self.inputs)[-8:])
        if choice < 0.7:
            self.request(
                "SIGNAL", key, lambda _: self.confirmed[key, "SIGNALS"].append(name), name=name
            )
        elif choice < 0.8:
            self.request("CANCEL", key)
        else:
            self.dropping.add(key)
            self.request("RETRY", key, from_step=rng.choice([None, ""]))

    def act_as_worker(self, run: Reply) -> None:
        rng, name, key = self.rng, self.name(), (run["mail_address"], run["task"])
        choice = rng.random()
        if choice < 0.2 and run["mail_address"] == "box":
            sends = [{"to": "other", "payload": "part"}]
            self.request(
                "SUBMIT",
                key,
                lambda reply: self.nodes[key].append(reply["node"]),
                fence=run["fence"],
                key=name,
                sends=sends,
            )
            return
        body: dict[str, Any] = {
            "steps": [{"kind": rng.choice(["step"] * 4 + ["cleanup"]), "name": name}]
        }
        if choice > 0.4:
            self.runs.remove(run)
            body |= self.end_of_run(key)
        self.request(
            "UPDATE",
            key,
            lambda _: self.confirmed[key, "STEPS"].append(name),
            fence=run["fence"],
            **body,
        )

    def end_of_run(self, key: Key) -> dict[str, Any]:
        rng = self.rng
        sleep = {"until_ms": self.desk.host.loop.clock.wall_ms() + rng.choice([0, 1, 300, 5000])}
        signals = {
            "signals": [f"n{self.count + ahead}" for ahead in range(30)],
            "signals_after": rng.choice([0, 99]),
        }
        return rng.choice(
            [
                {"wait": sleep},
                {"wait": sleep | signals},
                {"wait": {"children": self.nodes[key]} if self.nodes[key] else sleep},
                {"wait": sleep | signals, "state": "input-required", "event": "why?"},
                {"state": rng.choice(["completed", "failed"])},
            ]
        )

    def fetch(self, box: str, count: int) -> None:
        config = {
            "num_msgs": count,
            "max_wait_ms": 0,
            "hold": True,
            "fence": True,
            "ack_wait_ms": 20_000,
        }
        subject = self.client.publish(
            f"MSG.FETCH.{box}", {"group_name": "g", "deliver": "earliest", "config": config}
        )
        self.open.append(
            (
                subject,
                lambda reply: [
                    self.on_burst(each | {"mail_address": box}) for each in reply["messages"]
                ],
            )
        )

    def on_burst(self, run: Reply) -> None:
        box = run["mail_address"]
        assert run["payload"] == self.inputs.setdefault((box, run["task"]), run["payload"]) != ""
        if ended := run["headers"].get("mq9-cleanup"):
            assert run["payload"] == self.inputs[box, ended]
        self.runs.append(run)

    def read_replies(self) -> None:
        self.desk.host.loop.run()
        for subject, then in self.open:
            reply = self.client.decode(subject)
            if reply.get("error") == "":
                then(reply)
            elif reply:
                assert reply["code"] in EXPECTED or "input of the task" in reply["error"], reply
        self.open.clear()

    def play_round(self) -> None:
        rng, desk = self.rng, self.desk
        fault = rng.random()
        with (
            desk.system.full_disk()
            if fault < 0.05 and isinstance(desk.system, OneBroker)
            else nullcontext()
        ):
            for _ in range(rng.randint(1, 6)):
                choice = rng.random()
                if choice < 0.25:
                    self.act_as_caller()
                elif choice < 0.5 or not self.runs:
                    self.fetch(rng.choice(BOXES), rng.randint(1, 3))
                else:
                    self.act_as_worker(rng.choice(self.runs))
            if fault < 0.1:
                desk.host.loop.advance(0.3)
        if fault > 0.95:
            desk.restart()
        self.read_replies()
        self.client = desk.boss if fault > 0.95 else self.client
        desk.host.loop.advance(rng.choice([0, 0, 0.3, 2]))

    def finish(self) -> None:
        """Complete every task that a worker gets. Each wait has a time, or children that end."""
        for _ in range(12):
            self.desk.wait(30)
            self.runs.clear()
            for box in BOXES:
                self.fetch(box, 1000)
            self.read_replies()
            for run in self.runs:
                self.request(
                    "UPDATE",
                    (run["mail_address"], run["task"]),
                    fence=run["fence"],
                    state="completed",
                )
            self.read_replies()

    def check(self) -> None:
        for box in BOXES:
            assert (
                good(self.client.command(f"TASK.LIST.{box}", {"state": "open", "why": True}))[
                    "tasks"
                ]
                == []
            )
        for ((box, task), verb), names in self.confirmed.items():
            stored = [
                each["name"]
                for each in good(self.client.command(f"TASK.{verb}.{box}.{task}"))[verb.lower()]
            ]
            assert len(stored) == len(set(stored))
            if verb == "SIGNALS" or (box, task) not in self.dropping:
                assert [name for name in stored if name in names] == names


@pytest.mark.parametrize("seed", seeds(1, slow=6, long=40))
def test_every_task_ends_and_keeps_what_was_confirmed(desk: TaskMailboxes, seed: int) -> None:
    good(desk.boss.command("MAILBOX.REMOVE.other"))
    good(desk.boss.command("MAILBOX.CREATE", {"name": "other"}))  # it keeps its tasks for longer
    model = Model(desk, random.Random(seed))
    for _ in range(150):
        model.play_round()
    model.finish()
    model.check()
    desk.check_nothing_stays()
