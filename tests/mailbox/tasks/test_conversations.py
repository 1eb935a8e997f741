"""TASK.HISTORY and TASK.USAGE: who reads which entries, the order of turns, and the claims of model calls."""

from collections.abc import Iterator
from typing import Any

import pytest

from mq9.common.config.limits import STEP_PAGE_BYTES
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes


@pytest.fixture(
    params=[False, pytest.param(True, marks=pytest.mark.slow)], ids=["server", "cluster"]
)
def desk(request: pytest.FixtureRequest) -> Iterator[TaskMailboxes]:
    with TaskMailboxes(request.param) as opened:
        opened.grant(
            "eve may send box", "eve may send other", "eve may send talk", "eve may receive talk"
        )
        yield opened


def say(desk: TaskMailboxes, box: str = "box") -> Reply:
    return good(
        desk.eve.command(
            f"MSG.SEND.{box}", b"hello", header_block(task="new", session="talk", context=1024)
        )
    ) | {"mail_address": box}


def turn(desk: TaskMailboxes, box: str = "box") -> Reply:
    say(desk, box)
    return desk.take(box)


def history(desk: TaskMailboxes, run: Reply, msg_id: str = "", **body: Any) -> Reply:
    return desk.call(
        "HISTORY", run, "boss", header_block(msg_id=msg_id), fence=run["fence"], **body
    )


def values(desk: TaskMailboxes, run: Reply) -> list[Any]:
    return [each["value"] for each in good(history(desk, run))["entries"]]


def test_entries_are_stored_once_and_keys_replace(desk: TaskMailboxes) -> None:
    run = turn(desk)
    for msg_id, value, key in (("a", 1, ""), ("a", 1, ""), ("b", 2, "state"), ("c", 3, "state")):
        good(history(desk, run, msg_id, append=value, key=key))
    good(desk.call("CANCEL", run))
    assert history(desk, run, append=4)["code"] == "TASK_ENDED"
    assert values(desk, turn(desk)) == [1, 3]


def test_entry_needs_the_callers_grant_for_the_session(desk: TaskMailboxes) -> None:
    run = turn(desk)
    desk.grant("eve may send box", "eve may receive talk")
    assert history(desk, run, append=1)["code"] == "FORBIDDEN"


def test_long_history_has_pages(desk: TaskMailboxes) -> None:
    run = turn(desk)
    for value in ("x" * STEP_PAGE_BYTES, "last"):
        good(history(desk, run, append=value))
    good(desk.eve.command("MSG.SEND.talk", b"in short " * 500, header_block(key="summary")))
    second = history(desk, run, after=history(desk, run)["next"])
    assert ([each["value"] for each in second["entries"]], second["summary"]) == (
        ["last"],
        "in short " * 500,
    )


def test_worker_reads_only_the_entries_of_its_mailbox(desk: TaskMailboxes) -> None:
    run = turn(desk)
    good(history(desk, run, append="own"))
    good(
        desk.eve.command(
            "MSG.SEND.talk", b'"copied"', header_block(history="plain", to="box", tags="history")
        )
    )
    assert (values(desk, run), values(desk, turn(desk, "other"))) == (["own"], [])
    without_context = desk.start(session="talk")
    assert (
        history(desk, without_context) == history(desk, without_context, append=1) == {"error": ""}
    )
    assert values(desk, run) == ["own"]
    desk.grant("eve may send box")
    assert history(desk, run)["code"] == "FORBIDDEN"


def test_turns_run_in_the_order_of_submission(desk: TaskMailboxes) -> None:
    first, second, third = (turn(desk) for _ in range(3))
    assert [history(desk, each, enter=True).get("waits") for each in (third, second, first)] == [
        True,
        True,
        None,
    ]
    for each in (second, third):
        good(desk.park(each, signals=["previous turn"]))
    good(desk.call("CANCEL", second))
    assert desk.ready() == []
    good(desk.update(first, "completed"))
    (woken,) = desk.ready()
    assert (woken["task"], history(desk, woken, enter=True)["entries"]) == (third["task"], [])
    good(desk.update(woken, "completed"))
    desk.check_nothing_stays()


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize(
    ("if_busy", "states"),
    [("interrupt", ["canceled", "submitted"]), ("refuse", ["working", "rejected"])],
)
def test_message_during_a_turn(
    desk: TaskMailboxes, if_busy: str, states: list[str], is_early: bool
) -> None:
    first = turn(desk)
    second = say(desk) if is_early else None
    good(history(desk, first, append="prompt", if_busy=if_busy))
    assert [desk.status(each)["state"] for each in (first, second or say(desk))] == states


def test_removed_session_ends_the_conversation(desk: TaskMailboxes) -> None:
    run = turn(desk)
    good(desk.boss.command("MAILBOX.REMOVE.talk", {}))
    assert history(desk, run, append=1) == {"error": ""}
    desk.wait(1)
    good(desk.boss.command("MAILBOX.CREATE", {"name": "talk"}))
    assert history(desk, run) == {"error": ""}


def test_parallel_subtasks_see_the_claims_of_each_other(desk: TaskMailboxes) -> None:
    def claim(run: Reply, calls: int) -> list[int]:
        return [
            each["model_calls"]
            for each in desk.call("USAGE", run, "boss", fence=run["fence"], model_calls=calls)[
                "usage"
            ]
        ]

    root = desk.start()
    good(desk.store(root, {"kind": "step", "name": "model", "usage": {}}))
    one, other = desk.child(root, "talk", "a"), desk.child(root, "other", "b")
    assert [claim(one, 1), claim(one, 1), claim(other, 2)] == [[2, 1], [2, 1], [4, 2]]
    good(desk.store(one, {"kind": "step", "name": "model", "usage": {}}))
    assert [claim(other, 0), claim(root, 2)] == [[2, 0], [3]]
