"""Starts brokers and meta nodes from a template process that has imported their modules, which takes most of the time of a start.

Each server is a process of its own, with its own session, environment and exit code. It cannot be a child of the test, so a
process between the template and the server reports its id and its end. Other commands, and servers with other variables than
settings, are started in the ordinary way.
"""

import atexit
import gc
import json
import os
import runpy
import selectors
import signal
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from importlib import import_module
from typing import BinaryIO, Final

# The modules of a template. A single broker must work without those of a cluster, so it has its own template.
_SINGLE: Final = (
    "broker_node.process.growing_server",
    "broker_node.process.ready",
    "broker_node.monitor.http",
    "broker_node.monitor.starting",
    "broker_node.storage.backup",
    "mq9.common.process.program",
    "tests.support.idle",
    "anyio._backends._asyncio",
    "encodings.idna",
    "uvloop",
)
_CLUSTER: Final = (
    *_SINGLE,
    "broker_node.cluster.node",
    "broker_node.cluster.membership.self_repair",
    "broker_node.cluster.pubsub.router",
    "meta_service.server",
    "meta_service.monitor",
)
# no module of a template reads these
_READ_LATER: Final = ("MQ9_", "AWS_", "OTEL_", "OPENBLAS_", "ORT_", "PYTEST_CURRENT_TEST")
_NUMBER_BYTES: Final = 4


class Forked:
    """A server that a template has started. It has the part of `Popen` that `Process` uses."""

    def __init__(self, command: list[str], reports: int, stdout: BinaryIO) -> None:
        self.stdout = stdout
        self._command = command
        self._reports = reports  # a pipe with the process id, and later the exit code
        self._lock = threading.Lock()
        self._code: int | None = None
        self.pid = _receive_number(reports)

    def poll(self) -> int | None:
        return self._wait(0)

    def wait(self, timeout_s: float) -> int:
        if (code := self._wait(timeout_s)) is None:
            raise subprocess.TimeoutExpired(self._command, timeout_s)
        return code

    def _wait(self, timeout_s: float) -> int | None:
        if self._code is None:
            with selectors.DefaultSelector() as selector:
                selector.register(self._reports, selectors.EVENT_READ)
                has_ended = bool(selector.select(timeout_s))
            with self._lock:
                if has_ended and self._code is None:
                    self._code = _receive_number(self._reports)
        return self._code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has ended in this moment
                os.kill(self.pid, number)

    def __del__(self) -> None:
        os.close(self._reports)


class Templates:
    """The templates of one test process. Each one starts with its first server."""

    def __init__(self, env: dict[str, str], reporting: socket.socket) -> None:
        """`env`: the environment of a server without settings. On `reporting`, brokers reply to the checks of idle.py."""
        self._reporting = reporting.fileno()
        self._env = _read_early(env)
        self._sockets: dict[tuple[str, ...], socket.socket] = {}
        self._lock = threading.Lock()

    def start(self, command: list[str], env: dict[str, str], log: BinaryIO) -> Forked | None:
        """Start a server with its standard output on a pipe. None: no template is like the process of this command."""
        is_server = command[:3] in (
            [sys.executable, "-m", "broker_node"],
            [sys.executable, "-m", "meta_service"],
        )
        if not is_server or _read_early(env) != self._env:
            return None
        request = json.dumps([command[2:], env, os.getcwd()]).encode()  # noqa: PTH109  # JSON needs text
        (reports, reporting), (output, stdout) = os.pipe(), os.pipe()
        with self._lock:
            template = self._template(
                _CLUSTER if command[2] == "meta_service" or "MQ9_NODE_ID" in env else _SINGLE
            )
            socket.send_fds(
                template, [len(request).to_bytes(_NUMBER_BYTES)], [reporting, stdout, log.fileno()]
            )
            template.sendall(request)
        os.close(reporting)
        os.close(stdout)
        return Forked(command, reports, os.fdopen(output, "rb"))

    def _template(self, modules: tuple[str, ...]) -> socket.socket:
        if modules not in self._sockets:
            self._sockets[modules], theirs = socket.socketpair()
            with theirs:
                command = [sys.executable, "-m", __name__, str(self._reporting), *modules]
                process = subprocess.Popen(
                    command,
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    env=self._env,
                    start_new_session=True,
                    pass_fds=[self._reporting],
                )
            # they run in the other order
            for last_step in (self._sockets[modules].close, process.wait, process.kill):
                atexit.register(last_step)
        return self._sockets[modules]


def _read_early(env: dict[str, str]) -> dict[str, str]:
    """The variables that Python or a module may read before a server begins."""
    return {name: value for name, value in env.items() if not name.startswith(_READ_LATER)}


def _receive_number(reports: int) -> int:
    data = os.read(reports, _NUMBER_BYTES)
    assert len(data) == _NUMBER_BYTES, "the template or the parent of the server has ended"
    return int.from_bytes(data, signed=True)


def _receive(requests: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes and (part := requests.recv(size_bytes - len(data))):
        data += part
    return data


def _collect_ended(*_: object) -> None:
    """Wait for children that have ended. Only then does their processor time count for `time make test`."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _fork_servers(requests: socket.socket) -> list[str]:
    """Serve the test process until it ends. Returns only in a new server, with its module and its arguments."""
    signal.signal(signal.SIGCHLD, _collect_ended)
    while True:
        length, files, _, _ = socket.recv_fds(requests, _NUMBER_BYTES, 3)
        if not length:
            os._exit(0)
        arguments, env, directory = json.loads(_receive(requests, int.from_bytes(length)))
        if not os.fork():
            break
        for file in files:
            os.close(file)
    requests.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if pid := os.fork():
        os.close(files[1])
        with suppress(BrokenPipeError):  # the test has ended
            os.write(files[0], pid.to_bytes(_NUMBER_BYTES))
            os.write(
                files[0],
                os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]).to_bytes(
                    _NUMBER_BYTES, signed=True
                ),
            )
        os._exit(0)
    os.setsid()
    os.close(files[0])
    for number, file in enumerate((os.open(os.devnull, os.O_RDONLY), *files[1:])):
        os.dup2(file, number)
        os.close(file)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(env)
    return list(arguments)


if __name__ == "__main__":
    gc.disable()
    for name in sys.argv[2:]:
        with suppress(ModuleNotFoundError):  # a server that needs it reports this
            import_module(name)
    import_module("tests.support.idle").report_to(socket.socket(fileno=int(sys.argv[1])))
    gc.freeze()  # otherwise the first collection of each server copies most pages
    gc.enable()
    sys.argv = _fork_servers(socket.socket(fileno=os.dup(0)))
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
