"""A Hypothesis state machine that compares the tasks of a broker with task_oracle.py."""

import shutil
import tempfile
from pathlib import Path
from typing import Any, Final

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.mailbox.task_oracle import LeaseModel, TaskModel, TaskOracle

LEASE_MS: Final = 30_000
WORKERS: Final = st.integers(0, 2)
INDEX: Final = st.integers(0, 5)
BOXES: Final = ("box", "out", "talk")


class TaskMachine(RuleBasedStateMachine):
    """One mailbox with tasks, one with outputs, one for the session of all tasks, and three workers."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="mq9-tasks-"))
        self.broker: InProcessBroker = self.make_broker()
        self.oracle = TaskOracle()
        self.past: list[tuple[LeaseModel, int]] = []  # every delivery, the latest first
        self.workers: list[InProcessClient] = []
        self.sent = 0
        self.events = 0  # in the session

    def make_broker(self) -> Any:
        """An InProcessBroker, or an object with the same methods."""
        return InProcessBroker(self.directory, sync=False)

    @initialize()
    def create(self) -> None:
        self.workers = [self.broker.client() for _ in range(3)]
        for name in BOXES:
            assert self.workers[0].command("MAILBOX.CREATE", {"name": name})["is_new"]

    def teardown(self) -> None:
        try:
            self.check()
        finally:
            self.broker.close()
            shutil.rmtree(self.directory)

    @property
    def now_ms(self) -> int:
        return self.broker.clock.wall_ms()

    # --- Rules ------------------------------------------------------------------------------------------------

    @rule()
    def send(self) -> None:
        self.oracle.send(self.workers[0].send("box", b"job")["msg_id"], None)

    @rule()
    def open_task(self) -> None:
        reply = self.workers[0].send("box", b"task", task="new", session="talk")
        assert reply["generation"] == 1
        task = TaskModel(reply["task"])
        self.oracle.tasks.append(task)
        self.oracle.send(reply["msg_id"], task)

    @rule(index=INDEX)
    def send_to_task(self, index: int) -> None:
        if index < len(self.oracle.tasks):
            task = self.oracle.tasks[index]
            reply = self.workers[0].send("box", b"more", task=task.id)
            assert reply.get("code", "") == ("TASK_ENDED" if task.has_ended else "")
            if not task.has_ended:
                self.oracle.add_message(task)
                self.oracle.send(reply["msg_id"], task)
                assert reply["generation"] == len(task.events)

    @rule(worker=WORKERS, count=st.integers(1, 4))
    def fetch(self, worker: int, count: int) -> None:
        config = {
            "num_msgs": count,
            "max_wait_ms": 0,
            "ack_wait_ms": LEASE_MS,
            "hold": True,
            "fence": True,
        }
        body = {"group_name": "g", "deliver": "earliest", "config": config}
        messages = self.workers[worker].command("MSG.FETCH.box", body)["messages"]
        lease = self.oracle.fetch(self.now_ms, worker, count, LEASE_MS)
        assert [message["msg_id"] for message in messages] == list(lease.fences)
        for message in messages:
            expected = self.oracle.messages[message["msg_id"]]
            assert message["deliveries"] == expected.count
            assert message.get("task") == (expected.task.id if expected.task else None)
            lease.fences[message["msg_id"]] = message["fence"]
            self.past.insert(0, (lease, message["msg_id"]))

    @rule(
        worker=WORKERS,
        index=INDEX,
        outcome=st.sampled_from(("done", "retry", "release", "dead", "working")),
        sends=st.booleans(),
    )
    def ack(self, worker: int, index: int, outcome: str, *, sends: bool) -> None:
        if index >= len(self.past):
            return
        lease, msg_id = self.past[index]
        body: dict[str, Any] = {
            "group_name": "g",
            "msg_id": msg_id,
            "fence": lease.fences[msg_id],
            "outcome": outcome,
        }
        body["ack_wait_ms"] = LEASE_MS
        if sends and outcome != "working":
            body["sends"] = [{"to": "out", "payload": str(self.sent)}]
        reply = self.workers[worker].command("MSG.ACK.box", body)
        assert reply.get("code", "") == self.oracle.ack(
            self.now_ms, lease, msg_id, outcome, LEASE_MS
        )
        self.on_reply(reply, worker, lease, outcome, has_sends="sends" in body)

    @rule(
        worker=WORKERS,
        index=INDEX,
        state=st.sampled_from(("", "working", "input-required", "completed", "failed", "rejected")),
        sends=st.booleans(),
    )
    def update(self, worker: int, index: int, state: str, *, sends: bool) -> None:
        task = self.oracle.messages[self.past[index][1]].task if index < len(self.past) else None
        if task is None:
            return
        lease, msg_id = self.past[index]
        body: dict[str, Any] = {
            "fence": lease.fences[msg_id],
            "state": state or None,
            "ack_wait_ms": LEASE_MS,
            "snapshot": index,
        }
        if sends:
            body["sends"] = [{"to": "out", "payload": str(self.sent)}]
        reply = self.workers[worker].command(f"TASK.UPDATE.box.{task.id}", body)
        assert reply.get("code", "") == self.oracle.update(
            self.now_ms, lease, msg_id, state, LEASE_MS
        )
        if not reply["error"]:
            task.snapshot = index
            assert (reply["state"], reply["generation"]) == (task.state, len(task.events))
        self.on_reply(reply, worker, lease, state or "working", has_sends=sends)

    def on_reply(
        self,
        reply: dict[str, Any],
        worker: int,
        lease: LeaseModel,
        outcome: str,
        *,
        has_sends: bool,
    ) -> None:
        if reply["error"]:
            return
        if outcome == "working":
            lease.owner = worker
        if has_sends:
            self.oracle.outputs.append(str(self.sent))
            self.sent += 1

    @rule(index=INDEX)
    def cancel(self, index: int) -> None:
        if index < len(self.oracle.tasks):
            task = self.oracle.tasks[index]
            reply = self.workers[0].command(f"TASK.CANCEL.box.{task.id}")
            assert reply.get("code", "") == (
                "TASK_ENDED" if task.has_ended and task.state != "canceled" else ""
            )
            if not task.has_ended:
                task.events.append("canceled")

    @rule(seconds=st.sampled_from((0.5, 2.0, 11.0, 40.0)))
    def pass_time(self, seconds: float) -> None:
        end_ms = self.now_ms + round(seconds * 1000)
        while self.oracle.next_end_ms() <= end_ms:
            self.broker.advance((self.oracle.next_end_ms() - self.now_ms) / 1000)
            self.oracle.pass_time(self.now_ms)
        self.broker.advance((end_ms - self.now_ms) / 1000)

    @rule(worker=WORKERS)
    def disconnect(self, worker: int) -> None:
        self.workers[worker].close()
        self.workers[worker] = self.broker.client()
        self.oracle.disconnect(self.now_ms, worker)

    @rule()
    def restart(self) -> None:
        self.broker.restart()
        self.workers = [self.broker.client() for _ in range(3)]
        self.workers[0].command("MAILBOX.INFO.box")  # loads the leases
        self.oracle.restart(self.now_ms)

    # --- Checks -----------------------------------------------------------------------------------------------

    @rule()
    def check(self) -> None:
        for task in self.oracle.tasks:
            reply = self.workers[0].command(f"TASK.GET.box.{task.id}", {"limit": 1000})
            assert [event["state"] for event in reply["events"]] == task.events
            assert [event["generation"] for event in reply["events"]] == list(
                range(1, len(task.events) + 1)
            )
            assert reply["attempt"] == task.attempt
        assert self.payloads("out", []) == self.oracle.outputs
        assert len(self.payloads("talk", ["task"])) == sum(
            len(task.events) for task in self.oracle.tasks
        )

    def payloads(self, box: str, tags: list[str]) -> list[str]:
        reply = self.workers[0].command(
            f"MSG.QUERY.{box}", {"tags": tags, "encoding": "text", "limit": 1000}
        )
        return [message["payload"] for message in reply["messages"]]
