"""A month of operation in minutes: what a broker or a cluster keeps of things that do not exist any more.

    python -m bench.month [--things 200000] [--rounds 5] [--seconds 300] [--cluster] [--client]

Each round creates mailboxes with a message, a consumer group, a task, an agent and a connection each, and waits until all of them
have expired and are deleted. Then it prints for each process:

    memory MB    without the parts of the data file that the system can free at any time
    entries      objects of mq9, entries in their dictionaries, lists and caches, and rows of the store
    files        open files and connections
    disk MB      the data directory, which reuses its space, and does not shrink
    SEND ms      the median time of a SEND that waits for the disk

At the end it prints which containers have grown in each round. `--seconds` is the time after which no further round begins.

With `--client`, the Python client does the work, with consumers and workers, and stays connected for all rounds. In a cluster,
each mailbox is then used through a broker that does not lead it.
"""

import argparse
import asyncio
import json
import os
import socket
import statistics
import struct
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import mq9
from bench.hardware import print_hardware
from broker_node.storage.layout import slot_of
from mq9.errors import CODES, AlreadyExists, NotFound, UnavailableError
from tests.cluster.processes import Cluster
from tests.support.census import leaks
from tests.support.counted import DIRECTORY_VARIABLE, WRAPPER, count, count_rows
from tests.support.raw import RawClient, publication
from tests.support.server import COMMAND, HOST, ServerProcess

Request = tuple[str, bytes, bytes]  # command, body and header

TTL_S: Final = 20
TIMEOUT_S: Final = 60.0  # of a request, because the machine may be busy
INBOX: Final = b"_INBOX.month"
TOGETHER: Final = 200  # things whose requests are sent together
AGENTS: Final = 20  # with --client: things that are used at the same time
MESSAGES: Final = 5  # with --client: a consumer gets so many of each mailbox, one at a time
PROBES: Final = 50  # SENDs whose time is measured
CONNECTORS: Final = 4  # threads that open connections
# Rows that do not belong to one thing, or are kept longer: idempotency ids stay up to a day, each with an EXPIRY row.
KEPT: Final = ("META", "SLOT", "SLOT_LOG", "AUDIT", "EXPIRY", "IDS")
RESET: Final = struct.pack("ii", 1, 0)  # the end of a connection leaves no port in use
GONE_S: Final = 180.0
SETTINGS: Final[dict[str, Any]] = {"embedding": "none", "max_mailboxes": 2_000_000}


class RunningBrokers(NamedTuple):
    """The ports and processes of a cluster, or of a single broker."""

    ports: list[int]  # of the brokers
    processes: list[Process]
    leaders: Callable[[], Awaitable[list[int]]]  # for each slot, the port of its leader


class Load:
    """Creates things that expire."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._created = 0

    def create(self, things: int) -> None:
        """With a new connection, because the broker remembers the groups of each one until it closes."""
        with RawClient(HOST, self._port, timeout_s=TIMEOUT_S) as self._client:
            self._client.connect()
            self._client.sub(INBOX + b".*")
            self._create(things)

    def _create(self, things: int) -> None:
        end = self._created + things
        while self._created < end:
            names = range(self._created, min(self._created + TOGETHER, end))
            for requests in zip(*(_life(name) for name in names), strict=True):
                self._call(requests)
            self._created = names.stop
        with ThreadPoolExecutor(CONNECTORS) as threads:
            list(threads.map(self._connect, range(things)))

    def _call(self, requests: tuple[Request, ...]) -> None:
        """Send one request for each thing, and wait for all replies. A thing may expire early if the machine is busy."""
        waiting = dict(enumerate(requests))
        while waiting:
            frames = (
                publication(f"$mq9.AI.{name}".encode(), body, b"%b.%d" % (INBOX, number), header)
                for number, (name, body, header) in waiting.items()
            )
            self._client.send(b"".join(frames))
            for _ in range(len(waiting)):
                frame = self._client.next_frame()
                reply = frame.json()
                kind = CODES[reply["code"]].exception if reply.get("error") else None
                if kind is None or issubclass(kind, (NotFound, AlreadyExists)):
                    del waiting[int(frame.subject.rpartition(b".")[2])]
                elif not issubclass(kind, UnavailableError):
                    # which means that the cluster has no leader at the moment
                    raise SystemExit(f"the broker rejects a request: {reply}")

    def _connect(self, number: int) -> None:
        client = RawClient(HOST, self._port, timeout_s=TIMEOUT_S)
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        client.send_connect(name=f"client {number}")
        client.sub(b"news.%d.*" % number)
        client.flush()
        client.close()

    def send_ms(self) -> float:
        """The median time of a SEND. Its mailbox expires like all others."""
        times = []
        with RawClient(HOST, self._port, timeout_s=TIMEOUT_S) as client:
            client.connect()
            name = f"probe{self._created}"
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name, "ttl": TTL_S})
            for _ in range(PROBES):
                begun_s = time.monotonic()
                client.call(f"$mq9.AI.MSG.SEND.{name}".encode(), {"probe": 1})
                times.append(time.monotonic() - begun_s)
        return statistics.median(times) * 1000


class ClientLoad(Load):
    """The same with the Python client. `create` runs in a thread, and the clients on the event loop."""

    def __init__(self, site: RunningBrokers, clients: dict[int, mq9.Client]) -> None:
        """`clients`: by the port of their broker."""
        super().__init__(site.ports[0])
        self._site = site
        self._clients = clients
        self._loop = asyncio.get_running_loop()

    def create(self, things: int) -> None:
        names = iter(range(self._created, self._created + things))
        self._created += things
        asyncio.run_coroutine_threadsafe(self._use_all(names), self._loop).result()

    async def _use_all(self, names: Iterator[int]) -> None:
        leaders = await self._site.leaders()

        async def use_next() -> None:
            for name in names:
                leader = leaders[slot_of(f"month{name}".encode(), len(leaders))]
                others = [client for port, client in self._clients.items() if port != leader] or [
                    self._clients[leader]
                ]
                with suppress(NotFound):  # a thing may expire early if the machine is busy
                    await _use(others[name % len(others)], name)

        await asyncio.gather(*(use_next() for _ in range(AGENTS)))


async def _use(client: mq9.Client, name: int) -> None:
    """The life of one mailbox, with a consumer, a worker and an agent."""
    box = await client.mailbox_create(f"month{name}", ttl_s=TTL_S)
    await client.agent_register(
        {"name": f"agent{name}", "mailbox": str(box), "description": f"agent {name}", "ttl": TTL_S}
    )

    async def double(number: int) -> int:
        return 2 * number

    async with client.work(box, double):
        assert await (await client.submit(box, name)).result() == 2 * name
    last = await client.send(box, b"x" * 200, key=f"key{name}")
    async with client.consume(box) as messages:
        async for message in messages:
            if message.msg_id >= last + MESSAGES - 1:
                break
            await client.send(box, b"x" * 200)


def _life(name: int) -> Iterator[Request]:
    """The requests for one mailbox, and for what belongs to it."""
    box, group = f"month{name}", f"group{name}"
    agent = {
        "name": f"agent{name}",
        "mailbox": box,
        "description": f"agent of month {name}",
        "ttl": TTL_S,
    }
    fetch = {"group_name": group, "deliver": "earliest", "config": {"max_wait_ms": 0}}
    yield "MAILBOX.CREATE", json.dumps({"name": box, "ttl": TTL_S}).encode(), b""
    yield (
        f"MSG.SEND.{box}",
        b"x" * 200,
        f"NATS/1.0\r\nmq9-msg-id: {name}\r\nmq9-key: key{name}\r\n\r\n".encode(),
    )
    yield f"MSG.FETCH.{box}", json.dumps(fetch).encode(), b""
    yield f"MSG.ACK.{box}", json.dumps({"group_name": group, "msg_id": 1}).encode(), b""
    yield f"MSG.SEND.{box}", b"work", b"NATS/1.0\r\nmq9-task: new\r\n\r\n"
    yield "AGENT.REGISTER", json.dumps(agent).encode(), b""


class Process:
    """What one process needs after each round."""

    def __init__(self, name: str, pid: int, data: Path, directory: Path) -> None:
        self.name = name
        self._pid = pid
        self._data = data
        self._directory = directory
        self.counts: list[dict[str, int]] = []

    def things(self) -> int:
        """Rows of things that have not been deleted yet."""
        rows = count_rows(self._pid, self._directory)
        return sum(number for table, number in rows.items() if table not in KEPT)

    def line(self, round_number: int, created: int, send_ms: float) -> str:
        counts = count(self._pid, self._directory)
        self.counts.append(counts)
        status = Path(f"/proc/{self._pid}/status").read_text()
        memory_mb = int(status.partition("RssAnon:")[2].split()[0]) / 1000
        files = len(os.listdir(f"/proc/{self._pid}/fd"))  # noqa: PTH208  # the names are not needed
        size_mb = (
            sum(path.stat().st_blocks * 512 for path in self._data.rglob("*") if path.is_file())
            / 1e6
        )
        entries = sum(counts.values())
        return (
            f"{round_number:5} {created:8} {self.name:>8} {memory_mb:10.0f} {entries:8} "
            f"{files:6} {size_mb:8.1f} {send_ms:8.2f}"
        )


def measure(
    load: Load, processes: list[Process], things: int, rounds: int, seconds: float
) -> list[str]:
    """Print a line for each round and process. Returns what has grown in each round."""
    print("round  created  process  memory MB  entries  files  disk MB  SEND ms")
    end_s = time.monotonic() + seconds
    for number in range(1, rounds + 1):
        load.create(things // rounds)
        send_ms = load.send_ms()
        for process in processes:
            process.things()  # the garbage collector has seen everything
        gone_s = time.monotonic() + GONE_S
        time.sleep(TTL_S)
        while (
            left := sum(process.things() for process in processes)
        ) and time.monotonic() < gone_s:
            time.sleep(2)
        if left:
            print(f"{left} rows are left after {GONE_S:.0f} s")
        for process in processes:
            print(process.line(number, number * things // rounds, send_ms), flush=True)
        if time.monotonic() > end_s:
            break
    found = (
        (process.name, leaks(process.counts, things // rounds))
        for process in processes
        if len(process.counts) > 1
    )
    return [
        f"{name}: {what} grows: {series}"
        for name, leak in found
        for what, series in leak.items()
        if what not in KEPT
    ]


@contextmanager
def counting(directory: Path) -> Iterator[None]:
    """The processes that start in this block can count what they remember."""
    os.environ[DIRECTORY_VARIABLE] = str(directory)
    yield
    del os.environ[DIRECTORY_VARIABLE]


@asynccontextmanager
async def cluster(directory: Path) -> AsyncIterator[RunningBrokers]:
    """Three brokers and a meta node."""

    async def leaders() -> list[int]:
        await running.settled()
        return [
            running.brokers[each.primary].port
            for each in sorted((await running.view()).slots, key=lambda each: each.slot)
        ]

    async with Cluster(directory, metas=1, wrap=lambda _: WRAPPER, **SETTINGS) as running:
        processes = [
            Process(name, each.pid, each.data_dir, directory)
            for name, each in running.brokers.items()
        ]
        processes.append(
            Process("n0", running.process("n0").pid, directory / "meta" / "n0", directory)
        )
        yield RunningBrokers([each.port for each in running.brokers.values()], processes, leaders)


@asynccontextmanager
async def server(directory: Path) -> AsyncIterator[RunningBrokers]:
    """A single broker."""

    async def leaders() -> list[int]:
        return [running.port]

    running = ServerProcess(directory, command=[*WRAPPER, *COMMAND], **SETTINGS).start()
    yield RunningBrokers(
        [running.port], [Process("server", running.pid, running.data_dir, directory)], leaders
    )
    running.stop()


async def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--things", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=300.0)
    parser.add_argument("--cluster", action="store_true", help="three brokers and one meta node")
    parser.add_argument(
        "--client", action="store_true", help="use the Python client, and not plain sockets"
    )
    options = parser.parse_args()
    print_hardware()
    with tempfile.TemporaryDirectory(prefix="mq9-month-") as name, counting(Path(name)):
        async with (
            (cluster if options.cluster else server)(Path(name)) as site,
            AsyncExitStack() as stack,
        ):
            load = Load(site.ports[0])
            if options.client:
                connecting = {
                    port: mq9.connect(f"nats://{HOST}:{port}", timeout_s=TIMEOUT_S)
                    for port in site.ports
                }
                load = ClientLoad(
                    site,
                    {
                        port: await stack.enter_async_context(each)
                        for port, each in connecting.items()
                    },
                )
            grown = await asyncio.to_thread(
                measure, load, site.processes, options.things, options.rounds, options.seconds
            )
    print("\n".join(grown) or "nothing has grown in each round")


if __name__ == "__main__":
    asyncio.run(main())
