"""Running agents on three brokers with three meta nodes: their start, their rest, their return, and the loss of a broker."""

import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE
from typing import Final, NamedTuple

import mq9
from bench.broker import LoadFailed
from bench.fleet.program import TIMEOUT_S, echo, for_each, name_of
from bench.fleet.usage import Usage
from bench.mq9_cluster import Mq9Cluster
from bench.systems import HOST
from meta_service.api.v1 import meta_pb2 as meta
from mq9.client.requests.heartbeats import HEARTBEAT_S

PER_PROCESS: Final = 20_000  # agents
PROBES: Final = 6  # mailboxes of the other client, so that it depends on several shards
PROBE_PAUSE_S: Final = 0.2  # during an event, whose CPU time includes these tasks
REST_PROBE_PAUSE_S: Final = 0.02
QUIET_CORES: Final = 0.2  # processes that use more are still busy with earlier work
LAPSE_S: Final = 3 * HEARTBEAT_S + 2
PARTS: Final = ("rest", "reconnect", "restart", "kill")
RETURN_S_MAX: Final = 900.0


class Plan(NamedTuple):
    """One fleet."""

    agents: int
    per_client: int
    seconds: float  # at rest
    directory: str | None
    parts: Collection[str] = PARTS

    async def rest(self, *groups: list[int]) -> list[Usage]:
        """What each group of processes uses at rest, after the delayed work of the first group."""
        await self.settle(groups[0])
        before = [Usage.of(pids) for pids in groups]
        await asyncio.sleep(self.seconds)
        return [Usage.of(pids).since(earlier) for pids, earlier in zip(groups, before, strict=True)]

    async def settle(self, pids: list[int]) -> None:
        """Wait until the processes are quiet, but at most as long as two measurements."""
        for _ in range(20):
            before = Usage.of(pids)
            await asyncio.sleep(self.seconds / 10)
            if Usage.of(pids).since(before).cores < QUIET_CORES:
                return

    def cost(self, used: Usage) -> str:
        """Describe what the servers have used for one event of the whole fleet."""
        return f"{used.time_s:.1f} s, {used.written_mb:,.0f} MB written, {1000 * used.cpu_s / self.agents:.2f} ms CPU per agent"


def show(subject: str, *figures: str) -> None:
    print(f"  {subject}:", "; ".join(figures), flush=True)


class Programs:
    """The processes of the fleet: see program.py."""

    def __init__(self, urls: str, plan: Plan) -> None:
        self._urls = urls
        self._plan = plan
        self._processes: list[asyncio.subprocess.Process] = []

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    async def spawn(self) -> None:
        for first in range(0, self._plan.agents, PER_PROCESS):
            numbers = first, min(first + PER_PROCESS, self._plan.agents), self._plan.per_client
            command = sys.executable, "-m", "bench.fleet.program", self._urls, *map(str, numbers)
            self._processes.append(
                await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
            )
        await self._expect("ready")

    async def run(self, command: str) -> None:
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write(f"{command}\n".encode())
        await self._expect(command)

    async def _expect(self, line: str) -> None:
        for process in self._processes:
            assert process.stdout is not None
            if await process.stdout.readline() != f"{line}\n".encode():
                raise LoadFailed(f"a process of the fleet has ended before `{line}`")

    async def kill(self) -> None:
        while self._processes:
            process = self._processes.pop()
            if process.returncode is None:
                process.kill()
            await process.communicate()


class Measurement:
    """The phases of one fleet. `client` is the other client, which runs tasks beside the fleet."""

    def __init__(
        self, plan: Plan, cluster: Mq9Cluster, programs: Programs, client: mq9.Client
    ) -> None:
        self._plan = plan
        self._cluster = cluster
        self._programs = programs
        self._client = client
        self._brokers = [cluster.pid(name) for name in cluster.names]
        self._metas = [pid for pid in cluster.pids() if pid not in self._brokers]

    async def run(self) -> None:
        for number in range(PROBES):
            self._client.work(await self._client.mailbox_create(f"probe.{number}"), echo).start()
        parts = self._plan.parts
        if "rest" in parts:
            await self._rest("empty")
        await self._start()
        if "rest" in parts:
            await self._rest("at rest")
        if "reconnect" in parts:
            await self._disturb("all reconnect", self._programs.run("reconnect"))
        if "restart" in parts:
            await self._restart()
        if "kill" in parts:
            await self._kill()

    async def _start(self) -> None:
        await self._programs.spawn()
        before = Usage.of(self._programs.pids)
        await self._disturb("all start", self._programs.run("start"))
        show("all start", f"clients {self._plan.cost(Usage.of(self._programs.pids).since(before))}")

    async def _rest(self, subject: str) -> None:
        brokers, metas, clients = await self._plan.rest(
            self._brokers, self._metas, self._programs.pids
        )
        show(subject, f"brokers {brokers.at_rest()}", f"meta nodes {metas.at_rest()}")
        if self._programs.pids:
            show(
                subject,
                f"clients {clients.at_rest()}",
                f"{await self._count_online():,} agents online",
            )
        end_s = time.monotonic() + self._plan.seconds / 10
        show(subject, await self._probe(lambda: time.monotonic() > end_s, REST_PROBE_PAUSE_S))

    async def _restart(self) -> None:
        await self._programs.kill()
        lapsed_s = time.monotonic() + min(LAPSE_S, 2 * self._plan.seconds)
        await self._programs.spawn()
        await self._disturb("all crash and restart", self._programs.run("start"))
        if "kill" in self._plan.parts:
            # the crashed instances must not lapse during the kill
            await asyncio.sleep(lapsed_s - time.monotonic())

    async def _kill(self) -> None:
        await self._plan.settle(self._brokers)
        name = self._cluster.names[-1]
        self._brokers.remove(self._cluster.pid(name))
        await self._disturb(
            "a broker is killed", asyncio.to_thread(self._cluster.kill, name), killed=name
        )
        if "rest" in self._plan.parts:
            await self._rest("at rest on two brokers")

    async def _disturb(self, subject: str, event: Awaitable[None], killed: str = "") -> None:
        """The CPU time and the writes include the tasks of the other client."""
        slots, before, is_back = await self._slots(), Usage.of(self._brokers), asyncio.Event()
        probing = asyncio.create_task(self._probe(is_back.is_set, PROBE_PAUSE_S))
        await event
        await self._await_fleet()
        used = Usage.of(self._brokers).since(before)
        is_back.set()
        deposed = [
            old.primary
            for old, new in zip(slots, await self._slots(), strict=True)
            if old.epoch != new.epoch
        ]
        changes = f"{len(deposed)} of {len(slots)} slots changed their leader"
        if killed:
            changes += f", {len(deposed) - deposed.count(killed)} of them from another broker"
        show(
            subject,
            self._plan.cost(used),
            f"then {used.memory_mb:,.0f} MB of memory",
            await probing,
            changes,
        )

    async def _slots(self) -> list[meta.Slot]:
        return sorted((await self._cluster.read_view()).slots, key=lambda slot: slot.slot)

    async def _await_fleet(self) -> None:
        """Wait until each hundredth agent has completed a task, and DISCOVER counts all agents."""
        async with asyncio.timeout(RETURN_S_MAX):
            await for_each(
                range(self._plan.agents - 1, -1, -100),
                lambda number: self._run_task(name_of(number)),
            )
            while await self._count_online() < self._plan.agents:  # noqa: ASYNC110  # the registry announces no changes
                await asyncio.sleep(0.5)

    async def _count_online(self) -> int:
        return int((await self._client.command("AGENT.DISCOVER", fields={"limit": 1}))["total"])

    async def _run_task(self, address: str) -> None:
        task = await self._client.submit(address, address)
        assert await task.result() == address

    async def _probe(self, is_done: Callable[[], bool], pause_s: float) -> str:
        """Run one task after the other, and describe their latency."""
        times_ms: list[float] = []
        while not (times_ms and is_done()):
            started_s = time.monotonic()
            await self._run_task(f"probe.{len(times_ms) % PROBES}")
            times_ms.append(1000 * (time.monotonic() - started_s))
            await asyncio.sleep(pause_s)
        median, p99 = statistics.median(times_ms), sorted(times_ms)[len(times_ms) * 99 // 100]
        return f"{len(times_ms)} other tasks: p50 {median:,.1f} ms, p99 {p99:,.0f} ms, longest {max(times_ms):,.0f} ms"


async def _measure(plan: Plan, cluster: Mq9Cluster) -> None:
    urls = ",".join(f"nats://{HOST}:{port}" for port in cluster.ports)
    programs = Programs(urls, plan)
    async with mq9.connect(urls, timeout_s=TIMEOUT_S) as client:
        try:
            await Measurement(plan, cluster, programs, client).run()
        finally:
            await programs.kill()


def measure(plan: Plan) -> None:
    """Print the figures of one fleet on a new cluster."""
    print(f"mq9, {plan.agents:,} running agents", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=plan.directory) as directory,
        ExitStack() as stack,
    ):
        cluster = Mq9Cluster(Path(directory), stack)
        for name in cluster.names:
            # a graceful stop would first hand over the whole fleet
            stack.callback(cluster.kill, name)
        asyncio.run(_measure(plan, cluster))
