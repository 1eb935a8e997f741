"""A copy continues after broken links, new leaders and restarts, and sends only the rows that the replica lacks.

python -m tests.cluster.slow_links --runs 10000    # takes longer
"""

from collections import Counter

import pytest

from broker_node.cluster.replication import follower
from broker_node.cluster.replication.snapshot_sender import SnapshotSender
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import message_key, pack_u64, slot_range
from broker_node.storage.records import MailboxState, pack_state, with_checksum
from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster import slow_links
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.simulation import ALL, small_limits
from tests.cluster.simulation_steps import Mutant, move
from tests.cluster.slow_links import SlowLinkSimulation
from tests.fuzz.seeds import seeds

PARTS_IN_CI, PARTS = 2, 1000
PART_SCHEDULES = 10
PART_BYTES = 1000  # at most, with the small limits


@pytest.mark.parametrize("part", seeds(1, slow=PARTS_IN_CI, long=PARTS))
@pytest.mark.slow
def test_each_copy_ends_under_faults_that_repeat(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(part * PART_SCHEDULES, (part + 1) * PART_SCHEDULES):
        counts.update(slow_links.run(seed).counts)
    assert counts["slow link"], counts


def calm_world() -> SlowLinkSimulation:
    """Slot 0 has the replicas a, b and c, and a leads it."""
    world = SlowLinkSimulation(1)
    world.reply_s = (0.01,)
    world.run(3)
    return world


def move_during(fault: str) -> None:
    with small_limits(1):
        world = calm_world()
        world.move_during(getattr(world, fault))
        assert world.now_s > 3 * slow_links.FAULT_S
        world.end_faults()
        world.run(world.now_s + 3)
        assert world._content("d", 0) == world._content("a", 0)


@pytest.mark.parametrize("fault", ["break_links", "change_leader", "restart_receiver"])
def test_copy_continues_after_each_interruption(fault: str) -> None:
    move_during(fault)


def test_operator_limits_the_rate_and_sees_the_progress() -> None:
    with small_limits(1):
        world, rate = calm_world(), 2000
        size_bytes, leader = world.fill(), world.brokers["a"].replicator.leaders[0]
        messages = world.stores["a"].scan(Table.MESSAGE, *slot_range(0), ALL)
        key, batch = pack_u64(1), Batch()
        state = MailboxState(
            0, (0, 0, 0, 0), size=sum(len(value) for _, value in messages), delayed=0, last_ms=0
        )
        batch.put(Table.STATE, key, pack_state(key, state))
        world.stores["a"].commit(batch)
        world.command(rules.configure, meta.Configure(copy_bytes_per_s=rate))
        move(world, add="d", remove="c")
        world.run(world.now_s + 5)
        [job] = leader.snapshots.jobs()
        assert world.copied_bytes == pytest.approx(5 * rate, rel=0.15)
        assert (job.node, job.reason) == ("d", "the copy rate is limited")
        assert (job.done_bytes, job.total_bytes) == pytest.approx((5 * rate, size_bytes), rel=0.15)
        assert job.remaining_s == pytest.approx(size_bytes / rate - 5, rel=0.3)
        world.command(rules.configure, meta.Configure(copy_bytes_per_s=0))
        world.run(world.now_s + 2)
        assert (leader.snapshots.jobs(), "d" in world.view.slots[0].isr) == ([], True)


def repair(rows: str) -> int:
    """Change the rows of b, which notices it. Returns the bytes of its repair."""
    with small_limits(1):
        world = calm_world()
        world.fill()
        keys, batch = world.stores["b"].keys(Table.MESSAGE, *slot_range(0), ALL), Batch()
        if rows == "damaged":
            batch.put(Table.MESSAGE, keys[len(keys) // 2], b"damaged")
        for number in range(12_000 if rows == "surplus" else 0):
            key = message_key(1, 3, number)
            batch.put(Table.MESSAGE, key, with_checksum(key, b""))
        world.stores["b"].commit(batch)
        world.brokers["b"].replicator.followers[0].invalidate()
        world.break_links("b")
        world.copied_bytes = 0
        world.run(world.now_s + 5)
        assert "b" in world.view.slots[0].isr
        assert world._content("b", 0) == world._content("a", 0)
        return world.copied_bytes


@pytest.mark.parametrize("rows", ["damaged", "surplus"])
def test_wrong_rows_cost_one_part(rows: str) -> None:
    """The surplus rows need several commits."""
    assert 0 < repair(rows) < PART_BYTES


# --- Removed repairs --------------------------------------------------------------------------------------------------


def find_no_equal_rows(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(follower, "has_same_rows", lambda *_: False)


def begin_again(patch: pytest.MonkeyPatch) -> None:
    find_no_equal_rows(patch)
    patch.setattr(SnapshotSender, "resume", lambda *_: False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "fault"), [(begin_again, "break_links"), (find_no_equal_rows, "change_leader")]
)
def test_simulation_detects_a_removed_repair(
    mutant: Mutant, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    with pytest.raises(InvariantError, match="has not ended"):
        move_during(fault)


def test_same_leader_compares_nothing_again(monkeypatch: pytest.MonkeyPatch) -> None:
    find_no_equal_rows(monkeypatch)
    move_during("break_links")
