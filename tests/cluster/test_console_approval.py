"""An approval from its announcement to the audit: with a browser, a real provider, a failover and a restore."""

import asyncio
import json
import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.access.rules.passwords import hash_password
from broker_node.maintenance.cluster_files import load
from broker_node.storage.directory import LOCK_FILE
from broker_node.storage.layout import slot_of
from tests.cli.cluster_up import SLOTS, Up, end, start
from tests.cluster.processes import DEFAULT_TIMES
from tests.meta.cluster import until
from tests.support.browser import Browser
from tests.support.console import chromium, click, text_has
from tests.support.providers import Keycloak, Provider, sign_in
from tests.support.receiver import receiving

__all__ = ["chromium"]  # a fixture
pytestmark = [pytest.mark.anyio, pytest.mark.real_cluster, pytest.mark.timeout(900)]

TOKEN = "t" * 32
DOCUMENT = f"""\
user shop password={hash_password("a secret")}
shop may send refunds
group:finance may send refunds
group:sales may send refunds
"""
SETTINGS = {
    "MQ9_TOKEN": TOKEN,
    "MQ9_AUDIT_RETENTION_S": "86400",
    "MQ9_WEBHOOK_NETWORKS": "127.0.0.1",
    **{f"MQ9_META_{name.upper()}": str(value) for name, value in DEFAULT_TIMES.items()},
    "MQ9_EMBEDDING": "none",
    "MQ9_DISK_RESERVE": "0",
}
SESSION = "JSON.parse(sessionStorage['mq9.session'])"


async def refund(order: str, task: mq9.RunningTask) -> str:
    question = {"approve": "refund", "arguments": {"order": order, "amount": 25000}}
    assert await task.approve(question, approvers=["group:finance"])
    answer = task.last_answer()
    assert answer is not None
    return f"approved by {answer.user}"


def _start(directory: Path, provider: Provider, *arguments: str) -> Up:
    of_provider = {f"MQ9_{name.upper()}": value for name, value in provider.settings.items()}
    up = start(directory, *arguments, nodes=3, **SETTINGS, **of_provider)
    urls = ",".join(load(directory).client_urls.values())
    up.cli.env |= {"MQ9_URL": urls, "MQ9_TOKEN": TOKEN, "MQ9_TIMEOUT": "60"}
    return up


def _outsider_looks(tab: Browser, link: str) -> str:
    """Returns his token."""
    tab.open(link)
    sign_in(tab, "bob")
    tab.wait_for(f"{text_has('You are not among')} && {text_has('group:finance')}")
    assert not tab.run(click("Yes"))
    token: str = tab.run(SESSION)["token"]
    tab.run(f"window.isOld = true; {click('Log out Bob Brown', 'header')}")
    tab.wait_for("!window.isOld && document.querySelector('main h1')")
    return token


def _member_approves(tab: Browser, link: str) -> None:
    tab.open("about:blank")
    tab.open(link)
    sign_in(tab, "ana")
    tab.wait_for(f"{text_has('25000')} && user.innerText === 'Log out Ana Araújo'")
    with tab.other_tab(link):  # the provider knows her, so this tab needs no password
        tab.wait_for(text_has("25000"))
        first = tab.run(SESSION)
        due = json.dumps(json.dumps(first | {"renewalMs": 0}))
        tab.run(f"sessionStorage['mq9.session'] = {due}; location.reload()")
        tab.wait_for(f"{SESSION}.refreshToken !== '{first['refreshToken']}' && {click('Yes')}")
        tab.wait_for(text_has("no open question"))
    tab.wait_for("document.querySelector('main .user').innerText === 'ana'")
    assert not [each for each in tab.log if "/console/" in each and "Security Policy" in each]
    tab.open("about:blank")


async def _slots(up: Up) -> Any:
    return (await asyncio.to_thread(up.status))["slots"]


def _pid_of(up: Up, broker: str) -> int:
    found = re.search(r"pid=(\d+)", (up.directory / broker / LOCK_FILE).read_text())
    assert found is not None
    return int(found[1])


async def _replace_the_leader(up: Up, task_id: str) -> None:
    """The leader of the task hangs until another broker has taken its place."""
    number = slot_of(b"refunds", SLOTS)
    leader = (await _slots(up))[number]["primary"]

    async def has_other_leader() -> bool:
        return (await _slots(up))[number]["primary"] not in {leader, "", None}

    async def is_in_sync() -> bool:
        return all(len(each["in_sync"]) == 3 for each in await _slots(up))

    pid = _pid_of(up, leader)
    os.kill(pid, signal.SIGSTOP)
    try:
        await until("a failover", has_other_leader, 120)
        await _check_that_ana_is_named(up, task_id)
    finally:
        os.kill(pid, signal.SIGCONT)
    await until("all replicas", is_in_sync, 120)


async def _check_that_ana_is_named(up: Up, task_id: str) -> None:
    async with mq9.connect(up.cli.env["MQ9_URL"], token=TOKEN, timeout_s=60) as client:
        task = client.task(task_id)
        assert await task.result() == "approved by ana"
        assert [each.user for each in (await task.status()).answers] == ["ana"]

    async def log_names_her() -> bool:
        log = await asyncio.to_thread(up.cli.ok, "audit", "--json", "--task", task.id)
        events = [json.loads(line) for line in log.lines]
        answers = [each for each in events if each["command"] == "TASK.ANSWER"]
        return [each["user"] for each in answers if each["result"] == "ok"] == ["ana"]

    await until("her answer in the audit log", log_names_her, 60)


async def _approve(up: Up, tab: Browser, provider: Provider) -> str:
    """Returns the id of the task."""
    url = up.cli.env["MQ9_URL"]
    monitor = f"http://127.0.0.1:{load(up.directory).brokers['broker1']['monitor']}"
    async with (
        mq9.connect(url, token=TOKEN, timeout_s=60) as owner,
        owner.agent("refunds", "Refunds orders") as agent,
        agent.work(refund),
        mq9.connect(url, user="shop", password="a secret", timeout_s=60) as shop,
    ):
        with receiving() as receiver, provider.running(f"{monitor}/console/"):
            hook = {"url": receiver.url, "events": ["task.question_asked"], "console_url": monitor}
            await owner.command("WEBHOOK.SET", "refunds", fields=hook)
            task = await shop.submit("refunds", "order 7")
            link = (await asyncio.to_thread(receiver.next)).json["data"]["url"]
            with pytest.raises(mq9.Forbidden):
                await task.answer(True)

            token = await asyncio.to_thread(_outsider_looks, tab, link)
            async with mq9.connect(url, token=token, timeout_s=60) as bob:
                with pytest.raises(mq9.Forbidden, match="group:finance"):
                    await bob.task(task.id).answer(True)

            await asyncio.to_thread(_member_approves, tab, link)
            assert await task.result() == "approved by ana"
            return task.id


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(Provider, marks=pytest.mark.slow),
        pytest.param(Keycloak, marks=pytest.mark.long),
    ],
)
async def test_member_of_the_group_approves_and_stays_named(
    chromium: Browser, tmp_path: Path, kind: type[Provider]
) -> None:
    provider = kind(tmp_path)
    (tmp_path / "access").write_text(DOCUMENT)
    up = _start(tmp_path / "cluster", provider, "--access-file", str(tmp_path / "access"))
    try:
        task_id = await _approve(up, chromium, provider)
        await _replace_the_leader(up, task_id)
        await asyncio.to_thread(up.cli.ok, "backup", str(up.directory), str(tmp_path / "backup"))
    finally:
        end(up)
    await asyncio.to_thread(up.cli.ok, "restore", str(tmp_path / "backup"), str(tmp_path / "new"))
    up = _start(tmp_path / "new", provider)
    try:
        await _check_that_ana_is_named(up, task_id)
    finally:
        end(up)
