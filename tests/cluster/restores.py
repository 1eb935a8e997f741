"""The simulated cluster with a meta service that returns to any older state, or loses all its data and is rebuilt.

The brokers run, or crash with it and return in any order. The older state can be from before the first broker has joined, and
from before any move, split or merge.

    python -m tests.cluster.restores --runs 10000 [--seed 1] [--steps 200]
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from broker_node.cluster.replication.stored_view import load_view
from meta_service import learning, rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as raft
from meta_service.api.versions import contains, known_view
from meta_service.change import Change
from meta_service.change import View as MetaView
from tests.cluster import simulation
from tests.cluster.simulated_broker import Broker, InvariantError
from tests.cluster.simulation import NODES, SESSION_S, Simulation

STEPS = 200
RESTORE_CHANCE = 0.02  # of a step
MOVE_CHANCE = 0.08  # the same, so that old states differ
RETURNS_S = (0.0, 0.0, 0.3, 3.0, 8.0, 25.0)


class RestoreSimulation(Simulation):
    """A simulation whose meta service can return to an older state.

    `backups` contains each state that the meta service has had.
    """

    def __post_init__(self) -> None:
        self.backups: list[tuple[int, MetaView]] = []
        # until the service has learned a view, or the fault is over
        self._lost_view: MetaView | None = None
        super().__post_init__()

    def command(
        self, rule: Callable[[Change, Any], raft.CommandResult], op: Any
    ) -> raft.CommandResult:
        result = super().command(rule, op)
        if rule is learning.learn or self.now_s > self.calm_until_s:
            self._lost_view = None
        if self.changed_rev == self.rev:
            self.backups.append((self.rev - self.lost_revs, _copy(self.view)))
        return result

    def newest_view(self) -> MetaView:
        """A leader commits until it notices the restore."""
        lost = self._lost_view
        return (
            lost
            if lost is not None and not contains(self.view.runs(), lost.runs()[-1])
            else self.view
        )

    def step(self) -> None:
        chance = self.random.random()
        if chance < RESTORE_CHANCE and not self.wiped and self.now_s >= self.calm_until_s:
            self._lose_meta_data()
        elif chance < MOVE_CHANCE and self.now_s >= self.calm_until_s:
            self._move()
        else:
            super().step()

    # --- Faults ---------------------------------------------------------------------------------------------------

    def _lose_meta_data(self) -> None:
        """The operator repairs the network first, so that each running broker knows the newest view."""
        self.heal()
        for broker in self.brokers.values():
            broker.lag_s = 0.0
        self.run(self.now_s + 2 * SESSION_S)
        share = self.random.choice((0.0, 0.5, 1.0, 1.0))
        down = [name for name in self.brokers if self.random.random() < share]
        stale = [name for name in NODES if name not in self.brokers]
        if len(stale) > 1:
            # two brokers with old views could continue a shard that has left them
            # (docs/design/meta-service.md#restores)
            return
        for name in down:
            self.kill(name)
        if self.random.random() < 0.2:
            self.rebuild()
        else:
            self.restore(self.random.choice(self.backups))
        delays_s = {
            name: self.random.choice(RETURNS_S) + self.random.random() for name in (*down, *stale)
        }
        for name, delay_s in delays_s.items():
            self.at(self.now_s + delay_s, partial(self.start, name))
        self.calm_until_s = self.now_s + max(delays_s.values(), default=0.0) + 2 * SESSION_S
        while self.now_s < self.calm_until_s:
            self._write_and_remove()
            self.run(self.now_s + self.random.uniform(0, 1))

    def restore(self, backup: tuple[int, MetaView]) -> None:
        self.count("restored")
        rev, view = backup
        self._replace_service(_copy(view), rev)
        for broker in list(self.brokers.values()):
            self._notify(broker)

    def rebuild(self) -> None:
        self.count("rebuilt")
        self._replace_service(MetaView(), 0)
        self.command(
            rules.bootstrap,
            raft.Found(
                cluster_id=b"new", slots=len(self.slots), replication_factor=1, min_in_sync=1
            ),
        )
        self.command(learning.rebuild, meta.Rebuild())
        del self.backups[-2:]  # an operator does not restore these

    def _replace_service(self, view: MetaView, rev: int) -> None:
        self.rev += 1
        self._lost_view, self.calm_until_s = self.view, self.now_s + SESSION_S
        self.view, self.lost_revs, self.run_id = view, self.rev - rev, self.run_id + 1
        self.heartbeat_s = dict.fromkeys(view.brokers, self.now_s)

    # --- As in BrokerSession and ViewCheck ------------------------------------------------------------------------

    def _known(self, broker: Broker) -> meta.KnownView | None:
        session = broker.session
        if session.config is None:
            return load_view(broker.store)
        return known_view(session.config, session.brokers.values(), session.slots.values())

    def accepts_view(self, broker: Broker, view: MetaView) -> bool:
        known = self._known(broker)
        if known is None or contains(view.runs(), known.version):
            return True
        if not contains(self.view.runs(), known.version):
            self._register(broker)
        return False

    def may_register(self, broker: Broker) -> bool:
        if not super().may_register(broker):
            return False
        known = self._known(broker)
        if known is not None and not contains(self.view.runs(), known.version):
            result = self.command(learning.learn, known)
            if result.outcome != meta.OK:
                raise InvariantError(
                    f"the meta service does not learn the view of {broker.name}: {result.text}"
                )
            self.count("learned")
        return True


def _copy(view: MetaView) -> MetaView:
    return MetaView(view.config, dict(view.brokers), dict(view.slots), dict(view.marks))


def run(seed: int, steps: int = STEPS) -> Simulation:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed):
        return simulation.play(RestoreSimulation(seed, width=simulation.width_for(seed)), steps)


if __name__ == "__main__":
    sys.exit(simulation.main(run, STEPS))
