"""Registered cards on three brokers: their memory, the latency and recall of a search, a failover, and restarts."""

import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import aiohttp

import mq9
from bench.fleet.agents import QUIET_CORES, show
from bench.fleet.catalog import Catalog, CatalogModel
from bench.fleet.preload import preload
from bench.fleet.program import TIMEOUT_S, for_each
from bench.fleet.usage import Usage
from bench.mq9_cluster import Mq9Cluster, is_placed
from bench.systems import HOST
from broker_node.maintenance.cluster_files import broker_names
from broker_node.registry.embedding_http import HttpEmbedding
from mq9.common.base.clock import SystemClock
from mq9.common.config.limits import DISK_RESERVE_BYTES
from tests.support.ports import free_ports
from tests.support.process import Process

PAGE: Final = 10
REGISTERED_MAX: Final = 100_000  # the last cards of a catalog; the others are preloaded
MODEL: Final = "catalog"
CHECKED_QUERIES: Final = 100  # for the recall
SCANNED_QUERIES: Final = 20  # while the graph is incomplete
POLL_S: Final = 0.5
QUIET_S: Final = 2.0
READY_S: Final = 600.0


class Measurement:
    """The phases of one catalog. The client is connected to the first broker."""

    def __init__(
        self, catalog: Catalog, cluster: Mq9Cluster, client: mq9.Client, service_url: str
    ) -> None:
        self._catalog = catalog
        self._cluster = cluster
        self._client = client
        self._service_url = service_url
        self._running = cluster.names
        self._nearest: list[list[int]] = []

    async def run(self) -> None:
        await self.read_oracle()
        await self.register()
        await self.await_graph()
        await self.search("with the graph", len(self._catalog.queries))
        await self.disturb("a broker is killed", self.kill)
        await self.search("right after the failover", SCANNED_QUERIES)
        await self.disturb("it returns", self.start)
        await self.disturb("all brokers are killed and restarted", self.restart_all)
        await self.search("right after the restart", SCANNED_QUERIES)

    def _usage(self) -> Usage:
        return Usage.of(map(self._cluster.pid, self._running))

    async def read_oracle(self) -> None:
        body = {"queries": self._catalog.queries[:CHECKED_QUERIES], "count": PAGE}
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(READY_S)) as session,
            session.post(f"{self._service_url}/nearest", json=body) as response,
        ):
            self._nearest = await response.json()

    async def register(self) -> None:
        """The CPU time includes a part of building the graphs."""
        count, before = self._catalog.count, self._usage()
        numbers = range(count)[-REGISTERED_MAX:]
        await for_each(
            numbers,
            lambda number: self._client.command(
                "AGENT.REGISTER", fields=self._catalog.body(number)
            ),
        )
        used = self._usage().since(before)
        cost = f"{1000 * used.cpu_s / len(numbers):.2f} ms CPU per card, {used.written_mb:,.0f} MB written"
        stored = f"{self._cluster.stored_bytes(self._running[0]) / count / 1000:.1f} kB per card on each disk"
        show(
            f"the last {len(numbers):,} register",
            f"{len(numbers) / used.time_s:,.0f}/s",
            cost,
            stored,
        )

    async def await_graph(self) -> None:
        """The brokers become quiet when their graphs are complete."""
        start = last = self._usage()
        is_quiet = False
        while not is_quiet:
            await asyncio.sleep(QUIET_S)
            is_quiet = self._usage().since(last).cores < QUIET_CORES
            last = self._usage()
        used = last.since(start)
        show(
            "the graphs are complete",
            f"{used.time_s:.0f} s later, with {used.cpu_s:.0f} s of CPU time",
        )
        each_kb = 1000 * last.memory_mb / self._catalog.count
        show(
            "memory",
            f"{last.memory_mb:,.0f} MB",
            f"{each_kb:.2f} kB per card, with what empty brokers need",
        )

    async def _discover(self, **fields: object) -> dict[str, Any]:
        return await self._client.command("AGENT.DISCOVER", fields={"limit": PAGE, **fields})

    async def search(self, subject: str, count: int) -> None:
        """One query after the other. The service has their vectors ready, so the times exclude the model."""
        queries = self._catalog.queries[:count]
        kinds: dict[str, Callable[[str], Awaitable[object]]] = {
            "hybrid": lambda query: self._discover(semantic=query),
            "vector only": lambda query: self._discover(semantic=query, mode="semantic"),
            "text": lambda query: self._discover(text=query),
            "hybrid with a tag": lambda query: self._discover(semantic=query, tags=["team7"]),
        }
        for kind, run in kinds.items():
            times_ms = []
            for query in queries:
                started_s = time.monotonic()
                await run(query)
                times_ms.append(1000 * (time.monotonic() - started_s))
            p99 = sorted(times_ms)[len(times_ms) * 99 // 100]
            show(
                f"{subject}, {kind}",
                f"{len(queries)} searches: p50 {statistics.median(times_ms):,.1f} ms, p99 {p99:,.1f} ms",
            )
        show(subject, f"recall@{PAGE} {await self._recall(queries[:CHECKED_QUERIES]):.3f}")

    async def _recall(self, queries: list[str]) -> float:
        shares = []
        for query, nearest in zip(queries, self._nearest, strict=False):
            reply = await self._discover(semantic=query, mode="semantic", min_score=0)
            found = {int(agent["name"].rpartition("-")[2]) for agent in reply["agents"]}
            shares.append(len(found.intersection(nearest)) / len(nearest))
        return statistics.mean(shares)

    async def kill(self) -> None:
        await asyncio.to_thread(self._cluster.kill, self._running.pop())

    async def start(self) -> None:
        """Start the missing brokers, and wait until all lead their own slots again."""
        missing = [name for name in self._cluster.names if name not in self._running]
        await asyncio.gather(*(asyncio.to_thread(self._cluster.start, name) for name in missing))
        self._running = self._cluster.names
        while not is_placed(  # noqa: ASYNC110
            (view := await self._cluster.read_view()).config, view.brokers, view.slots
        ):
            await asyncio.sleep(POLL_S)

    async def restart_all(self) -> None:
        while self._running:
            await self.kill()
        await self.start()

    async def disturb(self, subject: str, event: Callable[[], Awaitable[None]]) -> None:
        """Search until the event has ended and the result is complete again."""
        cpu_before_s, epoch_before = self._cpu_s_by_pid(), await self._mean_epoch()
        started_s = complete_s = time.monotonic()
        happening, gaps_s = asyncio.ensure_future(event()), [0.0]
        has_ended = False
        async with asyncio.timeout(READY_S):
            while not has_ended:
                await asyncio.sleep(POLL_S)
                has_ended = happening.done() and happening.result() is None
                while not await self._is_complete():  # noqa: ASYNC110  # the registry announces no changes
                    await asyncio.sleep(POLL_S)
                gaps_s.append(time.monotonic() - complete_s)
                complete_s = time.monotonic()
        gap = f"at most {max(gaps_s):.1f} s between complete results"
        cpu_s = [used_s - cpu_before_s.get(pid, 0) for pid, used_s in self._cpu_s_by_pid().items()]
        show(
            subject,
            f"{complete_s - started_s:.1f} s",
            gap,
            " + ".join(f"{each:.0f}" for each in cpu_s) + " s of CPU time",
            f"{await self._mean_epoch() - epoch_before:.1f} new epochs per slot",
            f"then {self._usage().memory_mb:,.0f} MB of memory",
        )

    def _cpu_s_by_pid(self) -> dict[int, float]:
        return {pid: Usage.of([pid]).cpu_s for pid in map(self._cluster.pid, self._running)}

    async def _mean_epoch(self) -> float:
        """Each new leader of a slot starts an epoch, and loads the cards of the slot."""
        return statistics.fmean(slot.epoch for slot in (await self._cluster.read_view()).slots)

    async def _is_complete(self) -> bool:
        with suppress(mq9.Mq9Error):
            found = await self._discover(semantic=self._catalog.queries[0])
            is_ranked = not found.get("partial") and found["mode"] == "hybrid"
            return is_ranked and (await self._discover())["total"] == self._catalog.count
        return False


@contextmanager
def embedding_service(count: int, port: int, directory: Path) -> Iterator[str]:
    """Yields its URL."""
    service = Process(
        [sys.executable, "-m", "bench.fleet.catalog", str(count), str(port)],
        directory / "embedding.log",
        {**os.environ, "OPENBLAS_NUM_THREADS": "1"},
    )
    service.spawn()
    try:
        service.read_line(READY_S)
        yield f"http://{HOST}:{port}"
    finally:
        service.kill()


def start_cluster(directory: Path, stack: ExitStack, service_url: str) -> Mq9Cluster:
    flags = ["--embedding", "http", "--embedding-url", service_url, "--embedding-model", MODEL]
    # The default is a share of the disk, and can be as large as the three stores together.
    flags += ["--disk-reserve", str(DISK_RESERVE_BYTES)]
    cluster = Mq9Cluster(directory, stack, broker_flags=dict.fromkeys(broker_names(3), flags))
    for name in cluster.names:
        stack.callback(cluster.kill, name)  # a graceful stop would first hand over all cards
    return cluster


def preload_cluster(catalog: Catalog, directory: Path, service_url: str) -> None:
    """Create a cluster with all cards but the last REGISTERED_MAX, and stop it."""
    with ExitStack() as stack:
        names = Mq9Cluster(directory, stack).names
    model_id = HttpEmbedding(
        service_url, MODEL, key="", timeout_s=TIMEOUT_S, clock=SystemClock()
    ).model_id
    stores = [directory / name for name in names]
    preload(catalog, catalog.count - REGISTERED_MAX, model_id, CatalogModel(catalog).embed, stores)


async def _measure(catalog: Catalog, cluster: Mq9Cluster, service_url: str) -> None:
    async with mq9.connect(f"nats://{HOST}:{cluster.ports[0]}", timeout_s=TIMEOUT_S) as client:
        await Measurement(catalog, cluster, client, service_url).run()


def measure(count: int, parent: str | None) -> None:
    """Print the figures of so many cards on a new cluster."""
    print(f"mq9, {count:,} cards", flush=True)
    with tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=parent) as name, ExitStack() as stack:
        directory = Path(name)
        service_url = stack.enter_context(embedding_service(count, free_ports(1)[0], directory))
        catalog = Catalog(count)
        if count > REGISTERED_MAX:
            preload_cluster(catalog, directory / "cluster", service_url)
        cluster = start_cluster(directory / "cluster", stack, service_url)
        asyncio.run(_measure(catalog, cluster, service_url))
