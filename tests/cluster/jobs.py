"""The simulated cluster with the real planner of the meta service, and the real hand-overs, splits and merges of the brokers.

An operator drains a broker, lets it join again or replaces a disk, while one kind of fault repeats and clients write. In some
slots, the clients never allow a quiet moment. Beside the checks of simulation.py, all shards must reach their plan in a bounded
time, and until then the list of jobs must not be empty.

    python -m tests.cluster.jobs --runs 10000 [--seed 1] [--steps 2]
"""

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

import pytest

from broker_node.cluster.membership import hand_overs
from broker_node.cluster.membership.hand_overs import HandOvers
from broker_node.cluster.membership.plan_notices import PlanNotices
from meta_service import rules
from meta_service.api.shard_plan import Target
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.balancer import Balancer
from meta_service.duties import INTERVAL_S_MAX, Planner
from meta_service.sessions import Leases
from meta_service.state import RULES
from tests.cluster import simulation
from tests.cluster.full_disks import RESERVE_BYTES, FullDiskSimulation
from tests.cluster.simulated_broker import Broker, InvariantError
from tests.cluster.simulated_loop import SimulatedLoop
from tests.cluster.simulation import NODES, SESSION_S
from tests.cluster.slow_links import SPEEDS, LinkSpeeds

STEPS = 2  # what the operator does
WIDTH = 4
JOBS_S = 300  # all jobs of a step end in this time
# the same for a new broker to get data from full ones, and for a full leader to give its shards
# away
SPACE_S = 60
UNLISTED_S = 15  # the list lacks a merge that no obstacle delays
BUSY_CHANCE = 0.3  # of a schedule
COPY_RATES = (0, 0, 1500)  # bytes per second
STEP_S = 0.5  # between two writes


class Clients:
    """For `HandOvers`, the partition of a shard. Its idempotency ids are sorted at once, if there is free space."""

    def __init__(self, world: JobSimulation, broker: Broker, slot: int) -> None:
        self.durable = self
        self.is_writable = (
            broker.store.stat().writable and broker.partitions[slot].commit.have_replicas_space()
        )
        self._broker = broker
        self._busy = world.busy
        self._shard = broker.replicator.leaders[slot].shard

    def kept_slots(self) -> list[int]:
        return []

    def prepare_reshape(self) -> bool:
        return self.is_writable

    def hand_over_obstacle(self, *, stays: bool) -> str:
        return "clients hold very many leases" if self._busy.intersection(self._shard) else ""

    def stage_leases_ahead(self, _step_rows: int) -> list[None]:
        return [None] * 3 if self._busy.intersection(self._shard) else []

    def stage_hand_over(self) -> None:
        """These clients have no deliveries, and no memory mailboxes that the broker would have to keep."""
        self._broker.drop_memory(self._shard)
        for slot in self._shard:
            del self._broker.world.last_leaders[slot]


class Requests:
    """For `HandOvers`, the session of a broker and its client of the meta service."""

    def __init__(self, world: JobSimulation, broker: Broker) -> None:
        self.client = self
        self._world = world
        self._broker = broker
        self.plan_notices = PlanNotices(broker.clock.monotonic_s)

    def send_heartbeats(self) -> None:
        """Exchange the notices of plans, as the heartbeats of a session do."""
        request = meta.HeartbeatRequest(
            node=self.node, incarnation=self.incarnation, awaits_plan=self.plan_notices.is_awaited
        )
        has_no_plan = self._world.planner.balancer.on_heartbeat(request, self._world.now_s)
        self.plan_notices.on_reply(has_no_plan=has_no_plan)
        asyncio.get_running_loop().call_later(Leases().heartbeat_s, self.send_heartbeats)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._broker.session, name)

    async def _call(self, execute: Callable[[], Any]) -> Any:
        await self._travel()
        reply = execute()
        await self._travel()
        return reply

    async def _travel(self) -> None:
        """The way to the meta service or back, on the clock of the simulation."""
        arrived = asyncio.Event()
        asyncio.get_running_loop().call_later(self._world.random.expovariate(50), arrived.set)
        await arrived.wait()

    async def plan_hand_overs(self, request: meta.HandOverRequest) -> Any:
        return await self._call(
            lambda: self._world.planner.balancer.on_request(request, self._world.now_s)
        )

    async def admin(self, request: meta.AdminRequest) -> Any:
        return await self._call(
            lambda: meta.AdminReply(result=meta.SlotResult(outcome=self._world.execute(request)))
        )


class JobSimulation(LinkSpeeds, FullDiskSimulation):
    """A simulation in which the real planner moves, splits and merges shards.

    The clients of the slots in `busy` always hold leases. `fault` repeats, and hits `victim`.
    """

    sizes = dict.fromkeys(NODES, 1 << 30)

    def __post_init__(self) -> None:
        self.planner = Planner(Balancer())
        self.busy: set[int] = set()
        self.fault: Callable[[], None] = lambda: None
        self.victim = NODES[0]
        self._next_fault_s = 0.0
        self._full: tuple[str, ...] = ()
        self._loops: dict[str, SimulatedLoop] = {}
        super().__post_init__()
        self.reply_s = (0.01,)
        self.command(
            rules.configure, meta.Configure(copy_bytes_per_s=self.random.choice(COPY_RATES))
        )
        self._plan()

    # --- The meta service and the brokers -------------------------------------------------------------------------

    def _plan(self) -> None:
        for command in self.planner.plan_round(self.view, self.changed_rev, self.now_s):
            self.execute(command)
        self.at(self.now_s + INTERVAL_S_MAX, self._plan)

    def execute(self, command: Any) -> meta.Outcome:
        kind = command.WhichOneof("op")
        if kind == "start_move" and self.planner.balancer.full_brokers().intersection(
            command.start_move.add
        ):
            raise InvariantError("a shard moves to a full broker")
        outcome = self.command(RULES[kind], getattr(command, kind)).outcome
        if outcome == meta.OK:
            self.count(kind if kind != "reshape" else "split" if command.reshape.cuts else "merged")
        return outcome

    def start(self, name: str, *, has_lost_data: bool = False) -> None:
        if name not in self.brokers:
            super().start(name)
            broker = self.brokers[name]
            requests = Requests(self, broker)
            work = HandOvers(
                cast("Any", requests),
                broker.replicator,
                partial(self._find, broker),
                broker.clock,
            )
            self._loops[name] = SimulatedLoop(broker)
            self._loops[name].call_soon(work.start)
            self._loops[name].call_soon(requests.send_heartbeats)

    def _find(self, broker: Broker, slot: int) -> Any:
        return (
            Clients(self, broker, slot)
            if slot in broker.partitions and slot in broker.replicator.leaders
            else None
        )

    def kill(self, name: str) -> None:
        super().kill(name)
        with suppress(KeyError):
            self._loops.pop(name).close()

    def close(self) -> None:
        for name in NODES:
            self.kill(name)

    # --- Faults that repeat ---------------------------------------------------------------------------------------

    def break_links(self) -> None:
        for key in [key for key in self.links if self.victim in key]:
            self.close_link(key)

    def slow_down_link(self) -> None:
        """Only one direction of one link is slow at a time."""
        sender, receiver = self.random.sample(NODES, 2)
        self.speeds = {(sender, receiver): self.random.choice(SPEEDS)}

    def restart_broker(self) -> None:
        """Sometimes its session ends meanwhile."""
        self.kill(self.victim)
        self.at(
            self.now_s + self.random.uniform(0, 1.5 * SESSION_S), partial(self.start, self.victim)
        )
        self._next_fault_s += 3 * SESSION_S

    def pause_broker(self) -> None:
        broker = self.brokers[self.random.choice(NODES)]
        broker.busy_until_s = broker.paused_until_s = self.now_s + self.random.uniform(
            0, SESSION_S / 2
        )

    def change_meta_leader(self) -> None:
        """The new one has no plan."""
        self.planner = Planner(Balancer())
        self._next_fault_s += 2 * SESSION_S

    # --- The operator ---------------------------------------------------------------------------------------------

    def step(self) -> None:
        """One task of the operator, until all its jobs have ended."""
        faults = (
            self.break_links,
            self.slow_down_link,
            self.restart_broker,
            self.pause_broker,
            self.change_meta_leader,
        )
        self.fault, self.victim = self.random.choice(faults), self.random.choice(NODES)
        drained = [name for name in NODES if self.view.brokers[name].drain]
        joins = (self.join, self.join_full_cluster)
        task = self.random.choice(
            joins
            if drained
            else (self.drain, self.drain, self.drain, self.replace_disk, self.fill_leader)
        )
        for _ in range(len(self.slots)):
            self._write_and_remove()
        self.count(self.fault.__name__)
        self.count(task.__name__)
        task(self.random.choice(drained or NODES))
        self.finish_jobs()
        self.end_faults()

    def drain(self, name: str) -> None:
        self.command(rules.drain, meta.Drain(node=name))

    def join(self, name: str) -> None:
        self.command(rules.drain, meta.Drain(node=name, cancel=True))

    def replace_disk(self, name: str) -> None:
        """The guarantees allow no crash of another broker meanwhile."""
        self.wait_for("all replicas are in sync", self._is_quiet, JOBS_S, has_faults=False)
        self.victim = name
        self.kill_and_wipe(name)
        self.start(name)

    def join_full_cluster(self, name: str) -> None:
        """No split is possible, until the operator makes space."""
        self._fill(*(each for each in NODES if each != name))
        self.join(name)
        self.wait_for(
            f"{name} gets data",
            lambda: any(name in slot.isr for slot in self.view.shards()),
            SPACE_S,
            has_faults=False,
        )
        self._fill()

    def fill_leader(self, name: str) -> None:
        def have_all_space() -> bool:
            served = [
                (broker, slot) for broker in self.brokers.values() for slot in broker.partitions
            ]
            return len(served) == len(self.slots) and all(
                self.accepts_messages(*each) for each in served
            )

        self._fill(name)
        self.wait_for("all slots accept messages", have_all_space, SPACE_S, has_faults=False)
        self._fill()

    def _fill(self, *names: str) -> None:
        """These disks are in their reserve, and the others have free space."""
        self._full = names
        self._take_space()
        self.run(self.now_s + 2 * hand_overs.ASK_S)

    def _take_space(self) -> None:
        """Another program takes what the clients have freed."""
        for name in NODES:
            disk = self.disk(name)
            disk.other_bytes = (
                disk.other_bytes + disk.free_bytes - RESERVE_BYTES * 7 // 8
                if name in self._full
                else 0
            )

    # --- Progress -------------------------------------------------------------------------------------------------

    def wait_for(
        self, what: str, is_reached: Callable[[], bool], limit_s: float, *, has_faults: bool = True
    ) -> None:
        until_s = self.now_s + limit_s
        while not is_reached():
            if self.now_s > until_s:
                jobs = "; ".join(
                    " ".join(str(job).split()) for job in self.planner.balancer.jobs.current
                )
                raise InvariantError(f"no result after {limit_s} s: {what}. The jobs are: {jobs}")
            if has_faults and self.now_s >= self._next_fault_s:
                self._next_fault_s = self.now_s + self.random.uniform(1, 8)
                self.fault()
            self._take_space()
            self._write_and_remove()
            self.run(self.now_s + STEP_S)

    def finish_jobs(self) -> None:
        """A broker that restarts again and again gets no shards to lead, until the meta service has forgotten that."""
        if self.fault == self.restart_broker:
            self._wait_for_plan(self._has_planned_replicas, has_faults=True)
            self.end_faults()
            self.change_meta_leader()
        self._wait_for_plan(self._is_planned, has_faults=self.fault != self.restart_broker)

    def _wait_for_plan(
        self, is_done: Callable[[meta.Slot, Target], bool], *, has_faults: bool
    ) -> None:
        listed_s = self.now_s

        def have_ended() -> bool:
            nonlocal listed_s
            if self.planner.balancer.jobs.current or len(self.brokers) < len(NODES):
                listed_s = self.now_s
            elif self.now_s > listed_s + UNLISTED_S:
                raise InvariantError("the shards differ from the plan, but no job is listed")
            targets = self.planner.targets.get(self.view).targets
            return (
                all(is_done(slot, targets[slot.slot]) for slot in self.view.slots.values())
                and self._is_quiet()
            )

        self.wait_for(
            f"all jobs end, with the fault {self.fault.__name__}",
            have_ended,
            JOBS_S,
            has_faults=has_faults,
        )

    @staticmethod
    def _has_planned_replicas(slot: meta.Slot, target: Target) -> bool:
        return {*slot.replicas} == {*slot.isr} == {*target.replicas}

    def _is_planned(self, slot: meta.Slot, target: Target) -> bool:
        return self._has_planned_replicas(slot, target) and (shard_of(slot), slot.primary) == (
            target.slots,
            target.replicas[0],
        )

    def _is_quiet(self) -> bool:
        return len(self.brokers) == len(NODES) and super()._is_quiet()

    def end_faults(self) -> None:
        super().end_faults()
        self._next_fault_s = self.now_s + self.random.random()

    def settle(self) -> None:
        """All slots have free space, so no client needs to delete."""
        simulation.Simulation.settle(self)


def run(seed: int, steps: int = STEPS) -> JobSimulation:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed), pytest.MonkeyPatch.context() as patch:
        patch.setattr(hand_overs, "POLL_S", 0.02)  # as slow as the simulated links
        patch.setattr(hand_overs, "QUIET_RETRY_S", 0.2)
        world = JobSimulation(seed, width=WIDTH)
        if world.random.random() < BUSY_CHANCE:
            world.busy = set(
                world.random.sample(world.slots, world.random.choice((1, len(world.slots))))
            )
        try:
            simulation.play(world, steps)
        finally:
            world.close()
        return world


if __name__ == "__main__":
    sys.exit(simulation.main(run, STEPS))
