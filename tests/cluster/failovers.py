"""The simulation with short leases, early elections, and times without the meta service (docs/design/replication.md#leases).

The real `Sessions` demote brokers. Every closed link is reported, also if its broker runs on, as behind a firewall.

    python -m tests.cluster.failovers --runs 1000
"""

import sys

from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as raft
from meta_service.sessions import Leases, Sessions
from tests.cluster import simulation
from tests.cluster.simulated_broker import LEASE_S, Broker
from tests.cluster.simulation import HEARTBEAT_S, NODES, SESSION_S, Simulation

CHECK_S = 0.1


class FailoverSimulation(Simulation):
    """A simulation with short leases and early elections.

    `is_meta_down`: the service receives nothing, and fences no broker.
    """

    has_promises = True

    def __post_init__(self) -> None:
        self.sessions = Sessions(Leases(HEARTBEAT_S, LEASE_S, SESSION_S))
        self.is_meta_down = False
        super().__post_init__()
        self.reply_s = (*[0.01] * 20, 0.2, 0.2, 1.5)
        self._demote_suspects()

    def reaches_meta(self, name: str) -> bool:
        return not self.is_meta_down and super().reaches_meta(name)

    def renewal_s(self, broker: Broker, incarnation: int) -> float:
        length_s = broker.session.lease.next_length_s()
        self.sessions.on_heartbeat(broker.name, incarnation, self.now_s, length_s)
        return length_s

    def close_link(self, key: tuple[str, str]) -> None:
        if (
            (link := self.links.get(key)) is not None
            and link.owner.is_up
            and self.reaches_meta(key[0])
        ):
            self.sessions.on_report(*key, link.incarnation, self.now_s)
        super().close_link(key)

    def _demote_suspects(self) -> None:
        self.at(self.now_s + CHECK_S, self._demote_suspects)
        if self.is_meta_down:
            self.heartbeat_s = dict.fromkeys(self.heartbeat_s, self.now_s)
            self.sessions.on_role_changed(True)
            return
        self.sessions.on_barrier(self.now_s, self.now_s)
        for broker, hold_ms in self.sessions.suspected(self.view.brokers.values(), self.now_s):
            demotion = raft.Depose(node=broker.id, incarnation=broker.incarnation, hold_ms=hold_ms)
            if self.command(rules.demote, demotion).outcome == meta.OK:
                self.count("demoted")

    def isolate(self, name: str) -> None:
        """The broker runs on, and reaches nothing."""
        for other in (*NODES, "meta"):
            self.partition(name, other)

    def heal(self) -> None:
        self.is_meta_down = False
        super().heal()

    def step(self) -> None:
        chance, name = self.random.random(), self.random.choice(NODES)
        if chance > 0.06 or self.wiped or self.now_s < self.calm_until_s:
            super().step()
        elif chance < 0.015:
            self.isolate(name)
        elif chance < 0.03:
            self.partition(name, "meta")
        else:
            self.heal()
            for each in NODES:
                self.start(each)
            self.calm_until_s = self.now_s + 2 * SESSION_S
            self.at(self.now_s + SESSION_S, self._lose_meta)
        if any(
            each.session.lease_holds() and not each.session.has_meta_lease()
            for each in self.brokers.values()
        ):
            self.count("served by promises")

    def _lose_meta(self) -> None:
        """The service is down, or it runs and loses all brokers."""
        if self.random.random() < 0.5:
            self.is_meta_down = True
        else:
            self.partitioned.update(frozenset((name, "meta")) for name in NODES)

    def end_faults(self) -> None:
        self.run(max(self.now_s, self.calm_until_s))
        super().end_faults()


def run(seed: int, steps: int = 300) -> Simulation:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed):
        return simulation.play(FailoverSimulation(seed, width=simulation.width_for(seed)), steps)


if __name__ == "__main__":
    sys.exit(simulation.main(run))
