"""No corrupt disk loses what another replica has, whichever brokers crash and return. The simulation finds each removed repair.

python -m tests.cluster.storage_faults --runs 10000    # takes longer
"""

from collections import Counter
from collections.abc import Callable
from itertools import permutations

import pytest

from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.position_reporter import PositionReporter
from broker_node.cluster.replication.replica import Replica
from broker_node.storage.interface import Table
from broker_node.storage.layout import slot_range
from meta_service import elections, rules
from meta_service.api.v1 import peer_pb2 as peer
from meta_service.change import Change, start_epoch
from tests.cluster import storage_faults
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.simulation import NODES, SESSION_S
from tests.cluster.storage_faults import StorageFaultSimulation
from tests.fuzz.seeds import seeds

PARTS_IN_CI, PARTS = 2, 200
PART_SCHEDULES = 25
MUTANT_SCHEDULES = 100
LATE_S = 30.0  # longer than the meta service waits for a replica


@pytest.mark.parametrize("part", seeds(1, slow=PARTS_IN_CI, long=PARTS))
@pytest.mark.slow
def test_no_storage_fault_loses_acknowledged_changes(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(part * PART_SCHEDULES, (part + 1) * PART_SCHEDULES):
        counts.update(storage_faults.run(seed).counts)
    kinds = (
        "lost end",
        "ignored sync",
        "old copy",
        "unreadable",
        "changed bit",
        "all crashed",
        "compared",
    )
    assert all(counts[kind] for kind in kinds), counts


# --- Rare schedules. Slot 0 has the replicas a, b and c, and a leads it -----------------------------------------------


def crash(world: StorageFaultSimulation, victim: str) -> None:
    for name in NODES:
        world.kill(name)
    world.corrupt.add(victim)


def come_back(
    world: StorageFaultSimulation, order: tuple[str, ...], late_s: float = LATE_S
) -> None:
    """The last broker is late."""
    for name in order[:-1]:
        world.start(name)
        world.write_for(1, 0.2)
    world.write_for(late_s, 1)
    world.start(order[-1])
    world.settle()


def lose_one_of_two_copies(
    order: tuple[str, ...], *, is_known: bool, is_unnoticed: bool = False
) -> None:
    """The slot has committed without c, and b loses the last entry. If b does not know that, the entry is a second old.

    `is_unnoticed`: it is newer than the mark, and the last broker returns while the meta service waits.
    """
    world = StorageFaultSimulation(1)
    world.run(3)
    world.kill("c")
    world.write_for(2 * SESSION_S, 0.2)
    world.run(world.now_s + 2)
    count, written = len(world.commits["b"]), len(world.written)
    world.brokers["a"].partitions[0].write()
    while len(world.written) == written:
        world.run(world.now_s + 0.001)
    world.run(world.now_s + (0 if is_known or is_unnoticed else 1))
    crash(world, "b")
    world.return_to("b", count)
    if is_known:
        world.knows_loss.add("b")
    come_back(world, order, 2 * SESSION_S if is_unnoticed else LATE_S)


def lose_an_entry_unnoticed() -> None:
    lose_one_of_two_copies(("b", "c", "a"), is_known=False, is_unnoticed=True)


def corrupt_the_newest_log() -> None:
    """Only a has the last entry, so it leads. But it cannot read this entry for the repair of the others."""
    world = StorageFaultSimulation(1)
    world.run(3)
    world.write_for(2, 0.2)
    for name in "bc":
        world.partition("a", name)
    world.brokers["a"].partitions[0].write()
    world.run(world.now_s + 0.05)
    crash(world, "a")
    newest = world.stores["a"].last(Table.MESSAGE, *slot_range(0))
    assert newest is not None
    world.change_row("a", Table.MESSAGE, *newest)
    world.heal()
    world.settle()


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "unknown"])
@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_second_copy_survives_every_order_of_return(order: tuple[str, ...], is_known: bool) -> None:
    lose_one_of_two_copies(order, is_known=is_known)


def test_election_waits_for_the_only_intact_copy() -> None:
    lose_an_entry_unnoticed()


def test_leader_that_cannot_repair_the_others_is_replaced() -> None:
    corrupt_the_newest_log()


# --- Removed repairs --------------------------------------------------------------------------------------------------

Mutant = Callable[[pytest.MonkeyPatch], None]


def trust_a_broker_that_returns(patch: pytest.MonkeyPatch) -> None:
    """A broker with the same disk stays in sync, and may lead at once."""
    rejoin = rules._rejoin

    def stay(change: Change, number: int, node: str, lost_disk: bytes) -> None:
        slot = change.peek_slot(number)
        if (
            lost_disk
            or node not in slot.isr
            or (slot.primary not in {"", node} and change.is_serving(slot.primary))
        ):
            rejoin(change, number, node, lost_disk)
        else:
            start_epoch(change.slot(number), node)

    patch.setattr(rules, "_rejoin", stay)


def forget_eligible_replicas(patch: pytest.MonkeyPatch) -> None:
    """Only the in-sync set counts."""
    patch.setattr(
        rules,
        "_shrink_isr",
        lambda change, slot, staying: slot.isr.__setitem__(slice(None), staying),
    )


def commit_without_eligible_replicas(patch: pytest.MonkeyPatch) -> None:
    """A replica stays eligible although the slot commits without it."""
    update = Leader._update_members

    def ignore(self: Leader) -> None:
        update(self)
        self._has_eligible = False

    patch.setattr(Leader, "_update_members", ignore)


def ignore_a_known_loss(patch: pytest.MonkeyPatch) -> None:
    """A broker that has found corruption stays a holder."""
    rejoin = rules._rejoin
    patch.setattr(
        rules,
        "_rejoin",
        lambda change, number, node, disk: rejoin(
            change, number, node, disk.removeprefix(rules.CORRUPT_DISK)
        ),
    )


def elect_the_oldest_log(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        elections,
        "max",
        lambda values, *more, **key: max(values, *more, **key) if more else min(values),
        False,
    )


def report_no_marks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PositionReporter, "_committed", lambda self: [])


def wait_for_no_replica(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(elections, "COMPARE_ALONE_WAIT_MS", 0)


def keep_a_leader_that_cannot_repair(patch: pytest.MonkeyPatch) -> None:
    """A corrupt leader hands over only to a replica that has stored an entry of its epoch."""
    on_probed = Leader._on_probed

    def forget(self: Leader, replica: Replica, ack: peer.AppendAck) -> None:
        try:
            on_probed(self, replica, ack)
        finally:
            replica.is_complete = False

    patch.setattr(Leader, "_on_probed", forget)


def random_schedules() -> None:
    for seed in range(MUTANT_SCHEDULES):
        storage_faults.run(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "schedule"),
    [
        (trust_a_broker_that_returns, random_schedules),
        (forget_eligible_replicas, random_schedules),
        (commit_without_eligible_replicas, random_schedules),
        (elect_the_oldest_log, random_schedules),
        (wait_for_no_replica, lose_an_entry_unnoticed),
        (ignore_a_known_loss, lambda: lose_one_of_two_copies(("b", "c", "a"), is_known=True)),
        (report_no_marks, lambda: lose_one_of_two_copies(("b", "c", "a"), is_known=False)),
        (keep_a_leader_that_cannot_repair, corrupt_the_newest_log),
    ],
)
def test_simulation_detects_a_removed_repair(
    mutant: Mutant, schedule: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    with pytest.raises(InvariantError):
        schedule()
