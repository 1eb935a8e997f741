"""Random schedules of cuts, changes of leaders, restores, copies and wrong clocks: each message arrives once, or is refused."""

import random
from collections import Counter
from typing import Final, NamedTuple

import pytest

from broker_node.features.federation.outbox import Outbox
from broker_node.storage.interface import Table
from tests.chaos.result import report
from tests.cluster.in_process_cluster import SLOTS
from tests.cluster.random_shards import reshape_at_random
from tests.features.federation.linked_sites import FederatedSite, Wire, copy_of

BOXES: Final = ("one", "two", "three")
MISSING: Final = "missing"  # the receiver refuses these messages
CASES: Final = (
    "cuts",
    "restore",
    "restore with a slow clock",
    "restore with a fast clock",
    "copy beside",
)
SKEW_S: Final = {"restore with a slow clock": -3600, "restore with a fast clock": 86_400}
STEPS: Final = 40


class Result(NamedTuple):
    sent: int
    lost: int
    doubled: int
    disordered: int


class Schedule:
    """`us` sends to `eu`. Later, another life of `us` begins with a backup."""

    def __init__(self, seed: int, *, numbers_by_clock: bool) -> None:
        self.rng = random.Random(seed)
        self.case = CASES[seed % len(CASES)]
        self.numbers_by_clock = numbers_by_clock
        self.eu = FederatedSite("eu", "us", is_cluster=self.rng.random() < 0.7)
        self.eu.load("us may send >", "check > card=reject")
        self.eu.create(*BOXES)
        self.lives = [FederatedSite("us", "eu", is_cluster=self.rng.random() < 0.7)]
        self.wires: dict[FederatedSite, Wire] = {}
        # the sender has given up, and its last batch may still arrive
        self.half_open: list[Wire] = []
        self.expected: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()

    def run(self) -> Result:
        us, backup_step = self.lives[0], self.rng.randrange(5, STEPS)
        backup = us.store
        for step in range(STEPS):
            if step == backup_step:
                backup = copy_of(us.store)
            self.step(us, f"a {step:02}")
        if self.case != "cuts":
            if self.case != "copy beside":
                # otherwise, the messages in its outbox since the backup are lost with its disk
                self.finish(us)
            now_ms = us.clock.wall_ms() + 1000 * SKEW_S.get(self.case, 60)
            self.lives.append(
                FederatedSite(
                    "us", "eu", is_cluster=us.cluster is not None, store=backup, now_ms=now_ms
                )
            )
            for step in range(STEPS):
                self.step(self.lives[1], f"b {step:02}")
                if self.case == "copy beside":
                    self.step(us, f"c {step:02}")
        for site in self.lives:
            self.finish(site)
        return self.result()

    def step(self, us: FederatedSite, name: str) -> None:
        rng = self.rng
        if self.numbers_by_clock:
            number_by_clock(us)
        box, is_refused = rng.choice((*BOXES, *BOXES, MISSING)), rng.random() < 0.1
        payload = name + (" card 4111 1111 1111 1111" if is_refused else "")
        priority = "critical" if rng.random() < 0.25 else "normal"
        # Some messages travel in parts.
        payload += " " * rng.choice((1, 1, 1, 1, 1, 3000)) + priority
        client = rng.choice(us.nodes).client()
        assert client.send(f"{box}@eu", payload.encode(), priority=priority) == {
            "error": "",
            "msg_id": -1,
        }
        (self.refused if is_refused or box == MISSING else self.expected)[payload] += 1
        for _ in range(rng.randrange(8)):
            self.disturb(us)

    def disturb(self, us: FederatedSite) -> None:
        rng, wire = self.rng, self.wires.get(us) or self.connect(us)
        site, chance = rng.choice((us, self.eu)), rng.random()
        if chance < 0.06:
            self.wires.pop(us).cut()
        elif chance < 0.10:
            self.wires.pop(us).ends[0].link.close("no reply")
            self.half_open.append(wire)
        elif chance < 0.15 and self.half_open:
            late = self.half_open.pop(rng.randrange(len(self.half_open)))
            late.move(0)
            late.cut()
        elif chance < 0.18 and site.cluster is not None:
            reshape_at_random(site.cluster, rng)
        elif chance < 0.25 and site.cluster is not None:
            site.cluster.move(rng.randrange(SLOTS), rng.choice("ab"))
        elif chance < 0.35:
            for each in (us, self.eu):
                each.loop.advance(1)
        elif chance < 0.7:
            wire.move(rng.randrange(2))
        for _ in range(rng.randrange(4)):
            site.loop.turn()

    def connect(self, us: FederatedSite) -> Wire:
        brokers = self.rng.randrange(len(us.nodes)), self.rng.randrange(len(self.eu.nodes))
        wire = self.wires[us] = Wire(us, self.eu, brokers)
        return wire

    def finish(self, us: FederatedSite) -> None:
        """A good link, until the outbox is empty."""
        if us in self.wires:
            self.wires.pop(us).cut()
        wire = self.connect(us)
        for _ in range(100):
            wire.run(2)
            if not us.status().waiting_bytes:
                break
        assert us.status().waiting_bytes == 0
        assert not us.store.keys(Table.PEER, b"", b"\xff" * 9, 1)
        self.wires.pop(us).cut()

    def result(self) -> Result:
        boxes = [self.eu.payloads(box) for box in BOXES]
        found = Counter(payload for box in boxes for payload in box)
        # two lives can have the same one
        letters = [Counter(site.payloads("refused.eu")) for site in self.lives]
        lost = (self.expected - found).total() + len(
            self.refused.keys() - {name for each in letters for name in each}
        )
        doubled = (found - self.expected).total() + sum(
            (each - self.refused).total() for each in letters
        )
        orders = [
            [payload for payload in box if payload[0] == life and payload.endswith(priority)]
            for box in boxes
            for life in "abc"
            for priority in ("critical", "normal")
        ]
        for site in (self.eu, *self.lives):
            site.close()
        return Result(
            (self.expected + self.refused).total(),
            lost,
            doubled,
            sum(each != sorted(each) for each in orders),
        )


def number_by_clock(site: FederatedSite) -> None:
    """The rule of transfers between slots: there is one stream, and its numbers begin with the time."""
    for partition in (each for broker in site.brokers for each in broker.cluster.partitions()):
        assert isinstance(partition.transfers.outbox, Outbox)
        partition.transfers.outbox.begin_stream = lambda: (1, site.clock.wall_ms() << 20)


def run(seeds: range, *, numbers_by_clock: bool = False) -> Result:
    results = [Schedule(seed, numbers_by_clock=numbers_by_clock).run() for seed in seeds]
    total = Result(*map(sum, zip(*results, strict=True)))
    report(
        "federation",
        f"{len(seeds)} schedules",
        f"numbers by the clock: {numbers_by_clock}",
        str(total),
    )
    return total


@pytest.mark.parametrize(
    "count",
    [
        pytest.param(20, marks=pytest.mark.slow),
        pytest.param(200, marks=[pytest.mark.long, pytest.mark.timeout(1800)]),
    ],
)
def test_no_message_is_lost_or_doubled(count: int) -> None:
    assert run(range(count))[1:] == (0, 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["restore with a slow clock", "copy beside"])
def test_numbers_that_begin_with_the_clock_lose_messages(case: str) -> None:
    """The simulation can find the fault against which streams protect."""
    assert run(range(CASES.index(case), 10, len(CASES)), numbers_by_clock=True).lost > 0
