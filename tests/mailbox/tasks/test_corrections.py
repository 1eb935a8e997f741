"""TASK.CORRECT: a failed task runs again with a new input."""

import json

import pytest

from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.writing.large_files import File
from tests.policy.samples import CARD


def failed(desk, *steps, **headers):
    run = desk.start(b"wrong", **headers)
    good(desk.store(run, *steps, state="failed"))
    return run


def correct(desk, run, payload=b"right", choice=None, user="eve", **headers):
    if choice is not None:
        headers["retry"] = json.dumps(choice)
    subject = f"TASK.CORRECT.box.{run['task']}"
    return desk.client(user).command(subject, payload, header_block(**headers))


def names_of_steps(desk, run):
    return [row["name"] for row in desk.steps(run)["steps"]]


def test_new_input_replaces_the_old_one_in_later_runs(desk):
    run = failed(desk, priority="urgent", tags="eu", fair_key="shop", type="text")
    for _ in range(2):  # the reply is lost
        assert good(correct(desk, run, b"7", type="json", msg_id="once"))["state"] == "submitted"
    desk.restart()
    [again] = desk.ready()
    assert (again["task"], again["payload"], again["priority"]) == (run["task"], "7", "urgent")
    kept = [again["headers"][f"mq9-{name}"] for name in ("type", "tags", "fair-key")]
    assert kept == ["json", "eu", "shop"]

    desk.park_for(again, 1)
    desk.wait(2)
    after_wait = desk.take()
    good(desk.update(after_wait, "failed"))
    good(desk.call("RETRY", run))
    after_retry = desk.take()
    assert after_wait["payload"] == after_retry["payload"] == "7"
    good(desk.update(after_retry, "completed"))
    events = desk.status(run)["events"]
    [event] = [each for each in events if each.get("reason") == "its input was corrected"]
    assert (events[0]["message"]["payload"], event["message"]["payload"]) == ("wrong", "7")
    desk.check_nothing_stays()


@pytest.mark.parametrize(
    ("choice", "kept", "new_round"),
    [
        ({"keep_steps": True}, ["charge", "ship"], 0),
        ({"from_step": "ship"}, ["charge"], 1),
        ({"from_step": 2}, ["charge"], 1),
        ({"from_step": ""}, [], 1),
    ],
)
def test_recorded_steps_need_a_choice(desk, choice, kept, new_round):
    run = failed(desk, "charge", "ship")
    assert "choose what stays" in correct(desk, run)["error"]
    assert desk.ready() == []
    good(correct(desk, run, choice=choice))
    assert (names_of_steps(desk, run), desk.steps(run)["round"]) == (kept, new_round)
    assert desk.steps(run).get("corrected_at") == (2 if kept else None)
    assert desk.take()["payload"] == "right"


def test_subtask_without_a_step_needs_a_choice_too(desk):
    run = desk.start()
    good(desk.update(desk.child(run), "completed"))
    good(desk.update(run, "failed"))
    assert "choose what stays" in correct(desk, run)["error"]


def test_refused_correction_changes_nothing(desk):
    run = desk.start(b"wrong")
    assert correct(desk, run)["code"] == "TASK_CHANGED"
    good(desk.store(run, "charge", state="failed"))
    for choice, cause in (
        ({"keep_steps": True, "from_step": ""}, "either"),
        ({"keep_step": True}, "unknown field"),
        ({"from_step": "pack"}, "no step"),
        ({"keep_steps": True, "if_generation": 1}, "has changed"),
    ):
        assert cause in correct(desk, run, choice=choice)["error"]
    assert "sealed" in correct(desk, run, choice={"from_step": ""}, sealed="1 key")["error"]
    status = desk.status(run, details=True)
    assert (status["state"], status["input"]["payload"], status["steps"]) == ("failed", "wrong", 1)
    assert "sealed" in correct(desk, failed(desk, sealed="1 key"))["error"]


def test_compensated_steps_cannot_stay(desk):
    run = failed(desk, "charge", {"kind": "cleanup", "name": "refund"})
    cleanup = desk.take()
    assert correct(desk, run, choice={"from_step": ""})["code"] == "UNAVAILABLE"
    good(desk.update(cleanup, "failed"))
    assert "needs the input" in correct(desk, cleanup, user="boss")["error"]
    good(desk.call("RETRY", cleanup, "boss"))
    good(desk.update(desk.take(), "completed"))
    assert "cannot stay" in correct(desk, run, choice={"keep_steps": True})["error"]
    good(correct(desk, run, choice={"from_step": ""}))
    assert names_of_steps(desk, run) == []


def test_grants_and_policy_apply_to_the_new_input(desk):
    run = failed(desk)
    large = File(parts=(b"x" * 1000, b"y" * 1000)).put(desk.eve)
    card = File(parts=(CARD.encode(),)).put(desk.eve)

    def codes(payload, file):
        reference = json.dumps(file.reference()).encode()
        return {
            correct(desk, run, payload).get("code"),
            correct(desk, run, reference, object=file.header).get("code"),
            correct(desk, run, b"[%b]" % reference, files=f"{file.header} box").get("code"),
        }

    desk.grant("eve may receive box")
    assert correct(desk, run)["code"] == "FORBIDDEN"
    desk.grant("eve may send box max-bytes=1KiB")
    assert codes(b"x" * 2000, large) == {"FORBIDDEN"}
    for action in ("reject", "quarantine into=review"):
        desk.grant("eve may send box", f"check box card={action}")
        assert codes(CARD.encode(), card) == {"POLICY_VIOLATION"}
    desk.grant("eve may send box", "check box card=tag")
    good(correct(desk, run, CARD.encode(), cleanup="x", fair_key="other"))
    headers = desk.take()["headers"]
    assert headers["mq9-tags"] == "policy:card"
    assert not {"mq9-cleanup", "mq9-fair-key"} & set(headers)


def test_files_of_the_new_input_replace_the_old_ones(desk):
    old, new, whole = (File().put(desk.eve) for _ in range(3))
    run = failed(desk, files=f"{old.header} box")
    good(correct(desk, run, files=f"{new.header} box"))
    again = desk.take()
    assert again["headers"]["mq9-files"] == f"{new.header} box"
    good(desk.update(again, "failed"))

    reference = json.dumps(whole.reference()).encode()
    for _ in range(2):  # the reply is lost
        good(correct(desk, run, reference, object=whole.header, msg_id="once"))
    again = desk.take()
    assert (again["headers"]["mq9-object"], "mq9-files" in again["headers"]) == (
        whole.header,
        False,
    )
    good(desk.update(again, "failed"))
    desk.wait(7200)  # longer than an upload without an owner stays
    assert [each.exists(desk.eve) for each in (old, new, whole)] == [False, False, True]

    good(correct(desk, run))
    again = desk.take()
    assert "mq9-object" not in again["headers"]
    good(desk.update(again, "completed"))
    desk.check_nothing_stays()


def test_conversation_gets_and_loses_both_inputs(desk):
    def inputs_in(box):
        messages = desk.boss.command(f"MSG.QUERY.{box}", {"encoding": "text"})["messages"]
        return [each["payload"] for each in messages if each["payload"] in ("wrong", "right")]

    desk.grant("eve may send box", "eve may send talk")
    run = failed(desk, session="talk")
    good(correct(desk, run))
    good(desk.update(desk.take(), "completed"))
    assert inputs_in("talk") == ["wrong", "right"]
    good(desk.call("DELETE", run, "boss"))
    desk.wait(5)
    assert inputs_in("talk") == inputs_in("box") == []
