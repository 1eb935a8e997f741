"""No older state of the meta service destroys data, and the service learns the newer one.

python -m tests.cluster.restores --runs 10000    # takes longer
"""

import hashlib
from collections import Counter
from collections.abc import Callable

import pytest

from broker_node.cluster.replication import replicator
from broker_node.cluster.replication.releases import MovedShardDeletions
from broker_node.cluster.replication.stored_view import (
    VIEW_KEY,
    StoredView,
    endangered_shard,
    load_view,
)
from broker_node.storage.interface import Batch, Table
from meta_service import learning, rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.versions import contains
from meta_service.change import View
from mq9.common.config.limits import META_RUNS_MAX
from tests.cluster import restores
from tests.cluster.restores import RestoreSimulation
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.simulation import NODES, SESSION_S
from tests.cluster.simulation_steps import Mutant, finish_move, move
from tests.fuzz.seeds import seeds

PARTS_IN_CI, PARTS = 2, 500
PART_SCHEDULES = 20
Backup = tuple[int, View]


@pytest.mark.parametrize("part", seeds(1, slow=PARTS_IN_CI, long=PARTS))
@pytest.mark.slow
def test_no_older_meta_service_loses_acknowledged_changes(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(part * PART_SCHEDULES, (part + 1) * PART_SCHEDULES):
        counts.update(restores.run(seed).counts)
    assert all(
        counts[kind] for kind in ("restored", "rebuilt", "learned", "moves ended", "split")
    ), counts


# --- Single schedules. At the backup, slot 0 has the replicas a, b and c, and a leads it ------------------------------


def write(world: RestoreSimulation) -> None:
    world.run(world.now_s + SESSION_S + 1)
    world.brokers[world.view.slots[0].primary].partitions[0].write()
    world.run(world.now_s + 1)


def set_users(world: RestoreSimulation, document: str) -> None:
    previous = hashlib.sha256(world.view.config.access.encode()).digest()
    world.command(
        rules.configure,
        meta.Configure(access=meta.AccessChange(document=document, previous=previous)),
    )
    world.run(world.now_s + 1)


def moved_after_backup() -> tuple[RestoreSimulation, Backup]:
    """d has replaced c, and the slot has got another message."""
    world = RestoreSimulation(1)
    write(world)
    backup = world.backups[-1]
    move(world, add="d", remove="c")
    finish_move(world)
    write(world)
    return world, backup


def kill_all(world: RestoreSimulation) -> None:
    for name in NODES:
        world.kill(name)


def run_with(world: RestoreSimulation, names: str, duration_s: float = 20) -> None:
    for name in names:
        world.start(name)
    world.run(world.now_s + duration_s)


@pytest.mark.parametrize("is_rebuilt", [False, True], ids=["restored", "rebuilt"])
@pytest.mark.parametrize("do_brokers_run", [False, True], ids=["stopped", "running"])
def test_service_learns_replicas_and_users_without_a_copy(
    is_rebuilt: bool, do_brokers_run: bool
) -> None:
    world, backup = moved_after_backup()
    set_users(world, "user ann")
    rows = world._content("d", 0)
    if not do_brokers_run:
        kill_all(world)
    for store in world.stores.values():
        store.commit = lambda batch, commit=store.commit: commit(without_messages(batch))
    world.rebuild() if is_rebuilt else world.restore(backup)
    world.settle()
    config = world.view.config
    assert sorted(world.view.slots[0].isr) == ["a", "b", "d"]
    assert (config.cluster_id, config.access, config.replication_factor, config.min_in_sync) == (
        b"sim",
        "user ann",
        3,
        2,
    )
    assert world._content("d", 0) == rows
    assert len(world.written) == 2


def without_messages(batch: Batch) -> Batch:
    assert not batch.tables.get(Table.MESSAGE), "a message was copied or deleted"
    return batch


def test_first_broker_with_an_empty_disk_is_no_holder() -> None:
    """The meta node and b were on the same machine."""
    world, backup = moved_after_backup()
    kill_all(world)
    world.kill_and_wipe("b")
    world.restore(backup)
    run_with(world, "bc", 60)
    assert (world.view.slots[0].primary, sorted(world.view.slots[0].isr)) == ("", ["a", "d"])
    world.settle()


def test_late_broker_does_not_undo_newer_users() -> None:
    world, backup = moved_after_backup()
    for name in "abc":
        world.kill(name)
    set_users(world, "user dismissed")
    world.kill("d")
    world.restore(backup)
    run_with(world, "abc")
    set_users(world, "user ann")
    world.settle()
    assert (world.counts["learned"], world.view.config.access) == (2, "user ann")


def test_broker_keeps_its_data_if_others_have_continued() -> None:
    """b and c have missed all changes after the backup, and start long before the others."""
    world = RestoreSimulation(1)
    write(world)
    backup = world.backups[-1]
    world.kill("c")
    move(world, add="d", remove="c")
    world.kill("b")
    finish_move(world)
    write(world)
    rows = world._content("d", 0)
    world.written.clear()  # b serves without the second message
    kill_all(world)
    world.restore(backup)
    run_with(world, "bc")
    assert world.view.slots[0].primary == "b"
    with pytest.raises(
        InvariantError, match="has continued slot 0 on b, c, perhaps with older data"
    ):
        world.start("d")
    world.run(world.now_s + 5)
    assert world._content("d", 0) == rows


def test_replica_keeps_its_data_until_the_leader_confirms() -> None:
    world = RestoreSimulation(1)
    write(world)
    move(world, add="d", remove="c")
    world.run(world.now_s + 1)
    world.partition("a", "c")
    finish_move(world)
    world.run(world.now_s + 3)
    assert "c" not in world.view.slots[0].replicas
    assert world._content("c", 0)
    world.settle()
    assert not world._content("c", 0)


def restore_without_stored_views(patch: pytest.MonkeyPatch) -> RestoreSimulation:
    """As below the feature level for stored views. Only d starts."""
    store_no_view(patch)
    world, backup = moved_after_backup()
    kill_all(world)
    world.restore(backup)
    run_with(world, "d")
    return world


def test_view_alone_deletes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(restore_without_stored_views(monkeypatch)._content("d", 0)) == 3


def test_disk_without_a_view_shows_that_the_service_is_older() -> None:
    world, (_, old) = moved_after_backup()
    world.transfer(0, "d")
    write(world)
    views = [meta.Delta(slots=view.slots.values()) for view in (old, world.view)]
    assert [endangered_shard(world.stores["d"], "d", view) for view in views] == [range(1), None]
    assert endangered_shard(world.stores["a"], "a", views[0]) is None, (
        "a replica compares its log in the election"
    )


def test_corrupt_view_counts_as_missing() -> None:
    world, _ = moved_after_backup()
    batch = Batch()
    batch.put(Table.META, VIEW_KEY, b"damaged")
    assert load_view(world.stores["a"]) is not None
    world.stores["a"].commit(batch)
    assert load_view(world.stores["a"]) is None


def test_restarts_of_the_service_are_no_restore() -> None:
    world, _ = moved_after_backup()
    version = load_view(world.stores["a"]).version
    for number in range(META_RUNS_MAX + 2):
        world.run_id += 1
        world.command(rules.drain, meta.Drain(node="c", cancel=bool(number % 2)))
        assert contains(world.view.runs(), version)
    assert len(world.view.config.runs) == META_RUNS_MAX


def test_service_refuses_wrong_views_and_a_rebuild_of_its_data() -> None:
    world, backup = moved_after_backup()
    assert (
        "needs meta nodes with empty directories"
        in world.command(learning.rebuild, meta.Rebuild()).text
    )
    world.restore(backup)
    changes: dict[str, Callable[[meta.KnownView], object]] = {
        "another cluster": lambda known: setattr(known.config, "cluster_id", b"other"),
        "--slots 7": lambda known: setattr(known.config, "slots", 7),
        "all slots": lambda known: known.shards.pop(),
        "all their replicas": lambda known: known.brokers.pop(),
    }
    for text, change in changes.items():
        known = load_view(world.stores["a"])
        change(known)
        assert text in world.command(learning.learn, known).text


# --- Removed repairs --------------------------------------------------------------------------------------------------


def store_no_view(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StoredView, "stage", lambda *_: False)


def confirm_no_release(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replicator, "may_release", lambda *_: False)


def delete_without_a_confirmation(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        MovedShardDeletions, "add", lambda _, follower: follower.wipe(lambda: None, forget=True)
    )


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [store_no_view, confirm_no_release])
def test_simulation_detects_a_removed_repair(
    mutant: Mutant, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    with pytest.raises(InvariantError):
        list(map(restores.run, range(PART_SCHEDULES)))


def test_deletion_without_a_confirmation_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    delete_without_a_confirmation(monkeypatch)
    assert not restore_without_stored_views(monkeypatch)._content("d", 0)
