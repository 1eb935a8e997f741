"""The real RabbitMQ (Debian): the reference for the behaviour of AMQP."""

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.support.ports import free_ports
from tests.support.process import Process

HOST = "127.0.0.1"
# the one in /usr/sbin starts the service of the machine
BINARY = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
MISSING = "RabbitMQ is not installed (Debian: rabbitmq-server)"
START_S = 180.0


class Node(NamedTuple):
    """One running node. It has the user `guest` with the password `guest`."""

    amqp_port: int
    pid: int


@contextmanager
def started(directory: Path, count: int = 1) -> Iterator[list[Node]]:
    """A cluster of this size with a port mapper of its own. All ports are on the loopback address."""
    (mapper_port,) = free_ports(1)
    env = {
        **os.environ,
        "HOME": str(directory),
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(mapper_port),
    }
    with ExitStack() as stack:
        mapper = Process(["epmd"], directory / "epmd.log", env)
        mapper.spawn()
        stack.callback(mapper.kill)
        yield [_start(stack, directory / f"rabbit{number}", env) for number in range(count)]


def _start(stack: ExitStack, directory: Path, env: dict[str, str]) -> Node:
    directory.mkdir()
    port, peer_port = free_ports(2)
    (directory / "rabbitmq.conf").write_text(
        f"listeners.tcp.1 = {HOST}:{port}\n"
        "cluster_formation.peer_discovery_backend = classic_config\n"
        "cluster_formation.classic_config.nodes.1 = rabbit0@localhost\n"
    )
    values = {
        "NODENAME": f"{directory.name}@localhost",
        "DIST_PORT": peer_port,
        "CONFIG_FILE": directory / "rabbitmq.conf",
        "CONF_ENV_FILE": directory / "environment",
        "ENABLED_PLUGINS_FILE": directory / "plugins",
        "MNESIA_BASE": directory / "data",
        "PID_FILE": directory / "pid",
        "LOG_BASE": directory,
        "LOGS": "-",
    }
    env = {**env, "ERL_FLAGS": "-kernel inet_dist_use_interface {127,0,0,1}"}
    env |= {f"RABBITMQ_{name}": str(value) for name, value in values.items()}
    process = Process([str(BINARY)], directory / "errors.log", env)
    process.spawn()
    stack.callback(_kill, process)
    while "Server startup complete" not in process.read_line(START_S):
        pass
    process.drain_output()
    return Node(port, int((directory / "pid").read_text()))


def _kill(process: Process) -> None:
    with suppress(ProcessLookupError):  # it has failed to start
        # the process is a shell, and the server is its child
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
