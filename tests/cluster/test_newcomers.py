"""Brokers without data harm only themselves, in the simulated cluster.

python -m tests.cluster.newcomers --runs 1000    # takes longer
"""

from contextlib import closing

import pytest

from broker_node.cluster.replication import promises
from broker_node.cluster.replication.promises import PROMISE_S
from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.cuts import Cuts
from tests.cluster import newcomers
from tests.cluster.newcomers import NO_MISTAKE, NewcomerSimulation
from tests.cluster.simulated_broker import InvariantError
from tests.fuzz.seeds import seeds

MUTANT_SCHEDULES = 30


@pytest.mark.parametrize("seed", seeds(0, slow=1, long=100))
def test_shards_serve_beside_wrongly_configured_brokers(seed):
    newcomers.run(seed)


def all_brokers(brokers, _slots):
    return frozenset(broker.id for broker in brokers)


def isolate_by_all_brokers(patch):
    patch.setattr(newcomers, "data_brokers", all_brokers)


def wait_for_all_promises(patch):
    patch.setattr(promises, "data_brokers", all_brokers)


def copy_without_proof_of_links(patch):
    patch.setattr(Cuts, "unlinked", lambda *_: frozenset())


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "finding"),
    [
        (isolate_by_all_brokers, "the old broker . is isolated|does not show its links"),
        (wait_for_all_promises, "has confirmed nothing"),
        (copy_without_proof_of_links, "gets data, although"),
    ],
)
def test_simulation_detects_that_all_brokers_count(mutant, finding, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(InvariantError, match=finding):
        list(map(newcomers.run, range(MUTANT_SCHEDULES)))


@pytest.mark.slow
@pytest.mark.parametrize(("is_being_added", "serves"), [(False, True), (True, False)])
def test_empty_broker_must_promise_only_while_it_is_added(is_being_added, serves):
    """The leader cannot know whether the meta service has made that broker its successor."""
    with closing(NewcomerSimulation(1)) as world:
        world.command(rules.configure, meta.Configure(rebalance=False))
        world.add("x", NO_MISTAKE)
        world.run(3)
        world.is_meta_down = True
        world.kill("x")
        slot = world.view.slots[0]
        if is_being_added:
            move = meta.StartMove(slot=0, epoch=slot.epoch, ver=slot.ver, add=["x"])
            world.is_meta_down = False
            assert world.command(rules.start_move, move).outcome == meta.OK
            world.run(world.now_s + 0.3)
            world.is_meta_down = True
        world.run(world.now_s + 2 * PROMISE_S)
        assert world.brokers[slot.primary].session.lease_holds() is serves
