"""Which time the leading meta node gives to the brokers, for every combination of wrong clocks and restarts."""

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.cluster_time import REPORTS_S, ClusterTime
from mq9.testing.clock import ManualClock

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class Leader:
    """A leading meta node, and brokers whose clocks are wrong by `clocks` milliseconds."""

    def __init__(self, *clocks: int, own_ms: int = 0) -> None:
        self.clock = ManualClock()
        self.clock.shift_ms = own_ms
        self.clocks = {f"b{number}": error_ms for number, error_ms in enumerate(clocks, 1)}
        self.time = ClusterTime("m1", self.clock)

    def now_ms(self) -> int:
        """The right time."""
        return self.clock.wall_ms()

    def heartbeat(
        self, name: str, late_ms: int = 0, time_ms: int = 0, doubt_ms: int = 0
    ) -> tuple[int | None, int | None]:
        """How much the two times in the reply differ from the right time. None if there is none."""
        clock_ms = self.now_ms() + self.clocks[name] - late_ms
        request = meta.HeartbeatRequest(
            node=name, clock_ms=clock_ms, time_ms=time_ms, time_doubt_ms=doubt_ms
        )
        self.time.on_heartbeat(request, self.clocks)
        broker_ms, real_ms = (
            time_ms - self.now_ms() if time_ms else None for time_ms in self.time.times()
        )
        return broker_ms, real_ms

    def beat(self, seconds: int) -> tuple[int | None, int | None]:
        """All brokers send heartbeats for some time. Returns the last result."""
        result: tuple[int | None, int | None] = None, None
        for _ in range(2 * seconds):
            for name in self.clocks:
                result = self.heartbeat(name)
            self.clock.advance(0.5)
        return result


def test_new_cluster_has_the_time_of_most_machines() -> None:
    assert Leader(0).heartbeat("b1") == (0, 0)
    for clocks in ((HOUR_MS, 0, 0), (0, -DAY_MS, 0), (0, 0, DAY_MS)):
        assert Leader(*clocks).beat(1) == (0, 0)
        assert Leader(*clocks[:2], own_ms=0).beat(1) == (0, 0)
    assert Leader(0, 0, own_ms=DAY_MS).beat(1) == (0, 0)


def test_wrong_clock_of_first_broker_is_harmless() -> None:
    leader = Leader(HOUR_MS)
    assert leader.heartbeat("b1") == (HOUR_MS, HOUR_MS)
    leader.clocks |= {"b2": 0, "b3": 0}
    assert leader.beat(1) == (HOUR_MS, 0)


def test_delayed_first_heartbeat_does_not_set_the_time_back() -> None:
    leader = Leader(0, 0, 0)
    for name in leader.clocks:
        leader.heartbeat(name, late_ms=1400, time_ms=leader.now_ms() - 1400)
    assert leader.heartbeat("b2", time_ms=leader.now_ms())[0] == 0
    assert leader.beat(2) == (0, 0)


def test_time_that_has_been_in_use_is_not_advanced() -> None:
    leader = Leader(0, 0, 0)
    leader.heartbeat("b1", late_ms=1400, time_ms=leader.now_ms() - 1400)
    leader.clock.advance(60)
    assert leader.heartbeat("b1", time_ms=leader.now_ms())[0] == -1400


def test_broker_that_is_always_ahead_changes_nothing() -> None:
    leader = Leader(0, 0, 0)
    leader.heartbeat("b1", time_ms=leader.now_ms())
    for _ in range(3):
        assert leader.heartbeat("b2", time_ms=leader.now_ms() + HOUR_MS)[0] == 0


def test_new_leader_continues_the_time_of_the_brokers() -> None:
    """Its own clock and that of the first broker are wrong."""
    leader = Leader(DAY_MS, 0, 0, own_ms=-DAY_MS)
    time_ms = leader.now_ms() - 5 * HOUR_MS
    assert leader.heartbeat("b1", time_ms=time_ms) == (-5 * HOUR_MS, None)  # one clock is no proof
    leader.heartbeat("b2", time_ms=time_ms)
    assert leader.heartbeat("b3", time_ms=time_ms) == (-5 * HOUR_MS, 0)
    leader.clock.advance(1000)
    assert leader.beat(1) == (-5 * HOUR_MS, 0)


def test_restart_of_all_machines_does_not_believe_a_single_clock() -> None:
    """They were off for two hours. The first broker that returns is a day ahead."""
    leader = Leader(DAY_MS, 0, 0)
    off_ms = 2 * HOUR_MS

    def returns(name: str) -> tuple[int | None, int | None]:
        error_ms = leader.clocks[name]
        return leader.heartbeat(
            name, time_ms=leader.now_ms() + error_ms, doubt_ms=off_ms + error_ms
        )

    assert returns("b1")[0] == -off_ms
    leader.clock.advance(1)
    # it has taken the time of the reply
    assert leader.heartbeat("b1", time_ms=leader.now_ms() - off_ms)[0] == -off_ms
    assert returns("b2") == (0, 0)
    assert returns("b3") == (0, 0)


def test_single_broker_that_returns_is_believed_after_a_while() -> None:
    leader = Leader(0, 0, 0)
    assert leader.heartbeat("b1", time_ms=leader.now_ms(), doubt_ms=HOUR_MS) == (-HOUR_MS, None)
    leader.clock.advance(REPORTS_S)
    assert leader.heartbeat("b1", time_ms=leader.now_ms() - HOUR_MS) == (0, 0)


def test_clocks_that_are_corrected_change_only_the_real_time() -> None:
    leader = Leader(-DAY_MS, -DAY_MS, -DAY_MS)
    assert leader.beat(1) == (-DAY_MS, -DAY_MS)
    leader.clocks = dict.fromkeys(leader.clocks, 0)
    assert leader.beat(5) == (-DAY_MS, 0)
    leader.clocks = dict.fromkeys(leader.clocks, -HOUR_MS)
    assert leader.beat(10) == (-DAY_MS, -HOUR_MS)


def test_heartbeats_that_arrive_late_do_not_change_the_time() -> None:
    leader = Leader(0, 0, 0)
    leader.beat(2)
    for _ in range(5):
        assert {leader.heartbeat(name, late_ms=3000) for name in leader.clocks} == {(0, 0)}
        leader.clock.advance(0.5)


def test_no_time_while_an_older_broker_is_a_member() -> None:
    leader = Leader(0, 0, 0)
    leader.heartbeat("b1")
    leader.time.on_heartbeat(meta.HeartbeatRequest(node="b3"), leader.clocks)
    assert leader.heartbeat("b2") == (None, None)
    assert leader.heartbeat("b3") == (0, 0)


def test_wrong_clocks_are_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    leader = Leader(HOUR_MS, 0, 0, 0, own_ms=-DAY_MS)
    leader.beat(10)
    assert leader.time.wrong_clocks() == {"b1": HOUR_MS, "m1": -DAY_MS}
    assert caplog.text.count("the clock of b1 is wrong: it is 3600.0 s ahead of") == 1
    assert caplog.text.count("the clock of m1 is wrong") == 1
    leader.clocks["b1"] = 0
    leader.beat(10)
    assert caplog.text.count("the clock of b1 is right again") == 1
    assert leader.time.wrong_clocks() == {"m1": -DAY_MS}
