"""The entries of several slots in one message (decision 0011). Broker `a` leads all slots, and `b` follows."""

from __future__ import annotations

from typing import Any

import pytest

from broker_node.cluster.replication.entries import read_entries, read_stored
from broker_node.cluster.replication.leader import State
from broker_node.storage.interface import Table
from broker_node.storage.records import seal
from mq9.errors import Mq9Error, error
from mq9.limits import META_SLOTS_MAX, PEER_MESSAGE_BYTES_MAX, SHARED_ENTRY_BYTES_MAX
from mq9.v1 import meta_pb2 as meta
from mq9.v1 import peer_pb2 as peer
from tests.cluster.single_replicator import SingleReplicator

SLOTS = (1, 2, 3)


class RecordingLink:
    is_congested = is_half_full = False
    incarnation = 1

    def __init__(self, node: str) -> None:
        self.node = node
        self.sent: list[Any] = []

    def send(self, kind: str, message: Any) -> None:
        self.sent.append(message)

    def send_row(self, kind: str, row: object, size: int) -> None:
        raise AssertionError("replication sends no rows")

    def flush(self) -> None:
        """Nothing is queued."""

    def take(self) -> list[Any]:
        sent, self.sent = self.sent, []
        return sent


class Pair:
    def __init__(self, *, reads_entries: bool = True) -> None:
        self.a, self.b = SingleReplicator(), SingleReplicator()
        self.b.session.node = "b"
        self.to_b, self.to_a = RecordingLink("b"), RecordingLink("a")
        self.committed: list[int] = []
        self._reads_entries = reads_entries
        for broker in (self.a, self.b):
            broker.session.slots = {
                slot: meta.Slot(slot=slot, epoch=1, ver=1, primary="a", replicas="ab", isr="ab") for slot in SLOTS
            }
            broker.start()
        self.a.replicator.on_link_up(self.to_b)
        self.a.loop.run()
        self.settle()
        assert sorted(self.a.served) == [*SLOTS]

    def write(self, *sizes: int) -> None:
        """One commit with a row of this size in each slot."""
        for slot, size in zip(SLOTS, sizes, strict=True):
            key = slot.to_bytes(2) + b"key"
            self.a.served[slot].batch.put(Table.MESSAGE, key, seal(key, bytes(size)))
            self.a.served[slot].then(self._on_committed, slot)
        self.a.loop.run()

    def _on_committed(self, failure: Mq9Error | None, slot: int) -> None:
        assert failure is None
        self.committed.append(slot)

    def deliver(self) -> None:
        """`b` gets the messages, but does not commit them yet."""
        self.b.replicator.on_appends(self.to_a, self.to_b.take())

    def reply(self) -> list[Any]:
        self.b.loop.run()
        acks = self.to_a.take()
        for ack in acks:
            ack.reads_entries &= self._reads_entries
        self.a.replicator.on_acks(self.to_b, acks)
        self.a.loop.run()
        return acks

    def settle(self) -> None:
        while self.to_b.sent:
            self.deliver()
            self.reply()


def test_entries_of_a_commit_share_a_message_and_a_reply() -> None:
    pair = Pair()
    pair.write(1, 2, 3)
    [message] = pair.to_b.sent
    assert [entry.slot for entry in read_entries(message.entries)] == [*SLOTS]
    pair.deliver()
    assert pair.to_a.sent == [], "they are not durable"
    [ack] = pair.reply()
    assert [entry.slot for entry in read_stored(ack.stored)] == pair.committed == [*SLOTS]
    for table in (Table.MESSAGE, Table.SLOT):
        assert pair.b.store.scan(table, b"", b"\xff", 9) == pair.a.store.scan(table, b"", b"\xff", 9) != []


@pytest.mark.parametrize(("reads_entries", "alone"), [(True, [2]), (False, [1, 2, 3])], ids=["large", "earlier release"])
def test_entry_has_its_own_message(alone: list[int], *, reads_entries: bool) -> None:
    pair = Pair(reads_entries=reads_entries)
    pair.write(1, SHARED_ENTRY_BYTES_MAX, 1)
    assert [message.slot for message in pair.to_b.sent if not message.entries] == alone
    pair.settle()
    assert sorted(pair.committed) == [*SLOTS]


def test_entries_of_all_slots_fit_into_a_message() -> None:
    """The size of an entry may lack the keys of its messages, which are smaller than their records."""
    assert 2 * SHARED_ENTRY_BYTES_MAX * META_SLOTS_MAX < PEER_MESSAGE_BYTES_MAX


def test_rejected_entry_does_not_affect_the_others() -> None:
    pair = Pair()
    pair.b.replicator.followers[2].invalidate()
    pair.write(1, 1, 1)
    pair.deliver()
    rejected, _ = pair.reply()
    assert (rejected.slot, rejected.result) == (2, peer.AppendAck.MISMATCH)
    assert pair.committed == [1, 3]


@pytest.mark.parametrize("is_received", [False, True])
def test_entry_of_a_replaced_leader_is_not_acknowledged(*, is_received: bool) -> None:
    pair = Pair()
    pair.write(1, 1, 1)
    if is_received:
        pair.deliver()
    pair.b.replicator.followers[2].observe_epoch(2)
    pair.deliver()
    pair.b.loop.run()
    assert [entry.slot for ack in pair.to_a.sent if ack.stored for entry in read_stored(ack.stored)] == [1, 3]


def test_entry_of_a_slot_that_has_moved_is_not_stored() -> None:
    pair = Pair()
    pair.b.session.slots[2] = meta.Slot(slot=2, epoch=1, ver=2, primary="a", replicas="ac", isr="ac")
    pair.write(1, 1, 1)
    pair.settle()
    assert pair.committed == [1, 3]


def test_failed_commit_acknowledges_no_entry() -> None:
    pair = Pair()
    pair.write(1, 1, 1)
    pair.deliver()

    def fail(batch: object) -> None:
        raise error("STORAGE_FULL")

    pair.b.store.commit = fail  # type: ignore[method-assign]  # a MemoryStore has no disk that could fail
    assert [(ack.slot, ack.result) for ack in pair.reply()] == [(slot, peer.AppendAck.FAILED) for slot in SLOTS]
    assert pair.committed == []


def test_entries_that_a_full_link_loses_are_repaired() -> None:
    pair = Pair()
    pair.to_b.is_congested = True
    pair.write(1, 1, 1)
    assert {leader.replicas["b"].state for leader in pair.a.replicator.leaders.values()} == {State.UNREACHABLE}
    pair.to_b.is_congested = False
    pair.a.tick(1)
    pair.settle()
    assert pair.committed == [*SLOTS]
