"""The run of one seed: it chooses a cluster, workloads and faults, and checks what clients saw.

- **Consistency.** The history satisfies the table of the manual (../consistency), and each confirmed
  message reaches its consumers.
- **Liveness.** While one broker and one meta node are sick, and after any faults have ended, each
  slot confirms a message within a bound. In the end, all replicas are in sync again.
- **No bugs.** No server logs an exception (jobs.py).
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import AsyncExitStack
from random import Random
from typing import Final

from tests.cluster.consistency import access
from tests.cluster.consistency.history import Operation, violations
from tests.cluster.consistency.recorder import CONVERGENCE_S, Recorder, Workload
from tests.cluster.consistency.workloads import WORKLOADS, check, run_scripts
from tests.cluster.whole.ambush import Ambush
from tests.cluster.whole.cluster import Cluster
from tests.cluster.whole.consumers import Consumers
from tests.cluster.whole.disks import FAST_FSYNC_S
from tests.cluster.whole.faults import Fault, Faults
from tests.cluster.whole.operations import Operations
from tests.cluster.whole.servers import Host

log = logging.getLogger("simulation")

SERVED_S_MAX: Final = 20.0
ONE_FAULT_S_MAX: Final = 12.0  # from the beginning of the fault, if it is the only one
WHOLE_S_MAX: Final = 400.0  # A broker that was slow again and again stays out for minutes.
_CLOUD_FSYNC_S: Final = 0.004  # Above 2 ms, a broker commits on a thread.
# For each object. During a stall all its requests overlap, and the checker tries all their orders.
_RACES: Final = 4
_LONG_RUN_SHARE: Final = 0.03


async def run(cluster: Cluster, seed: int) -> list[Operation]:
    return await _Run(cluster, seed).run()


async def run_without_faults(cluster: Cluster) -> list[Operation]:
    """Run each script of each workload in its order, and return the history."""
    await cluster.start()
    recorder = Recorder(cluster.clients, 0, pause_s=0)
    await run_scripts(recorder)
    check(recorder)
    return recorder.history


class _Run:
    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._first_workload = WORKLOADS[seed % len(WORKLOADS)]
        self._random = random = Random(f"run {seed}")
        self._faults = Faults(cluster, random)
        self._operations = Operations(cluster, random)
        # The clients have their own choices, so that a seed keeps its faults if their timing changes.
        self._clients_random = Random(f"clients {seed}")
        self._recorder = Recorder(cluster.clients, seed, random.choice((0.4, 0.8)), _RACES)
        self._probes: list[str] = []  # a mailbox in each slot

    async def run(self) -> list[Operation]:
        cluster, random, recorder = self._cluster, self._random, self._recorder
        await self._start()
        chosen = self._choose_workloads()
        log.info("the workloads are %s", ", ".join(each.__name__ for each in chosen))
        others, consumers = [], None
        await access.begin(recorder)
        await cluster.pause(0.01)  # The other brokers get the ACL a moment later.
        if random.random() < 0.1:
            others.append(access.grant_and_revoke(recorder))
        if random.random() < 0.4:
            box = await cluster.mailbox_in(random.randrange(len(self._probes)))
            consumers = Consumers(cluster, self._clients_random, box)
            others.append(consumers.produce(lambda: recorder.is_stopping))

        await recorder.race_during(self._strike(), chosen, *others)
        await cluster.until(cluster.is_whole, WHOLE_S_MAX)
        if consumers is not None:
            await consumers.check()
        has_stale_reads = any(each.stale_s > CONVERGENCE_S for each in recorder.history)
        await recorder.read_all(CONVERGENCE_S if has_stale_reads else 0)
        problems = [*recorder.unexpected, *violations(recorder.history).values()]
        assert not problems, "\n".join(problems)
        return recorder.history

    def _choose_workloads(self) -> list[Workload]:
        """Seeds take turns with the first one. Several copies of it make its rare races likelier."""
        first = self._first_workload
        return [first, *self._random.choice(([first] * 2, self._random.sample(WORKLOADS, 2)))]

    async def _start(self) -> None:
        cluster, random = self._cluster, self._random
        brokers, zones = random.choice([(3, "")] * 6 + [(3, "abc"), (4, ""), (4, "abca"), (5, "")])
        fsync_s = random.choice((FAST_FSYNC_S, _CLOUD_FSYNC_S))
        commit = random.choice(("auto", "auto", "inline", "thread"))
        # A meta node that has missed more entries gets a snapshot.
        meta_settings = random.choice(({}, {"log_entries_max": 16, "log_entries_kept": 4}))
        log.info("%d brokers, fsync %g s, --commit %s", brokers, fsync_s, commit)
        await cluster.start(
            brokers,
            fsync_s=fsync_s,
            zones=zones,
            meta_settings=meta_settings,
            commit=commit,
            audit_retention_s=random.choice((0, 0, 0, 3600)),
            lame_duck_grace_s=1.0,
            lame_duck_close_s=1.0,
        )
        self._probes = [await cluster.mailbox_in(slot.slot) for slot in cluster.slots()]

    # --- Faults -----------------------------------------------------------------------------------

    async def _strike(self) -> None:
        cluster, random = self._cluster, self._random
        episodes = [self._sick_broker] * 5 + [
            self._sick_meta_node,
            self._sick_pair,
            self._storm,
        ] * 2
        episodes += [self._operate] * 3 + [self._lost_disk, self._outage]
        for _ in range(8 if random.random() < _LONG_RUN_SHARE else random.choice((1, 2, 2))):
            await cluster.pause(random.uniform(0.3, 1.5))
            await random.choice(episodes)()
            await self._check_service()

    def _any_broker(self) -> Host:
        return self._cluster[self._random.choice(self._cluster.clients.names)]

    def _any_meta_node(self) -> Host:
        """Prefer the leader."""
        cluster = self._cluster
        running = cluster.running(cluster.meta_nodes)
        leaders = [host for host in running if host.name == cluster.meta_leader()]
        return self._random.choice(running + leaders * 2)

    def _broker_fault(self) -> tuple[Fault, Host]:
        return self._random.choice(self._faults.of_brokers), self._any_broker()

    def _meta_fault(self) -> tuple[Fault, Host]:
        return self._random.choice(self._faults.of_meta_nodes), self._any_meta_node()

    async def _sick_broker(self) -> None:
        await self._suffer([self._broker_fault()], has_majority=True)

    async def _sick_meta_node(self) -> None:
        await self._suffer([self._meta_fault()], has_majority=True)

    async def _sick_pair(self) -> None:
        await self._suffer([self._meta_fault(), self._broker_fault()], has_majority=True)

    async def _storm(self) -> None:
        """Faults of several hosts overlap, so that no majority may be left."""
        faults = [self._broker_fault() for _ in range(3)] + [self._meta_fault() for _ in range(2)]
        by_host = {host: (fault, host) for fault, host in self._random.sample(faults, 4)}
        await self._suffer(list(by_host.values()), has_majority=False)

    async def _outage(self) -> None:
        """All brokers, all meta nodes or all hosts lose their power."""
        cluster = self._cluster
        names = self._random.choice((cluster.brokers, cluster.meta_nodes, cluster.names))
        faults = [(self._faults.power_cut, host) for host in cluster.running(names)]
        await self._suffer(faults, has_majority=False, spread_s=0.002)

    async def _lost_disk(self) -> None:
        await self._cluster.until(self._cluster.is_whole, WHOLE_S_MAX)
        host = self._random.choice((self._any_broker(), self._any_meta_node()))
        await self._suffer([(self._faults.lost_disk, host)], has_majority=True)
        await self._cluster.until(self._cluster.is_whole, WHOLE_S_MAX)

    async def _operate(self) -> None:
        await self._cluster.until(self._cluster.is_whole, WHOLE_S_MAX)
        operation = self._random.choice(self._operations.all)
        log.info("OPERATION %s", operation.__name__)
        await operation()

    async def _suffer(
        self, faults: Sequence[tuple[Fault, Host]], *, has_majority: bool, spread_s: float = 2.0
    ) -> None:
        """Begin the faults one after the other, keep them for a while, and end them."""
        cluster, random = self._cluster, self._random
        must_serve = random.random() < 0.8 and has_majority and cluster.is_whole()
        ambush = await self._prepare_ambush(faults)
        async with asyncio.TaskGroup() as requests, AsyncExitStack() as healing:
            began_s = cluster.now_s
            for fault, host in faults:
                if ambush is not None and host.name == ambush.victim:
                    requests.create_task(ambush.spring())
                    await cluster.pause(self._clients_random.uniform(0, 1.5 * ambush.commit_s))
                log.info("FAULT %s of %s", fault.__name__, host.name)
                await healing.enter_async_context(fault(host))
                healing.callback(log.info, "HEALING %s", host.name)
                await cluster.pause(spread_s * random.random() ** 2)
            await cluster.pause(random.choice((0, 1, 5)) * random.random())
            if must_serve:
                left_s = began_s + ONE_FAULT_S_MAX - cluster.now_s
                limit_s = left_s if len(faults) == 1 else SERVED_S_MAX
                await self._check_service([host.name for _, host in faults], limit_s)

    async def _prepare_ambush(self, faults: Sequence[tuple[Fault, Host]]) -> Ambush | None:
        victims = [host.name for _, host in faults if host.name in self._cluster.brokers]
        if not victims:
            return None
        ambush = Ambush(self._cluster, self._recorder, victims[0])
        await ambush.prepare(self._first_workload)
        return ambush

    async def _check_service(self, sick: Sequence[str] = (), limit_s: float = SERVED_S_MAX) -> None:
        """Each slot must serve through a healthy broker."""
        cluster = self._cluster
        healthy = [name for name in cluster.clients.names if name not in sick]
        async with asyncio.TaskGroup() as probes:
            for box in self._probes:
                through = self._clients_random.choice(healthy)
                probes.create_task(cluster.time_until_served(box, through, limit_s))
