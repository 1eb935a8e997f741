"""TASK.DECIDE, the texts of a pause, and the search for tasks with replay warnings."""

import pytest
from msgspec.structs import replace

from broker_node.mailbox.state.task_record import TaskRecord
from mq9.common.config.limits import PAUSE_CALL_CHARS_MAX, PAUSE_TEXT_BYTES_MAX
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.support import old_rows

WORKER = {"journal": 2, "version": "v2"}
TOKEN = "t" * PAUSE_CALL_CHARS_MAX
WARNING = {"kind": "warning", "name": "charge", "error": "the argument amount differs"}


def begin(desk, **headers):
    good(desk.eve.send("box", b"work", task="new", **headers))
    run = desk.take(**WORKER)
    good(desk.store(run, "charge"))
    return run


def pause(desk, run, **fields):
    """Returns the generation that an operator then sees."""
    fields = {"reason": "amount differs", "call": TOKEN} | fields
    return good(desk.call("UPDATE", run, "boss", fence=run["fence"], pause=fields))["generation"]


def decide(desk, run, decision, generation, user="boss", **headers):
    header = header_block(**headers)
    return desk.call("DECIDE", run, user, header, decision=decision, if_generation=generation)


def decisions_of(desk, run, **body):
    rows = desk.steps(run, **body)["steps"]
    return [(row["name"], row["key"]) for row in rows if row["kind"] == "repair"]


def bulk(desk, action, user="boss", *, dry_run=False, **wanted):
    body = {"action": action, "dry_run": dry_run, "filter": {"waiting": "paused", **wanted}}
    reply = desk.client(user).command("TASK.BULK.box", body)
    while "next" in reply:
        reply = desk.client(user).command("TASK.BULK.box", body | {"after": reply["next"]})
    return reply


def with_warnings(desk):
    tasks = good(desk.boss.command("TASK.LIST.box", {"warnings": True}))["tasks"]
    return {each["task"]: each["warnings"] for each in tasks}


@pytest.mark.parametrize("decision", ["accept", "run"])
def test_decision_is_a_row_and_resumes_the_task(desk, decision):
    run = begin(desk)
    generation = pause(desk, run)
    desk.restart()
    assert desk.status(run, why=True)["waiting"]["decisions"] == ["accept", "run"]
    assert desk.ready(**WORKER) == []

    assert good(decide(desk, run, decision, generation))["state"] == "submitted"
    desk.restart()
    assert "an operator has decided" in desk.status(run)["events"][-1]["reason"]
    assert decisions_of(desk, run) == [(decision, TOKEN)]
    assert "order" not in desk.steps(run)["steps"][-1]
    assert desk.ready() == []  # a worker without a journal format
    good(desk.update(desk.take(**WORKER), "completed"))
    desk.check_nothing_stays()


def test_late_or_repeated_decision_spares_the_next_pause(desk):
    run = begin(desk)
    first = pause(desk, run, call="first")
    good(decide(desk, run, "accept", first, msg_id="once"))
    second = pause(desk, desk.take(**WORKER), call="second")

    good(decide(desk, run, "accept", first, msg_id="once"))  # its reply was lost
    assert decide(desk, run, "run", first)["code"] == "TASK_CHANGED"  # another operator
    assert desk.status(run, why=True)["waiting"]["code"] == "paused"
    good(decide(desk, run, "run", second))
    assert decisions_of(desk, run) == [("accept", "first"), ("run", "second")]


def test_refusals_name_their_cause(desk):
    run = begin(desk)
    assert "not paused" in decide(desk, run, "run", desk.status(run)["generation"])["error"]
    assert "kind of a step" in desk.store(run, {"kind": "repair", "name": "accept"})["error"]
    for call in (TOKEN + "t", "é"):
        refused = desk.call(
            "UPDATE", run, "boss", fence=run["fence"], pause={"reason": "r", "call": call}
        )
        assert "ASCII characters" in refused["error"]
    generation = pause(desk, run, call=None)
    assert desk.status(run, why=True)["waiting"]["decisions"] == []
    assert "cannot be decided" in decide(desk, run, "run", generation)["error"]
    assert "if_generation" in desk.call("DECIDE", run, "boss", decision="run")["error"]
    assert (decisions_of(desk, run), desk.ready(**WORKER)) == ([], [])


def test_decision_needs_the_grant_to_manage(desk):
    run = begin(desk)
    generation = pause(desk, run)
    desk.grant("eve may send, receive box")
    assert decide(desk, run, "run", generation, "eve")["code"] == "FORBIDDEN"
    assert bulk(desk, "run", "eve")["code"] == "FORBIDDEN"
    desk.grant("eve may manage box")
    good(decide(desk, run, "run", generation, "eve"))


def test_audit_log_has_the_decision_and_its_message():
    with TaskMailboxes(audit_retention_s=3600) as desk:
        desk.grant("eve may send box", "boss may receive $audit")
        run = begin(desk)
        good(decide(desk, run, "accept", pause(desk, run)))
        events = good(desk.boss.command("AUDIT.READ.0", {"offset": 0}))["events"]
    [event] = [each for each in events if each["command"] == "TASK.DECIDE"]
    assert event["detail"] == "accept"
    assert event["msg_ids"] == [[run["msg_id"], run["msg_id"]]]


def test_sealed_task_runs_a_call_but_accepts_none(desk):
    run = begin(desk, sealed="1 key")
    generation = pause(desk, run)
    assert desk.status(run, why=True)["waiting"]["decisions"] == ["run"]
    assert "sealed task" in decide(desk, run, "accept", generation)["error"]
    good(decide(desk, run, "run", generation))
    assert decisions_of(desk, run, repairs=True) == [("run", TOKEN)]
    assert decisions_of(desk, run) == []  # as a worker of release 0.7 asks


def test_decision_by_filter_spares_later_pauses(desk):
    runs = [begin(desk) for _ in range(5)]
    for run in runs[:2]:
        pause(desk, run)
    pause(desk, runs[2], call=None)
    pause(desk, runs[3], reason="address differs")
    counted = good(bulk(desk, "accept", dry_run=True, error="amount"))
    assert (counted["total"], desk.ready(**WORKER)) == (3, [])

    desk.wait(1)
    pause(desk, runs[4])
    result = good(bulk(desk, "accept", error="amount", until=counted["started_ms"]))
    assert (result["total"], result["done"]) == (3, 2)
    assert [each["task"] for each in result["failures"]] == [runs[2]["task"]]
    assert [len(decisions_of(desk, run)) for run in runs] == [1, 1, 0, 0, 0]
    assert {each["task"] for each in desk.ready(**WORKER)} == {run["task"] for run in runs[:2]}


def test_retry_from_a_step_named_run_skips_decisions(desk):
    run = begin(desk)
    good(decide(desk, run, "run", pause(desk, run)))
    good(desk.store(desk.take(**WORKER), "pay", "run", state="failed"))
    good(desk.call("RETRY", run, from_step="run"))
    assert [row["kind"] for row in desk.steps(run)["steps"]] == ["step", "repair", "step"]


def test_long_texts_of_a_pause_keep_their_end(desk):
    run, text = begin(desk), "/src/shop.py:17".rjust(PAUSE_TEXT_BYTES_MAX, "x")
    pause(desk, run, reason=text, expected=text, actual=text + "!")
    waiting = desk.status(run, why=True)["waiting"]
    assert waiting["text"].endswith(text)
    assert waiting["expected"] == waiting["actual"] == text


def test_tasks_with_warnings_are_listed_and_counted(desk):
    desk.grant("eve may send box", "boss may manage $mailboxes.>")
    warned, clean = begin(desk), begin(desk)
    good(desk.store(warned, WARNING, WARNING, state="completed"))
    good(desk.update(clean, "completed"))
    desk.restart()
    assert with_warnings(desk) == {warned["task"]: 2}
    assert desk.boss.command("TASK.COUNT.box", {"filter": {"warnings": True}})["total"] == 1
    found = good(desk.boss.command("TASK.FIND", {"warnings": True}))["tasks"]
    assert [each["task"] for each in found] == [warned["task"]]
    assert "only be true" in bulk(desk, "delete", warnings=False)["error"]


def test_pause_of_release_0_7_has_no_call_to_decide():
    with TaskMailboxes() as desk:
        desk.grant("eve may send box", "boss may manage $mailboxes.>")
        run = begin(desk)
        generation = pause(desk, run)
        old_rows.rewrite(
            desk.host.broker.store,
            TaskRecord,
            lambda record: replace(record, pause=replace(record.pause, call="")),
        )
        desk.restart()
        assert "cannot be decided" in decide(desk, run, "run", generation)["error"]
        good(desk.call("RESUME", run))
        good(decide(desk, run, "run", pause(desk, desk.take(**WORKER))))
