"""Schedules after a clock that was wrong for a while (docs/design/mailboxes.md#schedules)."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.cluster.in_process_cluster import InProcessCluster
from tests.features.schedules.scheduling_broker import START_S, SchedulingBroker

DAY_S = 86_400
MINUTELY = "* * * * *"


@pytest.fixture
def site() -> Iterator[SchedulingBroker]:
    site = SchedulingBroker()
    yield site
    site.broker.close()


def shift(site: SchedulingBroker, days: float, *, restarts: bool = False) -> None:
    """From now on, the clock is so many days ahead."""
    site.broker.clock.shift_ms = round(days * DAY_S * 1000)
    if restarts:
        site.broker.restart()
        site.client = site.broker.client()
    site.broker.advance(1)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("missed", ["once", "skip"])
def test_schedule_continues_after_a_clock_far_ahead(
    site: SchedulingBroker, missed: str, restarts: bool, caplog: pytest.LogCaptureFixture
) -> None:
    site.set(cron=MINUTELY, missed=missed)
    shift(site, 400, restarts=restarts)
    shift(site, 0, restarts=restarts)
    site.jump(60)
    assert site.due() == [400 * DAY_S, 60]
    assert (site.schedule()["next_ms"], site.schedule()["problem"]) == ((START_S + 120) * 1000, "")
    assert "set back by more than 7 days: 1 schedules continue" in caplog.text


@pytest.mark.parametrize("case", ["new", "paused", "failed", "all"])
def test_each_state_of_a_schedule_is_corrected(site: SchedulingBroker, case: str) -> None:
    body: dict[str, Any] = (
        {"cron": "0 9 1 * *", "missed": "all"} if case == "all" else {"cron": "0 9 * * *"}
    )
    first = site.set(**body)["schedule"]["next_ms"]
    site.store.is_full = case == "failed"
    shift(site, 400)
    if case == "new":
        site.client.command("SCHEDULE.REMOVE.box")
        site.set(**body)
    site.store.is_full = False
    site.client.command("SCHEDULE.PAUSE.box", {"paused": case == "paused"})
    shift(site, 0)
    site.client.command("SCHEDULE.PAUSE.box", {"paused": False})
    assert (site.schedule()["next_ms"], site.schedule()["problem"]) == (first, "")


@pytest.mark.parametrize(("missed", "runs_before"), [("once", 1), ("skip", 0)])
def test_single_time_runs_once(site: SchedulingBroker, missed: str, runs_before: int) -> None:
    site.set(at=START_S + 30 * DAY_S, missed=missed)
    shift(site, 400)
    shift(site, 0, restarts=True)
    assert (len(site.due()), "set back" in site.schedule()["problem"]) == (
        runs_before,
        bool(runs_before),
    )
    site.jump(30 * DAY_S)
    assert site.due() == [30 * DAY_S]


def test_small_correction_repeats_nothing_and_is_reported(site: SchedulingBroker) -> None:
    site.set(cron=MINUTELY)
    shift(site, 2)
    shift(site, 0)
    site.jump(120)
    assert (site.due(), "the clock was set back" in site.schedule()["problem"]) == (
        [2 * DAY_S],
        True,
    )


def test_nothing_runs_twice_after_a_clock_far_behind(site: SchedulingBroker) -> None:
    site.set(cron="0 * * * *", missed="all")
    site.jump(3600)
    shift(site, -4000, restarts=True)
    shift(site, 0)
    site.jump(3600)
    assert site.due() == [3600, 7200]


def test_many_schedules_are_corrected(site: SchedulingBroker) -> None:
    shift(site, 400)
    for number in range(101):
        site.set(name=f"s{number}", cron="0 9 * * *")
    shift(site, 0, restarts=True)
    schedules = site.client.command("SCHEDULE.LIST.box", {"limit": 200})["schedules"]
    assert [each["next_ms"] for each in schedules] == [(START_S + 3600) * 1000] * 101


def test_next_leader_corrects_a_schedule() -> None:
    with closing(InProcessCluster()) as cluster:
        client = cluster["a"].client()
        client.command("MAILBOX.CREATE", {"name": "box"})
        cluster.move(cluster.slot("box"), "a")
        cluster.clock.shift_ms = 400 * DAY_S * 1000
        client.command("SCHEDULE.SET.box", {"cron": MINUTELY})
        cluster.clock.shift_ms = 0
        cluster.move(cluster.slot("box"), "b")
        [schedule] = client.command("SCHEDULE.LIST.box")["schedules"]
        assert schedule["next_ms"] == (START_S + 60) * 1000
