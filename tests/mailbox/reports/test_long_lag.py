"""A lag above the usual count is marked, and a check counts it up to its threshold."""

import asyncio
from contextlib import closing

import pytest

import mq9
from mq9.common.config.limits import GROUP_LAG_COUNT_MAX
from mq9.testing.server import MemoryServer
from tests.cli.conftest import Cli
from tests.mailbox.reading.tagged import TaggedBox

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

EXTRA = 600
TAGGED = GROUP_LAG_COUNT_MAX + EXTRA
LAGS = {"all": TAGGED + EXTRA - 2, "eu": TAGGED}


async def fill(client):
    await client.mailbox_create("box")
    await client.fetch("box", group_name="eu", tags=["eu"], fixed_tags=True, max_wait_s=0)
    for count, options in (
        (GROUP_LAG_COUNT_MAX, {"tags": ["eu"]}),
        (EXTRA, {"tags": ["us"]}),
        (EXTRA, {"tags": ["eu"], "priority": "urgent"}),
    ):
        await asyncio.gather(*(client.send("box", b"x", **options) for _ in range(count)))
    leased = await client.fetch("box", group_name="all", deliver="earliest", num_msgs=5)
    await client.ack("box", "all", leased[1].msg_id)


async def test_check_counts_a_lag_up_to_its_threshold():
    with MemoryServer() as server:
        # Thousands of sends wait at once, for a server that shares this process.
        async with mq9.connect(server.url, timeout_s=120) as client:
            await fill(client)
            capped = await client.command("MAILBOX.INFO", "box", fields={})
            whole = await client.command("MAILBOX.INFO", "box", fields={"lag_limit": 10**6})
        assert [each["lag_capped"] for each in capped["groups"]] == [True, True]
        assert {each["name"]: each["lag"] for each in whole["groups"]} == LAGS
        assert not any("lag_capped" in each for each in whole["groups"])

        cli = Cli(server.url)
        for group, lag in LAGS.items():
            check = ("check", "mailbox", "box", "--group", group, "--crit-lag")
            assert [cli(*check, str(each)).code for each in (lag - 1, lag)] == [2, 0]


def test_backlogs_of_other_groups_do_not_raise_a_lag():
    """Together, the slow groups need more lookups than one INFO may make."""
    box, backlog = TaggedBox(), max(GROUP_LAG_COUNT_MAX // 20, 2)
    slow = [f"slow{number}" for number in range(42)]
    with closing(box.broker):
        for name in slow:
            box.fetch({"fixed": ["eu"]}, group=name)
        box.fetch({"fixed": ["rare"]}, group="quick")
        box.send(*["eu", "us"] * backlog)
        box.send("rare", "us", priority="low")
        box.broker.advance(1)
        lags = {each["name"]: each["lag"] for each in box.command("MAILBOX.INFO.box")["groups"]}
    assert lags == dict.fromkeys(slow, backlog) | {"quick": 1}


def test_info_ignores_a_body_without_its_field(broker):
    assert broker.client().command("MAILBOX.INFO.box", b"anything")["error"] == ""
    assert (
        broker.client().command("MAILBOX.INFO.box", {"lag_limit": "a"})["code"] == "INVALID_REQUEST"
    )
