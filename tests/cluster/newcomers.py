"""The simulated cluster gains brokers that are empty or stateless, and wrongly configured.

Beside the planner and the promises, this runs the real reports of links, the cuts, and the
isolation of each broker. While the newcomers are there, the meta service has outages, old brokers
crash, and newcomers crash. Every shard keeps a connected majority of its replicas, so

- each slot must confirm a write within SERVE_S, at a broker that accepts clients;
- no old broker may be isolated;
- a newcomer that lacks links must get no data, and must isolate itself.

In the end the operator repairs the network. Then each newcomer with storage must get its share.

    python -m tests.cluster.newcomers --runs 1000 [--seed 1] [--steps 3]
"""

import sys
from functools import partial
from typing import NamedTuple

import pytest

from broker_node.cluster.membership import hand_overs
from broker_node.cluster.membership.isolation import IsolationDetector
from broker_node.cluster.membership.lost_links import LostLinks
from broker_node.cluster.membership.peer_status import PeerStatuses
from broker_node.cluster.replication.replicator import TICK_S
from meta_service import rules
from meta_service.api.data_brokers import data_brokers
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from meta_service.duties import INTERVAL_S_MAX
from tests.cluster import simulation
from tests.cluster.failovers import FailoverSimulation
from tests.cluster.jobs import JobSimulation
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.simulation import NODES

STEPS = 3
NEWCOMERS = ("w", "x", "y", "z", "zz")  # enough to outnumber the old brokers
SERVE_S = 8  # a session, the hold time of a successor, and some slack
FAULT_S = 14  # longer than SERVE_S, and than a broker needs to isolate itself
HEAL_S = 200
WRITE_S = 0.5


class Mistake(NamedTuple):
    """Which links between a newcomer and the old brokers work."""

    can_dial: bool
    can_be_dialed: bool


FIREWALL = Mistake(can_dial=False, can_be_dialed=False)  # also a wrong token or certificate
WRONG_ADDRESS = Mistake(can_dial=True, can_be_dialed=False)
NO_WAY_OUT = Mistake(can_dial=False, can_be_dialed=True)
NO_MISTAKE = Mistake(can_dial=True, can_be_dialed=True)


class End(NamedTuple):
    node: str
    is_dialed: bool


class Membership:
    """What `ClusterNode` and `BrokerSession` do with the links of one broker."""

    def __init__(self, world, broker):
        self._world, self._broker = world, broker
        self.has_meta_lease = broker.session.has_meta_lease
        self.lease_lasts = broker.session.lease.lasts
        self.lease_s = broker.session.lease_s
        self.other_data_brokers, self.holds_data, self.cut_from = set(), False, set()
        self._lost = []
        self._links = LostLinks(broker.name)
        self._statuses = PeerStatuses(self.has_meta_lease, broker.clock)
        self.isolation = IsolationDetector(self, self._statuses, broker.clock, lambda _: None)

    def tick(self):
        world, broker, session = self._world, self._broker, self._broker.session
        self._read_view()
        self._statuses.received = {
            End(end.node, end is link): peer.Standing(
                lease=end.other.owner.session.has_meta_lease()
            )
            for link in world.links.values()
            for end in (link, link.other)
            if end.owner is broker
        }
        self._lost = self._links.tick(
            session.incarnation, session.brokers.values(), self._statuses.received
        )
        self.isolation.update()
        world.at(world.now_s + TICK_S, lambda: broker.run(self.tick))

    def _read_view(self):
        session = self._broker.session
        names = data_brokers(session.brokers.values(), session.slots.values())
        running = filter(self._broker.replicator.registered_incarnation, names)
        self.holds_data = session.node in names
        self.other_data_brokers = set(running) - {session.node}

    def heartbeat(self, incarnation):
        self._read_view()
        return meta.HeartbeatRequest(
            node=self._broker.name,
            incarnation=incarnation,
            lost_brokers=self.other_data_brokers.intersection(self._lost),
            unlinked_brokers=self.other_data_brokers - self._links.recently_linked,
        )


class NewcomerSimulation(JobSimulation, FailoverSimulation):
    """A simulation that wrongly configured brokers join.

    `mistakes` has every newcomer.
    """

    sizes = dict.fromkeys((*NODES, *NEWCOMERS), 1 << 30)

    def __post_init__(self):
        self.mistakes = {}
        self.stateless = set()
        self.memberships = {}
        self._confirmed_s = {}  # by slot
        self._counted = set()  # the confirmed writes that `_confirmed_s` knows
        super().__post_init__()

    # --- The meta service and the brokers ---------------------------------------------------------

    def command(self, rule, op):
        if rule is rules.register:
            op.without_storage = op.node in self.stateless
        return super().command(rule, op)

    def _plan(self):
        if self.is_meta_down:
            self.at(self.now_s + INTERVAL_S_MAX, self._plan)
            return
        self.planner.check_links(self.view)
        super()._plan()

    def execute(self, command):
        return meta.REFUSED if self.is_meta_down else super().execute(command)

    def renewal_s(self, broker, incarnation):
        cuts, membership = self.planner.balancer.cuts, self.memberships[broker.name]
        if broker.is_up:
            cuts.on_heartbeat(membership.heartbeat(incarnation))
            membership.cut_from = cuts.of(broker.name)
        return super().renewal_s(broker, incarnation)

    def start(self, name, *, has_lost_data=False):
        if name not in self.brokers:
            super().start(name)
            self.memberships[name] = Membership(self, self.brokers[name])
            self.memberships[name].tick()

    def can_dial(self, caller, receiver):
        if caller in NEWCOMERS and receiver in NODES:
            return self.mistakes[caller].can_dial
        if caller in NODES and receiver in NEWCOMERS:
            return self.mistakes[receiver].can_be_dialed
        return True

    def add(self, name, mistake, *, is_stateless=False):
        self.mistakes[name] = mistake
        if is_stateless:
            self.stateless.add(name)
        self.stores[name], self.disks[name] = self.new_store(name), name.encode()
        self.start(name)

    def close(self):
        for name in list(self.brokers):
            self.kill(name)

    # --- The schedule -----------------------------------------------------------------------------

    def add_newcomers(self):
        """Those with storage all have a mistake. Otherwise they would soon be old brokers."""
        for name in NEWCOMERS[: self.random.choice((1, 3, 4, 5, 5))]:
            mistake = self.random.choice((FIREWALL, WRONG_ADDRESS, NO_WAY_OUT, NO_MISTAKE))
            is_stateless = mistake == NO_MISTAKE or self.random.random() < 0.2
            self.add(name, mistake, is_stateless=is_stateless)

    def step(self):
        if not self.mistakes:
            self.add_newcomers()
            self.serve(self.random.choice((1, FAULT_S)))
        fault = self.random.choice((self.stop_meta, self.crash_old_broker, self.crash_newcomer))
        self.count(fault.__name__)
        fault()
        self.serve(FAULT_S)
        self._check_newcomers()
        self.is_meta_down = False
        for name in (*NODES, *self.mistakes):
            self.start(name)
        self.serve(FAULT_S)

    def stop_meta(self):
        """In half of the outages a newcomer crashes too.

        The last change has reached all brokers before: promises need equal views.
        """
        while any(broker.session.rev < self.changed_rev for broker in self.brokers.values()):
            self.run(self.now_s + TICK_S)
        self.is_meta_down = True
        self.change_meta_leader()
        if self.random.random() < 0.5:
            self.at(self.now_s + self.random.uniform(0, 4), self.crash_newcomer)

    def crash_old_broker(self):
        self.kill(self.random.choice(NODES))

    def crash_newcomer(self):
        self.kill(self.random.choice(sorted(self.mistakes)))

    # --- Invariants -------------------------------------------------------------------------------

    def serve(self, length_s):
        """Clients write to all slots for this time."""
        until_s = self.now_s + length_s
        while self.now_s < until_s:
            for slot in self.slots:
                self._write(slot)
            self.run(self.now_s + WRITE_S)
            self._check_service()

    def _write(self, slot):
        self.check_one_serves(slot)
        for name, broker in self.brokers.items():
            is_serving = slot in broker.partitions and broker.session.lease_holds()
            if is_serving and not self.memberships[name].isolation.is_isolated:
                broker.partitions[slot].write()

    def _check_service(self):
        self._confirmed_s |= {self.slot_of[key]: self.now_s for key in self.written - self._counted}
        self._counted = set(self.written)
        for name in self.brokers.keys() & NODES:
            if self.memberships[name].isolation.is_isolated:
                raise InvariantError(f"the old broker {name} is isolated")
        for slot in self.slots:
            if self.now_s > self._confirmed_s.setdefault(slot, self.now_s) + SERVE_S:
                raise InvariantError(f"slot {slot} has confirmed nothing for {SERVE_S} s")

    def _check_newcomers(self):
        for name, mistake in self.mistakes.items():
            has_mistake = mistake != NO_MISTAKE
            if any(name in (*slot.replicas, *slot.adding) for slot in self.view.shards()):
                raise InvariantError(f"{name} gets data, although it lacks links")
            if name in self.brokers and self.memberships[name].isolation.is_isolated != has_mistake:
                raise InvariantError(f"the health of {name} does not show its links: {mistake}")

    def settle(self):
        """Repair the network. Nothing is restarted."""
        self.mistakes = dict.fromkeys(self.mistakes, NO_MISTAKE)
        self.heal()
        self.serve(SERVE_S)
        storing = self.mistakes.keys() - self.stateless
        for name in sorted(storing):
            self.count("joined")
            what = f"{name} gets data"
            self.wait_for(what, partial(self._holds_data, name), HEAL_S, has_faults=False)
        self.wait_for("all jobs end", self._has_settled, HEAL_S, has_faults=False)
        for slot in self.slots:
            self.check_complete(self.view.slots[slot].primary, slot)
        for name, membership in self.memberships.items():
            if membership.isolation.is_isolated:
                raise InvariantError(f"{name} is still isolated after the repair")

    def _holds_data(self, name):
        return any(name in slot.replicas for slot in self.view.shards())

    def _has_settled(self):
        return not self.planner.balancer.jobs.current and simulation.Simulation._is_quiet(self)


def run(seed, steps=STEPS):
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed), pytest.MonkeyPatch.context() as patch:
        patch.setattr(hand_overs, "POLL_S", 0.02)  # as slow as the simulated links
        world = NewcomerSimulation(seed, width=4)
        try:
            simulation.play(world, steps)
        finally:
            world.close()
        return world


if __name__ == "__main__":
    sys.exit(simulation.main(run, STEPS))
