"""Which brokers count as slow. Broker `a` measures itself and two others, once a second."""

from __future__ import annotations

import pytest

from broker_node.cluster.membership.standstills import WINDOW_S, Standstills
from broker_node.cluster.replication.slow_brokers import PENALTY_S_MIN, SLOW_PERIODS, SlowBrokers
from mq9.testing.clock import ManualClock

NEEDED = 2


class Measured(SlowBrokers):
    """The brokers, and the time."""

    def __init__(self) -> None:
        super().__init__("a")
        self.now_s = 100.0

    def run(self, seconds: float, **delays_s: float) -> set[str]:
        """Each broker needs so long for a change. Returns the slow ones."""
        for _ in range(round(seconds)):
            for name, delay_s in delays_s.items():
                self.add(name, delay_s)
            self.now_s += 1
            self.update(self.now_s, NEEDED)
        return self.names


@pytest.mark.parametrize("slow", ["a", "b", "c"])
def test_broker_is_slow_after_several_slow_seconds(slow: str) -> None:
    brokers = Measured()
    delays_s = {**dict.fromkeys("abc", 0.01), slow: 1.5}
    assert not brokers.run(SLOW_PERIODS - 1, **delays_s)
    assert not brokers.run(1, a=0.01, b=0.01, c=0.01)
    assert brokers.run(SLOW_PERIODS, **delays_s) == {slow}


@pytest.mark.parametrize(
    "delays_s",
    [
        {"a": 1.5, "b": 1.0, "c": 2.0},  # all are slow
        {"a": 0.001, "b": 0.001, "c": 0.15},  # nobody notices
        {"a": 0.01, "b": 1.5},  # the others are too few
        {"a": 0.01, "b": 1.5, "c": 1.5},  # a commit needs one of them
        {"a": 1.5, "b": 0.01},
    ],
)
def test_broker_is_not_slow(delays_s: dict[str, float]) -> None:
    assert not Measured().run(30, **delays_s)


def test_broker_that_is_slow_again_has_a_longer_penalty() -> None:
    brokers = Measured()
    assert brokers.run(SLOW_PERIODS, a=0.01, b=0.01, c=1.5) == {"c"}
    assert brokers.run(PENALTY_S_MIN - 1, a=0.01, b=0.01, c=0.01) == {"c"}
    assert not brokers.run(1, a=0.01, b=0.01, c=0.01)
    assert brokers.run(1, a=0.01, b=0.01, c=1.5) == {"c"}
    assert brokers.run(2 * PENALTY_S_MIN - 1) == {"c"}, "it has nothing to do"
    assert not brokers.run(1)


@pytest.mark.parametrize(
    ("shares", "slow"),
    [
        ((0.7, 0.0, 0.1), {"a"}),
        ((0.0, 0.0, 0.4), {"c"}),
        ((0.3, 0.0, 0.0), set()),
        ((0.7, 0.7, 0.0), set()),
        ((0.7,), set()),
    ],
)
def test_broker_that_stands_still_is_slow_if_enough_others_run(
    shares: tuple[float, ...], slow: set[str]
) -> None:
    """Its changes are fast, because they are measured while it runs."""
    brokers = Measured()
    brokers.standstills = dict(zip("abc", shares, strict=False))
    assert not brokers.run(SLOW_PERIODS - 1, a=0.01, b=0.01, c=0.01)
    assert brokers.run(1, a=0.01, b=0.01, c=0.01) == slow
    assert brokers.run(3 * PENALTY_S_MIN) == slow
    brokers.standstills = dict.fromkeys("abc", 0.0)
    assert not brokers.run(PENALTY_S_MIN)


@pytest.mark.parametrize(
    ("length_s", "count", "share"),
    [(1.5, 4, 0.7), (0.3, 20, 0.7), (3.0, 2, 1.0), (3.0, 1, 0.0), (0.075, 100, 0.0)],
)
def test_share_has_the_repeated_standstills_that_clients_notice(
    length_s: float, count: int, share: float
) -> None:
    clock = ManualClock()
    standstills = Standstills(clock.monotonic_s)
    for _ in range(count):
        clock.advance(length_s / 0.75)
        standstills.add(length_s)
    assert standstills.share() == pytest.approx(share, abs=0.11)
    clock.advance(WINDOW_S)
    assert not standstills.share()
