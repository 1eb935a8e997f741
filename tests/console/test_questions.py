"""A closed question keeps its place and says who has answered, and input reaches no other one."""

import json
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.passwords import hash_password
from tests.broker.console_tasks import BOX, boss, see, submit, tab, take, update
from tests.broker.console_tasks import DOCUMENT as USERS
from tests.conftest import MakeServer
from tests.support.browser import Browser
from tests.support.console import checked_command, click, confirm, control, log_in, refresh
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["boss", "tab"]  # fixtures
pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

DOCUMENT = f"""{USERS}
user vera password={hash_password("v secret")}
vera may receive letters.>
"""
CARDS = "[...document.querySelectorAll('.cards section')]"
SEARCHES = """(async () => {
  const [{ client }, { overview }] = [await import('./session.js'), await import('./overview.js')];
  const [request, commands] = [client.request, []];
  client.request = (...all) => (commands.push(all[0]), request.apply(client, all));
  await overview({ state: %s, parts: [] }).finally(() => delete client.request);
  return [...new Set(commands.filter((each) => /FIND|LS/.test(each)))];
})()"""
OFFERED = "[...document.querySelectorAll('main .answers button')].map((each) => each.innerText)"


@pytest.fixture
def rita(server: ServerProcess) -> RawClient:
    """A colleague, who may only send."""
    login: dict[str, Any] = {"user": "rita", "pass": "r secret"}
    return server.raw(**login)


def ask(boss: RawClient, text: str, **form: Any) -> str:
    task = submit(boss)
    update(boss, take(boss), "input-required", event=text, ask=form or {"type": "boolean"})
    return task


def ask_in_subtasks(boss: RawClient, *texts: str, **form: Any) -> str:
    """Returns the parent."""
    parent = submit(boss)
    fence = take(boss)["fence"]
    checked_command(boss, "MAILBOX.CREATE", {"name": "inner"})
    for text in texts:
        request = {"fence": fence, "key": text, "sends": [{"to": "inner", "payload": "part"}]}
        checked_command(boss, f"TASK.SUBMIT.{BOX}.{parent}", request)
        run = take(boss, "inner")
        update(boss, run, "input-required", "inner", event=text, ask={"type": "boolean", **form})
    return parent


def open_questions(client: RawClient, task: str) -> list[Any]:
    reply = checked_command(client, f"TASK.GET.{BOX}.{task}", {"questions_mark": ""})
    return list(reply["questions"])


def answer(client: RawClient, task: str, value: object) -> None:
    request = {"id": open_questions(client, task)[0]["id"], "answer": value}
    checked_command(client, f"TASK.ANSWER.{BOX}.{task}", request)


def show(tab: Browser, page: str, *texts: str) -> None:
    tab.run(f"main.replaceChildren(); location.hash = '#/{page}'")
    see(tab, *texts)


def boxes(tab: Browser) -> list[dict[str, float]]:
    return list(tab.run(f"{CARDS}.map((each) => each.getBoundingClientRect().toJSON())"))


def see_in_first_card(tab: Browser, text: str) -> None:
    refresh(tab)
    tab.wait_for(f"{CARDS}[0].innerText.includes({json.dumps(text)})")


def press_on(tab: Browser) -> None:
    """The keys for No after Yes, again and again."""
    for _ in range(4):
        tab.press("Tab")
        tab.press("Enter")
    assert "the question is closed" in tab.run("notice.innerText")


def test_keys_for_an_answered_question_reach_no_other(
    tab: Browser, boss: RawClient, rita: RawClient
) -> None:
    first, second = ask(boss, "Refund 1?"), ask(boss, "Refund 2?")
    show(tab, "inbox", "Refund 2?")
    tab.run(f"{control('Yes')}.focus()")
    places = boxes(tab)
    answer(rita, first, False)
    see_in_first_card(tab, "Answered by rita: “No”")
    assert boxes(tab) == places
    press_on(tab)
    assert len(open_questions(boss, second)) == 1

    for key in ("Tab", "Tab", "Tab", "Tab", "Enter"):  # Yes, No, the link, and the next Yes
        tab.press(key)
    see(tab, "Answered by boss: “Yes”")
    tab.run(click("Hide the closed questions"))
    assert boxes(tab) == []


def test_tap_for_an_answered_question_reaches_no_other(
    tab: Browser, boss: RawClient, rita: RawClient
) -> None:
    tab.call(
        "Emulation.setDeviceMetricsOverride",
        width=360,
        height=800,
        deviceScaleFactor=1,
        mobile=True,
    )
    first, second = ask(boss, "Refund 1?", type="string"), ask(boss, "Refund 2?", type="string")
    show(tab, "inbox", "Refund 2?")
    point, places = tab.place_of(control("Answer")), boxes(tab)
    answer(rita, first, "a long answer " * 100)
    see_in_first_card(tab, "by rita")
    tab.tap_at(point)
    tab.click_at(point)
    assert (boxes(tab), tab.run("dialog.open")) == (places, False)
    assert len(open_questions(boss, second)) == 1


@pytest.mark.parametrize("page", ["inbox", "question", "task"])
def test_next_question_of_a_task_gets_its_own_card(
    tab: Browser, boss: RawClient, rita: RawClient, page: str
) -> None:
    task = ask(boss, "Refund 5?")
    show(tab, f"{page}/{BOX}/{task}", "Refund 5?")
    tab.run(f"{control('Yes')}.focus()")
    places = boxes(tab)
    answer(rita, task, True)
    update(boss, take(boss), "input-required", event="Refund 5000?", ask={"type": "boolean"})
    see_in_first_card(tab, "Answered by rita: “Yes”")
    see(tab, "Refund 5000?")
    assert boxes(tab)[:1] == places
    tab.press("Enter")
    press_on(tab)
    assert len(open_questions(boss, task)) == 1


def test_card_says_why_nobody_has_answered(tab: Browser, boss: RawClient) -> None:
    canceled, deleted = ask(boss, "Canceled?"), ask(boss, "Deleted?")
    ask(boss, "Expired?", type="boolean", timeout_ms=4000)
    ask(boss, "By default?", type="boolean", timeout_ms=4000, default=False)
    show(tab, "inbox", "By default?")
    places = boxes(tab)
    for task in (canceled, deleted):
        checked_command(boss, f"TASK.CANCEL.{BOX}.{task}")
    checked_command(boss, f"TASK.DELETE.{BOX}.{deleted}")
    see(tab, "without an answer: canceled", "has been removed", "has expired")
    see(tab, "the default, at the deadline: “No”")
    assert (boxes(tab), tab.run(OFFERED)) == (places, [])


@pytest.mark.parametrize(
    ("user", "outcome"), [("boss", "by boss: “No”"), ("rita", "Answered by boss")]
)
def test_subtask_keeps_its_card(
    tab: Browser, boss: RawClient, server: ServerProcess, user: str, outcome: str
) -> None:
    parent = ask_in_subtasks(boss, "Refund 1?", "Refund 2?")
    log_in(tab, server, user, f"question/{BOX}/{parent}")
    see(tab, "Refund 1?", "Refund 2?")
    tab.run(f"{control('Yes')}.focus()")
    answer(boss, parent, False)
    see_in_first_card(tab, outcome)
    press_on(tab)
    assert len(open_questions(boss, parent)) == 1
    show(tab, "inbox", "for you")
    show(tab, f"question/{BOX}/{parent}", outcome if user == "boss" else "a subtask\tboss")


def test_held_key_answers_nothing(tab: Browser, boss: RawClient) -> None:
    task = ask(boss, "Refund?")
    show(tab, "inbox", "Refund?")
    tab.run(f"{control('Yes')}.focus()")
    held = {"key": "Enter", "text": "\r", "windowsVirtualKeyCode": 13, "autoRepeat": True}
    tab.call("Input.dispatchKeyEvent", type="keyDown", **held)
    tab.press("Tab")
    tab.press("Enter")
    see(tab, "Answered by boss: “No”")
    assert not open_questions(boss, task)


def test_late_answer_says_who_was_first(tab: Browser, boss: RawClient, rita: RawClient) -> None:
    task = ask(boss, "Which day?", type="string")
    show(tab, "inbox", "Which day?")
    tab.run(click("Answer", ".answers"))
    tab.type("Friday")
    answer(rita, task, "Monday")
    update(boss, take(boss), "completed")
    tab.run(confirm())
    tab.wait_for("dialog.innerText.includes('had no effect: rita has answered first')")
    see(tab, "Your answer had no effect. Answered by rita: “Monday”")
    tab.press("Escape")
    tab.wait_for("document.activeElement.closest('.sent')")


def test_late_answer_in_a_list_says_who_was_first(
    tab: Browser, boss: RawClient, rita: RawClient
) -> None:
    task = ask(boss, "Refund?")
    show(tab, "tasks", "Refund?")
    tab.run(f"window.yes = {control('Yes')}")
    answer(rita, task, False)
    tab.run("yes.click()")
    tab.wait_for("notice.innerText.includes('had no effect: rita has answered first')")


def test_page_of_an_answered_question_shows_both(
    tab: Browser, boss: RawClient, rita: RawClient, server: ServerProcess
) -> None:
    task = ask(boss, "Which day?", type="string")
    answer(boss, task, "Monday")
    update(boss, take(boss), "input-required", event="Really?", ask={"type": "boolean"})
    answer(rita, task, True)
    update(boss, take(boss), "completed")
    log_in(tab, server, "rita", f"question/{BOX}/{task}")
    see(tab, "no open question")
    newer, older = tab.run("[...main.querySelectorAll('.closed')].map((each) => each.innerText)")
    assert all(each in older for each in ("Which day?", "by boss: “Monday”"))
    assert all(each in newer for each in ("Really?", "by rita: “Yes”"))


@pytest.mark.parametrize(
    ("user", "form"), [("boss", {"approvers": ["rita"]}), ("vera", {})], ids=["unlisted", "reader"]
)
def test_only_those_who_may_answer_get_buttons(
    tab: Browser, boss: RawClient, server: ServerProcess, user: str, form: dict[str, Any]
) -> None:
    task = ask(boss, "Refund?", type="boolean", **form)
    parent = ask_in_subtasks(boss, "Refund a part?", **form)
    log_in(tab, server, user, "")
    pages = [f"{page}/{BOX}/{each}" for page in ("task", "question") for each in (task, parent)]
    for page in (*pages, f"tasks/{BOX}/asking"):
        show(tab, page, "You are not among", "may answer: rita" if form else "need “send”")
        assert tab.run(OFFERED) == []


def test_overview_of_an_approver_links_to_the_inbox(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    ask(boss, "Refund?", type="boolean", approvers=["rita"])
    log_in(tab, server, "rita", "")
    see(tab, "1 question waits for your answer")
    tab.run(click("Open the inbox"))
    see(tab, "Refund?", "1 open question")


def test_overview_makes_no_search_that_must_fail(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    ask(boss, "Refund?", type="boolean", approvers=["rita"])
    log_in(tab, server, "rita", "")
    see(tab, "1 question waits for your answer")
    state: dict[str, Any] = {"questions": {"total": 1, "mailboxes": []}}
    # The broker's count can lag, so this may be the first drawing that asks whether she may list.
    tab.run(SEARCHES % json.dumps(state))
    assert tab.run(SEARCHES % json.dumps(state)) == ["TASK.FIND"]
    assert tab.run(SEARCHES % json.dumps(state | {"slots_unserved": 1})) == []


def test_overview_of_a_tenants_approver_links_to_the_inbox(
    chromium: Browser, start_server: MakeServer, tmp_path: Path
) -> None:
    tenant = f"""tenant letters
user tom groups=tenant:letters password={hash_password("t secret")}
tom may send letters.in
"""
    (tmp_path / "tenant").write_text(f"{DOCUMENT}{tenant}")
    server = start_server(access_file=str(tmp_path / "tenant"), monitor_port=0)
    login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
    owner = server.raw(**login)
    checked_command(owner, "MAILBOX.CREATE", {"name": BOX})
    ask(owner, "Refund?", type="boolean", approvers=["tom"])
    log_in(chromium, server, "tom", "")
    see(chromium, "1 thing needs your attention", "1 question waits for your answer")
    chromium.run(click("Open the inbox"))
    chromium.wait_for(click("Yes"))
    see(chromium, "Answered by tom: “Yes”")
