"""Starts the processes of a local cluster in order, restarts them if they die, and stops them.

Each process has its own session, so that Ctrl-C in the terminal reaches only `mq9 cluster up`. This
process then stops the brokers before the meta nodes, because a broker needs the meta service to
hand over its slots. On Linux, the kernel stops the processes if `mq9 cluster up` is killed.

`mq9 server --workers` runs its processes in the same way.
"""

import asyncio
import ctypes
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio

from broker_node.base import c_functions
from broker_node.cli.clusters.cluster_session import change_cluster
from broker_node.maintenance.cluster_files import HOST, ClusterFiles
from broker_node.maintenance.stopped_stores import stored_cluster
from broker_node.registry import model_runtime
from meta_service.api.client import Access, MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.cli.common import output
from mq9.common.base.backoff import next_pause
from mq9.common.files.text_files import read_end
from mq9.common.net.certificates import Files, cluster_tls
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE

META_TIMEOUT_S: Final = 60.0  # The limit for each request to the meta service.
START_REPORT_S: Final = 60.0  # The time between two notes about a process that is not ready yet.
STOP_TIMEOUT_S: Final = 30.0  # After this time, a process is killed.
RESTART_DELAY_FIRST_S: Final = 0.2  # The delay doubles with each restart.
RESTART_DELAY_MAX_S: Final = 5.0
STABLE_AFTER_S: Final = 30.0  # A process that ran this long restarts with the first delay.
POLL_S: Final = 0.2
LOG_TAIL_BYTES: Final = 2000

_TLS_FILES: Final = ("CERT", "KEY", "CA")  # The ends of their variables, in the order of `Files`.
_PR_SET_PDEATHSIG: Final = 1
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None


def _stop_with_parent(parent: int) -> None:
    """Ask the kernel to send SIGTERM when the parent ends.

    This runs in the new process, before its program.
    """
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
        if os.getppid() != parent:  # The parent has already ended.
            os._exit(1)


def report(text: str) -> None:
    """Print a note if that is possible. A closed terminal or a full disk must stop nothing."""
    with suppress(OSError):
        output.note(text)


async def _read_ready_line(stdout: asyncio.StreamReader) -> bool:
    """Wait until a process says that it is ready. Returns False if it ends first."""
    async for line in stdout:
        if b" ready " in line:
            return True
    return False


@dataclass(frozen=True, slots=True)
class ProcessPlan:
    """How to start one process."""

    name: str
    command: list[str]
    environ: dict[str, str]
    log: Path


class SupervisedProcess:
    """A process that restarts when it dies, until `stop`."""

    def __init__(self, plan: ProcessPlan, *, restart: bool) -> None:
        self.name = plan.name
        self._plan = plan
        self._restart = restart
        self._process: asyncio.subprocess.Process | None = None
        self._supervisor: asyncio.Task[None] | None = None

    async def start(self, report_s: float = START_REPORT_S) -> None:
        """Start the process, and wait until it is ready. Raises UNAVAILABLE if it ends first.

        The wait has no limit. A broker that verifies a large store after a crash can need any
        time, and if it were stopped, its next start would begin the same work again.
        """
        stdout = await self._spawn()
        is_ready = None
        while is_ready is None:
            with anyio.move_on_after(report_s):
                is_ready = await _read_ready_line(stdout)
            if is_ready is None:
                report(f"{self.name} is not ready yet; {self._end_of_log()}")
        if not is_ready:
            raise error("UNAVAILABLE", reason=f"{self.name} did not start; {self._end_of_log()}")
        self._supervisor = asyncio.create_task(self._supervise(stdout))

    def _end_of_log(self) -> str:
        tail = read_end(self._plan.log, LOG_TAIL_BYTES).strip()
        return f"the end of {self._plan.log}:\n{tail}"

    async def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Send SIGTERM, and SIGKILL if the process does not end in time.

        Returns when it has ended.
        """
        if self._supervisor is not None:
            self._supervisor.cancel()
            await asyncio.wait([self._supervisor])
        if self._process is None or self._process.returncode is not None:
            return
        self._process.terminate()
        with anyio.move_on_after(timeout_s) as timeout:
            await self._process.wait()
        if timeout.cancelled_caught:
            report(f"{self.name} did not stop within {timeout_s:.0f} s; killing it")
            self._process.kill()
            await self._process.wait()

    async def _spawn(self) -> asyncio.StreamReader:
        """Start the process and return its standard output."""
        with self._plan.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._plan.command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=self._plan.environ,
                start_new_session=True,
                # This is safe: it uses only system calls, and a library that is already loaded.
                preexec_fn=partial(_stop_with_parent, os.getpid()),
            )
        assert self._process.stdout is not None
        return self._process.stdout

    async def _supervise(self, stdout: asyncio.StreamReader) -> None:
        """Report each end of the process, and start it again if that is wanted."""
        assert self._process is not None
        delay_s = RESTART_DELAY_FIRST_S
        while True:
            start_s = time.monotonic()
            while await stdout.read(65536):
                pass  # Discard the output, because a full pipe would block the process.
            code = await self._process.wait()
            action = "; restarting it" if self._restart else ""
            report(f"{self.name} ended with {code}{action} ({self._plan.log})")
            if not self._restart:
                return
            is_stable = time.monotonic() - start_s > STABLE_AFTER_S
            delay_s = next_pause(
                0 if is_stable else delay_s, RESTART_DELAY_FIRST_S, RESTART_DELAY_MAX_S
            )
            stdout = await self._spawn_again(delay_s)

    async def _spawn_again(self, delay_s: float) -> asyncio.StreamReader:
        """Try until it succeeds: what has ended the process, such as a lack of memory, can last."""
        while True:
            await asyncio.sleep(delay_s)
            try:
                return await self._spawn()
            except OSError as failure:
                report(f"{self.name} cannot be started: {failure}; trying again")
            delay_s = next_pause(delay_s, RESTART_DELAY_FIRST_S, RESTART_DELAY_MAX_S)


Brokers = dict[str, SupervisedProcess]  # by name


async def _do_nothing() -> None:
    """Do nothing. This is the default of `on_meta_ready`."""


async def run(
    files: ClusterFiles,
    meta_flags: list[str],
    *,
    on_ready: Callable[[Brokers], Awaitable[None]],
    restart: bool,
    on_meta_ready: Callable[[], Awaitable[None]] = _do_nothing,
    broker_flags: Mapping[str, list[str]] | None = None,
) -> None:
    """Start the meta nodes and the brokers, call `on_ready`, and stop all at SIGINT or SIGTERM.

    Raises UNAVAILABLE if a process does not start. `meta_flags` are additional flags of the meta
    nodes, and `broker_flags` those of each broker, by its name. `on_ready` may add and remove
    brokers; `on_meta_ready` runs before the brokers start.
    """
    c_functions.warn_if_missing(output.note)
    model_runtime.warn_if_missing(output.note)
    metas = [SupervisedProcess(plan, restart=restart) for plan in meta_plans(files, meta_flags)]
    brokers = {
        plan.name: SupervisedProcess(plan, restart=restart)
        for plan in broker_plans(files, HOST, broker_flags)
    }
    with anyio.CancelScope() as scope:
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, scope.cancel)
        try:
            await start(metas)
            await _rebuild_if_lost(files)
            await on_meta_ready()
            await start(brokers.values())
            await _wait_until_led(files)
            await on_ready(brokers)
            await anyio.sleep_forever()
        finally:
            with anyio.CancelScope(shield=True):
                await _all(each.stop() for each in brokers.values())
                await _all(each.stop() for each in metas)


async def start(processes: Iterable[SupervisedProcess]) -> None:
    """Start the processes together, and wait until they are ready.

    Raises UNAVAILABLE if one of them fails.
    """
    await _all(each.start() for each in processes)


async def _all(work: Iterable[Awaitable[None]]) -> None:
    """Wait for all awaitables, and only then raise the first exception among them."""
    for result in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


async def wait_until_created(client: MetaClient) -> None:
    """Wait until the meta nodes have created the cluster."""
    while not (await client.view()).config.cluster_id:  # noqa: ASYNC110  # no event of this process
        await asyncio.sleep(POLL_S)


async def _rebuild_if_lost(files: ClusterFiles) -> None:
    """Rebuild the meta service from the brokers if it has lost its data.

    The user cannot run `mq9 cluster rebuild` between the two starts. The rebuild is safe, because
    this directory has the brokers.
    """
    directories = [
        files.root / name for name in files.brokers if (files.root / name / DATA_FILE).exists()
    ]
    if not directories:
        return
    async with meta_client(files) as client:
        await wait_until_created(client)
        view = await client.view()
        if any(slot.replicas for slot in view.slots):
            return
        stored_ids = {await asyncio.to_thread(stored_cluster, each) for each in directories}
        other_clusters = stored_ids - {b"", view.config.cluster_id}
        if other_clusters:
            output.note("the meta service has lost its data, and is rebuilt from the brokers")
            await change_cluster(client, rebuild={})


async def _wait_until_led(files: ClusterFiles) -> None:
    """Wait until all brokers are registered and, if they are enough, every slot has a leader."""
    # On a busy machine, the first election of the meta service can take a long time.
    async with meta_client(files) as client:
        while True:
            view = await client.view()
            brokers = sum(broker.id in files.brokers for broker in view.brokers)
            is_led = bool(view.slots) and all(slot.primary for slot in view.slots)
            are_all_registered = view.config.cluster_id and brokers == len(files.brokers)
            are_too_few = brokers < view.config.replication_factor
            if are_all_registered and (is_led or are_too_few):
                return
            await asyncio.sleep(POLL_S)


def has_slots(view: meta.Delta, name: str) -> bool:
    """Whether a broker is a replica of any slot, or is becoming one."""
    return any(name in (*slot.replicas, *slot.adding) for slot in view.slots)


async def forget_drained(files: ClusterFiles, names: list[str]) -> None:
    """Remove brokers that were not started from the cluster.

    Raises INVALID_REQUEST if they still store slots.
    """
    if not names:
        return
    async with meta_client(files) as client:
        view = await client.view()
        needed = [name for name in names if has_slots(view, name)]
        if needed:
            count = len(files.brokers) + len(names)
            steps = f"start it with --nodes {count}, and run `mq9 cluster drain {needed[-1]} --wait` first"
            raise error(
                "INVALID_REQUEST",
                reason=f"the cluster in {files.root} has {count} brokers, which store data: {steps}",
            )
        await _forget(client, names)
    files.save()
    output.note(
        f"removed from the cluster: {', '.join(names)}; you can delete the data of these brokers in {files.root}"
    )


async def _forget(client: MetaClient, names: list[str]) -> None:
    """Let the meta service forget each of these brokers as soon as its session has ended."""
    while True:
        view = await client.view()
        remaining = [broker for broker in view.brokers if broker.id in names]
        if not remaining:
            return
        for broker in remaining:
            if broker.state == meta.FENCED:
                await change_cluster(client, forget={"node": broker.id})
        await asyncio.sleep(POLL_S)


def meta_client(files: ClusterFiles) -> MetaClient:
    """Create a client for the meta service of a local cluster.

    Like the brokers, it uses the certificates in MQ9_CLUSTER_TLS_CERT, _KEY and _CA, if set.
    """
    paths = [os.environ.get(f"MQ9_CLUSTER_TLS_{name}", "") for name in _TLS_FILES]
    certificates = cluster_tls(Files(*paths))
    return MetaClient(
        files.meta_addresses,
        Access(files.secret("token"), certificates=certificates),
        deadline_s=META_TIMEOUT_S,
    )


def meta_plans(files: ClusterFiles, flags: list[str]) -> list[ProcessPlan]:
    """How to start the meta nodes. `flags` are additional flags for all of them."""
    members = ",".join(
        f"{name}={HOST}:{ports['raft']}:{ports['api']}" for name, ports in files.meta.items()
    )
    environ = {"MQ9_META_TOKEN": files.secret("token"), "MQ9_META_SECRET": files.secret("secret")}
    if not os.environ.get("MQ9_META_TLS_CERT"):  # Then one certificate is for all processes.
        for name in _TLS_FILES:
            environ[f"MQ9_META_TLS_{name}"] = os.environ.get(f"MQ9_CLUSTER_TLS_{name}", "")
    plans = []
    for name, ports in files.meta.items():
        settings = {
            "node": name,
            "members": members,
            "host": HOST,
            "port": ports["api"],
            "raft-host": HOST,
            "raft-port": ports["raft"],
            "monitor-port": ports["monitor"],
        }
        plans.append(_plan(files, name, "meta_service", environ, settings, flags))
    return plans


def broker_plans(
    files: ClusterFiles, host: str = HOST, flags: Mapping[str, list[str]] | None = None
) -> list[ProcessPlan]:
    """How to start the brokers. `flags` replace or add flags, by the name of the broker."""
    plans = []
    for name, ports in files.brokers.items():
        environ = {"MQ9_CLUSTER_TOKEN": files.secret("token")}
        settings = {
            "node-id": name,
            "meta": ",".join(files.meta_addresses),
            "host": host,
            "port": ports["client"],
            "peer-host": HOST,
            "peer-port": ports["peer"],
            "monitor-host": HOST,
            "monitor-port": ports["monitor"],
            "metrics-port": ports.get("metrics", -1),
        }
        own_flags = flags.get(name, []) if flags else []
        plans.append(_plan(files, name, "broker_node", environ, settings, own_flags))
    return plans


def as_flags(settings: Mapping[str, object]) -> list[str]:
    """Return settings as arguments: `{"port": 1}` becomes `["--port", "1"]`."""
    return [word for name, value in settings.items() for word in (f"--{name}", str(value))]


def _plan(
    files: ClusterFiles,
    name: str,
    module: str,
    secrets: dict[str, str],
    settings: dict[str, Any],
    flags: Iterable[str] = (),
) -> ProcessPlan:
    """Return the plan of one process. `flags` come last, so they replace `settings`."""
    program = [sys.executable, "-P", "-m", module]
    command = [*program, "--data-dir", str(files.root / name), *as_flags(settings), *flags]
    return ProcessPlan(name, command, {**os.environ, **secrets}, files.root / f"{name}.log")
