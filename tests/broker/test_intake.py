"""An overloaded broker slows its busiest connections down, and serves the others."""

import asyncio
import math
from collections.abc import Iterator
from functools import partial

import pytest
from anyio.lowlevel import checkpoint

from broker_node.base.intake import POLL_S, STALL_S, Intake, Usage
from broker_node.clients.base_session import LIFE_SIGN_S
from broker_node.dispatch.extension import Extension
from mq9.common.config.limits import (
    INTAKE_BYTES_MAX,
    INTAKE_BYTES_MIN,
    INTAKE_ITERATION_S,
    STAGED_BYTES_MAX,
)
from mq9.testing.clock import ManualClock, ManualLoop
from tests.broker.socketless import SocketlessConnection, Wire

LARGE = 900_000


class ControlledIntake:
    """An intake whose work in progress ends only when the test says so."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.loop = ManualLoop(self.clock)
        self.load_bytes = 0.0
        self.intake = Intake(self.clock, self.loop, lambda: self.load_bytes)
        self.taken: list[object] = []

    def send(self, name: object, size: int, usage: Usage | None = None) -> None:
        usage = usage or Usage()
        process = partial(self._process, name, size, usage)
        if self.intake.take(usage, size, process):
            process()

    def _process(self, name: object, size: int, usage: Usage) -> None:
        self.taken.append(name)
        self.load_bytes += size
        self.intake.on_used(usage, 0.0, 1, size)

    def wait(self, seconds: float = 2 * POLL_S) -> None:
        self.clock.advance(seconds)
        self.loop.run()

    def commit(self, seconds: float = 2 * POLL_S) -> None:
        self.load_bytes = 0
        self.wait(seconds)


@pytest.fixture
def site() -> Iterator[ControlledIntake]:
    made = ControlledIntake()
    yield made
    while made.intake.waiting:
        made.commit()


@pytest.mark.parametrize(
    ("commit_s", "lowest", "highest"),
    [(0.9, 0, INTAKE_BYTES_MIN), (0.01, 3 << 20, INTAKE_BYTES_MAX)],
)
def test_a_burst_is_taken_at_the_rate_of_the_commits(
    site: ControlledIntake, commit_s: float, lowest: int, highest: int
) -> None:
    for number in range(100):
        site.send(number, LARGE)
    loads = [site.load_bytes]
    while site.intake.waiting:
        site.commit(commit_s)
        loads.append(site.load_bytes)
    assert site.taken == list(range(100))
    assert lowest < max(loads) <= highest + LARGE


def test_a_small_message_does_not_wait_behind_a_burst(site: ControlledIntake) -> None:
    for number in range(100):
        site.send(number, LARGE)
    site.send("small", 100)
    assert site.taken == [0, 1, "small"]


def test_the_connection_with_the_least_recent_input_is_next(site: ControlledIntake) -> None:
    site.load_bytes = INTAKE_BYTES_MAX
    for number in range(10):
        site.send(number, LARGE, Usage(LARGE, site.clock.monotonic_s()))
    site.send("new", LARGE)
    site.commit()
    assert site.taken == ["new", 0]


def test_many_small_messages_are_slowed_down_too(site: ControlledIntake) -> None:
    usages = [Usage() for _ in range(100)]
    while len(site.intake.waiting) < len(usages):
        for usage in [each for each in usages if each not in site.intake.waiting]:
            site.send("small", 1000, usage)
    assert site.load_bytes < 3 * INTAKE_BYTES_MAX


def test_busy_connections_leave_time_for_other_work(site: ControlledIntake) -> None:
    site.intake.on_used(Usage(), 1.1 * INTAKE_ITERATION_S, 1, 0)
    site.send("large", LARGE)
    site.send("small", 100)
    assert site.taken == ["small"]
    site.loop.run()
    assert site.taken == ["small", "large"]


@pytest.mark.parametrize(("load_bytes", "taken"), [(2 * INTAKE_BYTES_MAX, [0]), (math.inf, [])])
def test_endless_work_stops_producers_only_at_the_hard_limit(
    site: ControlledIntake, load_bytes: float, taken: list[int]
) -> None:
    site.load_bytes = load_bytes
    site.send(0, LARGE)
    site.send(1, LARGE)
    site.wait(STALL_S)
    assert site.taken == taken


@pytest.mark.anyio
@pytest.mark.parametrize("iterations", [0, 1])
async def test_tasks_count_until_they_end_also_if_they_are_cancelled(
    site: ControlledIntake, iterations: int
) -> None:
    """They belong to one connection. With an iteration, some are admitted, but have not continued yet."""
    usage, inside = Usage(), list[int]()

    async def produce(number: int) -> None:
        async with site.intake.admission(usage, LARGE):
            inside.append(number)
            await asyncio.Event().wait()

    tasks = [asyncio.create_task(produce(number)) for number in range(6)]
    await checkpoint()
    assert (inside, len(site.intake.waiting)) == ([0, 1], 4)
    tasks[0].cancel()
    await checkpoint()
    for _ in range(iterations):
        site.wait()
    assert len(site.intake.waiting) == 4 - iterations
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    site.send("next", LARGE)
    assert site.taken == ["next"]


# --- Connections ------------------------------------------------------------------------------------------------------

PUBLICATIONS = b"PUB a 8000\r\n%b\r\n" % bytes(8000) * 40


class _Load(Extension):
    size_bytes = 0

    def waiting_bytes(self) -> int:
        return self.size_bytes


def overloaded(size_bytes: int) -> tuple[SocketlessConnection, _Load]:
    rig = SocketlessConnection()
    rig.feed(b'CONNECT {"verbose":false}\r\nPING\r\n')
    load = _Load(rig.broker)
    load.size_bytes = size_bytes
    rig.broker.extensions.waiting_bytes.append(load.waiting_bytes)
    return rig, load


def other_client(rig: SocketlessConnection) -> Wire:
    wire = rig.open("127.0.0.2")
    wire.protocol.data_received(b'CONNECT {"verbose":false}\r\n')
    return wire


@pytest.mark.parametrize(
    ("size_bytes", "taken"), [(2 * INTAKE_BYTES_MAX, 1), (STAGED_BYTES_MAX + 1, 0)]
)
def test_clients_are_not_read_while_the_broker_is_overloaded(size_bytes: int, taken: int) -> None:
    rig, load = overloaded(size_bytes)
    rig.feed(PUBLICATIONS)
    other = other_client(rig)
    other.protocol.data_received(b"PUB a 1\r\nx\r\n")
    assert rig.manager.traffic.in_msgs == taken
    load.size_bytes = 0
    rig.clock.advance(2 * POLL_S)
    rig.loop.run()
    assert rig.manager.traffic.in_msgs == 41
    other.protocol.connection_lost(None)
    rig.finish()


def test_slowed_client_learns_that_the_broker_lives() -> None:
    rig, _ = overloaded(STAGED_BYTES_MAX + 1)
    rig.manager.sweep()
    rig.feed(PUBLICATIONS)
    for _second in range(3):
        rig.clock.advance(LIFE_SIGN_S)
        rig.manager.sweep()
    next(iter(rig.manager.sessions.values())).close()
    assert rig.finish().count(b"PING\r\n") == 3


@pytest.mark.parametrize("is_websocket", [False, True])
def test_client_with_a_slow_upload_gets_signs_of_life(is_websocket: bool) -> None:
    rig, _ = overloaded(0)
    rig.feed(b"" if is_websocket else b"PUB subject 1000\r\nx")
    for _step in range(7):
        rig.connection.on_framed(1) if is_websocket else rig.feed(b"x")
        rig.clock.advance(LIFE_SIGN_S / 2)
    assert rig.finish().count(b"PING\r\n") == 3


def test_split_frames_with_pauses_get_no_sign_of_life() -> None:
    rig, _ = overloaded(0)
    for _frame in range(3):
        rig.feed(b"PUB subject 2\r\nx")
        rig.feed(b"x\r\n")
        rig.clock.advance(2 * LIFE_SIGN_S)
    assert b"PING" not in rig.finish()


def test_waiting_input_of_a_closed_client_is_processed() -> None:
    rig, load = overloaded(2 * INTAKE_BYTES_MAX)
    rig.feed(PUBLICATIONS)
    rig.connection.connection_lost(None)
    load.size_bytes = 0
    rig.clock.advance(2 * POLL_S)
    rig.loop.run()
    assert rig.manager.traffic.in_msgs == 40
    rig.finish()
