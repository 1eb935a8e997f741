"""A slow link is used fully, carries nothing twice, and lets calls pass. Times are simulated."""

from typing import NamedTuple

import pytest

from broker_node.features.federation.link import FederationLink
from broker_node.features.federation.wire import Answered, Call
from mq9.common.config.limits import PEER_CALL_S_MAX
from mq9.errors import Mq9Error
from mq9.testing.broker import header_block
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.features.federation.slow_network import SLOW, SlowNetwork

pytestmark = pytest.mark.slow
single = pytest.mark.parametrize("make_site", [False], indirect=True)
Answers = list[tuple[Mq9Error | None, bytes]]


def fill(sender: FederatedSite, receiver: FederatedSite, size: int, boxes: int = 8) -> None:
    names = [f"orders.{number}" for number in range(boxes)]
    receiver.create(*names)
    for name in names:
        messages = [(b"", bytes(10_000))] * (size // boxes // 10_000)
        sender.operator.send_run(f"{name}@{receiver.name}", messages)


def start_call(site: FederatedSite, call: Call) -> Answers:
    answers: Answers = []
    site.federation(-1).peers["eu"].call(call, lambda *answer: answers.append(answer))
    return answers


def task(payload: bytes = b"work") -> Call:
    return Call(0, "MSG.SEND", b"orders.in", payload, header_block(task="new"), "anna")


def submit_s(network: SlowNetwork, us: FederatedSite) -> float:
    answers = start_call(us, task())
    seconds = network.seconds_until(lambda: answers)
    assert answers[0][1].startswith(b'{"error":""')
    return seconds


def received(site: FederatedSite) -> int:
    federations = map(site.federation, range(len(site.nodes)))
    return sum(peer.counts.received for each in federations for peer in each.peers.values())


class Case(NamedTuple):
    speed: int = SLOW
    links: int = 1
    boxes: int = 8
    delay_s: float = 0.04


@pytest.mark.parametrize(
    ("make_site", "case"),
    [
        pytest.param(False, Case(boxes=1), id="one mailbox"),
        pytest.param(False, Case(speed=250_000), id="2 Mbit"),
        pytest.param(False, Case(delay_s=0.32), id="satellite"),
        pytest.param(True, Case(), id="broker without a link"),
        pytest.param(True, Case(links=2), id="shared network"),
    ],
    indirect=["make_site"],
)
def test_backlog_fills_the_link_and_tasks_pass(
    us: FederatedSite, eu: FederatedSite, case: Case
) -> None:
    speed = case.speed
    fill(us, eu, 40 * speed, case.boxes)
    wires = [Wire(us, eu, (index, index)) for index in range(case.links)]
    network = SlowNetwork(*wires, bytes_per_s=speed, delay_s=case.delay_s)
    network.run(2)
    assert max(submit_s(network, us) for _ in range(15)) < 2
    network.seconds_until(lambda: received(eu) == 40 * speed // 10_000)
    assert network.now_s < 40 / 0.8


@single
def test_backlogs_in_both_directions(us: FederatedSite, eu: FederatedSite) -> None:
    fill(us, eu, 40 * SLOW)
    network = SlowNetwork(Wire(us, eu))
    network.run(4)
    fill(eu, us, 40 * SLOW)
    assert max(submit_s(network, us) for _ in range(15)) < 2
    network.seconds_until(lambda: received(us) == received(eu) == 128)
    # Each direction also carries the answers to the probes of the other one.
    assert network.now_s < 4 + 40 / 0.75


@single
def test_message_may_take_longer_than_the_deadline(us: FederatedSite, eu: FederatedSite) -> None:
    us.operator.send("orders.in@eu", bytes(900_000))
    network = SlowNetwork(Wire(us, eu), bytes_per_s=7000)
    assert network.seconds_until(lambda: us.status().sent) > PEER_CALL_S_MAX
    assert (received(eu), network.carried_bytes[0] // 100_000) == (1, 9)


def test_large_message_delays_nothing_else(us: FederatedSite, eu: FederatedSite) -> None:
    eu.create("orders.other")
    us.operator.send("orders.in@eu", bytes(900_000))
    network = SlowNetwork(Wire(us, eu))
    network.run(4)
    us.operator.send("orders.in@eu", b"alarm", priority="critical")
    us.operator.send("orders.other@eu", b"other")
    assert network.seconds_until(lambda: received(eu) == 2) < 2
    assert (eu.payloads("orders.in"), eu.payloads("orders.other")) == (["alarm"], ["other"])
    assert submit_s(network, us) < 2


@single
def test_window_follows_a_change_of_the_speed(us: FederatedSite, eu: FederatedSite) -> None:
    fill(us, eu, 6_000_000)
    network = SlowNetwork(Wire(us, eu), bytes_per_s=250_000)
    network.run(4)
    network.bytes_per_s = SLOW
    network.run(12)
    assert max(submit_s(network, us) for _ in range(5)) < 2
    network.bytes_per_s = 10_000_000
    assert network.seconds_until(lambda: received(eu) == 600) < 2


@single
def test_window_recovers_on_a_longer_route(us: FederatedSite, eu: FederatedSite) -> None:
    fill(us, eu, 12_000_000)
    network = SlowNetwork(Wire(us, eu), bytes_per_s=250_000)
    network.run(4)
    network.delay_s = 0.56
    network.run(40)
    before = network.carried_bytes[0]
    network.run(8)
    assert network.carried_bytes[0] - before > 0.8 * 8 * 250_000
    assert submit_s(network, us) < 2


@single
def test_fast_link_takes_a_full_batch_in_each_round_trip(
    us: FederatedSite, eu: FederatedSite
) -> None:
    fill(us, eu, 12_000_000, boxes=1)
    network = SlowNetwork(Wire(us, eu), bytes_per_s=1e9)
    assert network.seconds_until(lambda: received(eu) > 100) < 0.7
    before = received(eu)
    network.run(5 * 0.08)
    assert received(eu) - before > 500


class EchoPeer:
    """Replaces the end of `eu`. It answers a call with its body, but keeps those without one."""

    def __init__(self, us: FederatedSite, eu: FederatedSite) -> None:
        self.kept: list[Answered] = []
        self._eu = eu
        wire = Wire(us, eu)
        end = wire.ends[1]
        end.link.close("replaced")
        self._link = end.link = FederationLink(end, eu.clock, self._on_call, lambda _: None)
        self.network = SlowNetwork(wire, bytes_per_s=7000)
        self._tick()

    def _tick(self) -> None:
        self._link.tick()
        self._eu.loop.call_later(1, self._tick)

    def _on_call(self, call: Call, done: Answered) -> None:
        if call.body:
            done(None, call.body)
        else:
            self.kept.append(done)


@single
def test_deadline_ends_only_a_call_without_progress(us: FederatedSite, eu: FederatedSite) -> None:
    peer = EchoPeer(us, eu)
    body = bytes(range(256)) * 3500
    large = start_call(us, task(body))
    ignored = start_call(us, task(b""))
    assert peer.network.seconds_until(lambda: ignored) == pytest.approx(PEER_CALL_S_MAX, abs=3)
    assert "has not answered" in str(ignored[0][0])
    peer.kept.pop()(None, b"too late")
    assert peer.network.seconds_until(lambda: large) > PEER_CALL_S_MAX
    assert (large, len(ignored)) == ([(None, body)], 1)


@single
def test_repeated_large_call_and_reply_travel_once(us: FederatedSite, eu: FederatedSite) -> None:
    network = EchoPeer(us, eu).network
    attempts = []
    for _ in range(3):
        attempts.append(start_call(us, task(bytes(100_000))))
        network.run(3)
    network.seconds_until(lambda: all(attempts))
    assert attempts == [[(None, bytes(100_000))]] * 3
    assert max(network.carried_bytes) < 110_000
