"""Short leases and promises in the simulated cluster, whose clock makes times exact."""

from collections.abc import Callable

import pytest

from broker_node.cluster.replication.promises import PROMISE_S
from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as raft
from meta_service.elections import COMPARE_WAIT_MS
from mq9.common.config.limits import CLOCK_RATES
from tests.cluster import failovers
from tests.cluster.failovers import FailoverSimulation
from tests.cluster.simulated_broker import InvariantError
from tests.fuzz.seeds import seeds


def started() -> FailoverSimulation:
    """Broker `a` leads slot 0."""
    world = FailoverSimulation(1)
    world.reply_s = (0.01,)
    world.run(4)
    return world


def serving(world: FailoverSimulation, slot: int = 0) -> list[str]:
    return [
        name
        for name, broker in world.brokers.items()
        if slot in broker.partitions and broker.session.lease_holds()
    ]


def time_until(world: FailoverSimulation, is_reached: Callable[[], bool]) -> float:
    begun_s = world.now_s
    while not is_reached():
        world.run(world.now_s + 0.05)
        world.check_one_serves(0)
        assert world.now_s < begun_s + 20
    return world.now_s - begun_s


def is_written(world: FailoverSimulation, name: str) -> bool:
    count = len(world.written)
    world.brokers[name].partitions[0].write()
    world.run(world.now_s + 0.5)
    return len(world.written) > count


@pytest.mark.parametrize("part", seeds(0, slow=2, long=50))
def test_no_schedule_has_two_leaders(part: int) -> None:
    for seed in range(4 * part, 4 * part + 4):
        failovers.run(seed)


# --- Short leases -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", [FailoverSimulation.kill, FailoverSimulation.isolate])
def test_successor_serves_soon_after_the_connections_have_closed(
    fault: Callable[[FailoverSimulation, str], None],
) -> None:
    world = started()
    world.run(world.now_s + 0.1)  # just after a heartbeat
    fault(world, "a")
    assert time_until(world, lambda: serving(world) == ["b"]) < 1.4


def test_broker_that_serves_longer_than_it_has_asked_is_detected() -> None:
    world = started()
    session = world.brokers["a"].session
    # a whole lease, of which the meta service does not know
    session.lease.on_renewed(session.incarnation, world.now_s, rev=0)
    world.isolate("a")
    with pytest.raises(InvariantError, match="is served by"):
        world.run(world.now_s + 3)


def test_pause_of_the_whole_machine_closes_no_partition() -> None:
    world = started()
    for broker in world.brokers.values():
        broker.busy_until_s = broker.paused_until_s = world.now_s + 1.5
    world.run(world.now_s + 2)
    assert serving(world) == ["a"]
    assert not world.counts


# --- Promises ---------------------------------------------------------------------------------------------------------


def without_meta() -> FailoverSimulation:
    world = started()
    world.is_meta_down = True
    world.run(world.now_s + 5)
    return world


def test_cluster_serves_without_the_meta_service() -> None:
    world = without_meta()
    assert not world.brokers["a"].session.has_meta_lease()
    assert is_written(world, "a")
    world.heal()
    world.run(world.now_s + 3)
    assert is_written(world, "a")
    assert "paused" not in world.counts


def test_cluster_stops_without_the_meta_service_and_one_broker() -> None:
    """Broker `d` is no replica of the slot. But it may reach the meta service, and revoke rights there."""
    world = without_meta()
    world.partition("a", "d")
    assert time_until(world, lambda: not serving(world)) <= PROMISE_S + 0.05


def test_broker_with_older_rights_gets_no_promise() -> None:
    world = started()
    world.partition("a", "meta")
    world.command(rules.configure, meta.Configure(rebalance=False))
    assert time_until(world, lambda: not serving(world)) < 1.2


def test_no_promises_at_a_low_recorded_level() -> None:
    world = started()
    world.view.config.feature_level = 6
    world.command(rules.configure, meta.Configure())
    world.run(world.now_s + 1)
    world.is_meta_down = True
    world.run(world.now_s + 3)
    assert not serving(world)


def replace_leader_that_has_promises(*, forgets: bool = False) -> None:
    """The meta service ends the session of `a`, which knows nothing of it."""
    world = started()
    world.partition("a", "meta")
    time_until(world, lambda: not world.brokers["a"].session.has_meta_lease())
    assert serving(world) == ["a"]
    world.isolate("a")
    if forgets:
        world.brokers["b"].replicator.promises._given_until_s.clear()
    world.command(
        rules.fence, raft.Fence(node="a", incarnation=world.brokers["a"].session.incarnation)
    )
    time_until(world, lambda: serving(world) == ["b"])


def test_successor_keeps_its_promise() -> None:
    replace_leader_that_has_promises()


def test_broken_promise_is_detected() -> None:
    with pytest.raises(InvariantError, match="is served by"):
        replace_leader_that_has_promises(forgets=True)


def test_election_by_logs_waits_longer_than_a_promise() -> None:
    assert PROMISE_S * CLOCK_RATES < COMPARE_WAIT_MS / 1000
