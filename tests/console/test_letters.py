"""Dead letters, quarantines and the removal of a mailbox: an action applies to what was shown."""

import json
from typing import Any

import pytest

from mq9.cli.mailboxes.redrive import GROUP
from tests.support.browser import Browser
from tests.support.console import (
    DOCUMENT,
    checked_command,
    click,
    confirm,
    control,
    fill_in,
    log_in,
    text_has,
)
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT"]  # for the fixture `server`

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

BOX, FAILED = "letters.in", "letters.failed"
CARD = b"4111 1111 1111 1111"
CLOSED = "!document.querySelector('dialog').open"


def connect(server: ServerProcess, user: str) -> RawClient:
    login: dict[str, Any] = {"user": user, "pass": f"{user[0]} secret"}
    return server.raw(**login)


@pytest.fixture
def boss(server: ServerProcess) -> RawClient:
    client = connect(server, "boss")
    checked_command(client, "MAILBOX.CREATE", {"name": BOX, "dead_letter": FAILED})
    return client


def dialog_has(text: str) -> str:
    return f"document.querySelector('dialog[open]')?.innerText.includes({json.dumps(text)})"


def fetch(client: RawClient, group: str, address: str = BOX) -> list[dict[str, Any]]:
    config = {"max_wait_ms": 0, "fence": True, "hold": True}
    body = {"group_name": group, "deliver": "earliest", "encoding": "text", "config": config}
    return list(checked_command(client, f"MSG.FETCH.{address}", body)["messages"])


def ack(client: RawClient, group: str, message: dict[str, Any], address: str, **more: Any) -> None:
    body = {"group_name": group, "msg_id": message["msg_id"], "fence": message["fence"]}
    checked_command(client, f"MSG.ACK.{address}", body | more)


def process(client: RawClient, group: str, outcome: str = "done") -> int:
    messages = fetch(client, group)
    for each in messages:
        ack(client, group, each, BOX, outcome=outcome)
    return len(messages)


def add(client: RawClient, kind: str, count: int) -> None:
    """Add ordinary or quarantined messages, or dead letters of the group `billing`."""
    for _ in range(count):
        checked_command(client, f"MSG.SEND.{BOX}", CARD if kind == "held" else b"order")
    if kind == "dead":
        assert process(client, "audit") == process(client, "billing", "dead") == count


def ids_in(client: RawClient, address: str) -> list[int]:
    return [each["msg_id"] for each in checked_command(client, f"MSG.QUERY.{address}")["messages"]]


def confirm_with_keys(tab: Browser) -> None:
    while not tab.run("document.activeElement.matches('dialog .primary')"):
        tab.press("Tab")
    tab.press("Enter")


def test_returned_letters_reach_only_their_group(
    chromium: Browser, server: ServerProcess, boss: RawClient
) -> None:
    add(boss, "dead", 2)
    log_in(chromium, server, "boss", f"mailbox/{FAILED}")
    chromium.wait_for(text_has("(group billing)"))
    chromium.run(f"{control('Return all')}.focus()")
    chromium.press("Enter")
    chromium.wait_for(dialog_has("Return 2 dead letters"))
    confirm_with_keys(chromium)
    chromium.wait_for(text_has("0 messages"))
    assert [process(boss, group) for group in ("audit", "billing", "later")] == [0, 2, 2]


def test_letter_of_a_removed_group_needs_another(
    chromium: Browser, server: ServerProcess, boss: RawClient
) -> None:
    add(boss, "dead", 1)
    checked_command(boss, f"GROUP.REMOVE.{BOX}", {"group_name": "billing"})
    process(boss, "accounts")
    log_in(chromium, server, "boss", f"mailbox/{FAILED}")
    chromium.wait_for(click("Return all"))
    chromium.run(confirm())
    chromium.wait_for(dialog_has("'billing', which gave this letter up, is gone"))
    chromium.run(f"{fill_in('fallback_group', 'accounts')}; {confirm()}")
    chromium.wait_for(CLOSED)
    assert (process(boss, "audit"), process(boss, "accounts")) == (0, 1)


@pytest.mark.parametrize(
    ("title", "kind", "address", "count"),
    [
        ("Release 3 quarantined messages", "held", "review", 3),
        ("Reject 51 quarantined messages", "held", "review", 51),  # more than a page
        ("Return 3 dead letters", "dead", FAILED, 3),
        ("Delete 51 messages", "plain", BOX, 51),
    ],
    ids=["release", "reject", "return", "delete"],
)
def test_all_means_the_messages_that_were_counted(
    chromium: Browser,
    server: ServerProcess,
    boss: RawClient,
    *,
    title: str,
    kind: str,
    address: str,
    count: int,
) -> None:
    add(boss, kind, count)
    log_in(chromium, server, "rita" if kind == "held" else "boss", f"mailbox/{address}")
    chromium.wait_for(click(f"{title.split(maxsplit=1)[0]} all"))
    chromium.wait_for(dialog_has(title))
    add(boss, kind, 2)
    confirm_with_keys(chromium)
    chromium.wait_for(CLOSED)
    assert ids_in(boss, address) == [count + 1, count + 2]


@pytest.mark.parametrize(
    ("verb", "report"),
    [
        ("Reject", "1 message rejected.\n1 not rejected: rita has already released it"),
        ("Release", "1 message released.\n1 not released: anna has already rejected it"),
    ],
    ids=["reject", "release"],
)
def test_review_says_who_has_acted_first(
    chromium: Browser, server: ServerProcess, boss: RawClient, verb: str, report: str
) -> None:
    add(boss, "held", 2)
    log_in(chromium, server, "rita" if verb == "Release" else "anna", "mailbox/review")
    chromium.wait_for(click(f"{verb} all"))
    if verb == "Release":
        checked_command(connect(server, "anna"), "MSG.DELETE.review.1")
    else:
        rita = connect(server, "rita")
        first, second = fetch(rita, GROUP, "review")
        ack(rita, GROUP, first, "review", sends=[{"to": BOX, "payload": CARD.decode()}])
        ack(rita, GROUP, second, "review", outcome="release")
    confirm_with_keys(chromium)
    chromium.wait_for(dialog_has(f"{report}, so this had no effect"))
    assert (ids_in(boss, "review"), ids_in(boss, BOX)) == ([], [1])


def test_return_finishes_what_a_crash_has_left(
    chromium: Browser, server: ServerProcess, boss: RawClient
) -> None:
    """The first letter is acknowledged but stored, as 0.11 left it. The second is still leased."""
    add(boss, "dead", 3)
    first, second, third = fetch(boss, GROUP, FAILED)
    ack(boss, GROUP, first, FAILED)
    ack(boss, GROUP, third, FAILED, outcome="release")
    log_in(chromium, server, "boss", f"mailbox/{FAILED}")
    chromium.wait_for(click("Return all"))
    chromium.run(confirm())
    while ids_in(boss, FAILED) != [2]:
        assert not chromium.run(dialog_has("returned."))
    ack(boss, GROUP, second, FAILED, outcome="release")
    chromium.wait_for(f"{CLOSED} && {text_has('0 messages')}")
    assert (process(boss, "audit"), process(boss, "billing")) == (0, 2)


def test_dead_letter_links_to_its_task(
    chromium: Browser, server: ServerProcess, boss: RawClient
) -> None:
    task = checked_command(boss, f"MSG.SEND.{BOX}", b"order", mq9_task="new")["task"]
    process(boss, "workers", "dead")
    log_in(chromium, server, "boss", f"mailbox/{FAILED}")
    chromium.wait_for(click("Task", ".selectable"))
    chromium.wait_for(f"location.hash === '#/task/{BOX}/{task}' && {text_has('failed')}")


def test_removal_asks_again_for_a_replaced_message(
    chromium: Browser, server: ServerProcess, boss: RawClient
) -> None:
    checked_command(boss, f"MSG.SEND.{BOX}", b"seen")
    log_in(chromium, server, "boss", f"mailbox/{BOX}")
    chromium.wait_for(click("Remove the mailbox"))
    chromium.wait_for(dialog_has("1 message"))
    checked_command(boss, f"MSG.DELETE.{BOX}.1")
    checked_command(boss, f"MSG.SEND.{BOX}", b"unseen")
    confirm_with_keys(chromium)
    chromium.wait_for(dialog_has("Nothing was removed"))
    assert ids_in(boss, BOX) == [2]


def test_removal_counts_and_asks_again_for_more(
    chromium: Browser, server: ServerProcess, boss: RawClient
) -> None:
    def add_work(name: str) -> None:
        checked_command(boss, f"MSG.SEND.{BOX}", b"order", mq9_task="new")
        schedule = {"name": name, "every": 3600, "message": {"payload": "x"}}
        checked_command(boss, f"SCHEDULE.SET.{BOX}", schedule)

    add_work("hourly")
    log_in(chromium, server, "boss", f"mailbox/{BOX}")
    chromium.wait_for(click("Remove the mailbox"))
    chromium.wait_for(dialog_has("1 open task\n1 schedule\n1 message"))
    add_work("second")
    confirm_with_keys(chromium)
    chromium.wait_for(dialog_has("Nothing was removed"))
    assert chromium.run(dialog_has("2 open tasks\n2 schedules\n2 messages"))
    assert ids_in(boss, BOX) == [1, 2]
    confirm_with_keys(chromium)
    chromium.wait_for("location.hash === '#/mailboxes'")
    assert boss.call(f"$mq9.AI.MAILBOX.INFO.{BOX}".encode())["code"] == "MAILBOX_NOT_FOUND"
