"""What the broker sends to all clients delays no single one."""

import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from broker_node.clients.lame_duck import closing_groups
from broker_node.clients.manager import PINGS_PER_TICK, WRITES_AT_ONCE
from broker_node.process.server import most_clients
from mq9.common.config.limits import SLICE_S
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock
from tests.broker.hosted import Hosted
from tests.broker.socketless import SocketlessConnection, Wire
from tests.support.raw import RawClient
from tests.support.server import HOST

INTERVAL_S = 120.0
TICK_S = 0.25
CLIENTS = 3 * PINGS_PER_TICK
QUEUE_MAX = Path("/proc/sys/net/core/somaxconn")


def _connect(rig: SocketlessConnection, count: int) -> list[Wire]:
    """Clients that have connected at the same time, and read everything so far."""
    wires = [rig.open(f"192.0.2.{number % 250}") for number in range(count)]
    for wire in wires:
        wire.protocol.data_received(b'CONNECT {"verbose":false}\r\nPING\r\n')
    rig.loop.run()
    _read(wires)
    return wires


def _read(wires: list[Wire]) -> int:
    """Read what the clients have received. Returns how many have received something."""
    received = sum(bool(wire.flushed) for wire in wires)
    for wire in wires:
        wire.flushed.clear()
    return received


def _most_in_one_iteration(rig: SocketlessConnection, wires: list[Wire]) -> tuple[int, int]:
    """Let the event loop run. Returns how many clients have received something, at most in one iteration and in all of them."""
    counts = [0]
    while rig.loop.turn():
        counts.append(_read(wires))
    counts.append(_read(wires))
    return max(counts), sum(counts)


def _close(rig: SocketlessConnection, wires: list[Wire]) -> None:
    for wire in wires:
        wire.protocol.connection_lost(None)
    rig.finish()


def test_pings_of_clients_that_connected_together_are_spread() -> None:
    rig = SocketlessConnection(ping_interval_s=INTERVAL_S)
    wires = _connect(rig, CLIENTS)
    rig.manager.sweep()  # records that the clients were active
    rig.loop.run()
    rig.clock.advance(INTERVAL_S)
    pinged: list[int] = []
    while sum(pinged) < CLIENTS:
        rig.manager.sweep()
        most, count = _most_in_one_iteration(rig, wires)
        assert most <= WRITES_AT_ONCE
        assert 0 < count <= PINGS_PER_TICK
        pinged.append(count)
        rig.clock.advance(TICK_S)
    assert len(pinged) == 3
    _close(rig, wires)


def test_changed_info_is_sent_to_a_few_clients_at_once() -> None:
    rig = SocketlessConnection()
    wires = _connect(rig, CLIENTS)
    rig.manager.broadcast_info()
    assert _most_in_one_iteration(rig, wires) == (WRITES_AT_ONCE, CLIENTS)
    _close(rig, wires)


class SlowClock(ManualClock):
    """Time passes whenever the broker looks at the clock."""

    def monotonic_s(self) -> float:
        self.advance(SLICE_S / 10)
        return super().monotonic_s()


def test_changed_grants_apply_to_requests_at_once() -> None:
    rig = SocketlessConnection(clock=SlowClock())
    wires = _connect(rig, 100)
    for wire in wires:
        wire.protocol.data_received(b"SUB news 1\r\n")
    rig.broker.access.load("anyone may subscribe other")
    assert 0 < len(rig.broker.core.sublist) < 100
    wires[0].protocol.data_received(b"PUB other 1\r\nx\r\n")
    rig.loop.turn()
    assert b'Permissions Violation for Publish to "other"' in wires[0].flushed
    rig.loop.run()
    assert len(rig.broker.core.sublist) == 0
    assert all(
        b'Permissions Violation for Subscription to "news"' in wire.flushed for wire in wires
    )
    _close(rig, wires)


@pytest.mark.parametrize(
    ("values", "descriptors", "expected", "reason"),
    [
        ({"max_memory": 8 << 30}, 1 << 20, 524_288, "--max-connections"),
        ({"max_memory": 4 << 30}, 1 << 20, 262_144, "memory"),
        ({"max_memory": 8 << 30, "tls_cert": "file"}, 1 << 20, 65_536, "memory"),
        ({"max_memory": 1 << 26}, 1 << 20, 65_536, "memory"),
        ({"max_memory": 1 << 26, "max_connections": 1000}, 1 << 20, 1000, "--max-connections"),
        ({"max_memory": 8 << 30}, 1024, 896, "1024 open files"),
        ({"max_memory": 8 << 30}, 100, 1, "100 open files"),
    ],
)
def test_what_limits_the_number_of_clients(
    values: dict[str, Any], descriptors: int, expected: int, reason: str
) -> None:
    count, limited_by = most_clients(Settings(**values), descriptors, 128)
    assert count == expected
    assert reason in limited_by


@pytest.mark.skipif(
    not QUEUE_MAX.exists() or int(QUEUE_MAX.read_text()) < 2000,
    reason="the system has no long queue of connections",
)
def test_clients_of_a_busy_broker_are_served(hosted: Hosted) -> None:
    """When the queue of the system is full, it forgets connections that their clients take for open."""
    is_busy = threading.Event()
    worker = threading.Thread(target=hosted.on_loop, args=(is_busy.wait,))
    worker.start()
    with ExitStack() as stack:
        clients = [
            stack.enter_context(
                RawClient(HOST, hosted.port, read_info=False, source=f"127.0.0.{1 + number % 10}")
            )
            for number in range(1900)
        ]
        is_busy.set()
        worker.join()
        for client in clients:
            client.read_info()


@pytest.mark.parametrize(
    ("clients", "whole_s", "groups", "interval_s"),
    [
        (0, 30.0, 0, 0.25),
        (3, 30.0, 3, 0.25),
        (300, 30.0, 300, 0.1),
        (250_000, 30.0, 3000, 0.01),
        (20_000, 0.0, 1, 0.0),
    ],
)
def test_all_clients_close_within_the_setting(
    clients: int, whole_s: float, groups: int, interval_s: float
) -> None:
    interval, found = closing_groups(range(clients), whole_s)
    assert len(found) == groups
    assert interval == pytest.approx(interval_s)
    assert sorted(client for group in found for client in group) == list(range(clients))
