"""A mailbox with a content policy, on one broker or in a cluster."""

from collections.abc import Iterator
from typing import Any

import pytest

from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.policy.samples import EXAMPLES


class PolicyMailboxes(TaskMailboxes):
    """Task mailboxes with a content policy. eve sends to `box`, and boss is its worker."""

    def use(self, actions: str, *lines: str) -> None:
        """Give `box` a line with these actions."""
        examples = [EXAMPLES] if "banking" in actions else []
        self.grant("eve may send >", f"check box {actions}", *examples, *lines)

    def request(self, user: str, command: str, body: Any, header: bytes = b"") -> Reply:
        """A command that may wait for the model."""
        client = self.client(user)
        subject = client.publish(command, body, header)
        self.host.loop.run_until(lambda: bool(client.received))
        return client.decode(subject)

    def call(
        self, verb: str, task: Reply, user: str = "eve", header: bytes = b"", **body: Any
    ) -> Reply:
        return self.request(
            user, f"TASK.{verb}.{task['mail_address']}.{task['task']}", body, header
        )

    def offer(self, payload: str, header: bytes = b"") -> Reply:
        return self.request("eve", "MSG.SEND.box", payload.encode(), header)

    def start(self, payload: bytes = b"work", **headers: Any) -> Reply:
        good(self.request("eve", "MSG.SEND.box", payload, header_block(task="new", **headers)))
        return self.take() | {"emitted": 0}

    def emit(self, run: Reply, *parts: object, **body: Any) -> Reply:
        number, run["emitted"] = run["emitted"] + 1, run["emitted"] + len(parts)
        return self.call(
            "EMIT", run, "boss", fence=run["fence"], number=number, parts=parts, **body
        )

    def shown(self, run: Reply) -> str:
        """The live output that a reader gets now."""
        parts = good(self.call("STREAM", run))["parts"]
        return "".join(part["value"] for part in parts if isinstance(part["value"], str))

    def tags(self, run: Reply) -> list[str]:
        return list(self.status(run).get("tags", []))


@pytest.fixture(
    params=[False, pytest.param(True, marks=pytest.mark.slow)], ids=["server", "cluster"]
)
def desk(request: pytest.FixtureRequest) -> Iterator[PolicyMailboxes]:
    with PolicyMailboxes(request.param) as desk:
        yield desk
