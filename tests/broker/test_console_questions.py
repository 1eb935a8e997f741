"""What a person approves in the console is what she has seen, and her answer is what she has entered."""

import json
from typing import Any

import pytest

from tests.broker.console_tasks import BOX, DOCUMENT, boss, see, submit, tab, take, update
from tests.support.browser import Browser
from tests.support.console import checked_command, chromium, click, confirm, log_in
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT", "boss", "chromium", "tab"]  # fixtures, and the access document of `server`
pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

YES = "[...document.querySelectorAll('.answers button')].filter(each => each.innerText === 'Yes')"


def _ask(boss: RawClient, question: Any, **ask: Any) -> str:
    task = submit(boss)
    update(boss, take(boss), "input-required", event=question, ask=ask or {"type": "boolean"})
    return task


def _state(boss: RawClient, task: str) -> str:
    return str(checked_command(boss, f"TASK.GET.{BOX}.{task}")["state"])


def _answer(boss: RawClient, task: str, **fields: object) -> None:
    status = checked_command(boss, f"TASK.GET.{BOX}.{task}", {"questions_mark": ""})
    checked_command(
        boss, f"TASK.ANSWER.{BOX}.{task}", {"id": status["questions"][0]["id"], **fields}
    )


def _field(name: str) -> str:
    return f"document.getElementsByName('{name}')[0]"


def _press_mouse(tab: Browser, point: dict[str, float], clicks: int) -> None:
    for kind in ("mousePressed", "mouseReleased"):
        tab.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=clicks, **point)


def _advance_clock(tab: Browser, milliseconds: int) -> None:
    tab.run(
        "{ const now = performance.now.bind(performance);"
        f" performance.now = () => now() + {milliseconds} }}"
    )


def _center(tab: Browser, element: str) -> dict[str, float]:
    box = tab.run(f"{element}.getBoundingClientRect().toJSON()")
    return {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}


def test_yes_is_only_beside_a_whole_question(tab: Browser, boss: RawClient) -> None:
    arguments = {
        "reason": "late " * 80 + "again",
        "to": [{"iban": "DE\u202e12\u034f", "amount": 2**60 + 1}],
        "code": "25",
        "a b": {},
    }
    task = _ask(boss, {"approve": "refund", "arguments": arguments})
    tab.run("location.hash = '#/tasks'")
    see(tab, "late late", " …", "Read the whole question")
    assert tab.run(f"{YES}.length") == 0
    for page in (f"task/{BOX}/{task}", "inbox", f"question/{BOX}/{task}"):
        tab.run(f"main.replaceChildren(); location.hash = '#/{page}'")
        tab.wait_for(f"{YES}.length === 1")
        rows = tab.run("[...document.querySelectorAll('.arguments tr')].map(row => row.innerText)")
        assert [each.replace(" \u203a ", "/").split("\t") for each in rows] == [
            ["approve", "refund"],
            ["arguments/reason", arguments["reason"]],
            ["arguments/to/#1/iban", "DEU+202E12U+034F"],
            ["arguments/to/#1/amount", str(2**60 + 1)],
            ["arguments/code", '"25"'],
            ['arguments/"a b"', "{}"],
        ]

    task = _ask(boss, {"approve": "mail", "arguments": {"text": "Dear"}, "cut": True})
    tab.run(f"location.hash = '#/question/{BOX}/{task}'")
    see(tab, "the agent has shortened them")
    assert tab.run(f"{YES}.length") == 0
    tab.run(f"{click('Answer', '.answers')}; {_field('answer')}.value = 'true'")
    assert not tab.run("dialog.firstChild.checkValidity()")
    tab.run(f"{_field('unseen')}.click(); {confirm()}")
    assert take(boss)["task"] == task


def test_click_answers_only_the_question_at_which_it_was_aimed(
    tab: Browser, boss: RawClient
) -> None:
    older, newer = _ask(boss, "Refund 1?"), _ask(boss, "Refund 2?")
    tab.call(
        "Emulation.setDeviceMetricsOverride",
        width=1100,
        height=900,
        deviceScaleFactor=1,
        mobile=False,
    )
    tab.run("location.hash = '#/tasks'")
    tab.wait_for(f"{YES}.length === 2")
    # The totals can come after the table, and move it. The console then refuses a click for a second.
    see(tab, "Cancel all")
    _advance_clock(tab, 2000)
    point, other_point = _center(tab, f"{YES}[0]"), _center(tab, f"{YES}[1]")
    _press_mouse(tab, point, 1)
    see(tab, "Answer sent")
    assert _center(tab, f"{YES}[0]") == other_point
    _press_mouse(tab, other_point, 2)
    message = take(boss)
    assert (message["task"], _state(boss, older)) == (newer, "input-required")

    update(boss, message, "input-required", event="Refund 3?", ask={"type": "boolean"})
    tab.run(f"location.hash = '#/task/{BOX}/{newer}'")
    tab.wait_for("document.querySelector('.question').innerText === 'Refund 3?'")
    _answer(boss, newer, answer=False)
    # The click comes at the moment at which the next question appears.
    tab.run(
        "new MutationObserver((_, observer) => {"
        "  if (document.querySelector('.question')?.innerText !== 'Refund 4?') return;"
        f" observer.disconnect(); {YES}[0].dispatchEvent(new MouseEvent('click', {{detail: 1}}))"
        "}).observe(main, {childList: true, subtree: true})"
    )
    update(boss, take(boss), "input-required", event="Refund 4?", ask={"type": "boolean"})
    tab.wait_for("notice.innerText.includes('nothing was sent')")
    assert _state(boss, newer) == "input-required"


def test_form_sends_what_it_shows_and_keeps_it(tab: Browser, boss: RawClient) -> None:
    fields = {
        "amount": {"type": "string"},
        "dry_run": {"type": "boolean", "default": True},
        "greeting": {"type": "string", "default": "Dear"},
        "note": {"type": ["string", "null"], "default": None},
        "tags": {"type": "array", "items": {"type": "string"}, "default": []},
        "unknown": {"$ref": "other.json"},
    }
    ask = {"schema": {"type": "object", "properties": fields}}
    _ask(boss, "How much?", **ask)
    tab.run("location.hash = '#/inbox'")
    tab.wait_for(click("Answer", ".answers"))
    tab.run(f"{_field('/amount')}.value = '19,90'; {_field('/greeting')}.value = ''")
    _ask(boss, "Another one?")
    see(tab, "2 open questions", "Another one?")
    tab.run(confirm())
    message = take(boss)
    assert json.loads(message["payload"]) == {"amount": "19,90", "dry_run": True, "greeting": ""}

    update(boss, message, "input-required", event="How much?", ask=ask | {"refusal": "no comma"})
    see(tab, "has refused the last answer: no comma")
    tab.run(click("Answer", ".answers"))
    assert tab.run(f"{_field('/amount')}.value") == "19,90"
    tab.run("dialog.close()")


def test_list_reports_a_refusal(tab: Browser, boss: RawClient) -> None:
    _ask(boss, "Refund?")
    tab.run("location.hash = '#/tasks'")
    tab.wait_for(click("Yes"))
    ask = {"type": "boolean", "refusal": "too late"}
    update(boss, take(boss), "input-required", event="Refund?", ask=ask)
    see(tab, "has refused the last answer: too late")


def test_link_works_in_a_new_tab_and_the_task_names_who_answered(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    task = _ask(boss, "Refund?", type="boolean", approvers=["rita", "group:finance"])
    link = f"{server.monitor_url}/console/#/question/{BOX}/{task}"
    tab.open(link)
    see(tab, "Only these may answer: rita, group:finance", "You are not among")
    tenant, _, name = BOX.partition(".")  # A person outside a tenant follows its link.
    tab.run(f"main.replaceChildren(); location.hash = '#/question/{name}/{task}/{tenant}'")
    see(tab, "Refund?")
    log_in(tab, server, "rita", "inbox")
    see(tab, "1 open question")
    with tab.other_tab(link):
        tab.wait_for(click("Yes"))
        see(tab, "no open question", "rita")
        tab.run(click("Log out", "header"))
    tab.wait_for("user.innerText === 'Log in'")

    message = take(boss)
    value = {"result": True, "types": json.loads(message["headers"]["mq9-answered"])}
    row = {"kind": "answer", "name": "first", "value": value}
    update(boss, message, "input-required", event="Sure?", steps=[row])
    _answer(boss, task, answer=True, on_behalf_of="Bob")
    log_in(tab, server, "boss", f"task/{BOX}/{task}")
    see(tab, "boss, who claims to answer for “Bob” (not verified)")
    assert "true\n\nAnswered by rita, " in tab.run("document.querySelector('.steps').innerText")


def test_agents_show_a_pause_and_a_successor(tab: Browser, boss: RawClient) -> None:
    for name in ("sorter", "sorter2"):
        checked_command(boss, "AGENT.REGISTER", {"name": name, "mailbox": BOX})
    exclusion = {"name": "sorter", "exclusion": "replaced", "successor": "sorter2"}
    checked_command(boss, "AGENT.EXCLUDE", exclusion)
    checked_command(boss, f"MAILBOX.PAUSE.{BOX}", {"reason": "incident 12"})
    for page in ("agents", "agent/sorter"):
        tab.run(f"main.replaceChildren(); location.hash = '#/{page}'")
        see(tab, "Delivery is paused", "incident 12", "Replaced by sorter2")
