"""A bulk action of the console on a real cluster, whose leader is killed while the action runs."""

import asyncio
from pathlib import Path

import pytest

import mq9
from mq9.access import operator_key
from tests.cluster.processes import Cluster
from tests.support.browser import Browser
from tests.support.console import click, confirm, fill_in

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.real_cluster]
COUNTED = 20  # in each mailbox
PROBLEM = "document.querySelector('dialog[open] .problem').innerText"


def _open_dialog(tab: Browser, login_link: str) -> None:
    tab.open(login_link)
    tab.wait_for("document.querySelector('main h1')")
    tab.run("location.hash = '#/tasks//open'")
    tab.wait_for(click("Cancel all"))
    title = f"Cancel {2 * COUNTED} tasks"
    tab.wait_for(f"document.querySelector('dialog[open] h2').innerText === '{title}'")


def _begin(tab: Browser) -> None:
    tab.run(f"{fill_in('rate', '20')}; {confirm()}")
    tab.wait_for("document.querySelector('progress').value > 0")


async def _mailboxes_of_two_leaders(cluster: Cluster) -> dict[str, str]:
    """Return the address of one mailbox for each of two brokers."""
    found: dict[str, str] = {}
    number = 0
    while len(found) < 2:
        number += 1
        found.setdefault(await cluster.owner(f"shop{number}"), f"shop{number}")
    return found


async def test_cancel_all_keeps_its_set_across_a_failover(
    chromium: Browser, tmp_path: Path
) -> None:
    async with Cluster(tmp_path, metas=1, monitor_port=0) as cluster:
        mailboxes = await _mailboxes_of_two_leaders(cluster)
        leader, last = list(mailboxes.items())[-1]
        entry = next(each for name, each in cluster.brokers.items() if name not in mailboxes)
        async with mq9.connect(entry.url, timeout_s=60) as client:
            counted = []
            for address in reversed(mailboxes.values()):  # the console begins with the oldest task
                await client.mailbox_create(address)
                counted += [await client.submit(address, "old") for _ in range(COUNTED)]
            key = operator_key.read_or_create(entry.data_dir)
            await asyncio.to_thread(
                _open_dialog, chromium, f"{entry.monitor_url}/console/#key={key}"
            )
            for address in mailboxes.values():
                await client.submit(address, "while the dialog is open")
            await counted[COUNTED - 1].cancel("a colleague")

            await asyncio.to_thread(_begin, chromium)
            cluster.kill(leader)
            assert chromium.run("document.querySelector('progress').value") < COUNTED - 1
            await client.submit(last, "after the failover")
            await asyncio.to_thread(chromium.wait_for, PROBLEM)

            done, skipped = chromium.run(PROBLEM).splitlines()
            assert done == f"{2 * COUNTED - 1} tasks canceled."
            assert skipped.startswith("1 not canceled: somebody else acted first")
            assert [(await client.task_count(each)).states for each in mailboxes.values()] == [
                {"canceled": COUNTED, "submitted": 1},
                {"canceled": COUNTED, "submitted": 2},
            ]
        chromium.open("about:blank")
