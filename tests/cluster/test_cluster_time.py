"""How a broker follows the time in the replies to its heartbeats."""

import pytest

from broker_node.cluster.membership.cluster_time import STEP_MS_MAX, ClusterTime
from mq9.testing.clock import ManualClock

HOUR_MS = 3_600_000


class Broker:
    """A broker whose clock was `behind_ms` behind the time of the cluster at its start."""

    def __init__(self, behind_ms: int) -> None:
        self.clock = ManualClock()
        self.cluster = ManualClock(self.clock.wall_ms() + behind_ms)
        self.time = ClusterTime(self.clock)

    def heartbeat(self, there_s: float = 0.0, back_s: float = 0.0, shift_ms: int = 0) -> int:
        """Send a heartbeat that is on its way for these times. Returns how much the broker is behind afterwards."""
        sent_s = self.clock.monotonic_s()
        self.pass_time(there_s)
        time_ms = self.cluster.wall_ms()
        self.pass_time(back_s)
        self.time.observe(sent_s, self.clock.monotonic_s(), time_ms, time_ms + shift_ms)
        return self.cluster.wall_ms() - self.clock.wall_ms()

    def pass_time(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.cluster.advance(seconds)


@pytest.mark.parametrize("behind_ms", [HOUR_MS, -HOUR_MS, 300, -300])
def test_first_reply_sets_the_clock(behind_ms: int) -> None:
    broker = Broker(behind_ms)
    assert broker.time.time_ms() == 0
    assert broker.heartbeat(shift_ms=-HOUR_MS) == 0
    assert broker.time.time_ms() == broker.cluster.wall_ms()
    assert broker.clock.real_ms() == broker.cluster.wall_ms() - HOUR_MS


def test_slow_replies_do_not_move_the_clock() -> None:
    broker = Broker(0)
    broker.heartbeat()
    assert {broker.heartbeat(there_s, 0.9 - there_s) for there_s in (0.0, 0.3, 0.9)} == {0}


def test_small_differences_are_corrected_in_steps() -> None:
    broker = Broker(0)
    broker.heartbeat()
    broker.clock.move(-0.5)
    assert broker.heartbeat() == 500 - STEP_MS_MAX
    for _ in range(60):
        broker.heartbeat()
    assert abs(broker.heartbeat()) <= 1


def test_reply_without_a_time_leaves_the_clock_alone() -> None:
    broker = Broker(HOUR_MS)
    broker.time.observe(0.0, 1.0, 0)
    assert (broker.time.time_ms(), broker.clock.shift_ms) == (0, 0)
    assert broker.cluster.wall_ms() - broker.clock.wall_ms() == HOUR_MS
