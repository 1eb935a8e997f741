"""Gives the tests of an old client a `MemoryServer` of the checkout, whose clock they can move.

The test process has the old `mq9`, so the servers run in one helper process: this module as a
program. It reads calls from standard input and writes their results, as one line of JSON each.
"""

import atexit
import json
import os
import subprocess
import sys
import threading
from functools import cache, partial
from operator import attrgetter
from typing import Any


class _Helper:
    def __init__(self) -> None:
        command = [sys.executable, "-m", __name__]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._lock = threading.Lock()
        atexit.register(self._process.communicate)  # The helper ends with its input.

    def call(self, port: int, method: str, *arguments: Any) -> Any:
        """Call a method of the server with this port. "start" returns the port of a new one."""
        with self._lock:
            request = json.dumps([port, method, arguments], default=str)
            print(request, file=self._process.stdin, flush=True)
            result, failure = json.loads(self._process.stdout.readline())
        if failure:
            raise RuntimeError(f"{method} of the remote server: {failure}")
        return result


@cache
def _helper_of(_process_id: int) -> _Helper:
    """Test processes are forked, and must not share a helper."""
    return _Helper()


class _RemoteClock:
    def __init__(self, call: Any) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Any:
        return partial(self._call, f"clock.{name}")


def in_other_process(memory_server: type) -> type:
    """A subclass of an old `MemoryServer`. It inherits `elapse`, which uses the old client."""

    class RemoteServer(memory_server):
        def __init__(self, **settings: Any) -> None:
            helper = _helper_of(os.getpid())
            self._port = helper.call(0, "start", settings)
            self._call = partial(helper.call, self._port)
            self.clock = _RemoteClock(self._call)

        @property
        def port(self) -> int:
            return self._port

        def advance(self, seconds: float) -> None:
            self._call("advance", seconds)

        def stop(self) -> None:
            self._call("stop")

    return RemoteServer


def _serve() -> None:
    from mq9.testing.server import MemoryServer  # noqa: PLC0415  # its old copy imports this module

    servers = {}
    for line in sys.stdin:
        port, method, arguments = json.loads(line)
        try:
            if method == "start":
                server = MemoryServer(**arguments[0])
                servers[server.port] = server
                reply = [server.port, ""]
            else:
                reply = [attrgetter(method)(servers[port])(*arguments), ""]
        except Exception as failure:  # noqa: BLE001  # the test gets it
            reply = [None, repr(failure)]
        print(json.dumps(reply), flush=True)  # noqa: T201


if __name__ == "__main__":
    _serve()
