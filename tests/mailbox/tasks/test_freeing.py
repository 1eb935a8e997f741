"""A snapshot replaces steps, signals and subtasks."""

import pytest

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.journals import V1, begin, report


def names(desk, run):
    return [each["name"] for each in desk.steps(run)["steps"]]


def test_snapshot_frees_steps_signals_and_subtasks(desk):
    run = begin(desk, *"bcdef")
    for name in ("unread", "read"):
        good(desk.signal(run, name, msg_id=name))
    child = desk.child(run)
    good(desk.update(desk.child(child, "other"), "completed"))
    good(desk.update(child, "completed"))
    desk.child(run, key="open")
    children = [each["node"] for each in desk.tree(run) if each.get("parent") == ""]
    for _ in range(2):  # a request can be repeated
        good(
            report(
                desk,
                run,
                snapshot=1,
                free={"steps": [[5, 5], [2, 3], [3, 3]], "signals": [2], "children": children},
            )
        )
    assert names(desk, run) == ["charge", "d", "f"]
    assert [each["name"] for each in desk.call("SIGNALS", run)["signals"]] == ["unread"]
    assert desk.call("SIGNALS", run, after=1)["next"] == 2
    assert desk.signal(run, "read", msg_id="read")["duplicate"]
    assert [each["key"] for each in desk.tree(run)[1:]] == ["open"]
    assert desk.status(run, details=True)["children"] == 1
    good(desk.update(run, "failed"))
    desk.check_nothing_stays()


@pytest.mark.parametrize(
    ("start", "snapshot", "kept"),
    [(None, 7, ["charge", "c"]), ("c", 7, ["charge"]), ("charge", None, [])],
)
def test_retry_keeps_the_snapshot_unless_it_starts_before(desk, start, snapshot, kept):
    run = begin(desk, "b")
    good(report(desk, run, snapshot=7, free={"steps": [[2, 2]]}))
    good(desk.store(run, "c", state="failed"))
    assert desk.steps(run, snapshot=True)["snapshot"] == 7
    assert "snapshot" not in desk.call("STEPS", run, snapshot=True)
    good(desk.call("RETRY", run, from_step=start))
    again = desk.take(**V1)
    assert (desk.status(run, fence=again["fence"]).get("snapshot"), names(desk, run)) == (
        snapshot,
        kept,
    )
    assert ("mq9-continued" in again["headers"]) == bool(snapshot)
    good(desk.update(again, "completed"))
    assert "snapshot" not in desk.steps(run, snapshot=True)
    desk.check_nothing_stays()


def test_free_needs_a_snapshot_and_valid_ranges(desk):
    run = begin(desk)
    assert "needs a snapshot" in report(desk, run, free={"steps": [[1, 1]]})["error"]
    assert "ranges" in report(desk, run, snapshot=1, free={"steps": [[2, 1]]})["error"]
    assert names(desk, run) == ["charge"]


def test_signal_that_no_step_has_read_is_visible(desk):
    run = begin(desk)
    for name in ("paid", "refunded"):
        good(desk.signal(run, name))
    good(desk.store(run, {"kind": "signal", "name": "paid", "ref": 1}, state="completed"))
    assert [each["name"] for each in desk.call("GET", run, why=True)["unread_signals"]] == [
        "refunded"
    ]


def test_cut_list_of_unread_signals_says_so(desk):
    run = begin(desk)
    for _ in range(100):
        good(desk.signal(run, "paid"))
    assert "more_unread_signals" not in desk.call("GET", run, details=True)
    good(desk.signal(run, "paid"))
    reply = desk.call("GET", run, details=True)
    assert (len(reply["unread_signals"]), reply["more_unread_signals"]) == (100, True)
