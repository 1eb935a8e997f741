"""The real redis-server: the reference for Celery."""

import os
import shutil
from pathlib import Path

from tests.support.process import Process

HOST = "127.0.0.1"
MISSING = "redis-server is not installed (on Debian: apt-get install redis-server)"


def binary() -> str | None:
    """The redis-server executable of the machine, or None."""
    return shutil.which("redis-server")


class RedisServer:
    """One redis-server with its data in `directory`. It can start again after `kill`, with the same data and port."""

    def __init__(self, directory: Path, port: int, *arguments: str) -> None:
        executable = binary()
        assert executable is not None, MISSING
        command = [
            executable,
            "--bind",
            HOST,
            "--port",
            str(port),
            "--dir",
            str(directory),
            *arguments,
        ]
        self._process = Process(command, directory / "redis-server.log", dict(os.environ))
        self.port = port

    def start(self) -> RedisServer:
        self._process.spawn()
        while "Ready to accept connections" not in self._process.read_line():
            pass
        self._process.drain_output()
        return self

    @property
    def pid(self) -> int:
        return self._process.pid

    def stop(self) -> int:
        return self._process.stop()

    def kill(self) -> int:
        return self._process.kill()
