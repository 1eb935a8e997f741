"""mq9 schedule"""

from datetime import UTC, datetime

import pytest

from tests.cli.conftest import Cli


@pytest.mark.slow
def test_person_sets_lists_pauses_and_removes(cli: Cli, box: str) -> None:
    lines = cli.ok(
        "schedule", "set", box, "report", "--cron", "0 7 29 2 *", "--timezone", "asia/tokyo"
    ).lines
    assert [line[4:-4] for line in lines] == ["-02-29 07:00:00+09:00"] * 5
    year = datetime.now(UTC).year + 2
    at = ("--name", "once", "--at", f"{year}-07-01T12:00", "--timezone", "Europe/Berlin", "--task")
    assert cli.ok("schedule", "set", box, *at, "--json", stdin="x").json["upcoming"] == [
        f"{year}-07-01T12:00:00+02:00"
    ]
    assert cli.ok("schedule", "pause", box).lines == ["paused"]
    rows = [line.split("\t") for line in cli.ok("schedule", "ls", box).lines]
    assert (rows[0], rows[1][0]) == (
        ["default", "0 7 29 2 * (Asia/Tokyo)", "paused", "never", "0", ""],
        "once",
    )
    assert "its own name" in cli("schedule", "set", box, "poll", "--every", "1.5h").err
    replaced = cli.ok("schedule", "set", box, "poll", "--every", "1.5h", "--name", "default")
    assert ("replaces" in replaced.err, "paused" in replaced.err, replaced.out) == (True, True, "")
    assert cli.ok("schedule", "resume", box, "--json").json["every"] == 5400
    cli.ok("schedule", "rm", box, "once")
    assert [each["name"] for each in cli.ok("schedule", "ls", box, "--json").json["schedules"]] == [
        "default"
    ]


@pytest.mark.slow
def test_runs_get_the_fair_key(cli: Cli, box: str) -> None:
    cli.ok("schedule", "set", box, "report", "--every", "1h", "--task", "--fair-key", "sales")
    cli.ok("schedule", "run", box)
    assert cli.ok("task", "count", box, "--fair-key", "sales", "--json").json["total"] == 1


@pytest.mark.slow
def test_mistakes(cli: Cli, box: str) -> None:
    mistakes = {
        ("set", box, "x"): (2, "exactly one of"),
        ("set", box, "x", "--at", "15m"): (2, "--delay"),
        ("set", box, "x", "--cron", "@daily", "--timezone", "Berlin"): (
            1,
            "did you mean Europe/Berlin?",
        ),
        ("rm", box, "unknown"): (5, "no schedule 'unknown'"),
    }
    for arguments, (code, text) in mistakes.items():
        result = cli("schedule", *arguments)
        assert (result.code, text in result.err) == (code, True), result.err
