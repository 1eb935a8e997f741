"""The rules of the leader and the follower of a slot, one by one. simulation.py tests them together."""

from collections import deque
from collections.abc import Callable

import pytest

from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.leader import (
    BUSY_ROWS_MIN,
    ISR_RETRY_S,
    NEAR_COMMIT_S_MAX,
    Leader,
)
from broker_node.cluster.replication.shard_log import ShardLog, decode_rows, encode
from broker_node.cluster.replication.snapshot import SnapshotKind, SnapshotTransfer
from broker_node.storage.interface import TABLE_COUNT, Batch, Table
from broker_node.storage.layout import FORMAT_KEY, sequence_key
from broker_node.storage.records import with_checksum
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from mq9.errors import Mq9Error, StorageError
from tests.cluster.stub_host import INCARNATIONS, KEYS, SLOT, StubHost, StubLink, message_keys

SHARD = range(SLOT, SLOT + 1)


class ReplicatedSlot:
    """The leader `a` and its followers `b` and `c`. Their messages wait until `deliver` is called."""

    def __init__(self, isr: str = "abc") -> None:
        self.hosts = {name: StubHost(name) for name in INCARNATIONS}
        self.view = meta.Slot(slot=SLOT, epoch=1, ver=1, primary="a", replicas="abc", isr=isr)
        self.leader = Leader(self.hosts["a"], self.view, ShardLog(self.hosts["a"].store, SHARD))
        self.followers = {
            name: Follower(self.hosts[name], ShardLog(self.hosts[name].store, SHARD), 0)
            for name in "bc"
        }
        self.committed: list[bytes] = []
        self.leader.begin()
        self.run()

    def run(self) -> None:
        for host in self.hosts.values():
            host.loop.run()

    def write(self, key: bytes) -> None:
        """Make one entry, and store it on the disk of the leader."""
        self.leader.commit.batch.put(Table.MESSAGE, key, with_checksum(key, b"x"))
        self.leader.commit.then(self._on_committed, key)
        self.run()

    def _on_committed(self, failure: Mq9Error | None, key: bytes) -> None:
        assert failure is None
        self.committed.append(key)

    def deliver(
        self, *names: str, change: Callable[[peer.AppendAck], None] = lambda ack: None
    ) -> None:
        """Deliver all messages to and from these followers. `change` can change the replies."""
        host = self.hosts["a"]
        while messages := [each for each in host.sent if each[0] in names]:
            host.sent = [each for each in host.sent if each[0] not in names]
            links = {name: StubLink() for name in names}
            for node, kind, message in messages:
                follower = self.followers[node]
                (follower.on_append if kind == "appends" else follower.on_snapshot_part)(
                    links[node], message
                )
            self.run()
            for name, link in links.items():
                for ack in link.acks:
                    change(ack)
                    assert not self.leader.on_ack(name, ack), "there is no newer epoch"
                self.run()

    def change_isr(self, isr: str) -> None:
        """The meta service has changed the in-sync set."""
        view = meta.Slot()
        view.CopyFrom(self.view)
        view.ver += 1
        view.isr[:] = isr
        self.view = view
        self.leader.on_slot_changed(view)


# --- The leader ---------------------------------------------------------------------------------------------------


def test_entry_is_committed_when_the_in_sync_set_has_it() -> None:
    slot = ReplicatedSlot()
    slot.deliver("b", "c")
    slot.write(KEYS[0])
    slot.deliver("b")
    assert slot.committed == []
    slot.deliver("c")
    assert slot.committed == [KEYS[0]]
    assert [slot.hosts[name].store.get(Table.MESSAGE, KEYS[0]) for name in "abc"] == [
        with_checksum(KEYS[0], b"x")
    ] * 3


def _write_many_rows(slot: ReplicatedSlot) -> None:
    for key in KEYS[1:BUSY_ROWS_MIN]:
        slot.leader.commit.batch.put(Table.MESSAGE, key, with_checksum(key, b"x"))
    slot.write(KEYS[0])


@pytest.mark.parametrize(
    ("situation", "entries"), [("busy", 2), ("small entry", 4), ("distant replica", 4)]
)
def test_changes_behind_a_large_entry_share_the_next_one(situation: str, entries: int) -> None:
    slot = ReplicatedSlot()
    if situation == "distant replica":
        slot.hosts["a"].clock.advance(2 * NEAR_COMMIT_S_MAX)
    slot.deliver("b", "c")
    before = slot.leader.log.last
    if situation == "small entry":
        slot.write(KEYS[0])
    else:
        _write_many_rows(slot)
    for key in KEYS[-3:]:
        slot.write(key)
    seen: list[int] = []
    slot.leader.commit.when_settled(lambda _: seen.append(len(slot.committed)))
    slot.deliver("b", "c")
    assert slot.leader.log.last - before == entries
    assert slot.committed == [KEYS[0], *KEYS[-3:]]
    assert seen == [4], "a reader waits for the held changes too"
    assert set(KEYS[-3:]) <= set(message_keys(slot.hosts["c"]))


@pytest.mark.parametrize("cause", ["size", "close_batch"])
def test_held_changes_can_leave_before_the_commit(cause: str) -> None:
    slot = ReplicatedSlot()
    slot.deliver("b", "c")
    _write_many_rows(slot)
    slot.write(KEYS[-1])
    assert len(slot.leader.pending) == 1
    if cause == "size":
        slot.leader.commit.batch.put(
            Table.MESSAGE, KEYS[-2], with_checksum(KEYS[-2], bytes(200_000))
        )
        slot.write(KEYS[-3])
    else:
        slot.leader.commit.close_batch()
        slot.run()
    assert len(slot.leader.pending) == 2
    assert KEYS[-1] in message_keys(slot.hosts["a"])


def test_held_changes_fail_when_the_leader_ends() -> None:
    slot = ReplicatedSlot()
    slot.deliver("b", "c")
    slot.leader.commit.batch.update({Table.MESSAGE: dict.fromkeys(KEYS, b"x")})
    failures: list[Mq9Error | None] = []
    for _ in range(2):
        slot.leader.commit.then(failures.append)
        slot.run()
    assert len(slot.leader.pending) == 1
    slot.leader.end()
    assert [failure and failure.code for failure in failures] == ["UNAVAILABLE"] * 2
    assert slot.hosts["a"].uncommitted_bytes == 0


def test_too_small_in_sync_set_commits_nothing() -> None:
    slot = ReplicatedSlot(isr="a")
    slot.write(KEYS[0])
    assert (slot.committed, slot.leader.committed) == ([], 0)
    slot.deliver("b")
    assert slot.committed == [], "b has stored the entry, but is not in sync yet"
    slot.change_isr("ab")
    assert slot.committed == [KEYS[0]]


def test_replica_joins_the_in_sync_set_when_it_has_everything() -> None:
    slot = ReplicatedSlot(isr="ab")
    slot.deliver("b")
    for key in KEYS[:3]:
        slot.write(key)
    slot.deliver("b")
    assert slot.leader.replicated_offset == slot.leader.log.last > 1
    complete: list[peer.AppendAck] = []

    def reduce_offset(ack: peer.AppendAck) -> None:
        """The replica seems to have the first entry of the epoch, and no other."""
        if ack.result == peer.AppendAck.ACCEPTED:
            complete.append(peer.AppendAck.FromString(ack.SerializeToString()))
            ack.offset = slot.leader.epoch_start_offset

    slot.deliver("c", change=reduce_offset)
    assert slot.leader.replicas["c"].match_offset == slot.leader.epoch_start_offset
    assert slot.hosts["a"].isr_requests == []
    slot.leader.tick()
    assert slot.hosts["a"].isr_requests == []
    slot.leader.on_ack("c", complete[-1])
    assert slot.hosts["a"].isr_requests == [["a", "b", "c"]]


@pytest.mark.parametrize("field", ["incarnation", "epoch"])
@pytest.mark.parametrize("by", [-1, 1])
def test_ack_of_another_process_or_epoch_is_ignored(field: str, by: int) -> None:
    slot = ReplicatedSlot(isr="ab")
    slot.deliver("b")
    slot.write(KEYS[0])
    slot.deliver("b", change=lambda ack: setattr(ack, field, getattr(ack, field) + by))
    assert slot.committed == []
    valid = {"incarnation": INCARNATIONS["b"], "epoch": 1}
    for values, committed in ((valid | {field: valid[field] + by}, []), (valid, [KEYS[0]])):
        slot.leader.on_ack(
            "b",
            peer.AppendAck(
                slot=SLOT, offset=slot.leader.log.last, result=peer.AppendAck.ACCEPTED, **values
            ),
        )
        assert slot.committed == committed


@pytest.mark.parametrize(("epoch", "is_replaced"), [(1, False), (2, True)])
def test_leader_is_replaced_when_a_replica_knows_a_newer_epoch(
    epoch: int, *, is_replaced: bool
) -> None:
    slot = ReplicatedSlot()
    slot.deliver("b")
    ack = peer.AppendAck(
        slot=SLOT, epoch=epoch, incarnation=INCARNATIONS["b"], result=peer.AppendAck.STALE_EPOCH
    )
    assert slot.leader.on_ack("b", ack) is is_replaced


def test_snapshot_does_not_contain_corrupt_records() -> None:
    host = StubHost("a")
    batch = Batch()
    for key in KEYS[:3]:
        batch.put(Table.MESSAGE, key, with_checksum(key, b"x"))
    host.store.commit(batch)
    log = ShardLog(host.store, SHARD)
    transfer = SnapshotTransfer(1, 1, log, 0, kind=SnapshotKind.SPANS)
    transfer.next_part()
    rows = decode_rows(transfer.with_rows().rows)
    assert list(rows[Table.MESSAGE]) == KEYS[:3]
    batch = Batch()
    batch.put(Table.MESSAGE, KEYS[1], with_checksum(KEYS[1], b"x")[:-1] + b"y")
    host.store.commit(batch)
    with pytest.raises(Mq9Error, match="fails its checksum"):
        SnapshotTransfer(1, 1, log, 0, kind=SnapshotKind.SPANS).next_part()


def test_leader_reports_its_corruption_and_repairs_no_replica() -> None:
    slot = ReplicatedSlot(isr="ab")
    slot.deliver("b")
    slot.write(KEYS[0])
    batch = Batch()
    batch.put(Table.MESSAGE, KEYS[0], b"damaged")
    slot.hosts["a"].store.commit(batch)
    slot.deliver("c")
    assert isinstance(slot.leader.corruption, StorageError)
    assert slot.hosts["c"].store.get(Table.MESSAGE, KEYS[0]) is None


def test_member_leaves_the_in_sync_set_before_a_snapshot() -> None:
    """The snapshot begins with deleting its data.

    While it still counted as a member, the leader's disk was the only copy.
    """
    slot = ReplicatedSlot()
    slot.deliver("b", "c")
    slot.write(KEYS[0])
    slot.deliver("b", "c")
    slot.followers["b"].invalidate()
    slot.run()
    slot.write(KEYS[1])
    slot.deliver("b", "c")
    assert slot.hosts["a"].isr_requests == [["a", "c"]]
    assert slot.hosts["b"].store.get(Table.MESSAGE, KEYS[0]) is not None
    slot.change_isr("ac")
    slot.deliver("b", "c")
    assert slot.committed == KEYS[:2]
    assert slot.hosts["b"].store.get(Table.MESSAGE, KEYS[1]) is not None
    slot.hosts["a"].clock.advance(ISR_RETRY_S)
    slot.write(KEYS[2])
    slot.deliver("b", "c")
    assert slot.hosts["a"].isr_requests[-1] == ["a", "b", "c"]


def test_replica_is_intact_when_it_has_an_entry_of_the_epoch() -> None:
    """A member that gave the slot up because of corruption stays in the set for some time."""
    slot = ReplicatedSlot(isr="ab")
    assert not slot.leader.has_intact_replica()
    slot.deliver("c")
    assert not slot.leader.has_intact_replica(), "c is not in sync"
    slot.deliver("b")
    assert slot.leader.has_intact_replica()


# --- The follower -------------------------------------------------------------------------------------------------


def follower_with_one_entry() -> tuple[StubHost, Follower]:
    """The entry is of epoch 5."""
    host = StubHost("b")
    follower = Follower(host, ShardLog(host.store, SHARD), 5)
    first = peer.Append(slot=SLOT, epoch=5, previous=0, offset=1)
    first.rows = encode(
        {
            int(Table.MESSAGE): {KEYS[0]: with_checksum(KEYS[0], b"x")},
            int(Table.META): {sequence_key(SLOT): b"1"},
        }
    )
    link = StubLink()
    follower.on_append(link, first)
    host.loop.run()
    assert link.results() == [(peer.AppendAck.ACCEPTED, 5)]
    return host, follower


def test_entry_of_an_older_epoch_is_refused() -> None:
    host, follower = follower_with_one_entry()
    link = StubLink("c")
    rows = encode({int(Table.MESSAGE): {KEYS[1]: b"stale"}})
    follower.on_append(link, peer.Append(slot=SLOT, epoch=4, previous=1, offset=2, rows=rows))
    host.loop.run()
    assert link.results() == [(peer.AppendAck.STALE_EPOCH, 5)]
    assert (follower.log.last, message_keys(host)) == (1, [KEYS[0]])


def test_snapshot_of_an_older_epoch_is_refused() -> None:
    host, follower = follower_with_one_entry()
    link = StubLink("c")
    rows = encode({int(Table.MESSAGE): {KEYS[1]: b"stale"}})
    follower.on_snapshot_part(
        link, peer.CopyRows(slot=SLOT, epoch=4, copy=1, first=True, last=True, rows=rows)
    )
    host.loop.run()
    assert link.results() == [(peer.AppendAck.STALE_EPOCH, 5)]
    assert (follower.log.needs_snapshot, message_keys(host)) == (False, [KEYS[0]])


def test_invalid_data_stays_invalid_after_a_restart() -> None:
    host, follower = follower_with_one_entry()
    follower.invalidate()
    host.loop.run()
    restarted = Follower(host, ShardLog(host.store, SHARD), 5)
    for each in (follower, restarted):
        assert each.log.needs_snapshot
        link = StubLink()
        probe = peer.Append(slot=SLOT, epoch=5, previous=1, offset=1, probe=1)
        probe.history.add(epoch=5, start=1)
        each.on_append(link, probe)
        host.loop.run()
        (reply,) = link.acks
        assert reply.position.needs_snapshot
        assert reply.offset == 0
        each.on_append(link, peer.Append(slot=SLOT, epoch=5, previous=1, offset=2, rows=encode({})))
        host.loop.run()
        assert link.results()[1:] == [(peer.AppendAck.MISMATCH, 5)]


def test_slot_that_has_moved_leaves_no_rows() -> None:
    host, follower = follower_with_one_entry()
    calls: list[bool] = []
    follower.wipe(lambda: calls.append(True), forget=True)
    host.loop.run()
    assert calls == [True]
    assert [key for table in Table for key in host.store.keys(table, b"", b"\xff" * 40, 100)] == [
        FORMAT_KEY
    ]
    assert ShardLog(host.store, SHARD).is_empty


def test_slot_is_incomplete_until_the_snapshot_is_complete() -> None:
    host, follower = follower_with_one_entry()
    follower.wipe(lambda: None)
    host.loop.run()
    assert message_keys(host) == []
    assert ShardLog(host.store, SHARD).needs_snapshot


def test_rows_of_a_newer_release_are_rejected() -> None:
    """The follower keeps its data and its link, and the leader continues without it."""
    slot = ReplicatedSlot()
    slot.deliver("b", "c")
    follower, link = slot.followers["b"], StubLink()
    last = follower.log.last
    entry = peer.Append(
        slot=SLOT,
        epoch=1,
        previous=last,
        offset=last + 1,
        rows=encode({TABLE_COUNT: {b"key": b"value"}}),
    )
    follower.on_append(link, entry)
    assert (link.results(), follower.log.last) == ([(peer.AppendAck.FAILED, 1)], last)
    slot.write(KEYS[0])
    slot.deliver("b", "c")
    assert slot.committed == [KEYS[0]]


def test_slow_replica_is_named_as_the_cause(caplog: pytest.LogCaptureFixture) -> None:
    slot = ReplicatedSlot()
    slot.deliver("b", "c")
    host = slot.hosts["a"]
    latency = host.commit.latency
    latency.start(host.loop, 1.0, deque())
    arrival_s = latency.arrival_s
    slot.write(KEYS[0])
    slot.deliver("b")
    host.loop.advance(3)
    slot.deliver("c")
    assert slot.committed == [KEYS[0]]
    latency.on_slow("MSG.SEND", SLOT, arrival_s, is_forwarded=False)
    host.loop.advance(1)
    assert latency.stalls == {"replica": 1}
    parts = "seconds=3.00 cause=replica peer=c gc=0.00 disk=0.00 loop=0.00 replica=3.00"
    assert f"slow request: command=MSG.SEND slot={SLOT} {parts}" in caplog.text
    assert f"stall: {parts}" in caplog.text


@pytest.mark.parametrize("survives", [True, False])
def test_reader_shares_the_outcome_of_the_last_entry(survives: bool) -> None:
    slot = ReplicatedSlot()
    slot.deliver("b", "c")
    commit = slot.leader.commit
    assert commit.is_settled
    results: list[Mq9Error | None] = []
    commit.batch.put(Table.MESSAGE, KEYS[0], with_checksum(KEYS[0], b"x"))
    commit.then(results.append)
    slot.run()
    slot.deliver("b")
    last_offset = slot.leader.log.last
    commit.when_settled(results.append)
    slot.run()
    assert (commit.is_settled, results, slot.leader.log.last) == (False, [], last_offset)
    if survives:
        slot.deliver("c")
    else:
        slot.leader.end()
    assert [result is None for result in results] == [survives, survives]
    assert commit.is_settled is survives
