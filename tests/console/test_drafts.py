"""A form keeps what a person has typed, for her and for its target only."""

import pytest

from tests.broker.console_tasks import BOX, DOCUMENT, boss, tab, take
from tests.console import form_fields as form
from tests.console.form_fields import JSON_TEXT, field, toggle, write
from tests.console.logins import with_client
from tests.support.browser import Browser
from tests.support.console import checked_command, click, confirm, fill_in, log_in, refresh
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`
pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

PROPERTIES = {
    "amount": {"type": "integer", "default": 250},
    "tags": {"type": "array", "items": {"type": "string"}},
}
STORED = "JSON.stringify([sessionStorage, localStorage])"


def _escape(tab: Browser) -> None:
    tab.press("Escape")
    tab.wait_for("!document.querySelector('dialog').open")


def _reload(tab: Browser) -> None:
    tab.run("window.isOld = true; location.reload()")
    tab.wait_for("!window.isOld && document.querySelector('main h1')")


def _value(tab: Browser, name: str) -> str:
    return str(tab.run(f"{field(name)}.value"))


def test_answer_outlasts_esc_and_a_reload(tab: Browser, boss: RawClient) -> None:
    task, other = form.ask_for(boss, PROPERTIES), form.ask_for(boss, PROPERTIES)
    form.open_answer(tab, task)
    write(tab, field("/amount"), "1,5")
    tab.run(click("Add", "dialog"))
    tab.type("half")
    for leave in (_escape, _reload):
        leave(tab)
        form.open_answer(tab, task)
        assert (_value(tab, "/amount"), _value(tab, "/tags/1")) == ("1,5", "half")

    toggle(tab, "Write JSON")
    write(tab, JSON_TEXT, '{"amount": ')
    _escape(tab)
    form.open_answer(tab, other)
    assert _value(tab, "/amount") == "250"
    _escape(tab)
    form.open_answer(tab, task)
    assert tab.run(f"{JSON_TEXT}.checkVisibility() && {JSON_TEXT}.value") == '{"amount": '
    tab.run(click("Start over", "dialog"))
    assert form.sent_answer(tab, boss) == {"amount": 250, "tags": []}


def test_questions_of_one_page_have_their_own_drafts(tab: Browser, boss: RawClient) -> None:
    for _ in range(2):
        form.ask_for(boss, PROPERTIES)
    tab.run("location.hash = '#/inbox'")
    buttons = "document.querySelectorAll('.answers button')"
    tab.wait_for(f"{buttons}.length === 2")
    for at, expected in ((0, "250"), (1, "250"), (0, "70"), (1, "71")):
        tab.wait_for(f"({buttons}[{at}].click(), document.querySelector('dialog').open)")
        assert _value(tab, "/amount") == expected
        write(tab, field("/amount"), f"7{at}")
        _escape(tab)


def test_dialog_forgets_what_it_has_sent(tab: Browser, boss: RawClient) -> None:
    tab.run(f"location.hash = '#/mailbox/{BOX}'")
    tab.wait_for(click("Send a message"))
    tab.type("Dear Ada")
    _escape(tab)
    tab.wait_for(click("Send a message"))
    tab.run(confirm())
    assert take(boss)["payload"] == "Dear Ada"
    tab.wait_for("!document.querySelector('dialog').open")
    _reload(tab)
    tab.wait_for(click("Send a message"))
    assert _value(tab, "text") == ""


def test_task_form_outlasts_a_refresh_and_a_reload(tab: Browser, boss: RawClient) -> None:
    secret = {"type": "string", "format": "password", "writeOnly": True}
    schema = {"type": "object", "properties": PROPERTIES | {"pin": secret}}
    checked_command(boss, "AGENT.REGISTER", {"name": "post", "mailbox": BOX, "inputSchema": schema})
    tab.run("location.hash = '#/agent/post'")
    tab.wait_for(field("/amount"))
    write(tab, field("/pin"), "hunter2")
    write(tab, field("/amount"), "1")
    for digit in "23":
        refresh(tab)
        tab.type(digit)
    assert (_value(tab, "/amount"), _value(tab, "/pin")) == ("123", "hunter2")
    toggle(tab, "Write JSON")
    assert "hunter2" not in tab.run(STORED)
    _reload(tab)
    tab.wait_for(field("/amount"))
    assert (_value(tab, "/amount"), _value(tab, "/pin")) == ("123", "")


def test_logout_drops_the_drafts(tab: Browser, boss: RawClient, server: ServerProcess) -> None:
    task = form.ask_for(boss, PROPERTIES)
    form.open_answer(tab, task)
    write(tab, field("/amount"), "987654")
    _escape(tab)
    assert "987654" in tab.run(STORED)
    tab.run(click("Log out", "header"))
    tab.wait_for(click("Log in", "header"))
    tab.type("typed name")
    _escape(tab)
    assert not any(each in tab.run(STORED) for each in ("987654", "typed name"))
    log_in(tab, server, "boss", "")
    form.open_answer(tab, task)
    assert _value(tab, "/amount") == "250"


def test_answer_outlasts_an_expired_login(tab: Browser, boss: RawClient) -> None:
    task = form.ask_for(boss, PROPERTIES)
    form.open_answer(tab, task)
    write(tab, field("/amount"), "19")
    tab.run(with_client("void client.endSession()"))
    tab.wait_for(click("Log in"))
    tab.run(f"{fill_in('user', 'boss')}; {fill_in('secret', 'b secret')}; {confirm()}")
    tab.wait_for("!document.querySelector('dialog').open")
    form.open_answer(tab, task)
    assert form.sent_answer(tab, boss) == {"amount": 19, "tags": []}
