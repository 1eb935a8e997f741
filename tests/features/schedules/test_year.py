"""A year in a cluster, compared with a simple model: three zones, downtimes, pauses, changes of the leader and of the clock."""

import random
from bisect import bisect_right
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

import pytest

from mq9.common.config.limits import SCHEDULE_CATCH_UP_MAX, SCHEDULE_LATE_S
from tests.base.calendar_model import END_S, START_S, ZONES, changes_s, times_s
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.random_shards import reshape_at_random

DAY_S: Final = 86_400
POLICIES: Final = ("once", "all", "skip")
EXPRESSIONS: Final = (
    "30 2 * * *",
    "0 15 2 * * sun",
    "0 0 * * 7",
    "45 1,23 * * sat-sun",
    "0 0 L * *",
)
FREQUENT: Final = ("@hourly", "*/15 0-2,23 * * sat,sun")


@dataclass
class Model:
    """One schedule: a list of all its times, and how many of them are done."""

    address: str
    body: dict[str, Any]
    times_s: list[int]
    position: int = 0
    is_paused: bool = False
    runs_s: list[int] = field(default_factory=list)

    def catch_up(self, now_s: int) -> None:
        """A broker looks at the schedule."""
        if self.is_paused:
            return
        passed = self.times_s[self.position : bisect_right(self.times_s, now_s)]
        self.position += len(passed)
        if passed and now_s - passed[0] > SCHEDULE_LATE_S:
            if self.body["missed"] == "all":
                passed = passed[:SCHEDULE_CATCH_UP_MAX] + passed[SCHEDULE_CATCH_UP_MAX:][-1:]
            elif self.body["missed"] == "once" or now_s - passed[-1] <= SCHEDULE_LATE_S:
                passed = passed[-1:]
            else:
                passed = []
        self.runs_s += passed

    @property
    def next_s(self) -> int:
        return (
            0
            if self.is_paused or self.position == len(self.times_s)
            else self.times_s[self.position]
        )


class Year:
    """The cluster, and the models of its schedules."""

    def __init__(self, seed: int, expressions: tuple[str, ...]) -> None:
        self.random = random.Random(seed)
        self.cluster = InProcessCluster("ab")
        self.cluster.clock.move(START_S - self.cluster.clock.wall_ms() / 1000)
        self.client = self.cluster["a"].client()
        self.addresses = {
            zone: self.cluster.address_at("ab"[number % 2], f"z{number}.")
            for number, zone in enumerate(ZONES)
        }
        self.slots = sorted({self.cluster.slot(address) for address in self.addresses.values()})
        self.models: list[Model] = []
        self.events: Counter[str] = Counter()
        for number, (zone, address) in enumerate(self.addresses.items(), seed):
            self.command("MAILBOX.CREATE", {"name": address})
            at_s = self.random.randrange(START_S + 1, END_S)
            kinds = [
                ({"cron": text, "timezone": zone}, times_s(text, zone)) for text in expressions
            ] + [({"at": at_s}, [at_s])]
            for position, (when, times) in enumerate(kinds):
                model = Model(
                    address,
                    {"name": f"s{position}", "missed": POLICIES[(number + position) % 3], **when},
                    times,
                )
                self.models.append(model)
                self.command(f"SCHEDULE.SET.{address}", model.body)

    @property
    def now_s(self) -> int:
        return self.cluster.clock.real_ms() // 1000

    def command(self, name: str, body: dict[str, Any]) -> dict[str, Any]:
        reply = self.client.command(name, body)
        assert not reply["error"], reply
        return reply

    def look(self) -> None:
        self.cluster.run()
        for model in self.models:
            model.catch_up(self.now_s)

    def run_until(self, end_s: int) -> None:
        """The clock jumps from one time to the next, because the ticks of a year would take too long."""
        while self.now_s < end_s:
            step_s = (
                min([end_s, *(model.next_s for model in self.models if model.next_s)]) - self.now_s
            )
            self.cluster.clock.advance(step_s)
            if self.random.random() < 0.1:
                self.change_leader_during_runs()
            self.look()

    def change_leader_during_runs(self) -> None:
        """The runs that are due have not begun, are staged, or are committed."""
        for _ in range(self.random.randrange(4)):
            self.cluster.loop.turn()
        if self.random.random() < 0.2:
            reshape_at_random(self.cluster, self.random)
        else:
            self.cluster.move(self.random.choice(self.slots), self.random.choice("ab"))
        self.events["leader"] += 1

    def downtime(self) -> None:
        slots = sorted({self.cluster.shard(slot).start for slot in self.slots})
        for slot in slots:
            self.cluster.remove_leader(slot)
        next_s = min(model.next_s for model in self.models if model.next_s) - self.now_s
        limit_s = next_s + SCHEDULE_LATE_S
        self.cluster.clock.advance(
            self.random.choice(
                (limit_s, limit_s + 1, next_s + DAY_S, self.random.randrange(9 * DAY_S))
            )
        )
        for slot in slots:
            self.cluster.elect(slot, self.random.choice("ab"))

    def correct_clock(self) -> None:
        self.cluster.clock.shift_ms += 1000 * self.random.randrange(-3 * DAY_S, 3 * DAY_S)
        self.cluster.clock.advance(1)

    def pause_or_resume(self) -> None:
        model = self.random.choice([each for each in self.models if each.is_paused] or self.models)
        model.is_paused = not model.is_paused
        model.position = max(model.position, bisect_right(model.times_s, self.now_s))
        self.command(
            f"SCHEDULE.PAUSE.{model.address}",
            {"name": model.body["name"], "paused": model.is_paused},
        )

    def set_again(self) -> None:
        model = self.random.choice(self.models)
        reply = self.command(f"SCHEDULE.SET.{model.address}", model.body)
        assert (reply["is_new"], reply["schedule"]["next_ms"]) == (False, 1000 * model.next_s)

    def live(self) -> None:
        """Something happens about once a week, and on the day before each change of the clocks."""
        moments = [self.random.randrange(START_S, END_S) for _ in range(50)]
        moments += [
            change_s - self.random.randrange(DAY_S)
            for zone in ZONES
            for change_s in changes_s(zone)
        ]
        for moment_s in sorted(moments):
            self.run_until(moment_s)
            event = self.random.choice(
                (self.downtime, self.correct_clock, self.pause_or_resume, self.set_again)
            )
            self.events[event.__name__] += 1
            event()
            self.look()
        self.run_until(END_S)

    def stored(self, address: str) -> dict[str, list[int]]:
        """The times of the messages of each schedule."""
        found: dict[str, list[int]] = {}
        body = {"deliver": "from_id", "from_id": 1, "config": {"num_msgs": 1000, "max_wait_ms": 0}}
        while messages := self.command(f"MSG.FETCH.{address}", body)["messages"]:
            body["from_id"] = messages[-1]["msg_id"] + 1
            for headers in (each["headers"] for each in messages):
                found.setdefault(headers["mq9-schedule"], []).append(
                    int(headers["mq9-due"]) // 1000
                )
        return found


@pytest.mark.parametrize(
    ("seed", "expressions"),
    [
        pytest.param(0, EXPRESSIONS[1:2], id="weekly"),
        *(
            pytest.param(seed, EXPRESSIONS, id=str(seed), marks=pytest.mark.slow)
            for seed in (0, 1, 2)
        ),
        pytest.param(3, EXPRESSIONS + FREQUENT, id="3", marks=pytest.mark.long),
    ],
)
def test_year_is_as_in_the_model(seed: int, expressions: tuple[str, ...]) -> None:
    year = Year(seed, expressions)
    year.live()
    assert len(year.events) == 5
    for address in year.addresses.values():
        models = {model.body["name"]: model for model in year.models if model.address == address}
        assert year.stored(address) == {
            name: model.runs_s for name, model in models.items() if model.runs_s
        }
        listed = year.command(f"SCHEDULE.LIST.{address}", {})["schedules"]
        expected = {
            name: (1000 * model.next_s, len(model.runs_s)) for name, model in models.items()
        }
        assert {each["name"]: (each["next_ms"], each["runs"]) for each in listed} == expected
    year.cluster.close()
