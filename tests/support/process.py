"""Runs a server as a child process: start it, wait until it is ready, stop it, kill it, read its log.

This module never sleeps: every wait is a read or a `wait` with a deadline.
"""

import atexit
import ctypes
import os
import selectors
import signal
import subprocess
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import ClassVar
from weakref import WeakSet

from tests.support.forked import Forked, Templates

START_TIMEOUT_S = 30.0  # on a busy machine, a Python process needs seconds to start
STOP_TIMEOUT_S = 30.0
SYS_PIDFD_OPEN = 434


class StartError(Exception):
    """The process ended, or wrote nothing in time, before it was ready. Contains its exit code and log."""

    def __init__(self, command: list[str], code: int | None, log: str) -> None:
        ended = "did not become ready" if code is None else f"exited {code}"
        super().__init__(f"{' '.join(command)} {ended}; its log:\n{log}")
        self.code = code
        self.log = log


_processes: WeakSet[Process] = WeakSet()  # all that were started


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process has ended. Needs Linux.

    A Python that was built with old headers, such as that of conda-forge, has no `os.pidfd_open`.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def running_processes() -> set[Process]:
    """The processes that tests have started and not ended."""
    return {process for process in _processes if process.running}


def watched_pids(processes: Iterable[Process]) -> list[int]:
    """The running brokers among them that reply to the checks of idle.py."""
    return [
        each.pid
        for each in processes
        if each.running and isinstance(each._popen, Forked) and "broker_node" in each.command
    ]


def end_processes(processes: set[Process]) -> None:
    """Stop processes that a failed test has left behind: they would take time from the other tests."""
    for process in processes:
        process.signal(signal.SIGTERM)


atexit.register(lambda: end_processes(running_processes()))


class Process:
    """One child process whose log goes to a file. Used through `ServerProcess` and `NatsServer`."""

    # tests set it; benchmarks measure processes that have started by themselves
    templates: ClassVar[Templates | None] = None

    def __init__(
        self,
        command: list[str],
        log_path: Path,
        env: dict[str, str],
        *,
        log_to_output: bool = False,
    ) -> None:
        """`log_to_output`: `read_line` also returns the lines of standard error, and the log stays empty."""
        self.command = command
        self.log_path = log_path
        self._env = env
        self._log_to_output = log_to_output
        self._popen: subprocess.Popen[bytes] | Forked | None = None

    @property
    def pid(self) -> int:
        assert self._popen is not None, "not started"
        return self._popen.pid

    @property
    def running(self) -> bool:
        return self._popen is not None and self._popen.poll() is None

    @property
    def log(self) -> str:
        """The whole log of the process, over all its starts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def spawn(self) -> None:
        """Start the process with its standard output on a pipe and its standard error in the log."""
        assert not self.running, "already running"
        self.log_path.parent.mkdir(parents=True, exist_ok=True)
        with self.log_path.open("ab") as log:
            forked = (
                self.templates.start(self.command, self._env, log)
                if self.templates and not self._log_to_output
                else None
            )
            # In a separate session, the server does not get a Ctrl-C in the terminal. Only pytest gets it,
            # and stops the server.
            self._popen = forked or subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT if self._log_to_output else log,
                env=self._env,
                start_new_session=True,
            )
        _processes.add(self)

    def read_line(self, timeout_s: float = START_TIMEOUT_S) -> str:
        """The next line of standard output. Raises StartError at the end of the output or after the
        timeout."""
        assert self._popen is not None
        assert self._popen.stdout is not None
        deadline = time.monotonic() + timeout_s
        line = bytearray()
        with selectors.DefaultSelector() as selector:
            selector.register(self._popen.stdout, selectors.EVENT_READ)
            while not line.endswith(b"\n"):
                if not selector.select(max(0.0, deadline - time.monotonic())):
                    raise self._start_error(None)
                byte = os.read(self._popen.stdout.fileno(), 1)
                if not byte:
                    raise self._start_error(self.wait())
                line += byte
        return line.decode()

    def drain_output(self) -> None:
        """Discard standard output from now on, so that the process never blocks on a full pipe."""
        assert self._popen is not None
        threading.Thread(target=_discard, args=(self._popen,), daemon=True).start()

    def _start_error(self, code: int | None) -> StartError:
        if code is None:
            self.kill()
        return StartError(self.command, code, self.log)

    def signal(self, number: int) -> None:
        assert self._popen is not None
        self._popen.send_signal(number)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait until the process ends. Returns the exit code (negative: the signal that ended it)."""
        assert self._popen is not None
        code = self._popen.wait(timeout_s)
        if self._popen.stdout is not None:
            self._popen.stdout.close()
        return code

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Send SIGTERM and return the exit code. After the timeout, kill the process and raise
        TimeoutExpired."""
        assert self._popen is not None
        if self.running:
            self.signal(signal.SIGTERM)
        try:
            return self.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            raise

    def kill(self) -> int:
        """Send SIGKILL, like a crash, and return the exit code."""
        assert self._popen is not None
        if self.running:
            self.signal(signal.SIGKILL)
        return self.wait()


def _discard(popen: subprocess.Popen[bytes] | Forked) -> None:
    assert popen.stdout is not None
    try:
        while popen.stdout.read1(65536):  # type: ignore[attr-defined]  # a pipe of Popen is a BufferedReader
            pass
    except OSError, ValueError:
        return  # closed by `wait`: the process is gone
