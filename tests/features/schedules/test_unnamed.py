"""A schedule without a name replaces no different one."""

from typing import Any

import pytest

from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both

FIRST = {"cron": "0 7 * * mon", "message": {"payload": '{"report":"sales","days":7}'}}
TRACE = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"


def set_schedule(office: MailboxWithUsers, body: dict[str, Any]) -> dict[str, Any]:
    return office.boss.command("SCHEDULE.SET.box", body)


@pytest.mark.parametrize(
    "change",
    [
        {"cron": "0 8 * * mon"},
        {"timezone": "Asia/Tokyo"},
        {"missed": "skip", "name": ""},
        {"message": {"payload": '{"report":"stock","days":7}'}},
        {"message": {"payload": '{"report":"sales","days":7}', "headers": {"mq9-task": "new"}}},
    ],
    ids=["times", "zone", "missed", "payload", "headers"],
)
def test_different_schedule_needs_a_name(change: dict[str, Any]) -> None:
    with MailboxWithUsers(False) as office:
        first = good(set_schedule(office, FIRST))["schedule"]
        assert "its own name" in set_schedule(office, FIRST | change)["error"]
        assert good(set_schedule(office, FIRST))["schedule"] == first
        assert good(set_schedule(office, FIRST | change | {"name": "other"}))["is_new"]
        assert not good(set_schedule(office, FIRST | change | {"name": "default"}))["is_new"]


@on_both
def test_each_start_of_a_program_can_set_its_schedule(is_cluster: bool) -> None:
    message = {"payload": '{"days": 7, "report": "sales"}', "headers": {"traceparent": TRACE}}
    with MailboxWithUsers(is_cluster) as office:
        good(set_schedule(office, FIRST))
        office.restart()
        assert not good(set_schedule(office, FIRST | {"message": message}))["is_new"]
        assert set_schedule(office, {"every": 60})["code"] == "INVALID_REQUEST"


def test_schedule_without_runs_ahead_gives_way() -> None:
    with MailboxWithUsers(False) as office:
        at = office.host.clock.real_ms() / 1000 + 5
        good(set_schedule(office, {"at": at}))
        assert set_schedule(office, {"at": at + 60})["code"] == "INVALID_REQUEST"
        office.system.advance(6)
        good(set_schedule(office, {"at": at + 60}))
