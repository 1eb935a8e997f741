"""A guard inside the test's process, whose verdict is written in each message."""

import json
from collections.abc import Callable
from secrets import token_hex
from typing import Any

from broker_node.registry.clients import NOBODY
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.cluster.in_process_cluster import ClusterBroker

_FETCH = {
    "group_name": "g",
    "deliver": "earliest",
    "encoding": "text",
    "config": {"num_msgs": 100, "fence": True, "hold": True, "max_wait_ms": 60_000},
}


class ScriptedGuard(InProcessClient):
    """Answers `tag` for a question that contains "please tag", and so on; otherwise `allow`."""

    def __init__(self, host: InProcessBroker, name: str = "shield", user: str = "") -> None:
        super().__init__(host, id(self), name, b"_INBOX.guard")
        self.seen: list[dict[str, Any]] = []
        self.is_paused = False
        self.held: list[dict[str, Any]] = []  # the tasks that it has got during a pause
        self._host, self._name = host, name
        self._registrant = NOBODY._replace(account=user)
        self._card = json.dumps({"name": name, "mailbox": name, "instance": token_hex(8)}).encode()
        # The brokers of a cluster in this process share no registry.
        hosts = host.cluster.brokers.values() if isinstance(host, ClusterBroker) else [host]
        self._registries = [each.broker.registry for each in hosts]
        host.client().command("MAILBOX.CREATE", {"name": name})
        for registry in self._registries:
            self._change(registry.register)
        self._fetch()
        host.loop.run()

    def verdict_for(self, question: str) -> str:
        words = ("reject", "quarantine", "tag", "babble")
        return next((each for each in words if f"please {each}" in question), "allow")

    def answer(self, task: dict[str, Any]) -> None:
        verdict = self.verdict_for(task["payload"])
        body = {"fence": task["fence"], "state": "completed", "result": verdict}
        command = f"TASK.UPDATE.{self._name}.{task['task']}"
        self.publish(command, body)

    def report(self, task: dict[str, Any], event: object) -> None:
        body = {"fence": task["fence"], "event": event}
        self.publish(f"TASK.UPDATE.{self._name}.{task['task']}", body)

    def close(self) -> None:
        for registry in self._registries:
            self._change(registry.unregister)
        self._registries = []
        super().close()

    def _change(self, method: Callable[..., None]) -> None:
        failures: list[object] = []
        method(self._card, lambda failure, *_: failures.append(failure), client=self._registrant)
        self._host.loop.run_until(lambda: bool(failures))
        assert failures == [None], failures

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        fields = json.loads(payload)
        if fields["error"] or "messages" not in fields:
            return
        for task in fields["messages"]:
            self.seen.append(json.loads(task["payload"]))
            (self.held.append if self.is_paused else self.answer)(task)
        self._fetch()

    def _fetch(self) -> None:
        if self._registries:
            self.publish(f"MSG.FETCH.{self._name}", _FETCH)
