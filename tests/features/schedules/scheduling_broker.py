"""A broker with the test clock, for tests of schedules."""

from pathlib import Path
from typing import Any, Final

from broker_node.access.rules.principal import Identity, Principal
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import slot_range
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.testing.broker import InProcessBroker, InProcessClient

START_S: Final = 1_800_000_000  # of the clock: 08:00 UTC


class FailingStore(MemoryStore):
    """A store that can reject the commits with messages."""

    is_full = False

    def commit(self, batch: Batch) -> None:
        if self.is_full and batch.tables.get(Table.MESSAGE):
            raise error("STORAGE_FULL")
        super().commit(batch)


class SchedulingBroker:
    """A broker with the mailbox `box`, and the commands for its schedules."""

    def __init__(self, directory: Path | None = None, **settings: Any) -> None:
        self.store = FailingStore()
        self.broker = InProcessBroker(
            directory, store=None if directory else self.store, embedding="none", **settings
        )
        self.client = self.broker.client()
        self.client.command("MAILBOX.CREATE", {"name": "box"})

    def set(self, address: str = "box", **body: Any) -> dict[str, Any]:
        return self.client.command(f"SCHEDULE.SET.{address}", body)

    def schedule(self) -> dict[str, Any]:
        [schedule] = self.client.command("SCHEDULE.LIST.box")["schedules"]
        return dict(schedule)

    def messages(self, address: str = "box") -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = []
        body = {"from_id": 1, "encoding": "text"}
        while page := self.client.command(f"MSG.QUERY.{address}", body)["messages"]:
            found += page
            body["from_id"] = page[-1]["msg_id"] + 1
        return found

    def due(self, address: str = "box") -> list[float]:
        """The times of the runs, in seconds after the start."""
        return [int(each["headers"]["mq9-due"]) / 1000 - START_S for each in self.messages(address)]

    def jump(self, seconds: float) -> None:
        """The broker stands still for this time."""
        self.broker.clock.advance(seconds)
        self.broker.loop.run()

    def rows(self) -> list[tuple[bytes, bytes]]:
        return self.broker.broker.store.scan(Table.SCHEDULE, *slot_range(None), 100)

    def eve(self, *lines: str) -> InProcessClient:
        access = self.broker.broker.access
        access.load("\n".join(lines))
        eve = self.broker.client()
        eve.access = access.access_of(Identity(Principal("eve"), "key", ""), "192.0.2.1")
        return eve
