"""Each page stays current, keeps what the person has done, and spares the broker."""

from pathlib import Path
from typing import Any

import pytest

from tests.access.gateway_keys import DOCUMENT as TENANTS
from tests.access.gateway_keys import KEYS
from tests.broker.console_tasks import BOX, DOCUMENT, boss, see, submit, take, update
from tests.conftest import MakeServer
from tests.console.pages import COUNT_REQUESTS, advance, plan, shows, tab, visit
from tests.support.browser import Browser
from tests.support.console import (
    checked_command,
    click,
    confirm,
    control,
    fill_in,
    refresh,
    text_has,
)
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]


def test_pages_follow_the_broker_by_themselves(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "AGENT.REGISTER", {"name": "sorter", "mailbox": BOX})
    plan(boss, "nightly")
    submit(boss)
    update(boss, take(boss), "working")
    pages = {
        "agents": "Delivery is paused",
        "agent/sorter": "Delivery is paused",
        f"mailbox/{BOX}": "Delivery is paused",
        "search/letters": "delivery paused",
        "workers": "delivery paused",
    }
    for page, text in pages.items():
        checked_command(boss, f"MAILBOX.PAUSE.{BOX}")
        visit(tab, page, text)
        checked_command(boss, f"MAILBOX.RESUME.{BOX}")
        advance(tab, 6)
        tab.wait_for(f"!{text_has(text)}")
    visit(tab, "schedules", "nightly")
    plan(boss, "weekly")
    advance(tab, 6)
    see(tab, "weekly")
    visit(tab, f"tasks/{BOX}/all", "working")
    submit(boss, mq9_msg_id="order-2")
    advance(tab, 6)
    see(tab, "order-2")


def test_typed_text_and_its_caret_stay(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "AGENT.REGISTER", {"name": "sorter", "mailbox": BOX})
    visit(tab, "agent/sorter", "Try it")
    tab.click_at(tab.place_of("document.querySelector('.try textarea')"))
    tab.type("Dear ")
    before = tab.place_of("document.activeElement")
    checked_command(boss, f"MAILBOX.PAUSE.{BOX}")
    refresh(tab)
    assert shows(tab, "Delivery is paused")
    tab.type("Anna")
    assert tab.run("document.activeElement.value") == "Dear Anna"
    assert tab.place_of("document.activeElement") == pytest.approx(before, abs=1)


def test_selection_and_scroll_position_stay(tab: Browser, boss: RawClient) -> None:
    tasks = [submit(boss, mq9_msg_id=f"order-{number}") for number in range(60)]
    visit(tab, f"tasks/{BOX}/open", "Cancel all")
    tab.wait_for(click("Show more"))
    tab.wait_for("document.querySelectorAll('.selectable').length === 60")
    see(tab, "Cancel all")
    box = f"{control('order-30')}.previousElementSibling"
    tab.click_at(tab.place_of(box))
    tab.run(f"getSelection().selectAllChildren({control('order-31')})")
    place = tab.run(f"{box}.getBoundingClientRect().top")
    submit(boss, mq9_msg_id="newest")
    refresh(tab)
    assert tab.run("document.querySelectorAll('.selectable').length") == 61
    assert tab.run(f"{box}.getBoundingClientRect().top") == pytest.approx(place, abs=1)
    assert tab.run("String(getSelection())") == "order-31"
    assert shows(tab, "1 selected")
    tab.run(click("Cancel", ".selection"))
    tab.run(confirm())
    tab.wait_for("notice.innerText.includes('1 task canceled')")
    assert checked_command(boss, f"TASK.GET.{BOX}.{tasks[30]}")["state"] == "canceled"


def test_opened_details_stay_and_are_current(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "AGENT.REGISTER", {"name": "sorter", "mailbox": BOX})
    visit(tab, "agents", "sorter")
    tab.run(click("Registration"))
    see(tab, '"name": "sorter"')
    checked_command(boss, "AGENT.REGISTER", {"name": "packer", "mailbox": BOX})
    checked_command(boss, "AGENT.REGISTER", {"name": "sorter", "mailbox": BOX, "tags": ["new"]})
    refresh(tab)
    (opened,) = tab.run("[...main.querySelectorAll('details[open] pre')].map((e) => e.innerText)")
    assert '"sorter"' in opened
    assert '"new"' in opened

    checked_command(boss, f"MSG.SEND.{BOX}", b"first letter")
    visit(tab, f"mailbox/{BOX}", "first letter")
    tab.run(click("first letter"))
    tab.wait_for("main.querySelector('details[open] pre')")
    checked_command(boss, f"MSG.SEND.{BOX}", b"second letter")
    refresh(tab)
    assert shows(tab, "second letter")
    assert tab.run("main.querySelector('details[open] pre').innerText") == "first letter"


def test_old_page_says_so_and_recovers(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    plan(boss, "nightly")
    visit(tab, "schedules", "nightly")
    server.stop()
    refresh(tab)
    see(tab, "This page is not up to date", "nightly")
    login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
    plan(server.restart().raw(**login), "weekly")
    advance(tab, 6)
    see(tab, "weekly")
    tab.wait_for(f"!{text_has('not up to date')}")


def test_page_that_could_not_be_shown_recovers(tab: Browser, boss: RawClient) -> None:
    visit(tab, "agent/sorter", "This page cannot be shown")
    checked_command(boss, "AGENT.REGISTER", {"name": "sorter", "mailbox": BOX})
    advance(tab, 6)
    see(tab, "Try it")


def test_hidden_tab_rests_and_counts_are_rare(tab: Browser, boss: RawClient) -> None:
    submit(boss)
    visit(tab, f"tasks/{BOX}/open", "Cancel all")
    tab.run(COUNT_REQUESTS)
    submit(boss, mq9_msg_id="order-2")
    advance(tab, 6)
    see(tab, "order-2")
    assert not tab.run("requests.some((each) => each.startsWith('TASK.COUNT'))")

    tab.run("Object.defineProperty(document, 'hidden', {value: true, configurable: true})")
    tab.run("requests.length = 0")
    submit(boss, mq9_msg_id="order-3")
    advance(tab, 600)
    assert tab.run("fetch('connect').then(() => fetch('connect')).then(() => requests)") == []
    tab.run("delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))")
    see(tab, "order-3", "3 tasks")


def test_new_messages_do_not_push_out_an_opened_one(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, f"MSG.SEND.{BOX}", b"first letter")
    visit(tab, f"mailbox/{BOX}", "first letter")
    tab.run(click("first letter"))
    tab.wait_for("main.querySelector('details[open] pre')")
    for _ in range(60):
        checked_command(boss, f"MSG.SEND.{BOX}", b"later letter")
    refresh(tab)
    assert shows(tab, "61 messages")
    assert tab.run("main.querySelector('details[open] pre')?.innerText") == "first letter"


def test_new_tasks_do_not_push_out_a_selected_one(tab: Browser, boss: RawClient) -> None:
    submit(boss, mq9_msg_id="oldest")
    visit(tab, f"tasks/{BOX}/open", "oldest")
    tab.run("main.querySelector('.selectable input').click()")
    for _ in range(60):
        submit(boss)
    refresh(tab)
    assert shows(tab, "oldest")
    assert shows(tab, "1 selected")


def test_only_repeated_slowness_lengthens_the_rest(tab: Browser, boss: RawClient) -> None:
    visit(tab, "inbox", "0 open questions")
    tab.run(
        "import('./session.js').then(({ client }) => {"
        " const request = client.request.bind(client);"
        " client.request = (...all) => advance(8000).then(() => request(...all)) })"
    )
    tab.run(COUNT_REQUESTS)
    refresh(tab)
    tab.run("requests.length = 0")
    advance(tab, 4)
    tab.wait_for("requests.length > 0")
    refresh(tab)
    tab.run("requests.length = 0")
    advance(tab, 60)
    assert tab.run("requests") == []


def test_pages_of_a_tenant_follow_only_its_own_things(
    chromium: Browser, start_server: MakeServer, tmp_path: Path
) -> None:
    (tmp_path / "tenants").write_text(TENANTS)
    server = start_server(access_file=str(tmp_path / "tenants"), monitor_port=0)
    clients = {name: server.raw(auth_token=KEYS[name][0]) for name in ("acme", "beta")}

    def add(number: int) -> None:
        for tenant, client in clients.items():
            box = f"{tenant[::-1]}{number}"
            checked_command(client, "MAILBOX.CREATE", {"name": box})
            checked_command(client, "AGENT.REGISTER", {"name": box, "mailbox": box})
            checked_command(client, f"SCHEDULE.SET.{box}", {"name": box, "every": 3600})
            checked_command(client, f"MSG.SEND.{box}", b"x", mq9_task="new")
            update(client, take(client, box), "failed", box, reason="broken")
            checked_command(client, f"MSG.SEND.{box}", b"x", mq9_task="new")
            take(client, box)

    chromium.open(f"{server.monitor_url}/console/")
    see(chromium, "Log in first")
    chromium.run(click("Log in", "header"))
    chromium.run(f"{fill_in('secret', KEYS['acme'][0])}; {confirm()}")
    chromium.wait_for(control("Log out acme", "header"))
    add(0)
    pages = ("mailboxes", "", "agents", "tasks//all", "schedules", "workers")
    for number, page in enumerate(pages, 1):
        visit(chromium, page, "emca0")
        add(number)
        refresh(chromium)
        see(chromium, f"emca{number}")
        assert not shows(chromium, "ateb")
        assert not shows(chromium, "not up to date")
