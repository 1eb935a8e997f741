"""The broker time of one process continues that of the process before it, whatever has happened to the clock of the machine."""

import logging

import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from broker_node.storage.timekeeper import SAVE_S, TIME_KEY, Timekeeper
from mq9.common.base.clock import SystemClock

HOUR_S = 3600
DAY_S = 24 * HOUR_S
START_S = 1_800_000_000
ERRORS = [2 * DAY_S, -2 * DAY_S, HOUR_S, -60]


class Machine:
    """A machine whose clock can be wrong, with the disk of a broker."""

    def __init__(self) -> None:
        self.real_s = float(START_S)
        self.error_s = 0.0
        self.slept_s = 0.0
        self.booted_s = START_S - 1000.0
        self.store = MemoryStore()

    @property
    def boot(self) -> bytes:
        return b"%016d" % self.booted_s

    def restart(self) -> None:
        self.booted_s, self.slept_s = self.real_s, 0.0

    def suspend(self, seconds: float) -> None:
        self.real_s += seconds
        self.slept_s += seconds

    def start(self, *, is_member: bool = False) -> Process:
        return Process(self, is_member=is_member)


class Process:
    """A broker process."""

    def __init__(self, machine: Machine, *, is_member: bool) -> None:
        self.machine = machine
        self.clock = SystemClock(
            lambda: machine.real_s + machine.error_s,
            lambda: machine.real_s - machine.booted_s - machine.slept_s,
            lambda: machine.real_s - machine.booted_s,
        )
        self.keeper = Timekeeper(machine.store, self.clock, is_member=is_member, boot=machine.boot)

    def run(self, seconds: float = 1.0) -> None:
        """Let time pass, and look at the clock once in it."""
        self.machine.real_s += seconds
        batch = Batch()
        self.jumps = self.keeper.tick(batch)
        self.machine.store.commit(batch)

    @property
    def behind_s(self) -> int:
        """How much the broker time is behind the right time."""
        return round(self.machine.real_s - self.clock.wall_ms() / 1000)


@pytest.mark.parametrize(("error_s", "is_reported"), [(400 * DAY_S, True), (DAY_S, False)])
def test_boot_with_a_clock_far_ahead_is_reported(
    error_s: int, is_reported: bool, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Machine()
    machine.start().run()
    machine.restart()
    machine.error_s = error_s
    machine.start()
    assert ("stopped for 400 days" in caplog.text, bool(caplog.text)) == (is_reported, is_reported)


@pytest.mark.parametrize("error_s", ERRORS)
def test_clock_is_corrected_while_broker_runs(
    error_s: int, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Machine()
    machine.error_s = error_s
    first = machine.start()
    first.run()
    assert first.jumps == (False, False)
    machine.error_s = 0
    first.run()
    assert first.jumps == (False, True)  # access tokens must be checked again
    assert f"changed by {-error_s:+.1f} s" in caplog.text
    assert (first.behind_s, round(first.clock.shift_ms / 1000)) == (-error_s, -error_s)
    machine.real_s += 10  # the broker does not run
    second = machine.start()
    assert second.behind_s == -error_s
    second.run()
    assert second.jumps == (False, False)
    assert round(second.clock.shift_ms / 1000) == -error_s


@pytest.mark.parametrize("error_s", ERRORS)
@pytest.mark.parametrize("off_s", [3, 2 * DAY_S])
def test_clock_is_changed_between_two_processes(error_s: int, off_s: int) -> None:
    machine = Machine()
    machine.start().run()
    for error in (error_s, 0, -error_s):
        machine.real_s += off_s
        machine.error_s = error
        process = machine.start()
        assert process.behind_s == 0
        process.run()
        assert (process.behind_s, round(process.clock.shift_ms / 1000)) == (0, error)


def test_restart_of_machine_never_sets_time_back() -> None:
    machine = Machine()
    machine.error_s = -2 * DAY_S
    machine.start().run()
    machine.error_s = 0
    machine.start().run()  # the broker time stays two days behind
    machine.restart()
    machine.real_s += HOUR_S
    process = machine.start()
    assert process.behind_s == 2 * DAY_S
    assert round(process.keeper.doubt_ms / 1000) == HOUR_S
    process.run()
    before_ms = process.clock.wall_ms()
    machine.restart()
    machine.error_s = -30 * 365 * DAY_S  # its battery is empty
    assert machine.start().clock.wall_ms() == before_ms


def test_time_in_which_the_machine_slept_has_passed() -> None:
    machine = Machine()
    process = machine.start()
    process.run()
    machine.suspend(8 * HOUR_S)
    process.run()
    assert process.jumps == (True, True)
    assert (process.behind_s, process.clock.shift_ms) == (0, 0)


def test_member_of_cluster_saves_only_the_time_of_the_cluster(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    machine = Machine()
    machine.error_s = HOUR_S
    process = machine.start(is_member=True)
    process.run()
    assert not machine.start(is_member=True).keeper.is_continued
    process.clock.move(-HOUR_S)
    process.clock.set_shift(0)
    for _ in range(3):
        process.run()
    assert process.keeper.error_ms == HOUR_S * 1000
    assert caplog.text.count("3600.0 s ahead of") == 1
    again = machine.start(is_member=True)
    assert (again.keeper.is_continued, again.keeper.doubt_ms, again.behind_s) == (True, 0, 0)
    machine.error_s = 0
    process.run()
    assert "is right again" in caplog.text


def test_corrupt_row_does_not_prevent_the_start(caplog: pytest.LogCaptureFixture) -> None:
    machine = Machine()
    machine.start().run()
    batch = Batch()
    batch.put(Table.META, TIME_KEY, b"damaged row")
    machine.store.commit(batch)
    process = machine.start()
    assert (process.keeper.is_continued, process.behind_s) == (False, 0)
    assert "the saved time is damaged" in caplog.text


def test_time_is_saved_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    machine = Machine()
    process = machine.start()
    process.run()
    commits = 0
    for _ in range(4 * int(SAVE_S)):
        machine.real_s += 0.25
        batch = Batch()
        process.keeper.tick(batch)
        commits += len(batch) > 0
    assert commits == 1
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]
