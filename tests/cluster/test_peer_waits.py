"""How long a broker says that it waits for another one."""

import pytest

from broker_node.cluster.membership.peer_waits import PING_S, PeerWaits
from meta_service.api.v1.peer_pb2 import Ping
from mq9.common.config.limits import BUSY_DELAY_S
from mq9.testing.clock import ManualClock


class Pinged:
    """The link to broker b, and the measurements on it."""

    node = "b"

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.sent: list[Ping] = []
        self.waits = PeerWaits(self.clock.monotonic_s, lambda: 0.007, cpu_s=lambda: 0.0)
        self.waits.tick([self])

    def send(self, kind: str, ping: Ping) -> None:
        self.sent.append(ping)

    def reply(self, after_s: float, **fields: float) -> None:
        self.clock.advance(after_s)
        self.waits.on_pings(self, [Ping(is_reply=True, **fields)])


@pytest.mark.parametrize(
    ("round_trip_s", "cpu_share", "wait_s"),
    [(0.1, 0, 0.15), (0.1, 1, 0.05), (0.6, 1, 0.65 - BUSY_DELAY_S)],
)
def test_work_excuses_a_late_reply_but_no_slow_disk(round_trip_s, cpu_share, wait_s) -> None:
    link = Pinged()
    link.reply(round_trip_s, commit_s=0.05, cpu_share=cpu_share)
    assert link.waits.waits_s() == {"b": pytest.approx(wait_s)}


def test_unanswered_ping_counts_with_its_age() -> None:
    link = Pinged()
    link.reply(0.001)
    for _ in range(5):
        link.clock.advance(PING_S)
        link.waits.tick([link])
    assert len(link.sent) == 2
    assert link.waits.waits_s() == {"b": pytest.approx(4 * PING_S)}


def test_broker_that_knows_no_pings_is_not_measured() -> None:
    link = Pinged()
    link.clock.advance(60)
    assert link.waits.waits_s() == {}


def test_reply_has_the_time_of_the_disk() -> None:
    link = Pinged()
    link.waits.on_pings(link, [Ping()])
    assert link.sent[-1] == Ping(is_reply=True, commit_s=0.007)
