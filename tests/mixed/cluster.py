"""The processes of a run: the cluster `us`, a spare broker for it, and the single server `eu` that it dials.

This module is their operator and their supervisor: it starts them, notices those that end, and waits until they are in sync.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any, Final

from broker_node.access.rules.identities import new_api_key
from broker_node.storage.layout import slot_of
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import Mq9Error
from tests.cluster.load import pause
from tests.cluster.namespaces import Network
from tests.cluster.processes import DEFAULT_TIMES, Cluster
from tests.mixed.corruption import move_directory
from tests.mixed.disks import RESERVE_BYTES, Disks
from tests.mixed.history import PATIENCE_S, History, now
from tests.support.ports import free_ports
from tests.support.process import Process, StartError
from tests.support.server import COMMAND, HOST, ServerProcess

METAS: Final = ("n0", "n1", "n2")
BROKERS: Final = ("b0", "b1", "b2", "b3")
PEER: Final = "eu"
HOSTS: Final = (*METAS, *BROKERS, PEER)
PROTOCOLS: Final = ("mqtt", "amqp", "http", "kafka")
REPLICAS: Final = 3
SLOTS: Final = 16
POLL_S: Final = 0.5
STARTS_MAX: Final = 3  # of a process with corrupt files, which may end when it finds the corruption
SETTINGS: Final[dict[str, Any]] = {
    "embedding": "none",
    "dedup_window_s": 86_400,
    "lame_duck_grace_s": 1,
    "lame_duck_close_s": 1,
}


class Stuck(Exception):
    """Something that must happen has not happened, so the run cannot continue."""


async def wait_until(what: str, is_reached: Callable[[], Awaitable[bool]]) -> None:
    """Ask seldom, because the questions take processor time from the cluster. Raises Stuck."""
    end_s = now() + PATIENCE_S
    while not await is_reached():
        if now() > end_s:
            raise Stuck(f"no result after {PATIENCE_S:.0f} s: {what}")
        await pause(POLL_S)


class MixedCluster(Cluster):
    """`members` are the brokers that belong to the cluster. All methods also accept the name of the peer."""

    def __init__(
        self, directory: Path, network: Network | None, disks: Disks | None, history: History
    ) -> None:
        super().__init__(
            directory,
            brokers=0,
            network=network,
            meta_settings={"slots": SLOTS, **DEFAULT_TIMES},
            **SETTINGS,
        )
        self.disks = disks
        self.members = list(BROKERS[:REPLICAS])
        self.corrupt: set[str] = set()  # these may still have corruption that they have not found
        self._history = history
        self._expected: set[str] = set()  # the processes that should run
        # starts wait for each other, so each one needs a thread
        self._threads = ThreadPoolExecutor(2 * len(HOSTS))
        key, user = new_api_key("us")
        access = directory / "eu.access"
        access.write_text(f"{user}\nus may send >\n")
        hosts = network.hosts if network is not None else dict.fromkeys(HOSTS, HOST)
        port = free_ports(1)[0]
        self.peer = ServerProcess(
            directory / PEER,
            command=[*self._wrap(PEER), *COMMAND],
            host=hosts[PEER],
            port=port,
            cluster_name=PEER,
            peers="us",
            token=self.token,
            access_file=access,
            **SETTINGS,
        )
        link = {
            "cluster_name": "us",
            "peers": f"{PEER}=nats://{hosts[PEER]}:{port}",
            "peer_key": key,
        }
        for name in BROKERS:
            ports = {f"{each}_port": free_ports(1)[0] for each in PROTOCOLS}
            disk = (
                {"data_dir": str(disks.data(name)), "disk_reserve": RESERVE_BYTES}
                if disks is not None
                else {}
            )
            self.add(
                name, **{f"{each}_host": hosts[name] for each in PROTOCOLS}, **ports, **link, **disk
            )
        self._servers = {**self.brokers, PEER: self.peer}

    @property
    def everything(self) -> list[str]:
        """The meta nodes and the members."""
        return [*METAS, *self.members]

    def process(self, name: str) -> Process:
        return self.peer.process if name == PEER else super().process(name)

    def data(self, name: str) -> Path:
        return self.metas.data(name) if name in METAS else self._servers[name].data_dir

    def addresses(self, first: int, port: str = "port") -> list[tuple[str, int]]:
        """Of all brokers, also of the spare one. Clients that begin with different ones use different brokers."""
        names = [*BROKERS[first % len(BROKERS) :], *BROKERS[: first % len(BROKERS)]]
        return [
            (self.brokers[name].host, int(str(self.brokers[name].values[port]))) for name in names
        ]

    def urls(self, first: int) -> list[str]:
        return [f"nats://{host}:{port}" for host, port in self.addresses(first)]

    # --- Starts and ends ------------------------------------------------------------------------------------------

    async def launch(self, *names: str) -> None:
        """Start these processes at the same time, and wait until they are ready. Raises Stuck."""
        await asyncio.gather(*map(self._launch, names))

    async def _launch(self, name: str) -> None:
        for attempt in count(1):
            try:
                await asyncio.get_running_loop().run_in_executor(self._threads, self._start, name)
            except StartError as failure:
                reason = f"exit code {failure.code}: {' '.join(failure.log.splitlines()[-1:])}"
                if name not in self.corrupt:
                    raise Stuck(f"{name} does not start, {reason}") from None
                self._history.say(f"  {name} has ended during its start, {reason}")
                if attempt == STARTS_MAX:  # with an empty disk, the run can continue
                    self._history.failed(name, "it does not start without a person", reason)
                    move_directory(
                        self.data(name),
                        self.directory / f"{name}.fault{self._history.faults.total()}",
                    )
                    self.corrupt.remove(name)
            else:
                self._expected.add(name)
                return

    def _start(self, name: str) -> None:
        if name in METAS:
            process = self.metas.spawn(name)
            process.read_line(PATIENCE_S)
            process.drain_output()
        else:
            self._servers[name].start(PATIENCE_S)

    async def end(self, *names: str, number: int = signal.SIGKILL) -> None:
        """Send a signal to these processes at the same time, and wait for their end."""
        self._expected -= set(names)
        for name in names:
            self.process(name).signal(number)
        for name in names:
            code = await asyncio.get_running_loop().run_in_executor(
                self._threads, self.process(name).wait, PATIENCE_S
            )
            if code not in (0, -signal.SIGKILL):
                self._on_exit(name, code)

    async def restart_ended(self) -> None:
        ended = [name for name in sorted(self._expected) if not self.process(name).running]
        self._expected -= set(ended)
        for name in ended:
            self._on_exit(name, self.process(name).wait())
        await self.launch(*ended)

    def _on_exit(self, name: str, code: int) -> None:
        if name in self.corrupt:
            self._history.say(f"  {name}, which had damaged files, has ended with {code}")
        else:
            self._history.failed(
                name, "the process has ended", f"exit code {code}, process {self.process(name).pid}"
            )

    # --- State ----------------------------------------------------------------------------------------------------

    async def in_sync(self) -> None:
        """Wait until all members serve, all slots have all their replicas, and all meta nodes vote. Raises Stuck."""
        try:
            for _ in range(2):  # the meta service learns of a fault with a delay
                await pause(POLL_S)
                await wait_until("the cluster is in sync", self._is_in_sync)
        except Stuck:
            self._history.say(await self._state())
            raise

    async def _is_in_sync(self) -> bool:
        await self.restart_ended()
        try:
            view = await self.view()
        except Mq9Error:
            return False
        alive = {broker.id for broker in view.brokers if broker.state == meta.ALIVE}
        is_whole = all(
            slot.primary and len(alive.intersection(slot.isr)) >= REPLICAS for slot in view.slots
        )
        if not (view.slots and is_whole and alive.issuperset(self.members)):
            return False
        pages = [await self.varz(name) for name in self.members]
        if sum(page["cluster"]["slots_served"] for page in pages if page is not None) != SLOTS:
            return False
        async with self.client() as client:
            try:
                roles = [
                    (await client.status(address, timeout_s=5)).role
                    for address in self.metas.addresses
                ]
            except Mq9Error:
                return False
        return sorted(roles) == ["follower", "follower", "leader"]

    async def jobs(self) -> list[meta.Job]:
        """The work on shards that has not ended. Raises Stuck."""
        async with self.client(PATIENCE_S) as client:
            try:
                await client.view()  # finds the leader
                return list((await client.status(client.leader, timeout_s=PATIENCE_S)).jobs)
            except Mq9Error as failure:
                raise Stuck(f"the meta service does not reply: {failure}") from None

    async def patient_view(self) -> meta.Delta:
        """Waits for the end of an election. Raises Stuck."""
        async with self.client(PATIENCE_S) as client:
            try:
                return await client.view()
            except Mq9Error as failure:
                raise Stuck(f"the meta service does not reply: {failure}") from None

    async def meta_leader(self) -> str:
        """During an election, any node."""
        statuses = {name: await self.metas.status(name) for name in METAS}
        return next(
            (
                name
                for name, status in statuses.items()
                if status is not None and status.role == "leader"
            ),
            METAS[0],
        )

    async def leader_of(self, mailbox: str) -> str:
        """If its slot has no leader, any member."""
        slot = slot_of(mailbox.encode(), SLOTS)
        leaders = [each.primary for each in (await self.patient_view()).slots if each.slot == slot]
        return next((each for each in leaders if each in self.members), self.members[0])

    def check_logs(self) -> None:
        """A traceback is a bug, even if all clients got correct replies."""
        logs = {name: server.log for name, server in self._servers.items()}
        for name, log in (
            logs | {name: process.log for name, process in self.metas.processes.items()}
        ).items():
            for traceback in log.split("Traceback (most recent call last):\n")[1:]:
                cause = next(
                    (line for line in traceback.splitlines() if not line.startswith(" ")), ""
                )
                self._history.failed(name, "traceback in the log", cause)
