"""The rules of docs/build/scheduling.md with one broker, whose clock the tests move."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from broker_node.storage.interface import Batch, Table
from mq9.common.config.limits import (
    SCHEDULE_CATCH_UP_MAX,
    SCHEDULE_LATE_S,
    SCHEDULES_PER_MAILBOX_MAX,
)
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.features.schedules.scheduling_broker import START_S, SchedulingBroker

CARD: Final = "pay with 4111 1111 1111 1111"


@pytest.fixture
def site() -> Iterator[SchedulingBroker]:
    site = SchedulingBroker(
        max_mailbox_messages=1100, max_mailbox_bytes=1 << 20, audit_retention_s=3600
    )
    yield site
    site.broker.close()


def test_run_has_the_message_and_its_options(site: SchedulingBroker) -> None:
    headers = {
        "mq9-priority": "urgent",
        "mq9-tags": "a",
        "mq9-msg-id": "same",
        "mq9-task": "new",
        "mq9-to": "forged",
        "x": "y",
    }
    reply = site.set(
        name="Größe: 1",
        every=1.5,
        message={"payload": "aGk=", "encoding": "base64", "headers": headers},
    )
    assert (reply["is_new"], reply["schedule"]["every"], reply["schedule"]["next_ms"]) == (
        True,
        1.5,
        START_S * 1000 + 1500,
    )
    site.broker.advance(1.499)
    assert site.due() == []
    site.broker.advance(1.51)
    assert site.due() == [1.5, 3]
    for message in site.messages():
        assert (message["payload"], message["priority"], message["tags"]) == ("hi", "urgent", ["a"])
        assert (message["headers"]["x"], message["headers"]["mq9-schedule"]) == ("y", "Größe: 1")
        assert "mq9-to" not in message["headers"]
    assert {each["task"] for each in site.client.command("TASK.LIST.box")["tasks"]} == {
        each["task"] for each in site.messages()
    }
    assert (site.schedule()["runs"], site.schedule()["last_ms"]) == (2, START_S * 1000 + 3000)


def test_key_leaves_only_the_latest_run(site: SchedulingBroker) -> None:
    site.set(every=1, message={"headers": {"mq9-key": "report"}})
    site.broker.advance(3.1)
    assert site.due() == [3]


def test_same_times_keep_the_position_and_the_pause(site: SchedulingBroker) -> None:
    site.set(every=10, message={"payload": "old"})
    site.broker.advance(7)
    assert site.set(name="default", every=10, message={"payload": "new"})["is_new"] is False
    site.broker.advance(4)
    assert (site.due(), site.messages()[0]["payload"]) == ([10], "new")
    assert site.client.command("SCHEDULE.PAUSE.box", {"paused": True})["schedule"]["next_ms"] == 0
    assert site.set(name="default", every=10)["schedule"]["paused"] is True
    site.jump(32)
    site.client.command("SCHEDULE.PAUSE.box", {"paused": False})
    site.jump(8)
    assert site.due() == [10, 50]
    site.set(name="default", every=3)
    site.jump(10)
    assert site.due() == [10, 50, 54, 57, 60]


def test_at_runs_once_also_if_a_program_sets_it_again(site: SchedulingBroker) -> None:
    assert site.set(at=START_S + 5.123)["upcoming"] == ["2027-01-15T08:00:05+00:00"]
    site.jump(6)
    assert site.set(at=START_S * 1000 + 5123)["upcoming"] == []
    site.set(name="past", at=START_S - 3600)
    site.set(name="too late", at=START_S - 7200, missed="skip")
    site.jump(3600)
    assert site.due() == pytest.approx([5.123, -3600])


def test_changes_in_one_commit_see_each_other(site: SchedulingBroker) -> None:
    site.set(every=1)
    site.broker.clock.advance(1)
    commands = [
        ("SET", {"name": "default", "every": 5}),
        ("REMOVE", {}),
        ("REMOVE", {}),
        ("SET", {"every": 2}),
        ("SET", {"every": 2}),
    ]
    subjects = [site.client.publish(f"SCHEDULE.{verb}.box", body) for verb, body in commands]
    site.broker.advance(4.1)
    replies = [site.client.decode(subject) for subject in subjects]
    assert [each.get("is_new", each.get("code")) for each in replies] == [
        False,
        None,
        "SCHEDULE_NOT_FOUND",
        True,
        False,
    ]
    assert site.due() == [3, 5]


@pytest.mark.parametrize(
    ("missed", "expected"),
    [
        ("once", [86_400]),
        ("skip", [86_400]),
        ("all", [*range(1, SCHEDULE_CATCH_UP_MAX + 1), 86_400]),
    ],
    ids=["once", "skip", "all"],
)
def test_day_without_a_broker_is_bounded(
    site: SchedulingBroker, missed: str, expected: list[int]
) -> None:
    site.set(every=1, missed=missed)
    site.jump(86_400)
    site.jump(2)
    assert site.due() == [*expected, 86_401, 86_402]
    assert site.broker.broker.counters.of_extensions["schedule_skips"] == 1


def test_run_is_missed_after_a_minute(site: SchedulingBroker) -> None:
    site.set(every=1000, missed="skip")
    site.jump(1000 + SCHEDULE_LATE_S)
    site.jump(1001)
    assert (site.due(), site.schedule()["next_ms"]) == ([1000], (START_S + 3000) * 1000)


def test_interval_ignores_corrections_of_the_clock(site: SchedulingBroker) -> None:
    site.client.command("MAILBOX.CREATE", {"name": "other"})
    site.set(every=60)
    site.set("other", cron="* * * * *")
    site.jump(60)
    site.broker.clock.shift_ms = -90_000
    site.set("other", cron="*/1 * * * *")  # other times, as far as the broker knows
    site.jump(60)
    site.jump(60)
    assert (site.due(), site.due("other")) == ([60, 30, 90], [60])
    site.broker.clock.shift_ms = 0
    site.broker.advance(1)
    assert site.due("other") == [60, 180]


def test_runs_after_a_restart_without_a_request(tmp_path: Path) -> None:
    site = SchedulingBroker(tmp_path, sync=False)
    names = [f"box{number}" for number in range(20)]
    for name in names:
        site.client.command("MAILBOX.CREATE", {"name": name})
        site.set(name, cron="1 8 * * *")
    site.broker.restart()
    site.jump(59)
    assert not site.broker.broker.partition.mailboxes.active
    site.jump(1)
    assert site.broker.broker.counters.of_extensions["schedule_runs"] == len(names)
    site.client = site.broker.client()
    assert [site.due(name) for name in names] == [[60]] * len(names)
    site.broker.close()


def test_stop_at_each_step_of_a_round(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    site = SchedulingBroker(tmp_path, sync=False)
    # more than one round, and more than one iteration of the scans
    names = [str(number) for number in range(70)]
    for name in names:
        site.set(name=name, every=10)
    for iterations in range(8):
        site.broker.clock.advance(10)
        for _ in range(iterations):
            site.broker.loop.turn()
        site.broker.restart()
    site.client = site.broker.client()
    runs = [
        (each["headers"]["mq9-schedule"], due)
        for each, due in zip(site.messages(), site.due(), strict=True)
    ]
    assert sorted(runs) == sorted((name, due) for name in names for due in range(10, 90, 10))
    assert not [record for record in caplog.records if record.levelname != "INFO"]
    site.broker.close()


def test_full_mailbox_is_a_problem_until_it_has_capacity() -> None:
    site = SchedulingBroker(max_mailbox_messages=1)
    site.set(every=3600, message={"payload": "report"})
    site.client.send("box", b"old")
    site.jump(3600)
    site.jump(3 * 3600)
    assert "full" in site.schedule()["problem"]
    assert site.set(every=3600, message={"payload": "report"})["error"] == ""
    assert site.set(name="more", every=1)["code"] == "MAILBOX_FULL"
    site.client.command("MSG.DELETE.box.1")
    site.jump(60)
    assert (site.due(), site.schedule()["problem"]) == ([4 * 3600], "")
    assert site.broker.broker.counters.of_extensions["schedule_failures"] == 2
    site.broker.close()


def test_failed_commit_neither_loses_nor_repeats_a_run(site: SchedulingBroker) -> None:
    site.set(every=2)
    site.store.is_full = True
    site.broker.advance(5)
    assert (site.due(), site.schedule()["runs"]) == ([], 0)
    site.store.is_full = False
    site.broker.advance(2.5)
    assert (site.due(), site.schedule()["runs"]) == ([2, 4, 6], 3)


def test_rows_and_bytes_end_with_schedule_or_mailbox(site: SchedulingBroker) -> None:
    site.set(cron="@yearly", message={"payload": "x" * 600_000})
    assert (
        site.set(name="2", cron="@yearly", message={"payload": "x" * 600_000})["code"]
        == "MAILBOX_FULL"
    )
    site.client.command("SCHEDULE.REMOVE.box")
    assert (site.rows(), site.broker.broker.partition.mailboxes.find(b"box", None).size_bytes) == (
        [],
        0,
    )
    site.client.command("MAILBOX.CREATE", {"name": "short", "ttl": 2})
    for address in ("box", "short"):
        site.set(address, cron="@yearly")
        site.set(address, name="often", every=1)
    site.client.command("MAILBOX.REMOVE.box")
    site.client.command("MAILBOX.CREATE", {"name": "box"})
    site.broker.advance(4)
    assert (
        site.rows(),
        site.due(),
        site.broker.broker.counters.of_extensions["schedule_runs"],
    ) == ([], [], 1)


def test_mailbox_in_memory(site: SchedulingBroker) -> None:
    site.client.command("MAILBOX.CREATE", {"name": "fast", "storage": "memory"})
    for address in ("box", "fast"):
        site.set(address, every=1)
    site.broker.advance(2.1)
    assert site.due("fast") == site.due() == [1, 2]
    assert len(site.rows()) == 4


def test_pages(site: SchedulingBroker) -> None:
    names = ["a", "a.b", "ab", "z", "ä"]
    for name in reversed(names):
        site.set(name=name, every=60)
    pages = [site.client.command("SCHEDULE.LIST.box", {"limit": 2})]
    while pages[-1]["next"]:
        pages.append(
            site.client.command("SCHEDULE.LIST.box", {"limit": 2, "after": pages[-1]["next"]})
        )
    assert [[each["name"] for each in page["schedules"]] for page in pages] == [
        names[:2],
        names[2:4],
        names[4:],
    ]


@pytest.mark.slow
def test_most_schedules_of_a_mailbox() -> None:
    site = SchedulingBroker()
    for number in range(SCHEDULES_PER_MAILBOX_MAX):
        site.client.publish("SCHEDULE.SET.box", {"name": str(number), "every": 60})
    site.broker.loop.run()
    site.client.received.clear()
    assert site.set(name="more", every=60)["code"] == "LIMIT_EXCEEDED"
    assert site.set(name="7", every=61)["error"] == ""
    site.client.command("SCHEDULE.REMOVE.box", {"name": "8"})
    assert site.set(name="more", every=60)["error"] == ""
    site.broker.close()


def test_wrong_requests_name_the_cause(site: SchedulingBroker) -> None:
    causes: list[tuple[dict[str, Any], str]] = [
        ({}, "exactly one"),
        ({"cron": "@daily", "every": 5}, "exactly one"),
        ({"every": 0.01}, "from 1 to"),
        ({"every": -1}, "from 1 to"),
        ({"every": "5m"}, "$.every"),
        ({"at": 3600}, "not a duration"),
        ({"at": 9e11}, "future"),
        ({"at": 1e300}, "out of range"),
        ({"every": 5, "missed": "never"}, "once, all or skip"),
        ({"every": 5, "name": "a\r\nb: c"}, "control character"),
        ({"every": 5, "name": "ä" * 65}, "128 bytes"),
        ({"cron": "@daily", "timezone": "CEST"}, "Europe/Berlin"),
        ({"cron": "0 0 */20 * 1L"}, "never runs"),
        ({"every": 5, "message": {"payload": "!", "encoding": "base64"}}, "base64"),
    ]
    headers = {
        "MQ9-Delay": "5",
        "mq9-session": "s",
        "mq9-task": "abc",
        "mq9-due": "1",
        "mq9-storage": "memory",
        "mq9-ttl": "x",
    }
    causes += [
        ({"every": 5, "message": {"headers": {name: value}}}, name.lower())
        for name, value in headers.items()
    ]
    for body, cause in causes:
        assert cause in site.set(**body)["error"], body
    assert site.set("missing", every=5)["code"] == "MAILBOX_NOT_FOUND"
    assert site.client.command("SCHEDULE.PAUSE.box", {"name": "x"})["code"] == "SCHEDULE_NOT_FOUND"
    assert site.rows() == []


def test_corrupt_message_is_a_problem_that_set_repairs(site: SchedulingBroker) -> None:
    site.set(every=100, message={"payload": "report"})
    [(key, row)] = [(key, row) for key, row in site.rows() if b"report" in row]
    batch = Batch()
    batch.put(Table.SCHEDULE, key, row.replace(b"report", b"rep0rt"))
    site.store.commit(batch)
    site.jump(100)
    assert (site.due(), "set the schedule again" in site.schedule()["problem"]) == ([], True)
    site.set(every=100, message={"payload": "report"})
    site.jump(1)
    assert site.due() == [100]


# --- Access, content and audit ----------------------------------------------------------------------------------------


def test_each_run_needs_the_grant_to_send(site: SchedulingBroker) -> None:
    assert (
        site.eve("eve may manage box").command("SCHEDULE.SET.box", {"every": 100})["code"]
        == "FORBIDDEN"
    )
    assert (
        site.eve("eve may manage, send box").command("SCHEDULE.SET.box", {"every": 100})["error"]
        == ""
    )
    site.jump(100)
    site.eve("eve may manage box")
    site.jump(100)
    assert (site.due(), site.schedule()["problem"]) == ([100], "not allowed: eve may not send box")
    site.jump(30)
    site.eve("eve may send box")
    site.jump(30)
    assert site.due() == [100, 200]
    events = site.eve("eve may receive $audit").command("AUDIT.READ.0", {})["events"]
    runs = [
        (each["result"], each["detail"], each.get("msg_ids"))
        for each in events
        if each["command"] == "SCHEDULE.RUN"
    ]
    assert runs == [
        ("ok", "default", [[1, 1]]),
        ("FORBIDDEN", "default", None),
        ("ok", "default", [[2, 2]]),
    ]
    assert {each["user"] for each in events if each["command"] == "SCHEDULE.RUN"} == {"eve"}


def test_owner_token_replaces_the_grant(site: SchedulingBroker) -> None:
    eve = site.eve("eve may manage $mailboxes")
    address = eve.command("MAILBOX.CREATE", {})["mail_address"]
    public = address.partition("~")[0]
    assert eve.command(f"SCHEDULE.SET.{public}", {"every": 100})["code"] == "FORBIDDEN"
    assert (
        eve.command(f"SCHEDULE.SET.{public}~{'a' * 26}", {"every": 100})["code"]
        == "MAILBOX_NOT_FOUND"
    )
    assert eve.command(f"SCHEDULE.SET.{address}", {"every": 100})["error"] == ""
    site.jump(100)
    site.eve("eve never send >")
    site.jump(100)
    assert site.due(address) == [100]


def test_content_policy_applies_to_set_and_to_each_run(site: SchedulingBroker) -> None:
    body = {"every": 100, "message": {"payload": CARD}}
    for action in ("card=reject", "card=quarantine into=review"):
        reply = site.eve("eve may manage, send box", f"check box {action}").command(
            "SCHEDULE.SET.box", body
        )
        assert reply["code"] == "POLICY_VIOLATION"
    site.eve("eve may manage, send box").command("SCHEDULE.SET.box", body)
    for line in (
        "",
        "check box card=tag",
        "check box card=reject unless=eve",
        "check box card=reject",
    ):
        site.eve("eve may send box", line)
        site.jump(100)
    assert [each.get("tags") for each in site.messages()] == [None, ["policy:card"], None]
    assert "card" in site.schedule()["problem"]
    assert "4111" not in site.schedule()["problem"]


@pytest.mark.parametrize(
    "cron", ["0 0 22-2 * * ? *", "0 0 9 ? * FRIL", "0 0 9 15W * ?", "0 0 9 * * ? 2030"]
)
def test_cluster_accepts_the_forms_of_quartz(cron: str) -> None:
    cluster = InProcessCluster()
    address, client = cluster.address_at("a"), cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": address})
    assert not client.command(f"SCHEDULE.SET.{address}", {"cron": cron})["error"]
    cluster.close()


def test_schedule_ends_with_its_last_year() -> None:
    site = SchedulingBroker()
    assert "never runs" in site.set(cron="0 0 9 15W 1 ? 2026")["error"]
    assert site.set(cron="0 0 9 15W 1 ? 2027")["upcoming"] == ["2027-01-15T09:00:00+00:00"]
    site.jump(3600)
    site.jump(400 * 86_400)
    assert site.set(cron="0 0 9 15W 1 ? 2027")["upcoming"] == []  # a program sets it at each start
    assert (site.schedule()["runs"], site.schedule()["next_ms"]) == (1, 0)
    site.broker.close()


def test_schedule_in_memory_continues_after_a_merge_and_a_split() -> None:
    cluster = InProcessCluster("a")
    client = cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": "box", "storage": "memory"})
    client.command("SCHEDULE.SET.box", {"every": 2})
    for runs, shards in enumerate(({range(SLOTS): "a"}, {range(1): "a", range(1, SLOTS): "a"}), 1):
        cluster.reshape(shards)
        cluster.advance(2.1)
        assert client.command("MAILBOX.INFO.box")["messages"] == runs
    cluster.close()


def test_passed_on_run_keeps_its_headers_without_the_proof(site: SchedulingBroker) -> None:
    site.set(name="nightly", every=1, message={"headers": {"MQ9-Scheduled": "forged"}})
    site.broker.advance(1)
    [run] = site.messages()
    site.client.send(
        "box",
        b"",
        schedule="nightly",
        due=run["headers"]["mq9-due"],
        scheduled="true",
        default="own",
    )
    names = ("mq9-schedule", "mq9-due", "mq9-scheduled", "mq9-default", "MQ9-Scheduled")
    assert [[each["headers"].get(name) for name in names] for each in site.messages()] == [
        ["nightly", f"{START_S + 1}000", "true", None, None],
        ["nightly", f"{START_S + 1}000", None, "own", None],
    ]
    site.client.send("box", b"", task="new", default="forged")
    assert "mq9-default" not in site.messages()[-1]["headers"]
