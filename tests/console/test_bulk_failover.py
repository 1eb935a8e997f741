"""A bulk action of the console on a real cluster, whose leader is killed while the action runs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import mq9
from mq9.access.passwords import hash_password
from tests.cluster.processes import Cluster
from tests.support.browser import Browser
from tests.support.console import click, confirm, fill_in

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.real_cluster]
COUNTED = 20  # in each mailbox
PROBLEM = "document.querySelector('dialog[open] .problem').innerText"


def _open_dialog(tab: Browser, url: str) -> None:
    tab.open(f"{url}/console/")
    tab.wait_for(click("Log in", "header"))
    tab.run(f"{fill_in('user', 'boss')}; {fill_in('secret', 'b secret')}; {confirm()}")
    tab.wait_for("!document.querySelector('dialog').open")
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
    access = tmp_path / "access"
    access.write_text(
        f"user boss password={hash_password('b secret')}\n"
        "boss may send, receive, manage >\n"
        "boss may manage $mailboxes.>\n"
        "boss may receive $mailboxes\n"
    )
    async with Cluster(tmp_path, metas=1, monitor_port=0, access_file=str(access)) as cluster:
        mailboxes = await _mailboxes_of_two_leaders(cluster)
        leader, last = list(mailboxes.items())[-1]
        entry = next(each for name, each in cluster.brokers.items() if name not in mailboxes)
        async with mq9.connect(entry.url, user="boss", password="b secret", timeout_s=60) as client:
            counted = []
            for address in reversed(mailboxes.values()):  # the console begins with the oldest task
                await client.mailbox_create(address)
                counted += [await client.submit(address, "old") for _ in range(COUNTED)]
            await asyncio.to_thread(_open_dialog, chromium, entry.monitor_url)
            for address in mailboxes.values():
                await client.submit(address, "while the dialog is open")
            await counted[COUNTED - 1].cancel("a colleague")

            await asyncio.to_thread(_begin, chromium)
            cluster.kill(leader)
            assert chromium.run("document.querySelector('progress').value") < COUNTED - 1
            await client.submit(last, "after the failover")
            await asyncio.to_thread(chromium.wait_for, PROBLEM)

            assert chromium.run(PROBLEM).splitlines() == [
                f"{2 * COUNTED - 1} tasks canceled.",
                "1 not canceled: somebody else acted first (boss), or the task has changed: "
                "it is canceled",
            ]
            assert [(await client.task_count(each)).states for each in mailboxes.values()] == [
                {"canceled": COUNTED, "submitted": 1},
                {"canceled": COUNTED, "submitted": 2},
            ]
        chromium.open("about:blank")
