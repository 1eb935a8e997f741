"""Finds the systems, and starts their servers on the loopback address, with their data in a directory."""

import argparse
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from bench.broker import LoadFailed
from bench.systems import HOST, attempts
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.server import ServerProcess, environment


class RunningSystem(NamedTuple):
    """A running system: the process of its server if it has one, and the command for its callers and its worker."""

    pids: list[int]
    command: list[str]


@contextmanager
def _mq9(_options: argparse.Namespace, directory: Path) -> Iterator[RunningSystem]:
    server = ServerProcess(directory, embedding="none").start()
    try:
        yield RunningSystem([server.pid], [sys.executable, "-m", "bench.steps.on_mq9", server.url])
    finally:
        server.kill()


@contextmanager
def _server(
    command: list[str], variables: dict[str, str], directory: Path, port: int
) -> Iterator[int]:
    """The id of a process that listens on the port."""
    server = Process(command, directory / "server.log", environment({}) | variables)
    server.spawn()
    server.drain_output()
    try:
        for _ in attempts(command[0]):
            if not server.running:
                raise LoadFailed(f"{command[0]} has ended; its log:\n{server.log}")
            with suppress(OSError), socket.create_connection((HOST, port), timeout=1):
                break
        yield server.pid
    finally:
        server.kill()


@contextmanager
def _restate(options: argparse.Namespace, directory: Path) -> Iterator[RunningSystem]:
    ingress, admin, service, node = free_ports(4)
    variables = {
        "DO_NOT_TRACK": "1",
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_BASE_DIR": str(directory / "data"),
        "RESTATE_LISTEN_MODE": "tcp",
        "RESTATE_BIND_IP": HOST,
        "RESTATE_ADVERTISED_HOST": HOST,
        "RESTATE_BIND_ADDRESS": f"{HOST}:{node}",
        "RESTATE_ADVERTISED_ADDRESS": f"http://{HOST}:{node}",
        "RESTATE_ADMIN__BIND_ADDRESS": f"{HOST}:{admin}",
        "RESTATE_INGRESS__BIND_ADDRESS": f"{HOST}:{ingress}",
    }
    with _server([options.restate], variables, directory, admin) as pid:
        yield RunningSystem(
            [pid],
            [options.python, "-m", "bench.steps.on_restate", *map(str, (ingress, admin, service))],
        )


@contextmanager
def _dbos(options: argparse.Namespace, directory: Path) -> Iterator[RunningSystem]:
    yield RunningSystem(
        [], [options.python, "-m", "bench.steps.on_dbos", f"sqlite:///{directory}/dbos.sqlite"]
    )


@contextmanager
def _temporal(options: argparse.Namespace, directory: Path) -> Iterator[RunningSystem]:
    [port] = free_ports(1)
    command = [
        options.temporal,
        "server",
        "start-dev",
        "--headless",
        "--ip",
        HOST,
        "--port",
        str(port),
    ]
    command += ["--db-filename", str(directory / "temporal.sqlite"), "--log-level", "error"]
    with _server(command, {"TEMPORAL_VERSION_CHECK_DISABLED": "1"}, directory, port) as pid:
        yield RunningSystem([pid], [options.python, "-m", "bench.steps.on_temporal", str(port)])


class System(NamedTuple):
    """`program` is the option that names its server, and `packages` are what its callers import."""

    start: Callable[[argparse.Namespace, Path], AbstractContextManager[RunningSystem]]
    program: str = ""
    packages: tuple[str, ...] = ()


SYSTEMS: Final = {
    "mq9": System(_mq9),
    "Restate": System(_restate, "restate", ("restate", "hypercorn", "aiohttp")),
    "DBOS": System(_dbos, packages=("dbos",)),
    "Temporal": System(_temporal, "temporal", ("temporalio",)),
}
_FIND: Final = "import sys, importlib.util as u; print(*(name for name in sys.argv[1:] if not u.find_spec(name)))"


def missing(name: str, options: argparse.Namespace) -> list[str]:
    """What a system needs, and this machine does not have."""
    system = SYSTEMS[name]
    found = subprocess.run(
        [options.python, "-c", _FIND, *system.packages], capture_output=True, text=True, check=True
    )
    lacks = [f"the Python package {package}" for package in found.stdout.split()]
    if system.program and shutil.which(program := getattr(options, system.program)) is None:
        lacks.append(f"the program {program}")
    return lacks


@contextmanager
def running(name: str, options: argparse.Namespace) -> Iterator[tuple[RunningSystem, Path]]:
    """A new server of this system, and its directory."""
    with (
        tempfile.TemporaryDirectory(prefix="mq9-bench-") as directory,
        SYSTEMS[name].start(options, Path(directory)) as site,
    ):
        yield site, Path(directory)
