"""The audit logs of all slots share one size limit."""

import re
from collections.abc import Iterator
from contextlib import closing

import pytest

from broker_node.mailbox.audit_log import SlotAudit
from broker_node.storage.interface import Table
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.audit_events import DAY_S

BUDGET_BYTES = 6000  # about 70 events


class AuditedCluster(InProcessCluster):
    """Two brokers, each with one mailbox."""

    def __init__(self) -> None:
        super().__init__("ab", audit_retention_s=DAY_S, audit_max_bytes=BUDGET_BYTES)
        self.boxes = {name: self.address_at(name) for name in "ab"}
        self.sender = self["a"].client()
        for box in self.boxes.values():
            self.sender.command("MAILBOX.CREATE", {"name": box})

    def send_to(self, name: str, count: int) -> None:
        for _ in range(count):
            assert not self.sender.send(self.boxes[name], b"x")["error"]
        self.exchange_reports()

    def exchange_reports(self) -> None:
        for _ in range(2):
            self.advance(1.5)
            for name, other in ("ab", "ba"):
                self[name].broker.disk.peers = {other: self[other].broker.disk.report}

    def log_of(self, name: str) -> SlotAudit:
        slot = self.slot(self.boxes[name])
        partition = self[self.leaders[slot][0]].partition(slot)
        assert partition is not None
        assert partition.audit is not None
        return partition.audit.logs[slot]

    def stored_bytes(self) -> int:
        rows = self.store.scan(Table.AUDIT, b"", b"\xff", 10_000)
        return sum(len(key) + len(value) for key, value in rows)

    def evicted(self) -> int:
        return sum(self[name].broker.counters.audit_events_evicted for name in "ab")


@pytest.fixture
def audited() -> Iterator[AuditedCluster]:
    with closing(AuditedCluster()) as cluster:
        yield cluster


def test_one_slot_can_use_the_whole_budget(audited: AuditedCluster) -> None:
    audited.send_to("a", 55)
    assert audited.stored_bytes() > 0.6 * BUDGET_BYTES
    assert (audited.log_of("a").first_offset, audited.evicted()) == (0, 0)


def test_largest_log_makes_space_even_if_it_is_idle(
    audited: AuditedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    audited.send_to("a", 100)
    audited.send_to("b", 25)
    assert 0.95 * BUDGET_BYTES < audited.stored_bytes() <= BUDGET_BYTES
    assert audited.log_of("b").first_offset == 0
    audited["a"].broker.disk.evictions.flush()
    logged = re.findall(r"audit log is full: deleted (\d+) events", caplog.text)
    assert sum(map(int, logged)) == audited.evicted() == audited.log_of("a").first_offset


def test_expiry_and_moves_evict_nothing(audited: AuditedCluster) -> None:
    """The next leader must count neither the expired rows, nor its predecessor's last report."""
    audited.send_to("a", 55)
    audited.clock.advance(DAY_S)
    audited.exchange_reports()
    audited.send_to("b", 55)
    for name, leader in ("ab", "ba"):
        audited.move(audited.slot(audited.boxes[name]), leader)
    audited.exchange_reports()
    assert (audited.log_of("a").first_offset, audited.evicted()) == (55, 0)
