"""What `python -m broker_node` and `python -m meta_service` have in common.

They share the handling of flags, signals, the ready line and exit codes.
"""

import argparse
import asyncio
import ctypes
import dataclasses
import errno
import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Protocol

from mq9.common.config import limits
from mq9.common.config.settings import flag
from mq9.common.process import logs, process_one
from mq9.common.process.garbage import COLLECTOR
from mq9.errors import Mq9Error

SWITCH_S: Final = 0.0005
MALLOC_ARENAS: Final = 2
_M_ARENA_MAX: Final = -8  # of malloc.h
PROBE_S: Final = 0.5  # a NATS server greets its clients at once
type Resolve[T] = Callable[[Mapping[str, Any], Mapping[str, str], str], T]


class Server(Protocol):
    """A server that runs until it is stopped."""

    async def run(self, on_ready: Callable[[], None]) -> None:
        """Serve until `stop` is called.

        Raises OSError or an Mq9Error if the server cannot start or cannot go on.
        """

    def stop(self) -> None:
        """Begin to stop. Signal handlers call this, maybe several times."""

    def interrupt(self) -> None:
        """Begin to stop, after Ctrl-C: a person waits for the end."""

    def reload(self) -> None:
        """Read files again, after SIGHUP."""


def main[T](
    module: str,
    fields: Mapping[str, dataclasses.Field[Any]],
    resolve: Resolve[T],
    run_with: Callable[[T], int],
) -> int:
    """Run a program, and return its exit code.

    Its settings come from its flags, its environment and its settings file.

    Secrets have no flags, because every user of the machine can read the arguments of a process.
    """
    process_one.start_program()
    parser = argparse.ArgumentParser(
        prog=f"python -m {module}", description=sys.modules["__main__"].__doc__
    )
    parser.add_argument("--config", default="", help="Settings file (TOML).")
    for name, field in fields.items():
        if field.metadata["secret"]:
            continue
        kind: dict[str, Any] = (
            {"action": argparse.BooleanOptionalAction} if isinstance(field.default, bool) else {}
        )
        parser.add_argument(
            flag(name), default=None, help=field.metadata["doc"].replace("%", "%%"), **kind
        )
    options, unknown = parser.parse_known_args()
    if unknown:
        name = unknown[0].partition("=")[0]  # without the value, which may be a secret
        parser.error(
            f"no such option: {name}. Secrets must be in environment variables or in the settings file"
        )
    flags = vars(options)
    try:
        settings = resolve(flags, os.environ, flags.pop("config"))
    except Mq9Error as failure:
        parser.error(failure.text)
    return run_with(settings)


def limit_malloc_arenas() -> None:
    """Let all threads share a few arenas of glibc, unless the environment sets their number.

    By default there are eight for each core, and each keeps the memory that its threads have freed.
    Short-lived threads, such as those of the text index, would leave their buffers in all of them.
    """
    is_set = "MALLOC_ARENA_MAX" in os.environ or "arena_max" in os.environ.get("GLIBC_TUNABLES", "")
    if (
        sys.platform == "linux"
        and not is_set
        and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None))
    ):
        mallopt(_M_ARENA_MAX, MALLOC_ARENAS)


def end_on_interrupt() -> None:
    """Until a server is ready, let Ctrl-C end it as SIGTERM does.

    It ends at once, and without the traceback of a KeyboardInterrupt.
    """
    # not if the shell told the process to ignore it
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def stop_on_signals(server: Server) -> None:
    """From now on, SIGTERM and Ctrl-C let the server stop by itself.

    Call it on the event loop of the main thread.
    """
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, server.stop)
    loop.add_signal_handler(signal.SIGINT, server.interrupt)


def _check_garbage() -> None:
    """Run a full garbage collection if one is due and short enough, now and regularly."""
    asyncio.get_running_loop().call_later(limits.GC_CHECK_INTERVAL_S, _check_garbage)
    COLLECTOR.check()


def _collect_young_garbage() -> None:
    asyncio.get_running_loop().call_later(limits.GC_YOUNG_INTERVAL_S, _collect_young_garbage)
    COLLECTOR.collect_young()
    COLLECTOR.check_limit()


def run[S: Server](
    name: str,
    make_server: Callable[[], S],
    ready_line: Callable[[S], str],
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
    before_ready: Callable[[S], None] = lambda _: None,
    after_ready: Callable[[S], None] = lambda _: None,
) -> int:
    """Run a server until SIGTERM or SIGINT; return the exit code.

    `name` precedes the reason if the server fails. `before_ready` and `after_ready` run before and
    after the ready line is printed.
    """

    end_on_interrupt()
    limit_malloc_arenas()
    # While the event loop is busy, a commit waits this long each time it needs the interpreter.
    sys.setswitchinterval(SWITCH_S)
    COLLECTOR.install()

    async def serve() -> None:
        server = make_server()
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGHUP, server.reload)
        loop.add_signal_handler(signal.SIGUSR1, logs.change_level, 1)
        loop.add_signal_handler(signal.SIGUSR2, logs.change_level, -1)

        def on_ready() -> None:
            stop_on_signals(server)
            _check_garbage()
            _collect_young_garbage()
            before_ready(server)
            print(ready_line(server), flush=True)  # noqa: T201  # supervisors and tests wait for this line
            after_ready(server)

        await server.run(on_ready)

    try:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(serve())
    except (Mq9Error, OSError) as failure:
        reason = failure.text if isinstance(failure, Mq9Error) else str(failure)
        print(f"{name}: {reason}", file=sys.stderr)  # noqa: T201  # the user must see this, whatever the log settings are
        return 1
    return 0


@contextmanager
def naming_port_user(host: str, port: int, option: str) -> Iterator[None]:
    """Explain the error if the block cannot listen on a port because another program does.

    The OSError names this program, and the `option` that selects another port.
    """
    try:
        yield
    except OSError as failure:
        if failure.errno != errno.EADDRINUSE:
            raise
        text = f"port {port} is in use by {_port_user(host, port)}: stop it, or choose another port with {option}"
        raise OSError(text) from failure


def _port_user(host: str, port: int) -> str:
    """The program that listens on a port, as far as its greeting tells."""
    try:
        with socket.create_connection((host or "127.0.0.1", port), PROBE_S) as probe:
            probe.settimeout(PROBE_S)
            greeting = probe.recv(4096)
        info = (
            json.loads(greeting.removeprefix(b"INFO ")) if greeting.startswith(b"INFO ") else None
        )
        # only nats-server names its compiler, as in "go1.25"
        is_nats_server = isinstance(info, dict) and str(info.get("go")).startswith("go")
        version = info["version"] if info and is_nats_server else ""
    except OSError, ValueError, KeyError:
        return "another program"
    return (
        f"a nats-server {version!s:.20}"
        if version
        else "another mq9 server"
        if info
        else "another program"
    )
