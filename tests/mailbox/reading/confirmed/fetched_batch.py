"""A worker reports on a batch of three messages, and other workers see what follows from it."""

import json
from typing import Any, Final, Literal, NamedTuple

from broker_node.storage.interface import Table
from mq9.protocol.headers import header_dict
from mq9.testing.broker import header_block
from tests.mailbox.reading.confirmed.interruptions import Deployment, pass_time, run_until_reply
from tests.mailbox.reading.confirmed.reports import (
    GROUP,
    LEASE_MS,
    PAUSE_S,
    TARGET,
    Report,
    Setting,
)

Way = Literal["unfenced", "fenced", "window"]
# Seconds after the report: around the default backoff, and around each longer pause.
_MOMENTS_S: Final = (0, 0.8, 1.2, 2.8, 3.4, 60, PAUSE_S - 1, PAUSE_S + 1, 3 * PAUSE_S, 5 * PAUSE_S)


class Consequences(NamedTuple):
    """What other clients see of the messages that a report covers."""

    deliveries: list[tuple[float, int, int]]  # the moment, the message, and its delivery count
    dead_letters: dict[int, Any]
    sent: list[str]
    tasks: list[Any]


class FetchedBatch:
    """One mailbox, whose worker has fetched all three messages."""

    def __init__(self, deployment: Deployment, setting: Setting, way: Way) -> None:
        self.deployment = deployment
        self.box = deployment.address("jobs")
        # In a cluster, these two have another leader, so messages for them are not there at once.
        self._dead = deployment.address("dead", is_elsewhere=True)
        self._target = deployment.address(TARGET, is_elsewhere=True)
        self.worker = deployment.host.client()
        fields = {"name": self.box, "dead_letter": self._dead, **setting.mailbox}
        for body in (fields, {"name": self._dead}, {"name": self._target}):
            assert not self.worker.command("MAILBOX.CREATE", body)["error"]
        for headers in setting.headers:
            assert not self.worker.send(self.box, b"job", **headers)["error"]
        if way == "window":
            self.batch = self._receive_in_window()
        else:
            self.batch = self.fetch(self.worker, fence=way == "fenced")
        assert len(self.batch) == 3

    def fetch(self, client: Any, **config: Any) -> list[dict[str, Any]]:
        config = {"max_wait_ms": 0, "ack_wait_ms": LEASE_MS, **config}
        reply = client.command(f"MSG.FETCH.{self.box}", {"group_name": GROUP, "config": config})
        return reply["messages"]

    def _receive_in_window(self) -> list[dict[str, Any]]:
        """The window ends at once, so that returned messages go to other workers."""
        host, subject = self.deployment.host, f"$mq9.AI.MSG.FETCH.{self.box}".encode()
        body = {"group_name": GROUP, "config": {"window": 3, "ack_wait_ms": LEASE_MS}}
        inbox = self.worker.publish(f"MSG.FETCH.{self.box}", body)
        host.loop.run()
        messages = [header_dict(header) for header, _ in self.worker.replies(inbox)]
        end = json.dumps({"group_name": GROUP, "config": {"window": 0}}).encode()
        host.broker.on_command(self.worker, subject, inbox, b"", end)
        host.loop.run()
        return [
            {
                "msg_id": int(each["mq9-msg-id"]),
                "fence": each["mq9-fence"],
                "task": each.get("mq9-task"),
            }
            for each in messages
        ]

    def begin(self, report: Report) -> bytes:
        """Send a report, without an iteration of the event loop. Returns the subject of its reply."""
        if isinstance(report.fields, bytes):
            command = self.worker.outcomes[1].decode().removeprefix("$mq9.AI.")
            return self.worker.publish(command, report.fields)
        body = report.body(self.batch, self.deployment.host.clock.real_ms() / 1000)
        if "sends" in body:
            body["sends"] = [each | {"to": self._target} for each in body["sends"]]
        header = header_block(msg_id="report") if "sends" in body else b""
        return self.worker.publish(f"MSG.ACK.{self.box}", body, header)

    def has_reply(self, subject: bytes) -> bool:
        return any(each[0] == subject for each in self.worker.received)

    def confirm(self, report: Report) -> None:
        """Send a report. The broker runs until it replies, and no iteration longer."""
        subject = self.begin(report)
        run_until_reply(self.deployment.host, lambda: self.has_reply(subject))
        assert self.worker.decode(subject)["error"] == ""

    def observe(self, report: Report) -> Consequences:
        """Another worker fails at the covered messages whenever it gets them, and ends the others.

        In the end, it acknowledges everything, and no row of a delivery may remain.
        """
        covered = report.covered(self.batch)
        host, deliveries, passed_s = self.deployment.host, [], 0.0
        client = host.client()
        for moment_s in _MOMENTS_S:
            pass_time(host, moment_s - passed_s)
            passed_s = moment_s
            for message in self.fetch(client, fence=True):
                outcome = "done"
                if message["msg_id"] in covered:
                    deliveries.append((moment_s, message["msg_id"], message["deliveries"]))
                    outcome = "retry"
                self.settle(client, message, outcome)
        consequences = Consequences(
            sorted(deliveries),
            {key: letter for key, letter in self._dead_letters(client).items() if key in covered},
            [message["payload"] for message in self._read(client, self._target)],
            [self._task(client, each) for each in self.batch if each["msg_id"] in covered],
        )
        pass_time(host, 5 * PAUSE_S)
        for message in self.fetch(client, fence=True):
            self.settle(client, message, "done")
        pass_time(host, 1)
        assert self.deployment.disk.count(Table.DELIVERY) == 0
        return consequences

    def settle(self, client: Any, message: dict[str, Any], outcome: str) -> None:
        body = {"group_name": GROUP, "outcome": outcome}
        body |= {"msg_id": message["msg_id"], "fence": message["fence"]}
        assert client.command(f"MSG.ACK.{self.box}", body) == {"error": ""}

    @staticmethod
    def _read(client: Any, address: str) -> list[dict[str, Any]]:
        return client.command(f"MSG.QUERY.{address}", {"encoding": "text"})["messages"]

    def _dead_letters(self, client: Any) -> dict[int, Any]:
        """By the id of the original. The id of a task is random."""
        letters = [message["headers"] for message in self._read(client, self._dead)]
        by_original = {
            int(each["mq9-dead-letter-original-id"]): each | {"mq9-dead-letter-task": ""}
            for each in letters
        }
        assert len(by_original) == len(letters)
        return by_original

    def _task(self, client: Any, message: dict[str, Any]) -> Any:
        if not message.get("task"):
            return None
        task = client.command(f"TASK.GET.{self.box}.{message['task']}", {"details": True})
        events = [(event["state"], event.get("reason")) for event in task["events"]]
        tracebacks = [attempt.get("traceback") for attempt in task["attempts"]]
        return task["state"], task["attempt"], task.get("result"), events, tracebacks
