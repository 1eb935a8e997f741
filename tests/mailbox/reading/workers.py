"""Senders and workers of the mailbox `box`, which use the commands of the protocol."""

import re
from typing import Any

from broker_node.mailbox.state.group import Group
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.crashing_broker import CrashingBroker

_IDS = re.compile(
    rb"mq9-msg-id: (\d+)\r\n.*mq9-deliveries: (\d+)\r\n.*mq9-fence: ([0-9a-f]+)", re.DOTALL
)


class Box:
    """The mailbox `box` with the group `g`."""

    def __init__(self, **settings: Any) -> None:
        self.broker = CrashingBroker(**settings)
        self.client = self.broker.client()
        self.command("MAILBOX.CREATE", name="box")

    def command(self, command: str, /, **body: Any) -> dict[str, Any]:
        reply = self.client.command(command, body)
        assert reply["error"] == ""
        return reply

    def update(self, **options: Any) -> None:
        self.command("MAILBOX.UPDATE.box", **options)

    def send(self, keys: str | list[str], **headers: Any) -> None:
        """One message for each key; `-` has none."""
        for key in keys:
            self.client.publish(
                "MSG.SEND.box",
                key.encode(),
                header_block(**headers, **({} if key == "-" else {"fair_key": key})),
            )
        self.broker.loop.run()
        self.client.received.clear()

    def fetch(self, count: int = 100, **config: Any) -> list[int]:
        config |= {"num_msgs": count, "max_wait_ms": 0, "hold": True}
        return [
            each["msg_id"]
            for each in self.command("MSG.FETCH.box", group_name="g", config=config)["messages"]
        ]

    def ack(self, *msg_ids: int) -> None:
        self.command("MSG.ACK.box", group_name="g", msg_ids=msg_ids, mode="single")

    def crash(self) -> None:
        self.broker.crash()
        self.client = self.broker.client()

    @property
    def group(self) -> Group:
        return self.broker.broker.partition.mailboxes.active[b"box"].groups["g"]


class Worker:
    """A client with an open window, which knows the subject for the outcome of each message."""

    def __init__(
        self,
        broker: InProcessBroker,
        size: int = 4,
        group: str = "g",
        tags: object = None,
        **config: Any,
    ) -> None:
        self.broker, self.client = broker, broker.client()
        self.subjects: dict[int, bytes] = {}
        self.group = group
        self.reply = self.client.publish(
            "MSG.FETCH.box",
            {"group_name": group, "tags": tags, "config": {"window": size, **config}},
        )
        broker.loop.run()

    def take(self) -> list[tuple[int, int, bytes]]:
        """New messages: id, deliveries, payload."""
        found = []
        for header, payload in self.client.replies(self.reply):
            match = _IDS.search(header)
            assert match is not None, payload
            self.subjects[int(match[1])] = self.client.outcomes.pop(0)
            found.append((int(match[1]), int(match[2]), payload))
        return found

    def ids(self) -> list[int]:
        return [msg_id for msg_id, _, _ in self.take()]

    def report(
        self, msg_id: int, payload: bytes = b"", *, client: InProcessClient | None = None
    ) -> None:
        """Publish to the reply subject of a message, without a reply."""
        self.broker.broker.on_command(
            client or self.client, self.subjects[msg_id], b"", b"", payload
        )
        self.broker.loop.run()

    def request(
        self, msg_id: int, payload: bytes = b"", *, client: InProcessClient | None = None
    ) -> dict[str, Any]:
        """The same with a reply."""
        return (client or self.client).command(
            self.subjects[msg_id].decode().removeprefix("$mq9.AI."), payload
        )


def send(sender: InProcessClient, *payloads: bytes) -> None:
    for payload in payloads:
        assert sender.send("box", payload)["error"] == ""
