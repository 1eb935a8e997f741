"""A parent whose subtasks ask, for the tests of the protocols through which callers see and answer questions."""

from collections.abc import Callable
from typing import Any

# sends a request of the wire protocol, and returns its reply
Command = Callable[[str, dict[str, Any]], dict[str, Any]]
_FETCH = {
    "group_name": "g",
    "deliver": "earliest",
    "encoding": "text",
    "config": {"fence": True, "max_wait_ms": 0},
}


class Family:
    """The worker of one parent, and the workers of its subtasks."""

    def __init__(self, command: Command, address: str, children: str = "children") -> None:
        """Takes the next task of the mailbox `address` as the parent."""
        self._command, self._children = command, children
        self._call("MAILBOX.CREATE", name=children, exist_ok=True)
        (message,) = self._call(f"MSG.FETCH.{address}", **_FETCH)["messages"]
        self.path, self.fence = f"{address}.{message['task']}", message["fence"]
        self.nodes: list[str] = []

    def _call(self, command: str, /, **body: Any) -> dict[str, Any]:
        reply = self._command(command, body)
        assert not reply["error"], reply
        return reply

    def ask(self, question: Any, **form: Any) -> None:
        """Start a subtask that asks."""
        child = {
            "key": f"child {len(self.nodes)}",
            "sends": [{"to": self._children, "payload": "x"}],
        }
        self.nodes.append(self._call(f"TASK.SUBMIT.{self.path}", fence=self.fence, **child)["node"])
        (message,) = self._call(f"MSG.FETCH.{self._children}", **_FETCH)["messages"]
        fields = {
            "fence": message["fence"],
            "state": "input-required",
            "event": question,
            "ask": form or None,
        }
        self._call(f"TASK.UPDATE.{self._children}.{message['task']}", **fields)

    def wait(self) -> None:
        """The parent gives up its worker."""
        self._call(f"TASK.UPDATE.{self.path}", fence=self.fence, wait={"children": self.nodes})

    def answers(self) -> list[str]:
        """The JSON that the subtasks have got since the last call."""
        fetch = _FETCH | {"config": {"fence": True, "max_wait_ms": 0, "num_msgs": 10}}
        return [
            each["payload"]
            for each in self._call(f"MSG.FETCH.{self._children}", **fetch)["messages"]
        ]

    def complete(self, result: Any) -> None:
        """For a parent that has kept its worker."""
        self._call(f"TASK.UPDATE.{self.path}", fence=self.fence, state="completed", result=result)
