"""Checks after every test that its brokers hold nothing of finished requests, of former clients, and of closed partitions.

    the test has ended                 Scope.REQUESTS, while its clients are still connected
    its clients are disconnected       Scope.CLIENTS too; for a process, just before the fixture stops it
    a broker closes, at any time       Scope.PARTITIONS

The parts of a broker register their counters (broker_node/base/holdings.py). A counter passes if it is 0 once within LIMIT_S,
because a broker also works by itself, and the machine can be busy. A leak never passes.

The brokers in this process report themselves (broker_node/base/observers.py). So do the processes that a template has started
(forked.py): they get a signal, and reply on a socket. A test that ends with work that cannot finish has the mark `unfinished`.
"""

import asyncio
import atexit
import json
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from broker_node.base import observers
from broker_node.base.holdings import Scope, holds
from broker_node.dispatch.broker import Broker
from broker_node.process.server import Server
from mq9.testing.broker import InProcessClient
from mq9.testing.clock import ManualLoop
from tests.support.holdings import PARTS, held_by, parts_of

Held = dict[str, int]

LIMIT_S: Final = 45.0
_ROUND_S: Final = 0.5  # after this time, a server reports what it still holds
_SAMPLE_S: Final = 0.01
# together longer than any request waits for a broker
_TEST_CLOCK_STEPS_S: Final = (0.0, 0.1, 0.4, *[1.0] * 5, *[5.0] * 12)
# by `disconnects`. A process that is not ready ignores both
_SIGNALS: Final = {False: signal.SIGWINCH, True: signal.SIGURG}
_REPORT_BYTES_MAX: Final = 65_536

holds()(InProcessClient)  # so that PARTS knows them


def _still(earlier: Held | None, now: Held) -> Held:
    """What has not been 0 so far."""
    return (
        now
        if earlier is None
        else {name: amount for name, amount in now.items() if name in earlier}
    )


def _sample(roots: Sequence[object], *, disconnects: bool) -> Held:
    scopes = [Scope.REQUESTS]
    if disconnects:
        scopes.append(Scope.CLIENTS)
    if disconnects and isinstance(roots[0], Server):
        scopes.append(Scope.SOCKETS)
    left = held_by(roots, *scopes)
    for part in parts_of(*roots, everywhere=True) if left else ():
        _end_pause(part)
        if disconnects:
            _disconnect(part)
    return left


def _end_pause(part: Any) -> None:
    """No test moves the messages of its links any more."""
    match type(part).__name__:
        case "MemoryLink" if part.is_held:
            part.is_held = part.other.is_held = False
            part.owner.network.wake()
        case "End" if hasattr(part, "link"):  # of a wire between two clusters
            part.link.close("the test has ended")


def _simulated_clients(brokers: list[Broker]) -> list[Any]:
    """Most tests end with such clients. Without this list, each of them would need a search through its brokers."""
    parts = list(PARTS)
    clients = [
        each
        for each in parts
        if isinstance(each, InProcessClient) and each._broker.broker in brokers
    ]
    devices = [
        each
        for each in parts
        if type(each).__name__ == "SimulatedDevice" and each._broker in brokers
    ]
    return clients + devices


def _disconnect(part: Any) -> None:
    match type(part).__name__:
        case "ConnectionManager":
            for session in list(part.sessions.values()):
                session.link.abort()
                session.on_closed("the test has ended")
        case "KafkaServer":
            for task in part.connections:
                task.cancel()
        case "SimulatedDevice":
            part.close()
        case "ConnectedSession" if isinstance(part._owner.broker.hooks, ManualLoop):
            # of a device without a connection
            part.close(keeps_will=False, expiry_s=None)
        case _ if isinstance(part, InProcessClient) and part.presence.is_connected:
            part.close()


def _watch_server(server: Server, done: Callable[[Held], None], *, disconnects: bool) -> None:
    """On the event loop of a server: report as soon as it holds nothing, or after one round."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + _ROUND_S

    def step(earlier: Held | None) -> None:
        left = (
            {}
            if server.is_draining
            else _still(earlier, _sample([server], disconnects=disconnects))
        )
        if left and loop.time() < end_s:
            loop.call_later(_SAMPLE_S, step, left)
        else:
            done(left)

    step(None)


def report_to(reports: socket.socket) -> None:
    """In the process of a server: reply to the signals of the test, and report what is left when the process ends."""

    def send(pid: int, left: Held) -> None:
        with suppress(OSError):  # the tests have ended
            reports.send(json.dumps([pid, left]).encode(), socket.MSG_DONTWAIT)

    def on_opened(server: object) -> None:
        if isinstance(server, Server):
            for disconnects, number in _SIGNALS.items():
                watch = partial(
                    _watch_server, server, partial(send, os.getpid()), disconnects=disconnects
                )
                asyncio.get_running_loop().add_signal_handler(number, watch)

    def report_leaks(broker: object) -> None:
        if left := held_by([broker], Scope.PARTITIONS, everywhere=True):
            send(0, left)

    def on_closed(broker: object) -> None:
        # The consumers of a shard close in steps. On a busy machine, some of these steps run only
        # after `Broker.close`, while the server leaves its cluster.
        if held_by([broker], Scope.PARTITIONS, everywhere=True):
            atexit.register(report_leaks, broker)

    PARTS.enable()
    observers.on_opened.append(on_opened)
    observers.on_closed.append(on_closed)


class IdleCheck:
    """The brokers of the tests in this process. The methods raise AssertionError with the names of the counters."""

    def __init__(self) -> None:
        # less finds tests that wait for a timeout here
        self.limit_s = float(os.environ.get("MQ9_TEST_IDLE_S", LIMIT_S))
        self.unfinished: Iterable[str] = ()  # the counters that the present test may leave
        self._lock = threading.Lock()  # of the socket that receives
        self._brokers: list[Broker] = []  # with the clock of the test
        self._servers: list[Server] = []  # in threads
        self._after_close: Held = {}

    @cached_property
    def _sockets(self) -> tuple[socket.socket, socket.socket]:
        """The first test creates them, because the processes that run tests must not share them."""
        return socket.socketpair(type=socket.SOCK_DGRAM)

    @property
    def reporting(self) -> socket.socket:
        """The socket on which processes of brokers reply."""
        return self._sockets[1]

    def enable(self) -> None:
        """Observe the brokers of this process. Benchmarks use the same clusters without this."""
        if self._on_opened not in observers.on_opened:
            observers.on_opened.append(self._on_opened)
            observers.on_closed.append(self._on_closed)

    def _on_opened(self, opened: object) -> None:
        if isinstance(opened, Server) and threading.current_thread() is not threading.main_thread():
            self._servers.append(opened)
        elif isinstance(opened, Broker) and isinstance(opened.hooks, ManualLoop):
            # A broker has crashed if another event loop uses its store.
            self._brokers = [
                each
                for each in self._brokers
                if each.store is not opened.store or each.hooks is opened.hooks
            ]
            self._brokers.append(opened)

    def _on_closed(self, broker: object) -> None:
        self._brokers = [each for each in self._brokers if each is not broker]
        self._after_close |= held_by([broker], Scope.PARTITIONS, everywhere=True)

    def check_test(self, pids: Iterable[int]) -> None:
        """A test has ended. The clients of servers with sockets stay connected, because they can belong to fixtures."""
        self.check_brokers(self._brokers)
        self._servers = [each for each in self._servers if not each.is_draining]
        for server in self._servers:
            self._repeat(partial(self._ask_thread, server), disconnects=False)
        self.check_processes(pids, disconnects=False)

    def check_brokers(self, brokers: Iterable[Broker]) -> None:
        """Check brokers with the clock of the test, first with their clients. The clock moves while they hold something."""
        brokers = [each for each in brokers if each in self._brokers]
        self._brokers = [each for each in self._brokers if each not in brokers]  # once is enough
        loops = {each.hooks: None for each in brokers if isinstance(each.hooks, ManualLoop)}
        for disconnects in (False, True) if brokers else ():
            for client in _simulated_clients(brokers) if disconnects else ():
                _disconnect(client)
            self._repeat(
                partial(self._step, brokers, list(loops), iter(_TEST_CLOCK_STEPS_S)),
                disconnects=disconnects,
            )

    def check_processes(self, pids: Iterable[int], *, disconnects: bool) -> None:
        """Check processes of brokers. With `disconnects`, they close the connections of all their clients."""
        with self._lock:
            self._repeat(partial(self._ask_processes, list(pids)), disconnects=disconnects)

    @property
    def has_servers(self) -> bool:
        """Whether a server runs in a thread, and can serve later tests."""
        return any(not each.is_draining for each in self._servers)

    def check_closed(self) -> None:
        """The fixtures of a test have ended: check the brokers that have closed, and forget the others."""
        with self._lock:
            while self._receive(0.0):
                pass
        left, self._after_close, self._brokers = self._unexpected(self._after_close), {}, []
        self.unfinished = ()
        assert not left, f"a broker still holds this after its partitions have closed: {left}"

    def _unexpected(self, left: Held) -> Held:
        return {
            name: amount
            for name, amount in left.items()
            if not name.startswith(tuple(self.unfinished))
        }

    def _repeat(self, one_round: Callable[[bool], Held], *, disconnects: bool) -> None:
        end_s = time.monotonic() + self.limit_s
        left = None
        while left := self._unexpected(_still(left, one_round(disconnects))):
            when = "its clients have gone" if disconnects else "it is idle"
            assert time.monotonic() < end_s, f"a broker still holds this although {when}: {left}"

    @staticmethod
    def _step(
        brokers: list[Broker], loops: list[ManualLoop], steps_s: Iterator[float], disconnects: bool
    ) -> Held:
        step_s = next(steps_s, None)
        for loop in loops:
            if step_s is None:
                loop._has_call.wait(_SAMPLE_S)  # only other threads can still have work
                loop._has_call.clear()
            loop.advance(_SAMPLE_S if step_s is None else step_s)
        return _sample(brokers, disconnects=disconnects)

    def _ask_thread(self, server: Server, disconnects: bool) -> Held:
        left: Future[Held] = Future()
        server.broker.hooks.call_soon_threadsafe(
            partial(_watch_server, server, left.set_result, disconnects=disconnects)
        )
        return left.result(LIMIT_S)

    def _ask_processes(self, pids: list[int], disconnects: bool) -> Held:
        while self._receive(0.0):
            pass  # late replies to an earlier question
        left: Held = {}
        waiting, end_s = set(pids), time.monotonic() + LIMIT_S
        while waiting := {pid for pid in waiting if _signal(pid, _SIGNALS[disconnects])}:
            assert time.monotonic() < end_s, (
                f"the brokers with the process ids {waiting} do not reply"
            )
            while waiting and (report := self._receive(4 * _ROUND_S)):
                if report[0] in waiting:
                    waiting.remove(report[0])
                    left |= report[1]
        return left

    def _receive(self, timeout_s: float) -> tuple[int, Held] | None:
        reports = self._sockets[0]
        reports.settimeout(timeout_s)
        try:
            pid, left = json.loads(reports.recv(_REPORT_BYTES_MAX))
        except TimeoutError, BlockingIOError:
            return None
        if not pid:
            self._after_close |= left
        return pid, left


def _signal(pid: int, number: int) -> bool:
    """Returns False if the process has ended, or the test has paused it."""
    try:
        os.kill(pid, number)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] not in "TZ"
    except OSError:
        return False


IDLE: Final = IdleCheck()
