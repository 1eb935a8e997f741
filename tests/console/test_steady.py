"""A click, a tap or a key acts only on what it was aimed at, although the page changes."""

import pytest

from tests.broker.console_tasks import BOX, DOCUMENT, boss, see, submit, take, update
from tests.console.pages import COUNT_REQUESTS, advance, plan, shows, tab, visit
from tests.support.browser import Browser
from tests.support.console import checked_command, click, control, refresh, text_has
from tests.support.raw import RawClient

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]


def _button(schedule: str, text: str = "Run now") -> str:
    return control(text, f"tr[data-key='{BOX} {schedule}']")


def _dialog(tab: Browser) -> str:
    return str(tab.run("dialog.open ? dialog.innerText : ''"))


def _remove(boss: RawClient, name: str) -> None:
    checked_command(boss, f"SCHEDULE.REMOVE.{BOX}", {"name": name})


def _wait_for_refusal(tab: Browser) -> None:
    tab.wait_for("!notice.hidden && notice.innerText.includes('nothing was sent')")
    assert not _dialog(tab)
    tab.run("notice.hidden = true")


@pytest.fixture(autouse=True)
def _schedules(tab: Browser, boss: RawClient) -> None:
    for hours, name in enumerate(("first", "second", "third"), 2):
        plan(boss, name, 3600 * hours)
    visit(tab, "schedules", "third")


def test_button_under_the_pointer_keeps_its_place(tab: Browser, boss: RawClient) -> None:
    place = tab.place_of(_button("second"))
    tab.point_at(place)
    plan(boss, "earlier", 3600)
    refresh(tab)
    assert shows(tab, "earlier")
    assert tab.place_of(_button("second")) == pytest.approx(place, abs=1)
    _remove(boss, "earlier")
    _remove(boss, "first")
    plan(boss, "second", 36000)  # which sorts it to the end
    refresh(tab)
    assert not shows(tab, "first")
    tab.click_at(place)
    assert "“second”" in _dialog(tab)


def test_resting_pointer_never_acts_on_the_next_row(tab: Browser, boss: RawClient) -> None:
    place = tab.place_of(_button("first"))
    tab.point_at(place)
    _remove(boss, "first")
    refresh(tab)
    tab.click_at(place)
    _wait_for_refusal(tab)
    advance(tab, 9)
    tab.wait_for(f"!{text_has('first')}")
    advance(tab, 600)
    tab.click_at(place)
    _wait_for_refusal(tab)
    tab.click_at(tab.place_of(_button("second")))
    assert "“second”" in _dialog(tab)


@pytest.mark.parametrize(("seconds", "acts"), [(1.2, False), (4, True)])
def test_tap_needs_time_to_see_a_change(
    tab: Browser, boss: RawClient, seconds: float, acts: bool
) -> None:
    place = tab.place_of(_button("first"))
    _remove(boss, "first")
    refresh(tab)
    advance(tab, seconds)
    tab.tap_at(place)
    if acts:
        tab.wait_for("dialog.open && dialog.innerText.includes('“second”')")
    else:
        _wait_for_refusal(tab)


def test_button_with_a_new_meaning_is_refused(tab: Browser, boss: RawClient) -> None:
    place = tab.place_of(_button("third", "Pause"))
    tab.point_at(place)
    checked_command(boss, f"SCHEDULE.PAUSE.{BOX}", {"name": "third", "paused": True})
    refresh(tab)
    assert tab.run(f"document.elementFromPoint{place}.innerText") == "Resume"
    tab.click_at(place)
    _wait_for_refusal(tab)


def test_focus_stays_on_its_button(tab: Browser, boss: RawClient) -> None:
    tab.run(f"(window.focused = {_button('second')}).focus()")
    _remove(boss, "first")
    refresh(tab)
    assert tab.run("document.activeElement === focused")
    tab.press("Tab")
    tab.press("Enter")
    assert "While paused, “second”" in _dialog(tab)


def test_keys_do_nothing_in_a_row_that_has_ended(tab: Browser, boss: RawClient) -> None:
    tab.run(f"{_button('first')}.focus()")
    _remove(boss, "first")
    refresh(tab)
    tab.press("Tab")
    tab.press("Enter")
    _wait_for_refusal(tab)
    advance(tab, 9)
    tab.wait_for(f"!{text_has('first')}")
    tab.press("Enter")
    assert not _dialog(tab)


def test_keys_for_the_next_row_miss_its_successor(tab: Browser, boss: RawClient) -> None:
    tab.run(f"{_button('first', 'Pause')}.focus()")
    _remove(boss, "second")
    refresh(tab)
    for key in ("Tab", "Tab", "Enter"):  # past the link to the mailbox
        tab.press(key)
    _wait_for_refusal(tab)


def test_double_click_does_not_confirm_its_dialog(tab: Browser) -> None:
    tab.click_at(tab.place_of(_button("first", "Pause")))
    place = tab.place_of(control("Pause", "dialog"))
    tab.run(COUNT_REQUESTS)
    tab.click_at(place, clicks=2)
    assert not tab.run("requests.some((each) => each.startsWith('SCHEDULE.PAUSE'))")
    tab.click_at(place)
    tab.wait_for(text_has("paused"))


def _ask(boss: RawClient, text: str, task: str = "") -> str:
    task = task or submit(boss)
    update(boss, take(boss), "input-required", event=text, ask={"type": "boolean"})
    return task


@pytest.mark.parametrize("device", ["finger", "keys"])
def test_answer_in_a_list_misses_the_next_question(
    tab: Browser, boss: RawClient, device: str
) -> None:
    _, second, _ = (_ask(boss, f"Refund {number}?") for number in range(3))
    visit(tab, f"tasks/{BOX}/asking", "Cancel all")
    place = tab.place_of(control("Yes", "tbody tr:nth-child(2)"))
    if device == "keys":
        tab.run(f"{control('No', '.answers')}.focus()")
    checked_command(boss, f"TASK.CANCEL.{BOX}.{second}")
    refresh(tab)
    advance(tab, 4)
    if device == "keys":
        for key in ("Tab", "Tab", "Tab", "Enter"):  # past the check box and the link
            tab.press(key)
    else:
        tab.tap_at(place)
    _wait_for_refusal(tab)


@pytest.mark.parametrize("page", ["inbox", "task"])
@pytest.mark.parametrize("device", ["mouse", "keys"])
def test_question_that_has_appeared_can_be_answered(
    tab: Browser, boss: RawClient, page: str, device: str
) -> None:
    task = submit(boss)
    visit(tab, f"{page}/{BOX}/{task}", "for you" if page == "inbox" else "Cancel task")
    tab.press("Tab")
    _ask(boss, "Refund?", task)
    refresh(tab)
    if device == "keys":
        tab.run(f"{control('Yes')}.focus()")
        tab.press("Enter")
    else:
        tab.click_at(tab.place_of(control("Yes")))
    see(tab, "Answered by boss")


def test_button_that_has_appeared_opens_its_dialog(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "AGENT.REGISTER", {"name": "sorter", "mailbox": BOX})
    visit(tab, "agent/sorter", "Try it")
    checked_command(boss, f"MAILBOX.PAUSE.{BOX}", {"reason": "for a long while " * 10})
    refresh(tab)
    tab.click_at(tab.place_of(control("Resume delivery")))
    assert "Resume delivery" in _dialog(tab)


def test_outcome_of_an_own_action_refuses_nothing(tab: Browser, boss: RawClient) -> None:
    for number in range(3):
        submit(boss, mq9_msg_id=f"order-{number}")
    visit(tab, f"tasks/{BOX}/open", "Cancel all")
    for number in (2, 1):
        tab.click_at(tab.place_of("main.querySelector('.selectable input')"))
        assert shows(tab, "1 selected")
        tab.run(click("Cancel", ".selection"))
        tab.click_at(tab.place_of("dialog.querySelector('.primary')"))
        tab.wait_for(f"!dialog.open && !{text_has(f'order-{number}')}")
