"""The lease of a broker ends before its fence commits, whatever the network, the clocks and the elections do.

The test runs the real Sessions in a model of the rest: the clocks of brokers and meta nodes run at different
rates, heartbeats and replies are late or lost, old leaders do not know that they were replaced, and only the
newest leader can commit. Time is a number.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.sessions import Leases, Sessions

LEASES = Leases()
STEP_S = 0.02
RATES = (0.85, 1.15)  # their quotient stays under session / lease
NEAR_RATES = (0.96, 1.04)  # their quotient stays under CLOCK_RATES, which early elections need
PEERS = [meta.Broker(id=name, incarnation=1, state=meta.ALIVE) for name in "xy"]


class LeaseBroken(Exception):
    """A broker was fenced or replaced while its lease was still valid."""


class OnlyFences(Sessions):
    """A leader that gets no reports."""

    def on_report(self, reporter: str, suspect: str, incarnation: int, now_s: float) -> None:
        return


@dataclass
class Clock:
    rate: float
    offset_s: float

    def at(self, true_s: float) -> float:
        return self.offset_s + self.rate * true_s


@dataclass
class BrokerModel:
    clock: Clock
    row: meta.Broker  # as it is committed
    lease_until_s: float = float("-inf")  # on its own clock
    next_heartbeat_s: float = 0.0
    fenced_at_s: float = float("inf")
    replaced_at_s: float = float("inf")  # a broker that was elected early delivers from then on
    # the part of the lease that is valid for a view without that election
    blind_lease_until_s: float = float("-inf")


@dataclass
class MetaModel:
    clock: Clock
    sessions: Sessions | None = None
    believes_until_s: float = float("inf")
    # heartbeats: incarnation, time on the broker's clock
    waiting: list[tuple[int, float]] = field(default_factory=list)
    # in order; each commits at its time or later
    log: list[tuple[float, str, tuple[object, ...]]] = field(default_factory=list)
    barrier_in_flight: bool = False
    next_barrier_s: float = 0.0
    next_check_s: float = 0.0


class LeaseModel:
    """Three meta nodes, and one broker that holds a lease."""

    def __init__(
        self, seed: int, sessions: type[Sessions] = Sessions, rates: tuple[float, float] = RATES
    ) -> None:
        self.rng = random.Random(seed)
        self.rates = rates
        self.kind = sessions
        self.now_s = 0.0
        self.metas = [MetaModel(self.clock()) for _ in range(3)]
        self.broker = BrokerModel(
            self.clock(), meta.Broker(id="b", incarnation=1, state=meta.ALIVE)
        )
        self.leader = -1
        self.mail: list[tuple[float, str, tuple[object, ...]]] = []
        self.fences = self.renewals = self.demotions = 0
        self.quiet_until_s = 0.0
        self.elect()

    def clock(self) -> Clock:
        return Clock(self.rng.uniform(*self.rates), self.rng.uniform(0, 1000))

    def elect(self) -> None:
        """Elect another leader. The commands of the old leader do not commit, and it learns that after some
        time."""
        old = self.leader
        self.leader = self.rng.choice([number for number in range(3) if number != old])
        if old >= 0:
            self.metas[old].believes_until_s = self.now_s + self.rng.expovariate(1.0)
        clock = self.metas[self.leader].clock
        self.metas[self.leader] = MetaModel(clock, self.kind(LEASES), next_barrier_s=self.now_s)

    def step(self) -> None:
        self.now_s += STEP_S
        if self.rng.random() < 0.002:
            self.elect()
        if self.rng.random() < 0.003:
            # the broker is disconnected or paused
            self.quiet_until_s = self.now_s + self.rng.expovariate(0.4)
        self.send_heartbeat()
        due = [letter for letter in self.mail if letter[0] <= self.now_s]
        self.mail = [letter for letter in self.mail if letter[0] > self.now_s]
        for _, kind, content in due:
            self.on_heartbeat(*content) if kind == "heartbeat" else self.on_reply(*content)  # type: ignore[arg-type]
        for number in range(3):
            self.iterate(number)
        broker = self.broker
        if broker.fenced_at_s <= self.now_s and broker.clock.at(self.now_s) < broker.lease_until_s:
            raise LeaseBroken(
                f"fenced at {broker.fenced_at_s:.2f}, but the lease is valid at {self.now_s:.2f}"
            )
        if (
            broker.replaced_at_s <= self.now_s
            and broker.clock.at(self.now_s) < broker.blind_lease_until_s
        ):
            raise LeaseBroken(
                f"another broker delivers since {broker.replaced_at_s:.2f}, but the lease is valid at {self.now_s:.2f}"
            )
        if broker.fenced_at_s + 1.0 < self.now_s:
            self.register()

    def register(self) -> None:
        self.broker.row = meta.Broker(
            id="b", incarnation=self.broker.row.incarnation + 1, state=meta.ALIVE
        )
        self.broker.lease_until_s = float("-inf")
        self.broker.fenced_at_s = self.broker.replaced_at_s = float("inf")
        self.broker.blind_lease_until_s = float("-inf")
        leader = self.metas[self.leader]
        if leader.sessions is not None:
            leader.sessions.on_heartbeat(
                "b", self.broker.row.incarnation, leader.clock.at(self.now_s)
            )

    def send_heartbeat(self) -> None:
        broker = self.broker
        local_s = broker.clock.at(self.now_s)
        if local_s < broker.next_heartbeat_s or self.now_s < self.quiet_until_s:
            return
        broker.next_heartbeat_s = local_s + LEASES.heartbeat_s
        if self.rng.random() < 0.9:
            delay_s = (
                self.rng.expovariate(10) if self.rng.random() < 0.9 else self.rng.uniform(0, 4)
            )
            to = self.rng.choice([self.leader, self.leader, self.rng.randrange(3)])
            self.mail.append(
                (self.now_s + delay_s, "heartbeat", (to, broker.row.incarnation, local_s))
            )

    def on_heartbeat(self, number: int, incarnation: int, sent_s: float) -> None:
        node = self.metas[number]
        if node.sessions is not None:
            node.sessions.on_heartbeat("b", incarnation, node.clock.at(self.now_s))
            node.waiting.append((incarnation, sent_s))

    def on_reply(self, incarnation: int, sent_s: float, demotions: int) -> None:
        if incarnation == self.broker.row.incarnation:
            if demotions < self.demotions:
                valid_until_s = max(self.broker.blind_lease_until_s, sent_s + LEASES.lease_s)
                self.broker.blind_lease_until_s = valid_until_s
            self.renewals += 1
            self.broker.lease_until_s = max(self.broker.lease_until_s, sent_s + LEASES.lease_s)

    def iterate(self, number: int) -> None:
        node = self.metas[number]
        if self.now_s > node.believes_until_s:
            self.metas[number] = MetaModel(node.clock)
            return
        if node.sessions is None:
            return
        while number == self.leader and node.log and node.log[0][0] <= self.now_s:
            _, kind, content = node.log.pop(0)
            commit: dict[str, Callable[..., None]] = {
                "fence": self.commit_fence,
                "depose": self.commit_demotion,
            }
            if kind == "barrier":
                self.commit_barrier(node, *content)  # type: ignore[arg-type]  # the arguments of the proposal
            else:
                commit[kind](*content)
        local_s = node.clock.at(self.now_s)
        if not node.barrier_in_flight and self.now_s >= node.next_barrier_s:
            node.next_barrier_s = self.now_s + 0.2
            node.barrier_in_flight = True
            waiting, node.waiting = node.waiting, []
            self.propose(node, "barrier", (local_s, waiting))
        if self.now_s >= node.next_check_s:
            node.next_check_s = self.now_s + 0.2
            for expired in node.sessions.expired([self.broker.row], local_s):
                self.propose(node, "fence", (expired.incarnation,))
            for reporter in "xy":  # its peers always report that they have lost it
                node.sessions.on_report(reporter, "b", self.broker.row.incarnation, local_s)
            for suspect, hold_ms in node.sessions.suspected([self.broker.row, *PEERS], local_s):
                if suspect.id == "b":
                    self.propose(node, "depose", (suspect.incarnation, hold_ms))

    def propose(self, node: MetaModel, kind: str, content: tuple[object, ...]) -> None:
        delay_s = self.rng.expovariate(20) if self.rng.random() < 0.95 else self.rng.uniform(0, 2)
        after_s = max(self.now_s + delay_s, node.log[-1][0] if node.log else 0.0)
        node.log.append((after_s, kind, content))

    def commit_barrier(
        self, node: MetaModel, proposed_s: float, waiting: list[tuple[int, float]]
    ) -> None:
        assert node.sessions is not None
        node.barrier_in_flight = False
        node.sessions.on_barrier(proposed_s, node.clock.at(self.now_s))
        for incarnation, sent_s in waiting:
            if self.broker.row.incarnation == incarnation and self.broker.row.state != meta.FENCED:
                self.mail.append(
                    (
                        self.now_s + self.rng.expovariate(5),
                        "answer",
                        (incarnation, sent_s, self.demotions),
                    )
                )

    def commit_fence(self, incarnation: int) -> None:
        if self.broker.row.incarnation == incarnation and self.broker.row.state != meta.FENCED:
            self.broker.row = meta.Broker(id="b", incarnation=incarnation, state=meta.FENCED)
            self.broker.fenced_at_s = self.now_s
            self.fences += 1

    def commit_demotion(self, incarnation: int, hold_ms: int) -> None:
        broker = self.broker
        if broker.row.incarnation == incarnation and broker.row.state != meta.FENCED:
            self.demotions += 1
            broker.blind_lease_until_s = broker.lease_until_s
            # on the clock of the new leader
            broker.replaced_at_s = self.now_s + hold_ms / 1000 / self.rng.uniform(*self.rates)


def run(seeds: int, kind: type[Sessions] = Sessions, rates: tuple[float, float] = RATES) -> None:
    fences = renewals = 0
    for seed in range(seeds):
        world = LeaseModel(seed, kind, rates)
        for _ in range(5000):
            world.step()
        fences += world.fences
        renewals += world.renewals
    print(f"{seeds} worlds of 100 s: {renewals} renewals, {fences} fences")  # noqa: T201
    assert fences > seeds
    assert renewals > 50 * seeds


def test_a_lease_ends_before_another_broker_serves() -> None:
    run(20, rates=NEAR_RATES)


def test_a_lease_ends_before_its_fence_with_bad_clocks() -> None:
    run(20, OnlyFences)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_many_leases_end_before_another_broker_serves() -> None:
    run(2500, rates=NEAR_RATES)
    run(2500, OnlyFences)


class CountsFromTheBeginning(Sessions):
    """A new leader that counts the time before its election as silence."""

    def on_barrier(self, proposed_s: float, now_s: float) -> None:
        super().on_barrier(proposed_s, now_s)
        self._counting_since_s = -1e6


class CountsFromSending(Sessions):
    """A leader that counts from the time when the broker sent the heartbeat."""

    def on_heartbeat(self, broker: str, incarnation: int, now_s: float) -> None:
        super().on_heartbeat(broker, incarnation, now_s - 2.5)


class HoldsNothing(Sessions):
    """A leader that lets a broker deliver at once after an early election."""

    def suspected(
        self, brokers: Iterable[meta.Broker], now_s: float
    ) -> list[tuple[meta.Broker, int]]:
        return [(broker, 1) for broker, _ in super().suspected(brokers, now_s)]


@pytest.mark.parametrize("kind", [CountsFromTheBeginning, CountsFromSending, HoldsNothing])
def test_the_model_finds_a_broken_rule(kind: type[Sessions]) -> None:
    with pytest.raises(LeaseBroken):
        run(200, kind, NEAR_RATES)


# --- The rules one by one ---------------------------------------------------------------------------------------------

ROW = meta.Broker(id="b", incarnation=3, state=meta.ALIVE)


def run_until_expired(sessions: Sessions, from_s: float, to_s: float) -> float:
    """Commit barriers all the time. Returns the time when the session of the broker expires, or `to_s`."""
    now_s = from_s
    while now_s < to_s:
        sessions.on_barrier(now_s, now_s)
        if sessions.expired([ROW], now_s):
            return now_s
        now_s += 0.1
    return to_s


def test_no_broker_is_fenced_before_the_first_barrier() -> None:
    sessions = Sessions(LEASES)
    for now_s in (0.0, 10.0, 1000.0):
        assert sessions.expired([ROW], now_s) == []


def test_a_new_leader_waits_one_session() -> None:
    assert 103.9 < run_until_expired(Sessions(LEASES), 100.0, 200.0) < 104.3


def test_silence_counts_from_the_last_heartbeat() -> None:
    sessions = Sessions(LEASES)
    assert run_until_expired(sessions, 0.0, 2.0) == 2.0
    sessions.on_heartbeat("b", 3, 2.0)
    assert 5.9 < run_until_expired(sessions, 2.0, 100.0) < 6.3


def test_a_heartbeat_of_an_old_incarnation_does_not_count() -> None:
    sessions = Sessions(LEASES)
    run_until_expired(sessions, 0.0, 3.0)
    sessions.on_heartbeat("b", 2, 3.0)
    assert run_until_expired(sessions, 3.0, 100.0) < 4.3


def test_a_paused_leader_counts_again_from_zero() -> None:
    sessions = Sessions(LEASES)
    run_until_expired(sessions, 0.0, 2.0)
    assert 63.9 < run_until_expired(sessions, 60.0, 100.0) < 64.3


def test_a_leader_that_cannot_commit_fences_no_broker() -> None:
    sessions = Sessions(LEASES)
    sessions.on_barrier(0.0, 0.0)
    for tenth in range(100):
        assert sessions.expired([ROW], tenth / 10) == []


FOUR = [meta.Broker(id=name, incarnation=3, state=meta.ALIVE) for name in "abcd"]


def suspect(
    *reporters: str, brokers: list[meta.Broker], silent_s: float, ago_s: float = 0.0
) -> list[tuple[str, int]]:
    """The brokers that a leader demotes, and the hold time. "a" is silent for `silent_s`, and the others have
    just sent a heartbeat."""
    sessions = Sessions(LEASES)
    run_until_expired(sessions, 0.0, 50.0)
    sessions.on_heartbeat("a", 3, 50.0)
    now_s = run_until_expired(sessions, 50.0, 50.0 + silent_s)
    for broker in brokers[1:]:
        sessions.on_heartbeat(broker.id, 3, now_s)
    for reporter in reporters:
        sessions.on_report(reporter, "a", 3, now_s - ago_s)
    suspects = sessions.suspected(brokers, now_s)
    assert sessions.suspected(brokers, now_s) == [], "each report counts once"
    return [(broker.id, hold_ms) for broker, hold_ms in suspects]


def test_a_silent_broker_that_two_others_lost_is_demoted() -> None:
    ((name, hold_ms),) = suspect("b", "c", brokers=FOUR, silent_s=1.2)
    assert name == "a"
    assert 1400 < hold_ms < 1600, (
        "the rest of a lease of 2.5 s, on a clock that runs a tenth slower"
    )
    assert suspect("b", "c", brokers=FOUR, silent_s=3.5) == [("a", 1)]


@pytest.mark.parametrize(
    ("leases_s", "demoted_s", "end_s"), [((1.1, 1.1), 0.8, 1.21), ((0.0, 1.1), 1.0, 2.25)]
)
def test_successor_waits_for_the_longest_renewal(
    leases_s: tuple[float, float], demoted_s: float, end_s: float
) -> None:
    sessions = Sessions(LEASES)
    run_until_expired(sessions, 0.0, 50.0)
    for sent_s, lease_s in zip((49.5, 50.0), leases_s, strict=True):
        sessions.on_heartbeat("a", 3, sent_s, lease_s)
    for reporter in "bc":
        sessions.on_report(reporter, "a", 3, 50.0)
    sessions.on_barrier(50.7, 50.7)
    assert not sessions.suspected(FOUR, 50.0 + demoted_s - 0.1)
    [(_, hold_ms)] = sessions.suspected(FOUR, 50.0 + demoted_s)
    assert demoted_s + hold_ms / 1000 == pytest.approx(end_s, abs=0.002)


def test_new_leader_assumes_whole_leases() -> None:
    sessions = Sessions(LEASES)
    sessions.on_barrier(50.0, 50.0)
    sessions.on_heartbeat("a", 3, 50.0, 1.1)
    assert sessions.hold_ms("a", 51.0) >= 1750


def test_a_broker_with_too_few_reports_is_not_demoted() -> None:
    assert suspect("b", brokers=FOUR, silent_s=1.2) == [], "one of three others"
    assert suspect("b", "b", "a", brokers=FOUR, silent_s=1.2) == [], (
        "the same one twice, and the broker itself"
    )
    assert suspect("b", "z", brokers=FOUR, silent_s=1.2) == [], "one of them is unknown"
    assert suspect("b", "c", brokers=FOUR, silent_s=0.9) == [], "it sends heartbeats"
    assert suspect("b", "c", brokers=FOUR, silent_s=1.2, ago_s=4.5) == [], "the reports are old"
    fenced = [*FOUR[:2], meta.Broker(id="c", incarnation=3, state=meta.FENCED), FOUR[3]]
    assert suspect("b", "c", brokers=fenced, silent_s=1.2) == [], "one of them is fenced"


def test_one_report_is_enough_in_a_cluster_of_two() -> None:
    assert suspect("b", brokers=FOUR[:2], silent_s=1.2) != []
    assert suspect(brokers=FOUR[:1], silent_s=1.2) == []


def test_a_report_counts_for_one_incarnation() -> None:
    sessions = Sessions(LEASES)
    run_until_expired(sessions, 0.0, 3.0)
    for reporter in "bc":
        sessions.on_report(reporter, "a", 2, 3.0)
    assert sessions.suspected(FOUR, 3.0) == []


def test_a_leader_that_cannot_commit_demotes_no_broker() -> None:
    sessions = Sessions(LEASES)
    sessions.on_barrier(0.0, 0.0)
    for reporter in "bc":
        sessions.on_report(reporter, "a", 3, 3.0)
    assert sessions.suspected(FOUR, 3.0) == []


def test_a_fenced_broker_is_not_fenced_again() -> None:
    sessions = Sessions(LEASES)
    for tenth in range(100):
        sessions.on_barrier(tenth / 10, tenth / 10)
        assert (
            sessions.expired([meta.Broker(id="b", incarnation=3, state=meta.FENCED)], tenth / 10)
            == []
        )
