"""The state machine: the same commands give the same bytes, and repeated or wrong commands change nothing."""

import random
from pathlib import Path

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.frames import LENGTH
from meta_service.offsets import floors
from meta_service.snapshot import Snapshots, checksum
from meta_service.state import COMMAND_VERSION
from mq9.common.config import limits
from mq9.errors import Mq9Error
from tests.fuzz.seeds import seeds
from tests.meta.commands import BROKERS, StoredStateMachine, random_command, register


@pytest.fixture
def bench(tmp_path: Path) -> StoredStateMachine:
    return StoredStateMachine(tmp_path / "one")


def bootstrap(bench: StoredStateMachine) -> None:
    bench.do(found=pb.Found(cluster_id=b"id", slots=4, replication_factor=3, min_in_sync=2))
    for name in BROKERS:
        bench.do(register=register(name))
    replicas = [["a", "b", "c"], ["b", "c", "d"], ["c", "d", "a"], ["d", "a", "b"]]
    each = [pb.Assignment(slot=n, epoch=0, ver=1, replicas=replicas[n]) for n in range(4)]
    assert bench.do(assign=pb.Assign(assignments=each)).outcome == meta.OK


def fill(bench: StoredStateMachine) -> None:
    """Store so many floors that a snapshot has several chunks."""
    bootstrap(bench)
    for consumer in range(3):
        slot = meta.SlotFloors(slot=0, epoch=1)
        for mailbox in range(limits.META_FLOORS_PER_COMMAND_MAX):
            slot.floors.add(mailbox=mailbox, consumer=consumer, tier=0, floor=1)
        bench.do(offsets=meta.CommitOffsetsRequest(slots=[slot]))


@pytest.mark.parametrize("seed", seeds(2, long=12))
def test_the_same_commands_give_the_same_bytes(tmp_path: Path, seed: int) -> None:
    """Also after restarts that repeat uncommitted commands, and after a snapshot."""
    rng = random.Random(seed)
    one, other = StoredStateMachine(tmp_path / "one"), StoredStateMachine(tmp_path / "other")
    bootstrap(one)
    bootstrap(other)
    accepted = 0
    for number in range(400):
        command = random_command(rng, one.state.view).SerializeToString()
        result = one.raw(command)
        accepted += result.outcome == meta.OK
        assert other.raw(command) == result
        if number % 97 == 0:
            other = restarted(other, tmp_path / "other", crash=number % 2 == 0, one=one)
    assert accepted > 100
    assert one.dump() == other.dump()
    third = installed(one, tmp_path / "third")
    assert third.dump() == one.dump()
    assert third.state.view == one.state.view


def restarted(
    bench: StoredStateMachine, directory: Path, *, crash: bool, one: StoredStateMachine
) -> StoredStateMachine:
    """The bench after a stop, or after a crash that lost the commands since the last flush and applies them
    again."""
    if not crash:
        bench.flush()
    bench.disk.close()
    again = StoredStateMachine(directory)
    for command, index, term in one.journal[again.journal.last_index :]:
        again.journal.add(command, index, term)
    for command, index, _ in again.journal[:]:
        if index > max(again.state.applied, 1):
            again.state.apply(index, command[1:])
    return again


def installed(
    bench: StoredStateMachine, directory: Path, fresh: StoredStateMachine | None = None
) -> StoredStateMachine:
    """A new node, or one that is behind, that was sent a snapshot."""
    bench.flush()
    sender, fresh = Snapshots(bench.disk, bench.flush), fresh or StoredStateMachine(directory)
    receiver = Snapshots(fresh.disk, fresh.flush)
    whole = None
    while whole is None:
        whole = receiver.receive(sender.next_chunk("peer"))
    fresh.state.install(whole)
    fresh.flush()
    return fresh


def test_a_repeated_request_is_applied_once(bench: StoredStateMachine) -> None:
    bootstrap(bench)
    first = bench.do(client="x", seq=5, register=register("a"))
    again = bench.do(client="x", seq=5, register=register("a"))
    assert first == again
    assert bench.do(client="x", seq=4, register=register("a")).outcome == meta.STALE
    assert bench.do(client="x", seq=6, register=register("a")).incarnation == first.incarnation + 1
    assert bench.do(client="y", seq=6, register=register("a")).incarnation == first.incarnation + 2


def test_the_result_of_a_rejected_request_is_not_stored(bench: StoredStateMachine) -> None:
    """A broker that registers before the cluster exists repeats the same request until it is let
    in."""
    assert bench.do(client="x", seq=1, register=register("a")).outcome == meta.REFUSED
    bench.do(found=pb.Found(cluster_id=b"id", slots=4, replication_factor=3, min_in_sync=2))
    assert bench.do(client="x", seq=1, register=register("a")).outcome == meta.OK


def test_the_least_recent_results_are_deleted_first(bench: StoredStateMachine) -> None:
    bootstrap(bench)
    kept = limits.META_CLIENTS_REMEMBERED_MAX
    for number in range(kept):
        bench.do(client=f"c{number}", seq=1, barrier=pb.Barrier())
    bench.do(client="c0", seq=2, barrier=pb.Barrier())  # used again: now c1 is the oldest
    bench.do(client="new", seq=1, barrier=pb.Barrier())
    assert bench.do(client="c0", seq=1, barrier=pb.Barrier()).outcome == meta.STALE
    before = bench.state.view.config.last_incarnation
    assert bench.do(client="c1", seq=1, register=register("a")).incarnation == before + 1


@pytest.mark.parametrize("command", [b"", b"\xff\xff\xff", b"\x08\x01"])
def test_an_unreadable_command_gets_an_error_result(
    bench: StoredStateMachine, command: bytes
) -> None:
    if command == b"":
        with pytest.raises(Mq9Error, match="version 0"):
            bench.raw(command)
        return
    assert bench.raw(command).outcome == meta.INVALID
    assert bench.state.view.config.cluster_id == b""


def test_a_command_of_a_newer_version_stops_the_node(bench: StoredStateMachine) -> None:
    with pytest.raises(Mq9Error, match="use a newer mq9"):
        bench.raw(
            pb.MetaCommand(version=COMMAND_VERSION + 1, barrier=pb.Barrier()).SerializeToString()
        )


@pytest.mark.parametrize("client", ["", "x"])
def test_a_command_that_breaks_an_invariant_changes_no_row(
    bench: StoredStateMachine, caplog: pytest.LogCaptureFixture, client: str
) -> None:
    """This happens if a rule has a bug. The command fails, the log has the reason, and the node continues."""
    bootstrap(bench)
    before, change_count = bench.dump(), len(bench.changes)
    valid, broken = bench.slot(0), meta.Slot()
    broken.CopyFrom(valid)
    broken.isr.append("d")  # d is no replica
    bench.state.view.slots[0] = broken
    result = bench.do(
        client=client, seq=1, transfer=meta.TransferPrimary(slot=0, epoch=1, ver=2, to="d")
    )
    assert (result.outcome, result.text) == (
        meta.REFUSED,
        "transfer failed; the log of the meta service has the reason",
    )
    assert "replicas without an in-sync set, or a member that is no replica; slot 0" in caplog.text
    assert bench.slot(0) is broken
    assert bench.dump() == before
    assert len(bench.changes) == change_count
    bench.state.view.slots[0] = valid
    again = bench.do(
        client=client, seq=1, transfer=meta.TransferPrimary(slot=0, epoch=1, ver=2, to="b")
    )
    assert again.outcome == meta.OK, "the result of the failed command was not stored"


def test_a_rejected_command_changes_no_row(bench: StoredStateMachine) -> None:
    bootstrap(bench)
    before, change_count = bench.dump(), len(bench.changes)
    assert (
        bench.do(transfer=meta.TransferPrimary(slot=0, epoch=1, ver=2, to="d")).outcome
        == meta.REFUSED
    )
    assert (
        bench.do(transfer=meta.TransferPrimary(slot=0, epoch=9, ver=2, to="b")).outcome
        == meta.STALE
    )
    refusal = bench.do(forget=meta.ForgetBroker(node="a"))
    assert refusal.outcome == meta.REFUSED
    assert "run `mq9 cluster drain a --wait` first" in refusal.text
    assert bench.do(drain=meta.Drain(node="nobody")).outcome == meta.INVALID
    assert bench.do(configure=meta.Configure(min_in_sync=9)).outcome == meta.INVALID
    assert bench.dump() == before
    assert len(bench.changes) == change_count


def test_a_cluster_is_created_once(bench: StoredStateMachine) -> None:
    bootstrap(bench)
    bench.do(found=pb.Found(cluster_id=b"other", slots=9, replication_factor=1, min_in_sync=1))
    assert (bench.state.view.config.cluster_id, len(bench.state.view.slots)) == (b"id", 4)


def test_floors_only_grow_until_their_mailbox_is_deleted(bench: StoredStateMachine) -> None:
    bootstrap(bench)

    def floor(mailbox: int, value: int, epoch: int = 1) -> pb.CommandResult:
        slot = meta.SlotFloors(
            slot=1,
            epoch=epoch,
            floors=[meta.Floor(mailbox=mailbox, consumer=1, tier=2, floor=value)],
        )
        return bench.do(offsets=meta.CommitOffsetsRequest(slots=[slot]))

    floor(7, 10)
    floor(7, 5)
    floor(8, 1)
    assert list(floor(7, 99, epoch=2).stale_slots) == [1]
    bench.flush()
    with bench.disk.snapshot() as snapshot:
        assert [(each.mailbox, each.floor) for each in floors(snapshot, 1)] == [(7, 10), (8, 1)]
        assert list(floors(snapshot, 0)) == []
    bench.do(
        offsets=meta.CommitOffsetsRequest(slots=[meta.SlotFloors(slot=1, epoch=1, forget=[7])])
    )
    bench.flush()
    with bench.disk.snapshot() as snapshot:
        assert [each.mailbox for each in floors(snapshot, 1)] == [8]


# --- Snapshots --------------------------------------------------------------------------------------------------------


def test_a_corrupt_or_incomplete_snapshot_is_ignored(
    bench: StoredStateMachine, tmp_path: Path
) -> None:
    fill(bench)
    sender = Snapshots(bench.disk, bench.flush)
    chunks = [sender.next_chunk("peer")]
    while not chunks[-1].last:
        chunks.append(sender.next_chunk("peer"))
    assert len(chunks) > 2
    fresh = StoredStateMachine(tmp_path / "fresh")
    receiver = Snapshots(fresh.disk, fresh.flush)
    assert [receiver.receive(chunk) for chunk in (chunks[0], *chunks[2:])][-1] is None
    corrupt = pb.SnapshotChunk()
    corrupt.CopyFrom(chunks[0])
    corrupt.rows[3].value = corrupt.rows[3].value[:-1] + b"?"
    assert [receiver.receive(chunk) for chunk in (corrupt, *chunks[1:])][-1] is None
    assert [receiver.receive(chunk) for chunk in chunks][-1] is not None


def test_a_snapshot_has_the_state_of_its_start(bench: StoredStateMachine, tmp_path: Path) -> None:
    fill(bench)
    sender = Snapshots(bench.disk, bench.flush)
    chunks = [sender.next_chunk("peer")]
    index = bench.state.applied
    bench.do(drain=meta.Drain(node="a"))
    bench.flush()
    while not chunks[-1].last:
        chunks.append(sender.next_chunk("peer"))
    fresh = StoredStateMachine(tmp_path / "fresh")
    receiver = Snapshots(fresh.disk, fresh.flush)
    whole = [receiver.receive(chunk) for chunk in chunks][-1]
    assert whole is not None
    fresh.state.install(whole)
    assert (fresh.state.applied, fresh.state.view.brokers["a"].drain) == (index, False)


def test_a_snapshot_deletes_old_rows(bench: StoredStateMachine, tmp_path: Path) -> None:
    """The node was behind while the others removed a broker, the floors of a mailbox, and the result of an
    old request."""
    behind = StoredStateMachine(tmp_path / "behind")
    for each in (bench, behind):
        bootstrap(each)
        each.do(register=register("gone"))
        each.do(
            fence=pb.Fence(node="gone", incarnation=each.state.view.brokers["gone"].incarnation)
        )
        floors_ = meta.SlotFloors(
            slot=0, epoch=1, floors=[meta.Floor(mailbox=7, consumer=1, tier=0, floor=5)]
        )
        each.do(offsets=meta.CommitOffsetsRequest(slots=[floors_]))
    assert behind.dump() == bench.dump()
    behind.do(client="long ago", seq=1, drain=meta.Drain(node="d", cancel=True))
    bench.do(forget=meta.ForgetBroker(node="gone"))
    bench.do(
        offsets=meta.CommitOffsetsRequest(slots=[meta.SlotFloors(slot=0, epoch=1, forget=[7])])
    )
    installed(bench, tmp_path, behind)
    assert behind.dump() == bench.dump()
    assert "gone" not in behind.state.view.brokers
    assert behind.state.view == bench.state.view
    last = behind.changes[-1]
    assert last.full, "watchers get the whole state, so that they notice deleted rows"
    assert {broker.id for broker in last.brokers} == set(BROKERS)
    index = bench.state.applied + 1
    command = pb.MetaCommand(
        version=COMMAND_VERSION, client="long ago", seq=1, drain=meta.Drain(node="d")
    ).SerializeToString()
    assert behind.state.apply(index, command) == bench.state.apply(index, command), (
        "no node has the result of the old request"
    )
    assert behind.state.view.brokers["d"].drain


def test_a_crash_during_a_snapshot_keeps_the_old_state(
    bench: StoredStateMachine, tmp_path: Path
) -> None:
    bootstrap(bench)
    sender = Snapshots(bench.disk, bench.flush)
    fresh = StoredStateMachine(tmp_path / "fresh")
    whole = Snapshots(fresh.disk, fresh.flush).receive(sender.next_chunk("peer"))
    assert whole is not None
    fresh.flush()
    fresh.state.install(whole)
    fresh.disk.close()  # before the commit
    again = StoredStateMachine(tmp_path / "fresh")
    assert (again.state.applied, again.state.view.slots) == (0, {})


def test_the_checksum_separates_keys_from_values() -> None:
    assert checksum(1, b"ab", b"c") != checksum(1, b"a", b"bc")
    assert checksum(1, b"a", b"b") != checksum(2, b"a", b"b")
    assert LENGTH.size == 4
