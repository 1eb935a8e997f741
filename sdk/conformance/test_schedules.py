"""Schedules: the broker stores a message by a cron expression, at an interval, or once."""

from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from sdk.conformance.driver import DriverError

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_set_list_pause_and_remove(client: Any, box: str) -> None:
    """Z1: a program can set its schedule at each start, and the schedule keeps its next time and its pause."""
    options = {"name": "Übersicht 1", "timezone": "Asia/Tokyo", "missed": "skip"}
    first = await client.schedule(box, "0 7 29 feb *", "report", **options)
    assert (first.name, first.cron, first.timezone, first.missed) == (
        "Übersicht 1",
        "0 7 29 feb *",
        "Asia/Tokyo",
        "skip",
    )
    assert (first.every_s, first.at, first.paused, first.last_ms, first.runs, first.problem) == (
        0,
        0,
        False,
        0,
        0,
        "",
    )
    assert (
        f"{datetime.fromtimestamp(first.next_ms / 1000, ZoneInfo('Asia/Tokyo')):%m-%d %H:%M}"
        == "02-29 07:00"
    )
    assert (await client.schedule_pause(box, first.name)).paused is True
    again = await client.schedule(box, "0 7 29 feb *", "report", **options)
    assert (again.paused, again.next_ms) == (True, 0)
    assert (await client.schedule_resume(box, first.name)).next_ms == first.next_ms
    for _ in range(2):
        await client.schedule(box, 60, "poll")
    with pytest.raises(DriverError, match="its own name"):
        await client.schedule(box, 3600.5, "poll")
    await client.schedule(box, 3600.5, "poll", name="default")
    assert [(each.name, each.every_s) for each in await client.schedule_list(box)] == [
        ("default", 3600.5),
        (first.name, 0),
    ]
    await client.schedule_remove(box)
    await client.schedule_remove(box, first.name)
    assert await client.schedule_list(box) == []


async def test_run_opens_a_task_with_the_value(client: Any, box: str) -> None:
    """Z2: the message of a run has the value with its type, the options, the name and the time."""
    moment = datetime.now(UTC).replace(microsecond=0) - timedelta(seconds=1)
    worker = await client.work(box)
    for number, payload in enumerate(({"day": [1, None]}, b"\xff", "5")):
        schedule = await client.schedule(
            box, moment, payload, name=f"s{number}", task=True, priority="urgent", tags=["a"]
        )
        assert schedule.at == moment.timestamp()
        run = await worker.event("run")
        message = run.message
        assert (run.value, message.priority, message.tags) == (payload, "urgent", ["a"])
        assert (message.headers["mq9-schedule"], message.headers["mq9-due"]) == (
            f"s{number}",
            f"{moment.timestamp():.0f}000",
        )
        await run.finish("done")
        assert await (await client.task(run.task)).result() == "done"
    done = [(each.runs, each.next_ms, each.last_ms) for each in await client.schedule_list(box)]
    assert done == [(1, 0, moment.timestamp() * 1000)] * 3


async def test_errors(client: Any, box: str) -> None:
    """Z3: a wrong expression or zone is INVALID_REQUEST with the text of the broker, and an unknown name is a NotFound."""
    for when, zone, cause in (
        ("0 25 * * *", "UTC", "the hour"),
        ("@daily", "Berlin", "Europe/Berlin"),
    ):
        with pytest.raises(DriverError) as raised:
            await client.schedule(box, when, "report", timezone=zone)
        assert (raised.value.code, cause in raised.value.text) == ("INVALID_REQUEST", True)
    for call in (client.schedule_pause, client.schedule_resume, client.schedule_remove):
        with pytest.raises(DriverError) as raised:
            await call(box, "unknown")
        assert (raised.value.kind, raised.value.code) == ("NotFound", "SCHEDULE_NOT_FOUND")
