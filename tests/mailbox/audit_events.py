"""A broker with an audit log in this process, and functions that read its events."""

from typing import Any

import msgspec

from broker_node.mailbox.audit_log import SlotAudit
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.testing.broker import InProcessBroker

DAY_S = 86_400


class RecordingStore(MemoryStore):
    """Keeps the tables of each commit, and can reject the next one."""

    def __init__(self) -> None:
        super().__init__()
        self.commits: list[set[Table]] = []
        self.is_full = False

    def commit(self, batch: Batch) -> None:
        if self.is_full:
            raise error("STORAGE_FULL")
        if batch:
            self.commits.append({Table(number) for number, rows in batch.tables.items() if rows})
        super().commit(batch)


def audited(store: MemoryStore | None = None, **settings: Any) -> InProcessBroker:
    """A broker that keeps audit events for a day."""
    return InProcessBroker(
        store=store, **{"audit_retention_s": DAY_S, "embedding": "none", **settings}
    )


def log_of(broker: InProcessBroker) -> SlotAudit:
    log = broker.broker.partition.audit
    assert log is not None
    return log.logs[0]


def events(broker: InProcessBroker) -> list[dict[str, Any]]:
    """All events, after those without a change are durable too."""
    broker.advance(2)
    log = log_of(broker)
    records = log.read(log.first_offset, 1_000_000)
    assert [record.offset for record in records] == list(range(log.first_offset, log.next_offset))
    return [msgspec.json.decode(record.value) for record in records]


def brief(broker: InProcessBroker) -> list[tuple[str, str, Any, str]]:
    """Command, mailbox, message ids and result of each event."""
    return [
        (each["command"], each.get("mailbox", ""), each.get("msg_ids", []), each["result"])
        for each in events(broker)
    ]
