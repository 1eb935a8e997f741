"""The action `tag` marks a task for everything that `reject` would refuse in it."""

from collections.abc import Callable

import pytest

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply
from tests.policy.policy_mailboxes import PolicyMailboxes, desk  # noqa: F401  # a fixture
from tests.policy.samples import CARD, IBAN

# ruff: noqa: F811  # the tests use the fixture

PLACES: dict[str, Callable[[PolicyMailboxes, Reply], Reply]] = {
    "step": lambda desk, run: desk.store(run, {"kind": "step", "name": "a", "value": CARD}),
    "result": lambda desk, run: desk.update(run, "completed", result=CARD),
    "event": lambda desk, run: desk.update(run, "working", event=CARD),
    "snapshot": lambda desk, run: desk.update(run, "working", snapshot=CARD),
    "question": lambda desk, run: desk.ask(run, choices=[CARD, "no"]),
    "signal": lambda desk, run: desk.signal(run, "paid", value=CARD),
    "part": lambda desk, run: desk.emit(run, CARD),
    "failure": lambda desk, run: desk.update(run, "failed", reason=CARD),
    "exception": lambda desk, run: desk.ack(run, "retry", reason=CARD),
    "cancellation": lambda desk, run: desk.call("CANCEL", run, reason=CARD),
}


def _tagged(desk: PolicyMailboxes) -> list[str]:
    found = good(desk.boss.command("TASK.LIST.box", {"tags": ["policy:card"]}))
    return [each["task"] for each in found["tasks"]]


@pytest.mark.parametrize("place", PLACES)
def test_tag_marks_what_reject_refuses(desk: PolicyMailboxes, place: str) -> None:
    desk.use("card=reject")
    refused, marked, _clean = desk.start(), desk.start(tags="own"), desk.start()
    reply = PLACES[place](desk, refused)
    assert "content policy: card" in reply["error"] + desk.status(refused).get("reason", "")
    desk.use("card=tag")
    good(PLACES[place](desk, marked))
    assert (desk.tags(marked), _tagged(desk)) == (["own", "policy:card"], [marked["task"]])


def test_tags_survive_a_restart_and_leave_no_rows(desk: PolicyMailboxes) -> None:
    desk.use("card=tag iban=tag")
    run = desk.start()
    good(desk.emit(run, CARD))
    good(desk.update(run, "completed", result=[CARD, IBAN]))
    desk.restart()
    assert desk.tags(run) == ["policy:card", "policy:iban"]
    desk.check_nothing_stays()
