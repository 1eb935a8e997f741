"""The simulated cluster loses a broker, and something crashes at one step of the rebuild.

The steps are the fencing of the broker, and each change of the view from its declaration as lost to
the end of its last move. Beside the checks of jobs.py: no broker is declared lost early, no shard
ever has too few replicas, and all end in sync without an operator. Finally the broker returns, and
must get its share back.

    python -m tests.cluster.rebuilds --runs 10000 [--seed 1]
"""

import sys
from functools import partial

import pytest

from broker_node.cluster.membership import hand_overs
from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster import simulation
from tests.cluster.jobs import JOBS_S, JobSimulation
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.simulation import NODES, REPLICAS, SESSION_S

AFTER_S = 12  # longer than any restart of this simulation
WIDTH = 2
STEPS_MAX = 15  # a rebuild has about so many
WITHOUT_RESTART = ("meta_leader", "return", "short_return")
# Each is a crash, and the replicas of a shard. With two replicas, a restart of the remaining one
# leaves the shard without a leader until an operator decides.
CASES = (
    *((crash, 3) for crash in ("leader", "receiver", "everything", *WITHOUT_RESTART)),
    *((crash, 2) for crash in WITHOUT_RESTART),
)


class RebuildSimulation(JobSimulation):
    """A simulation that loses a broker, and rebuilds its replicas.

    `lost` is the broker that dies. `crash` happens at the step with the number `crash_step`.
    """

    def __post_init__(self):
        self.lost = ""
        self.crash, self.crash_step = "", 0
        self.steps = 0
        self._has_returned = False
        self._is_crash_due = False
        self._killed_s = dict.fromkeys(NODES, 0.0)
        self._meta_leader_since_s = 0.0
        super().__post_init__()
        self.command(rules.configure, meta.Configure(rebuild_after_s=AFTER_S))

    def _on_heartbeat(self, broker, incarnation, sent_s):
        super()._on_heartbeat(broker, incarnation, sent_s)
        spare_bytes = self.disk(broker.name).free_bytes
        heartbeat = meta.HeartbeatRequest(node=broker.name, spare_bytes=spare_bytes)
        self.planner.balancer.rebuilds.on_heartbeat(heartbeat)

    def kill(self, name):
        if name in self.brokers:
            self._killed_s[name] = self.now_s
        super().kill(name)

    def change_meta_leader(self):
        super().change_meta_leader()
        self._meta_leader_since_s = self.now_s

    def execute(self, command):
        if command.WhichOneof("op") == "declare_lost":
            since_s = max(self._killed_s[command.declare_lost.node], self._meta_leader_since_s)
            if self.now_s < since_s + AFTER_S:
                raise InvariantError("a broker is declared lost too early")
        outcome = super().execute(command)
        if any(len(shard.replicas) != self.replicas for shard in self.view.shards()):
            raise InvariantError("a shard has the wrong number of replicas")
        return outcome

    def command(self, rule, op):
        changed_rev = self.changed_rev
        result = super().command(rule, op)
        if self.changed_rev != changed_rev and self._is_step():
            self.steps += 1
            if self.steps == self.crash_step:
                self._is_crash_due = True
                # at once, or within the copy that this step begins
                self.at(self.now_s + self.random.choice((0, 0, 0.05, 0.3)), self._crash)
        return result

    def _is_step(self):
        if not self.lost or self.view.is_serving(self.lost):
            return False
        return self.steps == 0 or self.view.brokers[self.lost].is_lost

    def _crash(self):
        self._is_crash_due = False
        self.count(self.crash)
        shards = self.view.shards()
        shard = next((each for each in shards if each.adding), shards[0])
        others = [name for name in NODES if name != self.lost]
        match self.crash:
            case "leader":
                self._restart(shard.primary if shard.primary in others else others[0])
            case "receiver":
                self._restart(next((name for name in shard.adding if name in others), others[-1]))
            case "meta_leader":
                self.change_meta_leader()
            case "everything":
                self.change_meta_leader()
                for name in others:
                    self._restart(name)
            case "return":
                self._has_returned = True
                self.start(self.lost)
            case "short_return":
                self.start(self.lost)
                self.at(self.now_s + self.random.uniform(0, 2), partial(self.kill, self.lost))

    def _restart(self, name):
        """Sometimes its session ends meanwhile."""
        self.kill(name)
        self.at(self.now_s + self.random.uniform(0, 2 * SESSION_S), partial(self.start, name))

    def _is_replicated(self):
        """Whether all replicas of all shards run, and are in sync."""
        return not self._is_crash_due and all(
            shard.primary
            and not (shard.adding or shard.removing)
            and {*shard.isr} == {*shard.replicas} <= self.brokers.keys()
            and (self._has_returned or self.lost not in shard.replicas)
            for shard in self.view.shards()
        )

    def lose_broker(self):
        self.run(2)
        self.finish_jobs()
        for _ in range(4 * len(self.slots)):
            self._write_and_remove()
        self.run(self.now_s + 1)

        self.lost = self.random.choice(NODES)
        self.kill(self.lost)
        self.wait_for("all shards are replicated", self._is_replicated, JOBS_S)
        for slot in self.view.slots.values():
            for name in slot.replicas:
                self.check_complete(name, slot.slot)

    def return_broker(self):
        """Also ends the restarts that are still to come."""
        name, self.lost = self.lost, ""
        self.run(self.now_s + 2 * SESSION_S)
        self.start(name)
        self.finish_jobs()
        self.settle()
        if not any(name in shard.replicas for shard in self.view.shards()):
            raise InvariantError("the broker has returned, but gets no share")


def run_crash(seed, crash, step, replicas=REPLICAS):
    """Run one schedule. Step 0 has no crash. Raises InvariantError."""
    with simulation.small_limits(seed), pytest.MonkeyPatch.context() as patch:
        patch.setattr(hand_overs, "POLL_S", 0.02)  # as slow as the simulated links
        patch.setattr(hand_overs, "QUIET_RETRY_S", 0.2)
        world = RebuildSimulation(seed, replicas, width=WIDTH)
        world.crash, world.crash_step = crash, step
        try:
            world.lose_broker()
            world.return_broker()
        finally:
            world.close()
        return world


def run(seed, steps=STEPS_MAX):
    """Run the schedule of a seed, which also selects the crash, the step and the replicas."""
    round_number, case = divmod(seed, len(CASES))
    crash, replicas = CASES[case]
    return run_crash(seed, crash, round_number % steps + 1, replicas)


if __name__ == "__main__":
    sys.exit(simulation.main(run, STEPS_MAX))
