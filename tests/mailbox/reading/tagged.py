"""A mailbox whose readers filter by tags, on a broker that counts the messages that it reads."""

from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Row, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker, header_block


class MessageCountingStore(MemoryStore):
    """Counts the MESSAGE rows that are read with their values."""

    messages_read = 0

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        rows = super().scan(table, start, stop, limit, bytes_max)
        if table == Table.MESSAGE:
            self.messages_read += len(rows)
        return rows

    def get(self, table: Table, key: bytes) -> bytes | None:
        self.messages_read += table == Table.MESSAGE
        return super().get(table, key)


class TaggedBox:
    """The mailbox `box`. The default group is `g`."""

    def __init__(self, **settings: Any) -> None:
        self.store = MessageCountingStore()
        self.broker = InProcessBroker(store=self.store, **settings)
        self.client = self.broker.client()
        self.command("MAILBOX.CREATE", name="box")

    def command(self, command: str, /, **body: Any) -> dict[str, Any]:
        reply = self.client.command(command, body)
        assert reply["error"] == "", reply
        return reply

    def send(self, *tags: str, **headers: Any) -> int:
        """Send one message for each tag, and return the id of the last."""
        for tag in tags[:-1]:
            self.client.publish("MSG.SEND.box", b"m", header_block(tags=tag, **headers))
        reply = self.client.send("box", b"m", tags=tags[-1], **headers)
        assert reply["error"] == "", reply
        self.client.received.clear()
        return int(reply["msg_id"])

    def fetch(
        self, tags: object = "", count: int = 1000, group: str = "g", **body: Any
    ) -> list[int]:
        config = {"num_msgs": count, "max_wait_ms": 0, "hold": True}
        reply = self.command("MSG.FETCH.box", group_name=group, tags=tags, config=config, **body)
        return [each["msg_id"] for each in reply["messages"]]

    def ack(self, msg_ids: list[int], group: str = "g", **body: Any) -> None:
        self.command("MSG.ACK.box", group_name=group, msg_ids=msg_ids, mode="single", **body)

    def drain(self, tags: object = "", group: str = "g") -> list[int]:
        """Fetch and acknowledge until nothing is left, and return the ids."""
        received = []
        while msg_ids := self.fetch(tags, group=group):
            self.ack(msg_ids, group)
            received += msg_ids
        return received

    def summary(self, group: str = "g") -> dict[str, Any]:
        groups: list[dict[str, Any]] = self.command("MAILBOX.INFO.box")["groups"]
        return next(each for each in groups if each["name"] == group)

    def take_reads(self) -> int:
        """Return how many messages the broker has read since the last call."""
        count, self.store.messages_read = self.store.messages_read, 0
        return count

    def restart(self) -> None:
        self.broker.restart()
        self.client = self.broker.client()

    @property
    def group(self) -> Group:
        return self.broker.broker.partition.mailboxes.active[b"box"].groups["g"]


@pytest.fixture
def box() -> Iterator[TaggedBox]:
    tagged = TaggedBox()
    yield tagged
    tagged.broker.close()
