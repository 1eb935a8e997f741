"""Cron expressions and time zones as people write them, and their times when the clocks change."""

from bisect import bisect_right
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from broker_node.base.cron import Cron, parse_cron, parse_zone
from mq9.errors import Mq9Error
from mq9.testing.clock import ManualClock, ManualLoop
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.base.calendar_model import RULES, START_S, ZONES, changes_s, times_s


def upcoming(
    text: str, start: str = "2027-01-01T00:00+01:00", count: int = 12, zone: str = "Europe/Berlin"
) -> list[str]:
    cron, time_s = Cron(parse_cron(text), zone), int(datetime.fromisoformat(start).timestamp())
    found = [time_s := cron.after(time_s) for _ in range(count)]
    return [
        datetime.fromtimestamp(each, ZoneInfo(zone)).isoformat(" ", "minutes")[5:] for each in found
    ]


@pytest.mark.parametrize(
    ("text", "start", "expected"),
    [
        ("30 2 * * *", "2027-03-27T12:00+01:00", ["03-28 03:00+02:00", "03-29 02:30+02:00"]),
        ("30 2 * * *", "2027-10-30T12:00+02:00", ["10-31 02:30+02:00", "11-01 02:30+01:00"]),
        ("30 2 * * *", "2027-10-31T02:10+01:00", ["11-01 02:30+01:00"]),
        (
            "0 * * * *",
            "2027-03-28T00:30+01:00",
            ["03-28 01:00+01:00", "03-28 03:00+02:00", "03-28 04:00+02:00"],
        ),
        (
            "0 * * * *",
            "2027-10-31T01:30+02:00",
            ["10-31 02:00+02:00", "10-31 02:00+01:00", "10-31 03:00+01:00"],
        ),
    ],
)
def test_examples_of_the_manual(text: str, start: str, expected: list[str]) -> None:
    assert upcoming(text, start, len(expected)) == expected


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.slow
def test_any_start_near_a_change_of_the_clocks(zone: str) -> None:
    assert len(changes_s(zone)) == 2
    starts = [
        change_s + quarters * 900 + more
        for change_s in changes_s(zone)
        for quarters in range(-6, 7)
        for more in (-1, 0)
    ]
    for text in RULES:
        cron, expected = Cron(parse_cron(text), zone), times_s(text, zone)
        assert cron.after(START_S) == expected[0]
        for start_s in starts:
            assert cron.after(start_s) == expected[bisect_right(expected, start_s)], (text, start_s)
        for start_s in starts[::5]:
            position = bisect_right(expected, start_s)
            assert (
                cron.latest(expected[max(position - 20, 0)], start_s) == expected[position - 1]
            ), (text, start_s)


@pytest.mark.parametrize(
    "spellings",
    [
        (
            "0 7 * * 1-5",
            "0 7 * * MON-FRI",
            "0 7 * * Monday-Friday",
            "00 07 * * mon,tues,wed,thurs,fri",
            "0 0 7 ? * MON-FRI",
        ),
        (
            "0 0 * * *",
            "@daily",
            "@MIDNIGHT",
            "\ufeff0\t0  * * *\r\n",
            "0\u00a00 * * *",
            "0 0 * * mon-sun",
            "0 0 * * 0-7",
        ),
        ("0 0 * * 0", "0 0 * * 7", "0 0 * * sun", "@weekly", "0 0 * * sun-sun", "0 0 * * 0-0"),
        ("0 0 * * 6,7", "0 0 * * sat-sun", "0 0 * * 6-0"),
        ("0 0 1 1 *", "@yearly", "@annually", "0 0 1 January *"),
        ("*/20 * * * *", "0/20 * * * *", "0,20,40 * * * *", "0 */20 * * * *", "0 /20 * * * ? *"),
        (
            "0 0,1,2,22,23 * * *",
            "0 22-2 * * *",
            "0 0 22-2 1/1 * ? *",
            "0 0 22-2 ? * 1-7",
            "0 0 22-2 ? * SUN-SAT",
        ),
        ("4,50,57 * * * *", "0 50-10/7 * * * ?"),
        ("0 9 * * 0,1,5,6", "0 0 9 ? * FRI-MON", "0 9 * * 5-1", "0 9 * * fri-sat,7-1"),
        ("0 9 1 1,2,11,12 *", "0 0 9 1 NOV-FEB ?", "0 0 9 1 11-2 ? 2027/1"),
        ("0 9 1,2,30,31 * *", "0 0 9 30-2 * ?"),
        ("0 9 * * 5L", "0 0 9 ? * FRIL", "0 0 9 ? * friL *"),
    ],
    ids=lambda spellings: spellings[0],
)
def test_spellings_have_the_same_times(spellings: tuple[str, ...]) -> None:
    for text in spellings:
        assert upcoming(text) == upcoming(spellings[0]), text


@pytest.mark.parametrize(
    ("day", "expected"),
    [
        ("15W", "01-15 02-15 03-15 04-15 05-14 06-15 07-15 08-16"),
        ("1W", "01-01 02-01 03-01 04-01 05-03 06-01 07-01 08-02"),
        ("31W", "01-29 03-31 05-31 07-30 08-31 10-29"),
        ("L-2", "01-29 02-26 03-29 04-28"),
        ("L-30", "01-01 03-01 05-01"),
        ("L-1W", "01-29 02-26 03-30 04-29 05-31"),
        ("2,10W,L", "01-02 01-11 01-31 02-02 02-10 02-28"),
    ],
)
def test_days_of_quartz(day: str, expected: str) -> None:
    assert [
        each[:5] for each in upcoming(f"0 0 9 {day} * ?", count=len(expected.split()))
    ] == expected.split()


def test_years() -> None:
    def years(text: str) -> list[int]:
        cron, found = Cron(parse_cron(text), "UTC"), [START_S]
        while time_s := cron.after(found[-1]):
            found.append(time_s)
        return [datetime.fromtimestamp(each, ZoneInfo("UTC")).year for each in found[1:]]

    assert years("0 0 0 1 1 ? 2005,2030-2034/2,2190/9") == [2030, 2032, 2034, 2190, 2199]
    assert years("59 59 23 L-0 2,12 ? 2029") == [2029, 2029]
    assert years("0 0 0 29 2 ? 2029-2037") == [2032, 2036]
    assert years("0 0 0 29 2 ? 1971/2") == years("0 0 0 30W 2 ?") == []


@pytest.mark.parametrize("text", ["0 0 22-2 * * *", "0 0 9 15W * ?"])
def test_streams_have_no_forms_of_quartz(text: str) -> None:
    with pytest.raises(Mq9Error, match="not possible here"):
        parse_cron(text, has_quartz_forms=False)


def test_wrong_expressions_name_the_cause() -> None:
    causes = {
        "0 7 * *": "needs 5 fields",
        " ": "has 0",
        "every day": "has 2",
        "0 0 7 * * ? 2027 x": "has 8",
        "0 24 * * *": "the hour is '24', and must be 0-23",
        "60 * * * *": "the minute is '60'",
        "0 7 * * funday": "the day of the week is 'funday'",
        "0 25-2 * * *": "the hour is '25-2'",
        "0 0 7 ? * 6L *": "Sunday as 1",
        "0 0 7 * * 2 *": "Sunday as 1",
        "0 0 7 ? * 6#3": "Sunday as 1",
        "0 0 7 ? * L": "Saturday",
        "0 0 14-6 ? * FRI-MON": "one long period",
        "0 0 7 28-3/2 * ?": "list the values",
        "0 0 7 ? * FRI-MON/2": "list the values",
        "0 0 7 1-5W * ?": "15W",
        "0 0 7 32W * ?": "15W",
        "0 0 7 L-31 * ?": "L-2",
        "0 0 7 5C * ?": "the day of the month is '5c'",
        "0 0 7 * * ? 27": "1970-2199",
        "0 0 7 * * ? 2030-2028": "the year",
        "0 0 7 * * ? ?": "the year is '?'",
        "0 7 * * * backup.sh": "the first of six fields is the second",
        "0 12 * * ? *": "the month is '?'",
        "0 0 7 ? * 2-6": "Sunday as 1",
        "*/90 * * * *": "use `every`",
        "*/0 * * * *": "the minute",
        "@every 5m": "use `every`",
        "@reboot": "@daily",
        "TZ=Europe/Paris 0 12 * * 5": "`timezone`",
        "0 0 30 2 *": "never runs",
        "0 0 31 4,6 *": "never runs",
        "0 \u0667 * * *": "the hour",
        "0," * 200: "longer than 256",
    }
    for text, cause in causes.items():
        with pytest.raises(Mq9Error) as raised:
            parse_cron(text)
        assert (raised.value.code, cause in raised.value.text) == ("INVALID_REQUEST", True), (
            raised.value.text
        )


def test_rhythm_that_is_always_in_the_gap_has_no_time() -> None:
    assert Cron(parse_cron("*/5 2 * 3 0L"), "Europe/Berlin").after(START_S) == 0


def test_zones() -> None:
    spellings = {
        "utc": "UTC",
        " europe/berlin\r\n": "Europe/Berlin",
        "America/New York": "America/New_York",
    }
    assert {text: parse_zone(text) for text in spellings} == spellings
    advice = {
        "Berlin": "Europe/Berlin?",
        "Europe/Berln": "Europe/Berlin?",
        "new york": "America/New_York?",
        "EST": "America/New_York?",
        "CEST": "abbreviations",
        "PST": "abbreviations",
        "UTC+2": "offsets",
        "+02:00": "offsets",
        "Europe": "not a name",
        "../UTC": "not a name",
    }
    for text, part in advice.items():
        with pytest.raises(Mq9Error) as raised:
            parse_zone(text)
        assert part in raised.value.text


@pytest.mark.parametrize("years", ["*", "1970-2199"])
def test_impossible_day_takes_little_work(years: str) -> None:
    days = ",".join(f"{day}W,L-{day + 8}" for day in range(1, 23))
    cron = Cron(parse_cron(f"0 0 0 */31,{days} * mon#5 {years}"), "UTC")
    with WorkCounter(ManualLoop(ManualClock())) as work:
        assert cron.after(1_800_000_000) == 0
    assert work.total <= ITERATION_CALLS_MAX // 3
