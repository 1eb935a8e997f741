"""A follower respects the reserve of its disk. Clients can always delete, and then the shard accepts messages again.

python -m tests.cluster.full_disks --runs 10000    # takes longer
"""

from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from broker_node.cluster.replication.free_space import space_level_of
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.snapshot import SnapshotKind, SnapshotTransfer
from broker_node.mailbox.disk_space import DiskSpace
from broker_node.storage.interface import StoreStat
from meta_service.api.v1 import peer_pb2 as peer
from tests.cluster import full_disks
from tests.cluster.full_disks import (
    MESSAGE_BYTES,
    RESERVE_BYTES,
    DiskSpaceSimulation,
    FullDiskSimulation,
    MachineDisk,
)
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.simulation import NODES, SESSION_S, small_limits
from tests.cluster.simulation_steps import Mutant
from tests.fuzz.seeds import seeds

PARTS_IN_CI, PARTS = 2, 500
PART_SCHEDULES = 20
FITTING = 20  # messages above the reserve of a small disk
SENT = 3 * RESERVE_BYTES // MESSAGE_BYTES


@pytest.mark.parametrize("part", seeds(1, slow=PARTS_IN_CI, long=PARTS))
@pytest.mark.slow
def test_no_full_disk_loses_changes_or_blocks_deletions(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(part * PART_SCHEDULES, (part + 1) * PART_SCHEDULES):
        counts.update(full_disks.run(seed).counts)
    assert all(counts[kind] for kind in ("filled", "refused", "IN_RESERVE", "NO_ROOM")), counts


@pytest.mark.parametrize("part", seeds(1, slow=1, long=PARTS))
@pytest.mark.slow
def test_healthy_shards_serve_on_disks_that_other_programs_share(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(part * PART_SCHEDULES, (part + 1) * PART_SCHEDULES):
        counts.update(full_disks.run_shared(seed).counts)
    assert all(counts[kind] for kind in ("shared", "reclaimed", "at the floor", "served")), counts


@pytest.mark.parametrize(
    ("free", "writable", "space_level"),
    [
        (100, True, "ENOUGH_ROOM"),
        (99, False, "IN_RESERVE"),
        (75, False, "IN_RESERVE"),
        (74, False, "NO_ROOM"),
        (10, True, "ENOUGH_ROOM"),
        (100, False, "NO_ROOM"),
    ],
)
def test_space_follows_the_reserve(free: int, writable: bool, space_level: str) -> None:
    """The last two stores have free pages in their file, and have had no space for a commit."""
    assert (
        peer.Room.Name(space_level_of(StoreStat(0, 0, free, 1000, writable, reserve_bytes=100)))
        == space_level
    )


# --- Single schedules. Slot 0 has the replicas a, b and c, and a leads it ---------------------------------------------


@pytest.fixture
def small_parts() -> Iterator[None]:
    """As on real disks, a part is much smaller than the reserve."""
    with small_limits(1):
        yield


def world_with_small_disks(small: str) -> FullDiskSimulation:
    class SmallDisks(FullDiskSimulation):
        sizes = {  # noqa: RUF012
            name: RESERVE_BYTES + FITTING * MESSAGE_BYTES if name in small else 1 << 30
            for name in NODES
        }

    world = SmallDisks(1)
    world.reply_s = (0.01,)
    world.run(3)
    return world


def send(world: FullDiskSimulation, count: int) -> None:
    for _ in range(count):
        if 0 in world.brokers["a"].partitions and world.accepts_messages(world.brokers["a"], 0):
            world.brokers["a"].partitions[0].write()
        world.run(world.now_s + 0.1)


def registrations(world: FullDiskSimulation) -> int:
    return world.view.config.last_incarnation - len(NODES)


def fill_two_followers() -> None:
    world = world_with_small_disks("bc")
    send(world, SENT)
    if min(world.disk(name).free_bytes for name in "bc") < RESERVE_BYTES * 3 / 4:
        raise InvariantError("the followers have filled their reserve")
    assert (len(world.view.slots[0].isr), registrations(world)) == (3, 0)
    assert FITTING < len(world.written) < FITTING + 10
    world.settle()


def fill_one_follower() -> None:
    world = world_with_small_disks("c")
    send(world, SENT)
    if world.disk("c").free_bytes < RESERVE_BYTES / 2:
        raise InvariantError("the follower has filled its reserve")
    assert (sorted(world.view.slots[0].isr), registrations(world), len(world.written)) == (
        ["a", "b"],
        0,
        SENT,
    )
    world.settle()
    assert registrations(world) == 0


def fill_both_at_once() -> None:
    """Another program takes all space, so the followers reject an entry that the leader has stored."""
    world = world_with_small_disks("bc")
    send(world, 5)
    for name in "bc":
        world.disk(name).other_bytes = world.disk(name).free_bytes
    world.brokers["a"].partitions[0].write()
    world.settle()


@pytest.mark.usefixtures("small_parts")
def test_shard_refuses_messages_if_two_replicas_are_full() -> None:
    fill_two_followers()


@pytest.mark.usefixtures("small_parts")
def test_shard_continues_without_one_full_replica() -> None:
    """It returns when clients have deleted messages, although it has missed these entries."""
    fill_one_follower()


@pytest.mark.usefixtures("small_parts")
def test_entry_that_no_follower_can_store_is_undone() -> None:
    fill_both_at_once()


@pytest.mark.usefixtures("small_parts")
def test_full_leader_can_follow_after_it_gave_up_an_entry() -> None:
    """c is out of sync, so the shard needs a and b, and no disk has space for a snapshot."""
    world = world_with_small_disks("c")
    send(world, SENT)
    world.disk("b").other_bytes = world.disk("b").free_bytes
    world.brokers["a"].partitions[0].write()
    world.run(world.now_s + 0.2)
    world.disk("a").other_bytes = world.disk("a").free_bytes
    world.settle()
    assert world.view.slots[0].primary != "a"


@pytest.mark.usefixtures("small_parts")
def test_entry_is_undone_after_a_restart_of_its_leader() -> None:
    world = world_with_small_disks("")
    send(world, 5)
    for name in "bc":
        world.disk(name).other_bytes = world.disk(name).free_bytes
        world.kill(name)
    world.brokers["a"].partitions[0].write()
    world.run(world.now_s + 2 * SESSION_S)
    world.kill("a")
    world.settle()


@pytest.mark.usefixtures("small_parts")
def test_follower_keeps_its_session_after_a_commit_without_space() -> None:
    """d leads nothing, and follows b in slot 1."""
    world = world_with_small_disks("")
    world.disk("d").other_bytes = world.disk("d").free_bytes
    follower = world.brokers["d"].replicator.followers[1]
    world.brokers["b"].partitions[1].write()
    world.run(world.now_s + 3)
    assert world.brokers["d"].replicator.followers[1] is not follower, "a failed commit replaces it"
    assert (len(world.written), registrations(world)) == (1, 0)


@pytest.mark.usefixtures("small_parts")
def test_equal_disks_become_full_together_and_stay_in_sync() -> None:
    world = world_with_small_disks("abc")
    send(world, SENT)
    assert (len(world.view.slots[0].isr), registrations(world), len(world.written)) == (
        3,
        0,
        FITTING + 1,
    )


def fill_shared_disks_with_tasks() -> None:
    """No other program writes, so all disks are healthy."""

    class EqualDisks(DiskSpaceSimulation):
        sizes = dict.fromkeys(NODES, 40_000)

    world = EqualDisks(1)
    world.reply_s = (0.01,)
    world.run(3)
    for _ in range(120):
        world.store_step(0)
        world.run(world.now_s + 0.1)
    world.run(world.now_s + 2 * SESSION_S)
    world.check_healthy_shards_serve()


@pytest.mark.slow
@pytest.mark.usefixtures("small_parts")
def test_shards_serve_after_tasks_have_filled_shared_disks() -> None:
    fill_shared_disks_with_tasks()


# --- Removed repairs --------------------------------------------------------------------------------------------------


def ignore_the_space_of_followers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "has_capacity", lambda _: True)


def send_to_a_full_follower(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "_is_left_out", lambda *_: False)


def send_no_deletions(patch: pytest.MonkeyPatch) -> None:
    """The keys reach the follower without the span in which it deletes the others."""
    next_part = SnapshotTransfer.next_part

    def without_span(self: SnapshotTransfer) -> peer.CopyRows:
        part = next_part(self)
        if self.kind is SnapshotKind.KEYS:
            part.span.last_table = 0
        return part

    patch.setattr(SnapshotTransfer, "next_part", without_span)


def remove_the_floors(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DiskSpace, "is_above_floor", lambda *_: True)
    patch.setattr(MachineDisk, "hard_floor_bytes", 0)


def reclaim_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StoreStat, "watermark_bytes", 0)


def keep_the_entry(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "waits_for_space", lambda _: False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "schedule"),
    [
        (ignore_the_space_of_followers, fill_two_followers),
        (send_to_a_full_follower, fill_one_follower),
        (send_no_deletions, fill_one_follower),
        (keep_the_entry, fill_both_at_once),
        (remove_the_floors, fill_shared_disks_with_tasks),
        (reclaim_nothing, fill_shared_disks_with_tasks),
    ],
)
@pytest.mark.usefixtures("small_parts")
def test_simulation_detects_a_removed_repair(
    mutant: Mutant, schedule: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    with pytest.raises(InvariantError):
        schedule()
