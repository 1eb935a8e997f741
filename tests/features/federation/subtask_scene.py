"""A parent in `us` whose subtasks are in `eu`, with the requests of both workers."""

from typing import Any

from mq9.testing.broker import InProcessClient
from tests.features.federation.link_requests import FETCH
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.mailbox.mailbox_with_users import good


class Job:
    """The next task of a mailbox, as its worker has it."""

    def __init__(self, worker: InProcessClient, address: str) -> None:
        config = {"num_msgs": 1, "fence": True, "hold": True, "max_wait_ms": 0}
        fetch = {**FETCH, "encoding": "text", "config": config}
        [self.message] = worker.command(f"MSG.FETCH.{address}", fetch)["messages"]
        self.name = f"{address}.{self.message['task']}"
        self.fence = {"fence": self.message["fence"]}
        self._worker = worker

    def update(self, **fields: object) -> None:
        good(self._worker.command(f"TASK.UPDATE.{self.name}", self.fence | fields))

    def submit(self, to: str = "orders.in@eu", key: str = "a", **item: object) -> dict[str, Any]:
        body = {**self.fence, "key": key, "sends": [{"to": to, "payload": "work", **item}]}
        return self._worker.command(f"TASK.SUBMIT.{self.name}", body)


class Scene:
    """The link is down until `connect`."""

    def __init__(self, us: FederatedSite, eu: FederatedSite, **headers: Any) -> None:
        self.us, self.eu = us, eu
        self.wire: Wire
        us.create("planner")
        good(us.operator.send("planner", b"plan", task="new", **headers))
        self.parent = Job(us.operator, "planner")

    def connect(self) -> None:
        self.wire = Wire(self.us, self.eu)
        self.wire.run(3)

    def delegate(self, to: str = "orders.in@eu", **item: object) -> str:
        """Start a subtask, and let the parent wait for it. Returns the id of the subtask."""
        reply = self.parent.submit(to, "a", **item)
        good(reply)
        self.parent.update(wait={"children": [reply["node"]]})
        return str(reply["task"])

    def on_parent(self, verb: str) -> dict[str, Any]:
        return self.us.operator.command(f"TASK.{verb}.{self.parent.name}")

    def nodes(self) -> list[dict[str, Any]]:
        """The descendants of the parent."""
        return list(self.on_parent("TREE")["tasks"][1:])

    def states_in_eu(self, address: str = "orders.in") -> list[str]:
        return [each["state"] for each in self.eu.operator.command(f"TASK.LIST.{address}")["tasks"]]
