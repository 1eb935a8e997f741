"""Random events around attempts: keys, fair keys, files, questions, cancellations and crashes. At the end, nothing remains."""

import json
import random
import re
from dataclasses import dataclass
from typing import Any

import pytest

from broker_node.storage.interface import Table
from mq9.testing.broker import InProcessClient
from tests.fuzz.seeds import seeds
from tests.mailbox.unreliable import Cluster, OneBroker, UnreliableSystem, rows
from tests.mailbox.writing.large_files import File

LEASE_S = 20
TABLES = (
    Table.MESSAGE,
    Table.KEY,
    Table.DELIVERY,
    Table.OBJECT,
    Table.FAIR_KEY,
    Table.TASK,
    Table.TASK_GROUP,
)
_PUSHED = re.compile(rb"mq9-msg-id: (\d+)\r\n.*mq9-fence: ([0-9a-f]+)", re.DOTALL)


@dataclass
class Attempt:
    """A message that a worker has got. Its payload states its options."""

    group: str
    msg_id: int
    fence: str
    options: dict[str, Any]
    sure_until_s: float  # until then, only its worker can end it


class Model:
    """A worker can report each attempt that nothing else has ended, and `key_limit` holds for these attempts."""

    def __init__(self, world: UnreliableSystem, seed: int) -> None:
        self.world, self.random = world, random.Random(seed)
        self.key_limit = self.random.choice([0, 1, 2])
        self.now_s = 0.0
        self.tasks: list[str] = []
        self.attempts: list[Attempt] = []
        self.files: dict[str, dict[str, Any]] = {}
        self.connect()
        options = {
            "key_limit": self.key_limit,
            "ack_wait": LEASE_S,
            "max_deliver": 3,
            "dead_letter": "letters",
            "task_keep": 5,
        }
        self.call(
            "MAILBOX.CREATE",
            name="box",
            retention="until_acked",
            retry_delay=[self.random.choice([0, 2])],
            **options,
        )
        self.groups = self.random.choice(["g", "gh"])
        self.task_group, self.members = self.call("TASKGROUP.CREATE.box", count=5)["group"], 0
        for group in self.groups:
            self.fetch(group)

    def connect(self) -> None:
        self.client: InProcessClient = self.world.client()
        self.window = b""

    def call(self, command: str, /, **body: Any) -> dict[str, Any]:
        reply = self.client.command(command, body)
        assert reply.get("code") != "INTERNAL"
        return reply

    def advance(self, seconds: float = 0) -> None:
        seconds = seconds or self.random.choice([0.1, 1.2, 3, 8])
        self.read_window()
        self.now_s += seconds
        self.world.advance(seconds)
        self.read_window(seconds)

    def send(self) -> None:
        choices: dict[str, list[Any]] = {
            "fair_key": ["a", "b"],
            "priority": ["urgent"],
            "ttl": [4],
            "attempt_timeout": [5],
            "delay": [1],
        }
        options = {
            name: self.random.choice(values)
            for name, values in choices.items()
            if self.random.random() < len(values) / 5
        }
        options |= self.random.choice(
            [{}, {"key": "k"}, {"key": "k"}, {"key": "l"}, {"task": "new"}]
        )
        if "task" in options and self.members < 5 and self.random.random() < 0.5:
            options["task_group"], self.members = (
                f"{self.task_group}.{self.members}",
                self.members + 1,
            )
        if self.random.random() < 0.2:
            file = File().put(self.client)
            self.files[file.id] = options
            reply = file.send(self.client, **options)
        else:
            self.interfere()
            reply = self.client.send(
                "box", json.dumps(options | {"n": self.random.random()}).encode(), **options
            )
        assert reply["error"] == ""
        self.tasks += [reply["task"]] if "task" in reply else []

    def interfere(self) -> None:
        """Let a window get capacity while the next request waits for its commit."""
        if self.attempts and self.attempts[-1].fence and self.random.random() < 0.4:
            each = self.attempts.pop()
            self.client.publish(
                "MSG.ACK.box",
                {"group_name": each.group, "msg_id": each.msg_id, "fence": each.fence},
            )

    def on_received(
        self, group: str, msg_id: int, fence: str, payload: str | bytes, ago_s: float = 0
    ) -> None:
        options = json.loads(payload)
        options = self.files[options["$object"]["id"]] if "$object" in options else options
        is_sure = not {"task", "ttl", "attempt_timeout"} & options.keys()
        self.attempts.append(
            Attempt(group, msg_id, fence, options, self.now_s - ago_s + LEASE_S if is_sure else 0)
        )
        key = options.get("fair_key")
        running = [
            each for each in self.attempts if each.group == group and each.sure_until_s > self.now_s
        ]
        assert (
            not (key and self.key_limit)
            or sum(each.options.get("fair_key") == key for each in running) <= self.key_limit
        )

    def fetch(self, group: str = "") -> None:
        group = group or self.random.choice(self.groups)
        config = {
            "max_wait_ms": 0,
            "hold": True,
            "fence": self.random.random() < 0.5,
            "num_msgs": self.random.randint(1, 4),
        }
        for each in self.call("MSG.FETCH.box", group_name=group, deliver="earliest", config=config)[
            "messages"
        ]:
            self.on_received(group, each["msg_id"], each.get("fence", ""), each["payload"])
            self.attempts[-1].options = self.attempts[-1].options | (
                {"id": each["task"]} if "task" in each else {}
            )

    def open_window(self) -> None:
        self.window = self.window or self.client.publish(
            "MSG.FETCH.box", {"group_name": "g", "config": {"window": 1}}
        )
        self.world.advance(0)

    def read_window(self, ago_s: float = 0) -> None:
        for header, payload in self.client.replies(self.window):
            if match := _PUSHED.search(header):
                self.on_received("g", int(match[1]), match[2].decode(), payload, ago_s)
            else:
                self.window = b""

    def report(self) -> None:
        if not self.attempts:
            return
        each = self.attempts.pop(self.random.randrange(len(self.attempts)))
        if each.fence and "id" in each.options and self.random.random() < 0.6:
            self.call(
                f"TASK.UPDATE.box.{each.options['id']}", fence=each.fence, state="input-required"
            )
            return
        outcome = self.random.choice(["done", "done", "retry", "release", "dead"])
        if not each.fence:  # it can touch each attempt of this message
            self.doubt([other for other in self.attempts if other.msg_id == each.msg_id])
        reply = self.call(
            "MSG.ACK.box",
            group_name=each.group,
            msg_id=each.msg_id,
            fence=each.fence,
            outcome=outcome,
            mode="single",
        )
        assert reply["error"] == "" or each.sure_until_s <= self.now_s

    def report_all(self) -> None:
        """One cumulative ACK for all attempts of a group."""
        group = self.random.choice(self.groups)
        mine = [each for each in self.attempts if each.group == group]
        if mine:
            self.call("MSG.ACK.box", group_name=group, msg_ids=[each.msg_id for each in mine])
            self.attempts = [each for each in self.attempts if each.group != group]

    def answer(self) -> None:
        if self.tasks:
            self.client.send("box", b'{"task": "more"}', task=self.random.choice(self.tasks[-5:]))

    def cancel(self) -> None:
        if self.random.random() < 0.05:
            self.call(f"TASKGROUP.CANCEL.box.{self.task_group}")
            self.members = 5
        elif self.tasks:
            self.call(f"TASK.CANCEL.box.{self.random.choice(self.tasks[-5:])}")

    def delete(self) -> None:
        if self.attempts:
            msg_id = self.random.choice(self.attempts).msg_id
            if self.call(f"MSG.DELETE.box.{msg_id}")["error"] == "":
                self.doubt([each for each in self.attempts if each.msg_id == msg_id])

    def remove_group(self) -> None:
        group = self.random.choice(self.groups)
        self.call("GROUP.REMOVE.box", group_name=group)
        self.read_window()
        self.doubt([each for each in self.attempts if each.group == group])
        self.fetch(group)

    def restart(self) -> None:
        self.world.restart()
        if isinstance(self.world, Cluster):
            self.client.close()
        self.connect()
        self.doubt(self.attempts)

    @staticmethod
    def doubt(attempts: list[Attempt]) -> None:
        for each in attempts:
            each.sure_until_s = 0

    def run(self, steps: int) -> None:
        weights = {
            self.send: 12,
            self.fetch: 6,
            self.report: 6,
            self.report_all: 1,
            self.answer: 3,
            self.cancel: 1,
            self.delete: 0.5,
            self.advance: 3,
            self.open_window: 0.5,
            self.remove_group: 0.2,
            self.restart: 0.7,
        }
        for action in self.random.choices(list(weights), list(weights.values()), k=steps):
            action()
            self.read_window()

    def finish(self) -> None:
        """Process all messages."""
        self.call(f"TASKGROUP.CANCEL.box.{self.task_group}")
        self.client.close()
        self.connect()
        for _ in range(4):
            self.advance(LEASE_S)
            for task in self.tasks:
                if self.call(f"TASK.GET.box.{task}").get("state") == "input-required":
                    assert self.client.send("box", b"{}", task=task)["error"] == ""
            for group in self.groups:
                while messages := self.call(
                    "MSG.FETCH.box", group_name=group, config={"max_wait_ms": 0}
                )["messages"]:
                    self.call("MSG.ACK.box", group_name=group, msg_id=messages[-1]["msg_id"])
        self.call("MAILBOX.REMOVE.letters")
        self.advance(20)


@pytest.mark.parametrize("kind", [OneBroker, Cluster])
@pytest.mark.parametrize("seed", seeds(2, long=200))
def test_attempts_end_only_by_their_rules(kind: type[UnreliableSystem], seed: int) -> None:
    world = kind()
    model = Model(world, seed)
    model.run(150)
    model.finish()
    assert {table.name: count for table in TABLES if (count := rows(world, table))} == {}
    info = model.call("MAILBOX.INFO.box")
    assert (info["messages"], info["bytes"]) == (0, 0), info
    model.client.close()
    world.close()
