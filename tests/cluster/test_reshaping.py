"""Splits and merges in the simulation: with a crash at each step, with disks that forget, and with a replica that is far behind.

At the start, the slots 0 to 2 are a shard with the replicas a, b and c, and a leads it.
"""

import heapq
from itertools import count

import pytest

from broker_node.cluster.replication import leader, shard_logs
from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.split_or_merge import SplitOrMerge
from broker_node.storage.interface import Batch, Table
from meta_service import reshaping
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster import simulation
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.storage_faults import StorageFaultSimulation

CHANGES = {"split": ([0], [1, 2]), "merge": ([0, 1, 2], [])}
RESULTS = {"split": range(1), "merge": range(3)}


@pytest.fixture
def patch():
    """The simulation runs with other limits and rules, as in test_simulation.py."""
    with pytest.MonkeyPatch.context() as context:
        yield context


@pytest.fixture
def wiped(patch):
    """The brokers that have deleted a shard, for a snapshot."""
    names, wipe = [], Follower.wipe

    def record(self, *arguments, **options):
        names.append(self.host.session.node)
        wipe(self, *arguments, **options)

    patch.setattr(Follower, "wipe", record)
    return names


def write(world, seconds=0.2):
    for slot, partition in world.brokers["a"].partitions.items():
        if slot < 3:
            partition.write()
    world.run(world.now_s + seconds)


def before(kind):
    world = StorageFaultSimulation(1, width=3)
    world.reply_s = (0.01,)
    world.run(2)
    write(world, 1)
    if kind == "merge":
        world.brokers["a"].reshape(*CHANGES["split"])
        world.run(world.now_s + 3)
        write(world, 1)
    return world


def is_done(world, kind):
    first = world.brokers["a"].replicator.leaders.get(0)
    return (
        first is not None
        and first.shard == RESULTS[kind]
        and {0, 1, 2} <= world.brokers["a"].partitions.keys()
    )


def run_steps(world, kind, steps):
    """Begin the change, and let so many commits of the disks and the meta service happen."""

    def progress():
        return world.changed_rev, sum(map(len, world.commits.values()))

    write(world, 0)
    world.brokers["a"].reshape(*CHANGES[kind])
    for _ in range(steps):
        last = progress()
        while progress() == last and not is_done(world, kind):
            world.now_s, _, call = heapq.heappop(world._events)
            call()
            assert world.now_s < 30


@pytest.mark.parametrize("kind", CHANGES)
def test_change_copies_no_message(kind, wiped):
    world = before(kind)
    starts = {name: len(commits) for name, commits in world.commits.items()}
    world.brokers["a"].reshape(*CHANGES[kind])
    world.settle()
    assert is_done(world, kind)
    batches = [batch for name, start in starts.items() for batch in world.commits[name][start:]]
    assert {table for batch in batches for table in batch.tables} == {
        Table.META,
        Table.SLOT,
        Table.SLOT_LOG,
    }
    assert wiped == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", CHANGES)
@pytest.mark.parametrize("victims", ["a", "b", "ab", "abc", "bca"])
@pytest.mark.parametrize("lost_commits", [0, pytest.param(1, marks=pytest.mark.long), 4])
def test_crash_at_each_step_loses_nothing(kind, victims, lost_commits, wiped):
    """The disk of the first victim loses commits, and the broker does not notice it."""
    for steps in count():
        world = before(kind)
        run_steps(world, kind, steps)
        was_done = is_done(world, kind)
        for name in victims:
            world.kill(name)
        if lost_commits:
            world.corrupt.add(victims[0])
            world.return_to(victims[0], len(world.commits[victims[0]]) - lost_commits)
        world.write_for(1, 0.1)
        world.settle()
        if was_done:
            break
    assert steps > 6
    assert {*wiped} <= ({victims[0]} if lost_commits else set()), (
        "an intact replica needs no snapshot"
    )


@pytest.mark.parametrize("kind", CHANGES)
def test_newest_disk_leads_if_all_are_older_than_the_shard(kind):
    """As after a restore of all volumes from snapshots of different moments."""
    world, kept = before(kind), {}
    for name in "acb":
        write(world)
        kept[name] = len(world.commits[name])
    written = set(world.written)
    run_steps(world, kind, 100)
    for name, commits in kept.items():
        world.kill(name)
        world.return_to(name, commits)
    world.written = written
    world.run(world.now_s + 2 * simulation.SESSION_S)
    world.settle()
    assert (world.view.slots[0].primary, shard_of(world.view.slots[0])) == ("b", RESULTS[kind])


def test_logs_of_equal_length_with_other_rows_differ():
    world, offsets = before("merge"), set()
    for longer in range(3):
        logs = shard_logs.ShardLogs(world.stores["b"])
        logs.by_slot[longer].last += 1
        logs.follow(Batch(), [meta.Slot(slots_after=2)])
        offsets.add(logs.by_slot[0].last)
    assert len(offsets) == 3


def test_replica_with_a_late_view_keeps_the_probe(patch):
    """Clients wait until it has replied."""
    patch.setattr(leader, "PROBE_RETRY_S", 1000)
    world = before("split")
    world.brokers["b"].lag_s = 0.2
    run_steps(world, "split", 100)
    assert [list(world.view.slots[slot].isr) for slot in range(3)] == [["a", "b", "c"]] * 3


@pytest.mark.parametrize(
    ("shards", "cuts", "outcome"),
    [
        ([0], [], meta.INVALID),
        ([0], [3], meta.INVALID),
        ([0], [2, 1], meta.INVALID),
        ([0, 6], [], meta.INVALID),
        ([0, 3], [1], meta.INVALID),
        ([], [], meta.INVALID),
        ([0, 3], [], meta.REFUSED),
    ],
)
def test_wrong_request_changes_nothing(shards, cuts, outcome):
    world = simulation.Simulation(1, width=3)
    slots = dict(world.view.slots)
    ends = [
        meta.ShardEnd(slot=slot, epoch=slots[slot].epoch, ver=slots[slot].ver) for slot in shards
    ]
    assert world.command(reshaping.reshape, meta.Reshape(shards=ends, cuts=cuts)).outcome == outcome
    assert world.view.slots == slots


def test_shard_opens_again_after_a_refusal():
    world = before("split")
    world.kill("c")
    write(world, 2)
    world.brokers["a"].reshape(*CHANGES["split"])
    assert 0 not in world.brokers["a"].partitions
    world.run(world.now_s + 3)
    assert (0 in world.brokers["a"].partitions, shard_of(world.view.slots[0])) == (True, range(3))


def test_leader_stays_closed_after_a_stale_reply():
    """The reply to the first copy of the request was lost, and the view is late."""
    world = before("split")
    broker = world.brokers["a"]
    attempt = SplitOrMerge(broker.replicator, [broker.replicator.leaders[0]], [1])
    world.run(world.now_s + 0.5)
    request, broker.lag_s = attempt.step(), 1.0
    outcomes = [world.command(reshaping.reshape, request).outcome for _ in range(2)]
    assert outcomes == [meta.OK, meta.STALE]
    attempt.on_reply(meta.STALE)
    assert (attempt.step(), attempt.is_over) == (None, False)
    world.run(world.now_s + 3)
    assert (attempt.step(), attempt.is_over) == (None, True)


def test_simulation_detects_a_log_that_ignores_the_origin(patch):
    patch.setattr(
        shard_logs, "_position", lambda slot, _: (slot.origin_epoch, 1000 * slot.origin_epoch)
    )
    with pytest.raises(InvariantError):
        test_newest_disk_leads_if_all_are_older_than_the_shard("merge")


@pytest.mark.parametrize("crashes", [False, True])
def test_replica_that_is_far_behind_keeps_its_rows(crashes, wiped, patch):
    """It gets the changes in parts, while clients continue to write. After a crash, the copy continues."""
    patch.setattr(leader, "COPY_BYTES", 500)
    patch.setattr("broker_node.cluster.replication.snapshot.COPY_BYTES", 500)
    world = before("split")
    world.kill("b")
    for _ in range(60):
        write(world, 0.05)
    world.start("b")
    replica = world.brokers["a"].replicator.leaders[0].replicas["b"]
    while replica.snapshot is None or replica.snapshot.part < 5:
        write(world, 0.01)
        assert world.now_s < 30
    if crashes:
        world.kill("b")
        world.start("b")
    while "b" not in world.view.slots[0].isr:
        write(world, 0.005)
        assert world.now_s < 30
    world.settle()
    assert wiped == []
