"""Each user has a share of a mailbox for unused uploads and empty task groups. The owner sees and removes them."""

from collections.abc import Callable
from typing import Any

import pytest

from broker_node.storage.interface import Table
from mq9.common.config.limits import TASK_KEEP_S_DEFAULT
from mq9.testing.broker import InProcessClient
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both, purge
from tests.mailbox.unreliable import rows
from tests.mailbox.writing.large_files import File

Fill = Callable[[InProcessClient], dict[str, Any]]


def upload(client: InProcessClient) -> dict[str, Any]:
    return File().put_part(client, 0, bytes(224))  # it counts as much as a group


def group(client: InProcessClient) -> dict[str, Any]:
    return client.command("TASKGROUP.CREATE.box", {"count": 1})


each_kind = pytest.mark.parametrize(
    ("fill", "what"), [(upload, "uploads"), (group, "empty_task_groups")]
)


def expire(office: MailboxWithUsers) -> None:
    office.host.clock.advance(TASK_KEEP_S_DEFAULT)
    office.host.advance(3)


@on_both
@each_kind
def test_share_leaves_space_for_others(is_cluster: bool, fill: Fill, what: str) -> None:
    with MailboxWithUsers(is_cluster, max_mailbox_bytes=20 * 512) as office:
        assert [fill(office.eve).get("code") for _ in range(19)] == [None] * 18 + ["MAILBOX_FULL"]
        office.restart()
        assert "of eve have their share" in fill(office.eve)["error"]
        good(fill(office.boss))
        good(office.boss.send("box", bytes(300), ttl=60))
        assert "unused uploads or empty task groups" in office.boss.send("box", bytes(300))["error"]
        shown = [
            (each["user"], each["bytes"], each[what.removeprefix("empty_")])
            for each in office.info()["unused"]
        ]
        assert shown == [("eve", 18 * 512, 18), ("boss", 512, 1)]
        assert purge(office, what, user="eve") == 18
        good(fill(office.eve))
        expire(office)
        assert (
            office.info()["bytes"],
            rows(office.system, Table.TASK_GROUP, Table.OBJECT, Table.EXPIRY),
        ) == (0, 0)


@on_both
def test_what_is_used_stays(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        eve = office.eve
        file = File().put(eve)
        good(file.send(eve))
        task = good(eve.send("box", b"job", task="new", task_group=f"{group(eve)['group']}.0"))[
            "task"
        ]
        assert "unused" not in office.info()
        assert [
            purge(office, each)
            for each in ("uploads", "empty_task_groups", "idle_task_groups", "delayed")
        ] == [0] * 4
        assert file.exists(eve)
        good(eve.command(f"TASK.CANCEL.box.{task}"))
        assert (purge(office, "empty_task_groups"), purge(office, "idle_task_groups")) == (0, 1)
        assert not rows(office.system, Table.TASK_GROUP, Table.TASK)


@on_both
def test_owner_removes_delayed_messages(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        good(office.eve.send("box", b"x", delay=3600))
        task = good(office.eve.send("box", b"x", delay=3600, task="new"))["task"]
        for body in ({}, {"what": "delayed", "user": "eve"}, {"what": "delayed", "after": "x"}):
            assert office.boss.command("MAILBOX.PURGE.box", body)["code"] == "INVALID_REQUEST"
        assert (purge(office, "delayed"), purge(office, "delayed"), office.info()["delayed"]) == (
            2,
            0,
            0,
        )
        assert office.eve.command(f"TASK.GET.box.{task}")["state"] == "canceled"


@each_kind
def test_failed_commit_changes_no_count(fill: Fill, what: str) -> None:
    with MailboxWithUsers() as office:
        good(fill(office.eve))
        with office.system.full_disk():
            assert (
                fill(office.eve)["code"]
                == office.boss.command("MAILBOX.PURGE.box", {"what": what})["code"]
                == "STORAGE_FULL"
            )
        good(fill(office.eve))
        assert office.info()["unused"][0]["bytes"] == office.info()["bytes"] == 1024


@pytest.mark.slow
@each_kind
@pytest.mark.parametrize("end", ["purge", "expiry", "removal"])
def test_many_end_in_slices(fill: Fill, what: str, end: str) -> None:
    with MailboxWithUsers() as office:
        eve = office.eve
        for _ in range(1100):
            fill(eve)
        with office.short_iterations():
            if end == "purge":
                assert purge(office, what) == 1100
            elif end == "removal":
                good(eve.command("MAILBOX.REMOVE.box"))
            expire(office)
        assert not rows(office.system, Table.TASK_GROUP, Table.OBJECT)
