"""Operators and tenants read the offsets in the meta service, also while shards have no leader."""

import asyncio
import json
from pathlib import Path
from typing import Any

import aiohttp
import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.cluster.membership.first_broker import set_users
from meta_service.api.offsets import GroupOffsets, MailboxNames, lookups, with_names
from tests.access.gateway_keys import DOCUMENT, KEYS
from tests.cluster.processes import Cluster, cluster_command
from tests.meta.cluster import until
from tests.support import browser
from tests.support.console import click, confirm, fill_in, text_has

CLERK, CLERK_LINE = new_api_key("clerk")
ACCESS = f"{DOCUMENT}\n{CLERK_LINE.replace(' key=', ' groups=tenant:acme key=')}\nclerk never manage acme.payroll\n"


def group(group_id: int, mailbox: int = 7) -> GroupOffsets:
    return GroupOffsets(slot=0, leader="", id=str(mailbox), group_id=group_id)


@pytest.mark.parametrize(
    ("is_current", "shown"), [(True, [(2, "g")]), (False, [(2, "g"), (3, "")])]
)
def test_replaced_groups_are_left_out(is_current: bool, shown: list[tuple[int, str]]) -> None:
    """A replica that is out of sync may only lack the newest groups."""
    names = {
        "7": MailboxNames(
            mail_address="jobs", public=True, groups={"2": "g"}, is_current=is_current
        )
    }
    assert [
        (each.group_id, each.group) for each in with_names(map(group, (1, 2, 3)), names)
    ] == shown


def test_each_mailbox_is_looked_up_once() -> None:
    lists = lookups(group(group_id, mailbox) for mailbox in range(450) for group_id in (1, 2))
    assert [len(each.split(",")) for each in lists] == [200, 200, 50]


async def finish(client: mq9.Client, box: str, count: int) -> list[str]:
    """The group handles its next messages."""
    messages = await client.fetch(
        box, group_name="workers", deliver="earliest", num_msgs=count, max_wait_s=0
    )
    await client.ack(box, "workers", [each.msg_id for each in messages])
    return [each.text for each in messages]


async def offsets(cluster: Cluster, *words: str) -> list[dict[str, Any]]:
    done = await cluster_command(cluster, "offsets", "--json", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)["groups"]


async def page(cluster: Cluster, path: str, token: str = "", broker: int = -1) -> tuple[int, Any]:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with (
        aiohttp.ClientSession() as web,
        web.get(cluster.running[broker].monitor_url + path, headers=headers) as reply,
    ):
        return reply.status, await reply.json()


async def wait_for_offsets(cluster: Cluster, *normal: int, leader: bool = True) -> None:
    async def arrived() -> bool:
        groups = (await page(cluster, f"/offsetz?without_leader={int(not leader)}"))[1].get(
            "groups", ()
        )
        return sorted(each["offsets"]["normal"] for each in groups) == list(normal)

    await until(f"the offsets {normal}", arrived, 60)


@pytest.mark.anyio
@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_offsets_outlive_the_leader_but_skip_nothing(tmp_path: Path) -> None:
    async with Cluster(
        tmp_path,
        metas=1,
        brokers=2,
        meta_settings={"slots": 1, "replication_factor": 2, "min_in_sync": 1},
    ) as cluster:
        async with mq9.connect([broker.url for broker in cluster.running], timeout_s=60) as client:
            await client.mailbox_create("jobs", public=True)
            for text in "abc":
                await client.send("jobs", text)
            assert await finish(client, "jobs", 1) == ["a"]
            await cluster.settled()
            await asyncio.to_thread(cluster.brokers["b1"].stop)
            await client.send("jobs", "lost")
            assert await finish(client, "jobs", 9) == ["b", "c", "lost"]
        await wait_for_offsets(cluster, 4)
        [row] = await offsets(cluster, "jobs")
        assert (row["mail_address"], row["group"], row["offsets"]["normal"]) == (
            "jobs",
            "workers",
            4,
        )

        await asyncio.to_thread(cluster.brokers["b0"].stop)
        done = await cluster_command(cluster, "offsets")
        assert done.stdout.startswith(f"$mailboxes.{row['id']}\t#{row['group_id']}\t"), done.stderr
        assert "some names are missing" in done.stderr

        await asyncio.to_thread(cluster.start, "b1")  # it is out of sync, but knows the names
        await wait_for_offsets(cluster, 4, leader=False)
        assert await offsets(cluster, "--without-leader") == [row | {"leader": ""}]

        assert (await cluster_command(cluster, "elect", "0", "b1", "--lose-data")).returncode == 0
        async with mq9.connect([broker.url for broker in cluster.running], timeout_s=60) as client:
            assert await finish(client, "jobs", 1) == ["b"]
            await wait_for_offsets(cluster, 2)
            # The recipe of the manual. The next message gets the id of the lost one.
            assert not await client.fetch(
                "jobs",
                group_name="workers",
                deliver="from_id",
                from_id=5,
                force_deliver=True,
                max_wait_s=0,
            )
            assert await client.send("jobs", "new") == 4
            assert await finish(client, "jobs", 9) == ["new"]


@pytest.mark.anyio
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("in_browser", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_tenant_sees_only_its_own_offsets(tmp_path: Path, in_browser: bool) -> None:
    if in_browser and browser.find() is None:
        pytest.skip("there is no chromium on PATH")
    cluster = Cluster(
        tmp_path,
        metas=1,
        brokers=1,
        meta_settings={"slots": 2, "replication_factor": 1, "min_in_sync": 1},
    )
    cluster.add("b1", weight=0)  # it must ask the other broker for all names
    async with cluster:
        async with cluster.client() as meta:
            await set_users(meta, ACCESS, "")

        async def know_the_tenants() -> bool:
            return all(
                [
                    (await page(cluster, "/console/connect", broker=each))[1]["has_tenants"]
                    for each in (0, 1)
                ]
            )

        await until("the access document", know_the_tenants, 60)
        for tenant, box, count in (
            ("acme", "research", 1),
            ("acme", "payroll", 2),
            ("beta", "rivals", 3),
        ):
            async with mq9.connect(cluster.brokers["b0"].url, token=KEYS[tenant][0]) as client:
                await client.mailbox_create(box)
                for _ in range(count):
                    await client.send(box, "job")
                await finish(client, box, count)
        await wait_for_offsets(cluster, 1, 2, 3)

        assert {
            each["mail_address"] for each in (await page(cluster, "/offsetz"))[1]["groups"]
        } == {"(hidden)"}
        [row] = (await page(cluster, "/console/offsets", CLERK))[1]["groups"]
        assert (row["mail_address"], row["group"], row["offsets"]["normal"], row["leader"]) == (
            "research",
            "workers",
            1,
            "*",
        )
        for token in ("", "wrong", KEYS["partner"][0]):
            assert (await page(cluster, "/console/offsets", token))[0] == 403
        for path in ("/groupz", "/groupz?ids=1,x", f"/groupz?ids={'9' * 20}", "/offsetz?slot=-1"):
            assert (await page(cluster, path))[0] == 400
        if in_browser:
            await asyncio.to_thread(
                check_console, cluster.running[-1].monitor_url, tmp_path / "browser"
            )


def check_console(url: str, directory: Path) -> None:
    directory.mkdir()
    with browser.start(directory) as chromium:
        chromium.open(f"{url}/console/#/offsets")
        chromium.wait_for(text_has("Log in first"))
        chromium.run(click("Log in", "header"))
        chromium.run(fill_in("secret", CLERK))
        chromium.run(confirm())
        chromium.wait_for("/research\\s+workers.*available/s.test(document.body.innerText)")
        chromium.wait_for("!/payroll|rivals|b0/.test(document.body.innerText)")
