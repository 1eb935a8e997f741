"""The processes and disks of the aged cluster, started with the commands of an operator."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from meta_service.api.client import Access, MetaClient
from meta_service.api.shards import shards_in
from mq9.errors import Mq9Error
from tests.aged.load import Load
from tests.aged.seaweed import Seaweed
from tests.aged.waiting import PATIENCE_S, wait_for
from tests.cli.conftest import environment
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.releases import PREVIOUS, packages_of, running_in
from tests.support.small_disk import mounted_disk

DISK_MIB: Final = 512
SECRETS: Final = {
    "MQ9_TOKEN": "token-of-the-clients",
    "MQ9_CLUSTER_TOKEN": "token-of-the-cluster",
    "MQ9_META_TOKEN": "token-of-the-cluster",
    "MQ9_META_SECRET": "secret-of-the-meta-nodes",
}
_SETTINGS: Final = {
    "MQ9_EMBEDDING": "none",
    "MQ9_DISK_RESERVE": str(32 << 20),
    "MQ9_AUDIT_RETENTION_S": "2592000",
    "MQ9_ARCHIVE": "s3://history/mq9",
    "MQ9_ARCHIVE_AFTER_S": "0",
    "MQ9_ARCHIVE_UPLOAD_AFTER_S": "0",
    "MQ9_ARCHIVE_BLOCK": "10",
    "MQ9_LAME_DUCK_GRACE_S": "1",
    "MQ9_LAME_DUCK_CLOSE_S": "1",
    "MQ9_TIMEOUT": "60s",  # On a busy machine, elections can outlast the default of commands.
    "PYTHONWARNINGS": "",
}


class AgedCluster:
    """New processes get `env`, whose PYTHONPATH selects the release: at first the previous one."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root = root
        self.state = root / "state"  # the data of all processes
        self.state.mkdir()
        self._stack = stack.enter_context(ExitStack())
        self.s3 = Seaweed(self.state / "s3")
        self.env = environment(**SECRETS, **_SETTINGS, **self.s3.variables, HOME=str(root))
        self.env["PYTHONPATH"] = str(packages_of(PREVIOUS, root / "previous"))
        self.env["PATH"] = f"{Path(sys.executable).parent}:{self.env['PATH']}"
        self.metas = ["meta2", "meta3", "meta4"]
        self.brokers = ["broker1", "broker2", "broker3", "broker4"]
        # For clients, for peers, and for monitoring.
        self.ports: dict[str, list[int]] = defaultdict(lambda: free_ports(3))
        self.processes: dict[str, Process] = {}
        self.load = Load({})
        self.backup_ledger: dict[str, list[str]] = {}  # what the last backup must contain
        stack.callback(self._kill_all)

    def _kill_all(self) -> None:
        for process in (*self.processes.values(), self.s3.process):
            if process.running:
                process.kill()
        self.s3.client.close()

    # --- Places -----------------------------------------------------------------------------------

    def data(self, name: str) -> Path:
        """Return the data directory of a process. Each broker has a disk of its own."""
        disk = self.state / name
        if name.startswith("broker") and not disk.exists():
            self._stack.enter_context(mounted_disk(disk, f"{DISK_MIB}m"))
        return disk / "data"

    def wipe(self, name: str) -> None:
        shutil.rmtree(self.data(name))

    def url(self, name: str) -> str:
        return f"nats://127.0.0.1:{self.ports[name][0]}"

    def member(self, name: str) -> str:
        api, raft, _ = self.ports[name]
        return f"{name}=127.0.0.1:{raft}:{api}"

    @property
    def urls(self) -> list[str]:
        return [self.url(name) for name in self.brokers]

    @property
    def meta(self) -> str:
        return ",".join(f"127.0.0.1:{self.ports[name][0]}" for name in self.metas)

    @property
    def token(self) -> str:
        return self.env["MQ9_TOKEN"]

    # --- Processes --------------------------------------------------------------------------------

    def spawn(self, name: str, line: str, **env: str) -> None:
        """Start a command line, with the ports of this name."""
        port, _, monitor = self.ports[name]
        line = f"exec {line} --port {port} --monitor-port {monitor}"
        command = [*running_in(self.root), "sh", "-c", line]
        self.processes[name] = Process(command, self.root / f"{name}.log", self.env | env)
        self.processes[name].spawn()

    def start(self, *names: str) -> None:
        for name in names:
            peer_port = self.ports[name][1]
            if name.startswith("meta"):
                line = f"mq9 meta --node {name} --raft-port {peer_port}"
                line += "" if name == "meta1" else " --join"
            else:
                line = f"mq9 broker --node-id {name} --meta {self.meta} --peer-port {peer_port}"
            self.spawn(name, f"{line} --data-dir {self.data(name)}")

    def stop(self, *names: str) -> None:
        for name in names:
            self.processes[name].signal(signal.SIGTERM)
        for name in names:
            assert self.processes[name].wait(PATIENCE_S) == 0, self.processes[name].log[-2000:]

    def stop_all(self) -> None:
        self.stop(*self.brokers)
        self.stop(*self.metas)

    def start_all(self) -> None:
        self.start(*self.metas, *self.brokers)
        self.settle()

    def restart(self, *names: str) -> None:
        """Restart one process at a time."""
        for name in names:
            self.stop(name)
            self.start(name)
            self.wait_until_ready(name)

    def shell(self, line: str, *, check: bool = True, **env: str) -> str:
        """Run a command line of the operator, and return its output."""
        with subprocess.Popen(
            ["bash", "-e", "-o", "pipefail", "-c", line],
            cwd=self.root,
            env=self.env | {"MQ9_URL": ",".join(self.urls), "MQ9_META": self.meta} | env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as shell:
            try:
                output, errors = shell.communicate(timeout=2 * PATIENCE_S)
            finally:
                if shell.returncode is None:
                    os.killpg(shell.pid, signal.SIGKILL)  # This also ends the shell's children.
        assert not (check and shell.returncode), f"{line}\n{output}{errors}"
        return output

    def run_orders(self, phase: str) -> None:
        self.shell(f"python {Path(__file__).with_name('orders.py')} {phase} state/orders.txt")

    # --- Observing --------------------------------------------------------------------------------

    def page(self, name: str, path: str) -> str:
        """Return a monitoring page; empty unless its status is 200."""
        assert self.processes[name].running, self.processes[name].log[-2000:]
        connection = HTTPConnection("127.0.0.1", self.ports[name][2], timeout=30)
        with suppress(OSError), closing(connection):
            connection.request("GET", path)
            with connection.getresponse() as reply:
                return reply.read().decode() if reply.status == 200 else ""
        return ""

    def metric(self, metric: str) -> list[float]:
        """Return the value on each broker."""
        lines = (line for name in self.brokers for line in self.page(name, "/metrics").splitlines())
        return [float(line.split()[1]) for line in lines if line.startswith(f"{metric} ")]

    def wait_until_ready(self, *names: str) -> None:
        for name in names:
            try:
                wait_for(f"{name} to be ready", partial(self.page, name, "/healthz?in-sync=true"))
            except AssertionError as failure:
                failure.add_note(self.processes[name].log[-2000:])
                raise

    def settle(self) -> None:
        """Wait until all processes are ready, and all shards are in sync."""
        self.wait_until_ready(*self.metas, *self.brokers)
        token = self.env["MQ9_CLUSTER_TOKEN"]
        wait_for_shards(self.meta.split(","), token, set(self.brokers), replicas=3)


def wait_for_shards(metas: list[str], token: str, brokers: set[str], replicas: int) -> None:
    """Wait until each shard has so many replicas in sync, and each of the brokers has some."""

    async def is_settled() -> bool:
        try:
            async with MetaClient(metas, Access(token)) as client:
                shards = list(shards_in((await client.view()).slots))
        except Mq9Error:
            return False
        are_complete = all(
            len(each.isr) == len(each.replicas) == replicas and not each.adding for each in shards
        )
        return are_complete and {name for each in shards for name in each.isr} == brokers

    wait_for(f"all shards to be in sync on {sorted(brokers)}", lambda: asyncio.run(is_settled()), 1)
