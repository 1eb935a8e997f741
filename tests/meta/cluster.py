"""A meta service of real processes on free ports of 127.0.0.1, and a load that records every acknowledged
write.

async with MetaCluster(tmp_path) as cluster, Load(cluster) as load:
    await load.acknowledged(500)
    cluster.kill("n0"); cluster.start("n0")
    await load.acknowledged(500)
report = await load.check()
"""

import asyncio
import itertools
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import grpc

from meta_service.api.client import Access, MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.settings import ENV_PREFIX, FIELDS
from mq9.common.config.settings import flag
from mq9.common.net.certificates import ClusterTls, Renewed
from mq9.errors import Mq9Error
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.real_time import pause_for
from tests.support.server import environment
from tests.support.tracebacks import check_no_traceback

READY = b" meta ready "
DEADLINE_S = 30.0
SECRET = "the secret of the nodes of this test"
SECRETS = {name for name, field in FIELDS.items() if field.metadata["secret"]}

# Shorter than in production, so that a test sees many elections and shortened journals, but long enough for a
# busy machine.
FAST: dict[str, Any] = {
    "barrier_s": 0.1,
    "log_entries_max": 2000,
    "log_entries_kept": 500,
    "secret": SECRET,
    "disk_reserve": 0,
    "monitor_port": -1,
}

# Short sessions, so that a test can wait for their end.
SHORT_TIMES: dict[str, Any] = {
    "slots": 4,
    "heartbeat_s": 0.1,
    "lease_s": 1.0,
    "session_s": 2.5,
    "barrier_s": 0.05,
}


async def until[T](
    what: str,
    probe: Callable[[], Awaitable[T | None]],
    deadline_s: float = DEADLINE_S,
    *,
    pause_s: float = 0.02,
) -> T:
    """Call `probe` until it returns a result, and return that. After the deadline, the test fails and names
    `what`. An expensive probe needs a longer `pause_s` between two calls."""
    end_s = time.monotonic() + deadline_s
    while time.monotonic() < end_s:
        result = await probe()
        if result is not None and result is not False:
            return result
        await pause_for(pause_s)
    raise AssertionError(f"after {deadline_s:.0f} s there is still no result for: {what}")


@dataclass(frozen=True)
class Place:
    host: str
    raft_port: int
    api_port: int


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "meta_service", *arguments]


class MetaCluster:
    """The processes. `places`: the addresses of the nodes, if they are not on 127.0.0.1; `wrap`: a command
    that runs them."""

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        places: dict[str, Place] | None = None,
        wrap: Callable[[str], list[str]] = lambda _: [],
        certificates: Renewed[ClusterTls] | None = None,
        **settings: Any,
    ) -> None:
        self.directory = directory
        self.certificates = certificates  # of all nodes and clients
        if certificates is not None:
            settings |= {f"tls_{name}": path for name, path in certificates.files._asdict().items()}
        ports = free_ports(2 * size)
        self.places = places or {
            f"n{i}": Place("127.0.0.1", ports[2 * i], ports[2 * i + 1]) for i in range(size)
        }
        self._settings = {**FAST, **settings}
        self.own_settings: dict[str, dict[str, Any]] = {}  # by node; they override the others
        self._wrap = wrap
        self.processes: dict[str, Process] = {}

    @property
    def names(self) -> list[str]:
        return list(self.places)

    @property
    def addresses(self) -> list[str]:
        return [f"{place.host}:{place.api_port}" for place in self.places.values()]

    def data(self, name: str) -> Path:
        return self.directory / name

    def member(self, name: str) -> str:
        """A node as --members and `mq9 cluster meta` name it."""
        place = self.places[name]
        return f"{name}={place.host}:{place.raft_port}:{place.api_port}"

    def arguments(self, name: str) -> list[str]:
        members = ",".join(map(self.member, self.places))
        place = self.places[name]
        values = {
            "node": name,
            "members": members,
            "host": place.host,
            "port": place.api_port,
            "raft_host": place.host,
            "raft_port": place.raft_port,
            "data_dir": self.data(name),
            **self._settings,
            **self.own_settings.get(name, {}),
        }
        words = {
            key: [flag(key)] if value is True else [flag(key), str(value)]
            for key, value in values.items()
        }
        return [word for key in words if key not in SECRETS for word in words[key]]

    @property
    def environment(self) -> dict[str, str]:
        """Contains the secrets, because the programs accept no secrets as options."""
        secrets = {
            ENV_PREFIX + key.upper(): str(self._settings[key])
            for key in SECRETS & self._settings.keys()
        }
        return environment({}) | secrets

    def spawn(self, name: str) -> Process:
        """Start the process of a node without waiting for it."""
        process = self.processes.get(name)
        if process is None:
            arguments = [*self._wrap(name), *command(*self.arguments(name))]
            process = self.processes[name] = Process(
                arguments, self.directory / f"{name}.log", self.environment
            )
        process.spawn()
        return process

    def start(self, *names: str) -> None:
        """Start these nodes, or all, and wait until each listens."""
        started = [self.spawn(name) for name in names or self.names]
        for process in started:
            line = process.read_line()
            assert READY.decode() in line, line
            process.drain_output()

    def kill(self, *names: str) -> None:
        """Kill these nodes, or all, almost at the same time."""
        for name in names or self.names:
            self.processes[name].signal(signal.SIGKILL)
        for name in names or self.names:
            self.processes[name].kill()

    def client(self, deadline_s: float = DEADLINE_S) -> MetaClient:
        access = Access(token=str(self._settings.get("token", "")), certificates=self.certificates)
        return MetaClient(self.addresses, access, deadline_s=deadline_s)

    def address(self, name: str) -> str:
        place = self.places[name]
        return f"{place.host}:{place.api_port}"

    async def status(self, name: str) -> meta.StatusReply | None:
        async with self.client() as client:
            try:
                return await client.status(self.address(name), timeout_s=0.5)
            except Mq9Error:
                return None

    async def leader(self, *, other_than: str = "") -> str:
        """The node that considers itself the leader, when all nodes that reply are members.

        A node can miss the start of a new cluster. Then it joins a second later. If a test stopped the leader
        before that, there would be no majority.
        """

        async def probe() -> str | None:
            running = [
                name for name in self.names if name != other_than and self.processes[name].running
            ]
            roles = {
                name: status.role
                for name in running
                if (status := await self.status(name)) is not None
            }
            leaders = [name for name, role in roles.items() if role == "leader"]
            return leaders[0] if leaders and "joining" not in roles.values() else None

        return await until("a leader", probe)

    async def __aenter__(self) -> Self:
        self.start()
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        running = {name: process for name, process in self.processes.items() if process.running}
        for process in running.values():
            process.signal(signal.SIGCONT)  # a paused process cannot end
            process.signal(signal.SIGTERM)
        codes = {name: process.wait() for name, process in running.items()}
        if kind is None:
            assert set(codes.values()) <= {0}, f"exit codes {codes}\n{self.log()}"
            check_no_traceback(self.log())

    def log(self) -> str:
        return "\n".join(
            f"--- {name}\n{process.log[-20_000:]}" for name, process in self.processes.items()
        )


async def register_linked(client: MetaClient, request: meta.RegisterRequest) -> None:
    """Register a broker that can get data: it sends one heartbeat, which names no missing link."""
    incarnation = (await client.register(request)).incarnation
    stream = client.heartbeats()
    try:
        await stream.write(meta.HeartbeatRequest(node=request.node, incarnation=incarnation))
        await stream.read()
    finally:
        stream.cancel()


async def founded(cluster: MetaCluster) -> None:
    """Wait until the nodes have created the cluster, so that brokers can register."""
    await cluster.leader()
    async with cluster.client() as client:

        async def has_id() -> bool:
            return bool((await client.view()).config.cluster_id)

        await until("a new cluster", has_id)


async def bootstrapped(cluster: MetaCluster, brokers: int = 1) -> meta.Delta:
    """Register brokers, and return the view when every slot has a leader. The brokers send no heartbeats, so
    their sessions must be long."""
    await founded(cluster)
    async with cluster.client() as client:

        async def assigned() -> meta.Delta | None:
            view = await client.view()
            return view if view.slots and all(slot.primary for slot in view.slots) else None

        for number in range(brokers):
            name = f"b{number}"
            await client.register(
                meta.RegisterRequest(
                    node=name,
                    disk_id=name.encode(),
                    peer_address=f"{name}:1",
                    client_address=f"{name}:2",
                )
            )
        return await until("a leader of every slot", assigned)


# For clusters that only store floors: one broker, which is never fenced.
STORE: dict[str, Any] = {
    "slots": 4,
    "replication_factor": 1,
    "min_in_sync": 1,
    "session_s": 3600,
    "lease_s": 60,
}


@dataclass(frozen=True)
class Report:
    attempted: int
    acknowledged: int
    stored: int
    lost: int
    wrong: int
    longest_gap_s: float  # between two acknowledgements

    def __str__(self) -> str:
        return (
            f"attempted {self.attempted}, acknowledged {self.acknowledged}, stored {self.stored}, lost {self.lost}, "
            f"wrong {self.wrong}, unknown {self.attempted - self.acknowledged}, longest gap {self.longest_gap_s:.3f} s"
        )


class Load:
    """Writers that commit one floor after another. Each floor belongs to another mailbox, so `check` can find
    every write."""

    def __init__(self, cluster: MetaCluster, writers: int = 16, epoch: int = 1) -> None:
        self._cluster = cluster
        self._writers = writers
        self._epoch = epoch
        self._tasks: list[asyncio.Task[None]] = []
        self._stop = False
        self._changed = asyncio.Event()
        self.attempted: dict[int, int] = {}
        self.done: dict[int, int] = {}  # mailbox -> floor
        self.times: list[float] = []

    async def __aenter__(self) -> Self:
        self._tasks = [
            asyncio.ensure_future(self._write(number)) for number in range(self._writers)
        ]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def _write(self, writer: int) -> None:
        rng = random.Random(writer)
        async with self._cluster.client(deadline_s=60) as client:
            for number in range(1_000_000):
                if self._stop:
                    return
                mailbox, floor = writer * 1_000_000 + number, rng.getrandbits(40) + 1
                self.attempted[mailbox] = floor
                slot = meta.SlotFloors(slot=mailbox % 4, epoch=self._epoch)
                slot.floors.add(mailbox=mailbox, consumer=writer, tier=1, floor=floor)
                try:
                    reply = await client.commit_offsets(meta.CommitOffsetsRequest(slots=[slot]))
                except Mq9Error, grpc.aio.UsageError:
                    continue  # not acknowledged, so the service may have stored it or not
                assert not reply.stale_slots
                self.done[mailbox] = floor
                self.times.append(time.monotonic())
                self._changed.set()

    async def acknowledged(self, more: int, deadline_s: float = 60.0) -> None:
        """Wait until the service has acknowledged this number of further writes.

        The deadline is for each write, because their rate depends on the machine.
        """
        total = len(self.done) + more
        while len(self.done) < total:
            self._changed.clear()
            async with asyncio.timeout(deadline_s):
                await self._changed.wait()

    def silence_after(self, start_s: float) -> float:
        """The longest time without an acknowledged write since `start_s` (time.monotonic)."""
        times = [start_s, *(each for each in self.times if each > start_s)]
        return max(after - before for before, after in itertools.pairwise(times))

    async def check(self) -> Report:
        """Compare the acknowledged writes with the stored floors."""
        async with self._cluster.client(deadline_s=60) as client:
            stored = {
                floor.mailbox: floor.floor
                for slot in range(4)
                for floor in await client.offsets(slot)
            }
        lost = [mailbox for mailbox, floor in self.done.items() if stored.get(mailbox) != floor]
        wrong = [
            mailbox for mailbox, floor in stored.items() if self.attempted.get(mailbox) != floor
        ]
        gaps = [after - before for before, after in itertools.pairwise(self.times)]
        return Report(
            len(self.attempted),
            len(self.done),
            len(stored),
            len(lost),
            len(wrong),
            max(gaps, default=0.0),
        )


def judge(report: Report) -> None:
    """Assert that a load has lost no acknowledged write, and has seen no wrong value."""
    print(report)  # noqa: T201  # for runs with -s
    assert (report.lost, report.wrong) == (0, 0), report


@asynccontextmanager
async def ending(cluster: MetaCluster) -> AsyncIterator[None]:
    """Stop a cluster that the test has started without its context."""
    try:
        yield
    finally:
        await cluster.__aexit__(None)
