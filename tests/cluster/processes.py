"""A cluster of real processes on free ports: meta nodes n0, n1, ... and brokers b0, b1, ...

    async with Cluster(tmp_path) as cluster:       # all slots are served, and all replicas are in sync
        cluster.kill("b1"); cluster.start("b1")
        cluster.pause("b2"); cluster.resume("b2")
        cluster.wipe("b1")                         # deletes its disk; the broker must not run
        await cluster.settled()

The methods accept names of both kinds: `kill("n0")` kills a meta node. Each process has a log in the
directory. The secrets are random. With MQ9_TEST_CERTIFICATES=1 in the environment, all clusters also use certificates.
"""

import asyncio
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, Self

from broker_node.storage.layout import slot_of
from meta_service.api.client import MetaClient
from meta_service.api.placement import places_of
from meta_service.api.shard_plan import follows_plan, plan_shards
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.settings import FIELDS
from mq9.common.net.certificates import cluster_tls
from mq9.errors import Mq9Error
from tests.cluster.namespaces import Network
from tests.meta.cluster import MetaCluster, Place, until
from tests.support.certificates import LOCAL, Authority, SecretVolume
from tests.support.idle import IDLE
from tests.support.ports import free_ports
from tests.support.process import Process, watched_pids
from tests.support.server import COMMAND, HOST, ServerProcess, environment
from tests.support.tracebacks import check_no_traceback

SETTLE_S: Final = 60.0
SLOTS: Final = 32  # enough for three brokers, and faster than the default of 256
# All clusters have these times, unless their test is about other ones: a busy machine can end a shorter lease.
DEFAULT_TIMES: Final[dict[str, Any]] = {
    name: FIELDS[name].default for name in ("heartbeat_s", "lease_s", "session_s")
}
# Cloud volumes make a broker commit on a thread, and the disks of test machines rarely do. So every second broker does, unless
# this variable names one way for all of them.
COMMIT: Final = os.environ.get("MQ9_TEST_COMMIT", "")
CLIENT_PORT, PEER_PORT, MONITOR_PORT = 4222, 9324, 8222  # if each process has its own host


class Cluster:
    """The processes. `settings` are those of the brokers, and `meta_settings` those of the meta nodes. `wrap` returns what
    precedes the command of a process."""

    command = COMMAND  # of a broker; subclasses replace it by that of a faulty one
    has_certificates = os.environ.get("MQ9_TEST_CERTIFICATES") == "1"

    def __init__(
        self,
        directory: Path,
        *,
        metas: int = 3,
        brokers: int = 3,
        network: Network | None = None,
        wrap: Callable[[str], list[str]] = lambda _: [],
        meta_settings: dict[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        self.directory = directory
        # the certificate of all processes, which a test can renew
        self.secret: SecretVolume | None = None
        if self.has_certificates:
            hosts = (*LOCAL, *(network.hosts.values() if network is not None else ()))
            self.authority = Authority(directory / "authority")
            self.secret = SecretVolume(directory / "tls", self.authority.issue("node", hosts=hosts))
            settings = {
                f"cluster_{name}": path for name, path in self.secret.settings().items()
            } | settings
        self._wrap = network.wrap if network is not None else wrap
        self.token = secrets.token_hex(16)
        names = [f"n{number}" for number in range(metas)]
        places = (
            {name: Place(network.hosts[name], 9423, 9323) for name in names}
            if network is not None
            else None
        )
        whole = {"slots": SLOTS, **(meta_settings or {})}
        self.metas = MetaCluster(
            directory / "meta",
            metas,
            places=places,
            wrap=self._wrap,
            secret=secrets.token_hex(16),
            token=self.token,
            certificates=cluster_tls(self.secret.files) if self.secret is not None else None,
            **whole,
        )
        self.network = network
        self._settings = settings
        self.brokers: dict[str, ServerProcess] = {}
        for number in range(brokers):
            self.add(f"b{number}")

    def add(self, name: str, **more: Any) -> ServerProcess:
        """Add a broker, and do not start it."""
        host, ports = HOST, free_ports(3)
        if self.network is not None:
            host, ports = self.network.hosts[name], [CLIENT_PORT, PEER_PORT, MONITOR_PORT]
        values = {
            "node_id": name,
            "meta": ",".join(self.metas.addresses),
            "cluster_token": self.token,
            "embedding": "none",
            "host": host,
            "port": ports[0],
            "peer_host": host,
            "peer_port": ports[1],
            "monitor_host": host,
            "monitor_port": ports[2],
            "open": self.network is not None,
            "commit": COMMIT or ("thread" if len(self.brokers) % 2 else "auto"),
            **self._settings,
            **more,
        }
        broker = self.brokers[name] = ServerProcess(
            self.directory / name, command=[*self._wrap(name), *self.command], **values
        )
        return broker

    # --- Processes ------------------------------------------------------------------------------------------------

    @property
    def names(self) -> list[str]:
        """The names of all brokers."""
        return list(self.brokers)

    @property
    def running(self) -> list[ServerProcess]:
        return [broker for broker in self.brokers.values() if broker.running]

    def process(self, name: str) -> Process:
        return self.brokers[name].process if name in self.brokers else self.metas.processes[name]

    def start(self, *names: str) -> None:
        """Start these processes, or all, at the same time, and wait until they are ready."""
        names = names or (*self.metas.names, *self.names)
        with ThreadPoolExecutor(len(names)) as pool:
            starts = [pool.submit(self._start, name) for name in names]
        for each in starts:
            each.result()

    def _start(self, name: str) -> None:
        if name in self.brokers:
            self.brokers[name].start()
        else:
            self.metas.start(name)

    def kill(self, *names: str) -> None:
        """kill -9 these processes at the same time."""
        for name in names:
            self.process(name).signal(signal.SIGKILL)
        for name in names:
            self.process(name).kill()

    def pause(self, name: str) -> None:
        self.process(name).signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.process(name).signal(signal.SIGCONT)

    def wipe(self, name: str) -> None:
        """Delete the data directory of a broker that does not run."""
        assert not self.brokers[name].running
        shutil.rmtree(self.brokers[name].data_dir)

    def stop(self) -> dict[str, int]:
        """Stop the brokers, then the meta service. Returns the exit codes by name."""
        return self.stop_brokers() | self._stop(self.metas.names)

    def stop_brokers(self) -> dict[str, int]:
        """Stop all running brokers at the same time."""
        return self._stop(self.names)

    def _stop(self, names: list[str]) -> dict[str, int]:
        running = [name for name in names if self._runs(name)]
        for name in running:
            self.resume(name)  # a stopped process cannot end
            self.process(name).signal(signal.SIGTERM)
        return {name: self.process(name).wait() for name in running}

    def _runs(self, name: str) -> bool:
        if name in self.brokers:
            return self.brokers[name].running
        return name in self.metas.processes and self.metas.processes[name].running

    def finish(self, *, check: bool = True) -> None:
        """Stop all processes. `check`: fail on errors in their logs and exit codes, and if `check_idle` fails."""
        for broker in self.brokers.values():
            broker.close_clients()
        try:
            if check:
                self.check_idle()
        finally:
            codes = self.stop()
        if not check:
            return
        assert not any(codes.values()), f"exit codes {codes}\n{self.log()}"
        check_no_traceback(self.log())

    def check_idle(self) -> None:
        """Fail if a broker keeps something of its clients. The brokers disconnect those that are left."""
        IDLE.check_processes(watched_pids(each.process for each in self.running), disconnects=True)

    def log(self) -> str:
        """The last part of all logs."""
        brokers = "\n".join(
            f"--- {name}\n{broker.log[-20_000:]}" for name, broker in self.brokers.items()
        )
        return f"{brokers}\n{self.metas.log()}"

    async def __aenter__(self) -> Self:
        try:
            await asyncio.to_thread(self.start)
            await self.settled()
        except BaseException:
            self.finish(check=False)
            raise
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await asyncio.to_thread(self.finish, check=kind is None)

    # --- State ----------------------------------------------------------------------------------------------------

    def client(self, deadline_s: float = 5.0) -> MetaClient:
        """A client of the meta service."""
        return self.metas.client(deadline_s)

    async def view(self) -> meta.Delta:
        async with self.client() as client:
            return await client.view()

    async def owner(self, mailbox: str) -> str:
        """The broker that leads the slot of a mailbox; empty if none does."""
        slot = slot_of(mailbox.encode(), self.slots)
        return next((each.primary for each in (await self.view()).slots if each.slot == slot), "")

    @property
    def slots(self) -> int:
        return int(self.metas._settings["slots"])

    async def settled(self, *, replicas: int | None = None) -> None:
        """Wait until every slot is served and has this many in-sync replicas (default: all)."""
        isr_size = (
            min(int(self.metas._settings.get("replication_factor", 3)), len(self.running))
            if replicas is None
            else replicas
        )

        async def ready() -> bool:
            try:
                view = await self.view()
            except Mq9Error:
                return False
            slots = list(view.slots)
            if not slots or not all(
                slot.primary and len(slot.isr) >= isr_size and not slot.adding for slot in slots
            ):
                return False
            if _has_moves_left(view):
                return False
            counts: dict[str, int] = dict.fromkeys(
                (each.values["node_id"] for each in self.running), 0
            )
            for slot in slots:
                counts[slot.primary] = counts.get(slot.primary, 0) + 1
            pages = await asyncio.gather(*(self.varz(name) for name in counts))
            return all(
                page is not None and page["cluster"]["slots_served"] == count
                for page, count in zip(pages, counts.values(), strict=True)
            )

        try:
            await until("all slots to be served in sync", ready, SETTLE_S, pause_s=0.1)
        except AssertionError as failure:
            raise AssertionError(f"{failure}\n{await self._state()}\n{self.log()}") from None

    async def _state(self) -> str:
        """The state of the meta service and of the brokers, for the message of a failed wait."""
        try:
            slots = [
                f"{s.slot} e{s.epoch} {s.primary} {list(s.isr)} of {list(s.replicas)}"
                for s in (await self.view()).slots
            ]
        except Mq9Error as failure:
            slots = [str(failure)]
        pages = {name: (await self.varz(name) or {}).get("cluster") for name in self.names}
        metas = {name: await self.metas.status(name) for name in self.metas.names}
        statuses = [f"{name}: {' '.join(str(status).split())}" for name, status in metas.items()]
        return "\n".join([*slots, *(f"{name}: {page}" for name, page in pages.items()), *statuses])

    async def varz(self, name: str) -> dict[str, Any] | None:
        """The monitoring page of a broker; None if the broker does not reply."""
        if not self.brokers[name].running:
            return None
        url = f"{self.brokers[name].monitor_url}/varz"

        def read() -> dict[str, Any] | None:
            try:
                with urllib.request.urlopen(url, timeout=2) as answer:  # noqa: S310  # our own process
                    page: dict[str, Any] = json.load(answer)
                    return page
            except OSError, ValueError:
                return None

        return await asyncio.to_thread(read)


def _has_moves_left(view: meta.Delta) -> bool:
    """Whether slots will get further replicas. Before the split of their shard, the view shows no move."""
    is_complete = all(each.state != meta.FENCED for each in view.brokers) and all(
        len(s.isr) == len(s.replicas) for s in view.slots
    )
    if not (is_complete and follows_plan(view.config)):
        return False
    plan = plan_shards(view.config, places_of(view.brokers), view.slots)
    return not plan.is_optional and any(
        {*plan.targets[slot.slot].replicas} - {*slot.replicas} for slot in view.slots
    )


class SecureCluster(Cluster):
    """A cluster whose processes authenticate each other with certificates."""

    has_certificates = True


async def cluster_command(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    """Run `mq9 cluster` with these words against the meta service of a cluster."""
    values = cluster.brokers["b0"].values
    variables = environment(
        {
            name: value
            for name, value in values.items()
            if name == "meta" or name.startswith("cluster_")
        }
    )
    run = [sys.executable, "-m", "mq9.cli", "cluster", *words, "--timeout", "60"]
    return await asyncio.to_thread(
        subprocess.run, run, env=variables, capture_output=True, text=True
    )
