"""Who may answer a question, and the record of who has.

The tests of HTTP, of federation and of the agent protocols have the ways through their own doors.
"""

import json
from collections.abc import Callable
from hashlib import sha256
from typing import Any

import pytest

from broker_node.access.rules.principal import OPERATOR_NAME, Author
from broker_node.mailbox.model import Definition
from broker_node.mailbox.state.approvals import is_approver
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.storage.layout import StepRow
from mq9.common.config.limits import TASK_ANSWERS_MAX, TASK_MESSAGES_MAX
from mq9.protocol.task_names import task_digest
from mq9.testing.broker import InProcessClient, header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.tasks.test_answerable import inbox
from tests.protocols.amqp.simulated import Port, publication
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support import old_rows
from tests.support.later import BOSS_KEY, EVE_KEY

FORGED = '{"user":"mallory","time_ms":1}'


def answered(run: Reply) -> dict[str, Any]:
    """The record that the worker gets, without its time."""
    (text,) = [each for name, each in run["headers"].items() if "answered" in name.lower()]
    record: dict[str, Any] = json.loads(text)
    assert (text.isascii(), record.pop("time_ms") > 1) == (True, True)
    return record


def users(desk: TaskMailboxes, task: Reply) -> list[str]:
    return [each.get("user", "") for each in desk.status(task, answers=True)["answers"]]


# --- The ways to answer. Each returns the error code, and claims to answer for Zoë ----------------


def by_command(desk: TaskMailboxes, user: str, root: Reply, _: Reply) -> object:
    header = header_block(msg_id="once", answered=FORGED)
    return desk.call("ANSWER", root, user, header, answer=True, on_behalf_of="Zoë").get("code")


def options_for(asking: Reply) -> dict[str, str]:
    return {"task": asking["task"], "msg_id": "once", "on_behalf_of": "Zoë", "answered": FORGED}


def by_send(desk: TaskMailboxes, user: str, _: Reply, asking: Reply, **more: Any) -> object:
    return desk.client(user).send("box", b"true", **options_for(asking), **more).get("code")


def by_send_with_generation(desk: TaskMailboxes, user: str, root: Reply, asking: Reply) -> object:
    return by_send(desk, user, root, asking, if_generation=3)


def by_sealed_send(desk: TaskMailboxes, user: str, root: Reply, asking: Reply) -> object:
    return by_send(desk, user, root, asking, sealed="1 0123456789abcdef")


def by_send_in_session(desk: TaskMailboxes, user: str, root: Reply, asking: Reply) -> object:
    return by_send(desk, user, root, asking, session="talk")


def by_burst(desk: TaskMailboxes, user: str, _: Reply, asking: Reply) -> object:
    burst = [(header_block(**options_for(asking)), b"true")] * 3
    (code,) = {each.get("code") for each in desk.client(user).send_run("box", burst)}
    return code


def by_mixed_burst(desk: TaskMailboxes, user: str, _: Reply, asking: Reply) -> object:
    burst = [("talk", b"", b"x"), ("box", header_block(**options_for(asking)), b"true")]
    return desk.client(user).send_mixed(burst)[1].get("code")


def properties_for(asking: Reply) -> dict[str, Any]:
    return {f"mq9-{name.replace('_', '-')}": each for name, each in options_for(asking).items()}


def by_amqp(desk: TaskMailboxes, user: str, _: Reply, asking: Reply) -> object:
    program = Port(desk)(BOSS_KEY if user == "boss" else EVE_KEY)
    replies = program.send(*publication("box", b"true", headers=properties_for(asking)))
    program.disconnect()
    return {(): None, (403,): "FORBIDDEN"}[tuple(each.reply_code for each in replies)]


def by_mqtt(desk: TaskMailboxes, user: str, _: Reply, asking: Reply) -> object:
    device = SimulatedDevice(desk.host, user, user=user, is_clean=True, session_expiry_s=0)
    reason = device.publish("$mq9/box", b"true", user=tuple(properties_for(asking).items()))
    device.close()
    return {0: None, 0x87: "FORBIDDEN"}[reason]


Way = Callable[[TaskMailboxes, str, Reply, Reply], object]
WAYS: list[Way] = [
    by_command,
    by_send,
    by_send_with_generation,
    by_sealed_send,
    by_send_in_session,
    by_burst,
    by_mixed_burst,
    by_amqp,
    by_mqtt,
]


class AuditedMailboxes(TaskMailboxes):
    def client(self, user: str = "eve") -> InProcessClient:
        return self.log_in(self.host.client(user), user)


def audited(desk: TaskMailboxes, task: Reply) -> list[tuple[str, str, str]]:
    """The user, the claim and the result of each audit event for an answer to this task."""
    desk.host.advance(2)
    desk.grant("boss may receive $audit")
    events = good(desk.boss.command("AUDIT.READ.0", {"offset": 0}))["events"]
    return [
        (each.get("user", ""), each.get("on_behalf_of", ""), each["result"])
        for each in events
        if each.get("task") == task_digest(task["task"].encode()).hex()
        and each["command"] in ("TASK.ANSWER", "MSG.SEND")
    ]


@pytest.mark.parametrize("way", WAYS)
def test_only_an_approver_answers_and_the_task_names_her(desk: TaskMailboxes, way: Way) -> None:
    desk.grant("eve may send box", "eve may send talk")
    run = desk.start()
    good(desk.ask(run, approvers=["boss"]))
    assert way(desk, "eve", run, run) == "FORBIDDEN"
    assert (desk.status(run)["state"], users(desk, run)) == ("input-required", [])
    assert [way(desk, "boss", run, run) for _ in range(2)] == [None, None]
    desk.restart()
    run = desk.take()
    assert answered(run) == {"user": "boss", "on_behalf_of": "Zoë"}
    assert "mq9-on-behalf-of" not in run["headers"]
    (record,) = desk.status(run, why=True)["answers"]
    assert record == json.loads(run["headers"]["mq9-answered"]) | {"generation": 4}


def test_no_later_message_can_name_an_open_task(desk: TaskMailboxes) -> None:
    """These ways would store a message when its sender is gone."""
    run, other = desk.start(), desk.start()
    good(desk.ask(run, approvers=["eve"]))
    item = {"payload": "true", "headers": {"mq9-task": run["task"]}}
    ack = {"group_name": "g", "msg_id": other["msg_id"], "fence": other["fence"]}
    replies = [
        send(desk.boss, b"true", task=run["task"], delay=1),
        desk.update(other, "working", sends=[{"to": "box", **item}]),
        desk.boss.command("MSG.ACK.box", ack | {"sends": [{"to": "box", **item}]}),
        desk.boss.command("SCHEDULE.SET.box", {"every": 1, "message": item}),
    ]
    assert [each["code"] for each in replies] == ["INVALID_HEADER"] * 4
    replaced = desk.call("UPDATE", run, "boss", if_generation=3, event="anybody?")
    assert "waits for an approver" in replaced["error"]


@pytest.mark.parametrize("name", [b"MQ9-Answered", b" mq9-answered ", b"x: 1\nmq9-answered"])
def test_client_cannot_write_a_record(desk: TaskMailboxes, name: bytes) -> None:
    header = b"NATS/1.0\r\nmq9-task: new\r\n%b: %b\r\n\r\n" % (name, FORGED.encode())
    good(desk.eve.command("MSG.SEND.box", b"work", header))
    assert "mallory" not in json.dumps(desk.take())


def test_audit_log_of_root_and_subtask_has_each_attempt() -> None:
    with AuditedMailboxes(audit_retention_s=3600) as desk:
        root = desk.start()
        child = desk.child(root)
        good(desk.ask(child, approvers=["boss"]))
        good(desk.ask(root, approvers=["boss"], timeout_ms=5000, default=False))
        for user in ("eve", "boss"):
            by_command(desk, user, root, child)
        by_send(desk, "eve", root, root)
        desk.grant()
        by_command(desk, "eve", root, root)
        desk.host.advance(6)
        refused, accepted = ("eve", "Zoë", "FORBIDDEN"), ("boss", "Zoë", "ok")
        assert audited(desk, child) == [refused, accepted]
        assert audited(desk, root) == [refused, accepted, refused, refused, ("", "", "ok")]


def test_approval_is_told_from_an_earlier_message() -> None:
    with AuditedMailboxes(audit_retention_s=3600) as desk:
        run = desk.start()
        good(send(desk.client("eve"), b"true", task=run["task"]))
        good(desk.ask(run, approvers=["boss"]))
        desk.host.advance(1)
        by_send(desk, "boss", run, run)
        good(desk.ask(desk.take()))
        assert users(desk, run) == ["boss"]
        desk.host.advance(2)
        desk.grant("boss may receive $audit")
        events = good(desk.boss.command("AUDIT.READ.0", {"offset": 0}))["events"]
        messages = [each for each in events if each["command"] in ("TASK.ANSWER", "MSG.SEND")]
        early, approval = messages[-2:]
        assert (early["user"], early.get("detail")) == ("eve", None)
        assert (approval["user"], approval["detail"]) == ("boss", "answer")


def test_root_names_who_has_answered_a_descendant(desk: TaskMailboxes) -> None:
    root = desk.start()
    grandchild = desk.child(desk.child(root), "other")
    good(desk.ask(grandchild, approvers=["eve"], refusal="amount is no number"))
    (question,) = desk.status(root, questions_mark="")["questions"]
    assert (question["approvers"], question["refusal"]) == (["eve"], "amount is no number")
    # The worker has submitted the subtask, but that makes nobody an approver.
    assert by_command(desk, "boss", root, grandchild) == "FORBIDDEN"
    assert [by_command(desk, "eve", root, grandchild) for _ in range(2)] == [None, None]
    desk.restart()
    run = desk.take("other")
    assert answered(run) == {"user": "eve", "on_behalf_of": "Zoë"}
    good(desk.update(run, "completed"))
    (record,) = desk.status(root, why=True)["answers"]
    assert (record["user"], record["node"]) == ("eve", question["node"])
    good(desk.call("CANCEL", root))
    desk.check_nothing_stays()


def test_earlier_messages_wait_behind_each_approval(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(send(desk.eve, b"early", task=run["task"], on_behalf_of="Bob"))
    for _ in range(2):
        good(desk.ask(run, approvers=["boss"]))
        assert desk.ready() == []
        desk.restart()
        good(desk.approve(run, user="boss"))
        good(send(desk.boss, b"second", task=run["task"]))
        run = desk.take()
        assert (run["payload"], answered(run)) == ("true", {"user": "boss"})
    good(desk.ack(run, "done"))
    run = desk.take()
    assert (run["payload"], "mq9-answered" in run["headers"]) == ("early", False)
    assert users(desk, run) == ["boss", "boss"]
    good(desk.update(run, "completed"))
    desk.check_nothing_stays()


def test_full_queue_stops_neither_the_approver_nor_the_default(desk: TaskMailboxes) -> None:
    run = desk.start()
    for _ in range(TASK_MESSAGES_MAX - 1):
        good(send(desk.eve, b"yes", task=run["task"]))
    good(desk.ask(run, approvers=["boss"]))
    good(desk.call("ANSWER", run, "boss", answer=1))
    good(desk.ask(desk.take(), approvers=["boss"], timeout_ms=1000, default=2))
    desk.host.advance(3)
    run = desk.take()
    assert (run["payload"], answered(run)) == ("2", {"default": True})


@pytest.mark.parametrize("is_running", [True, False])
def test_keyed_question_takes_only_an_approver(desk: TaskMailboxes, is_running: bool) -> None:
    def ask(run: Reply) -> None:
        wait = {"signals": ["tick"], "signals_after": desk.call("SIGNALS", run, "boss")["next"]}
        form = {"approvers": ["boss"]}
        good(desk.update(run, "input-required", ask=form, question_key="k", wait=wait))

    run = desk.start()
    ask(run)
    good(desk.signal(run, "tick"))
    run = desk.take()
    good(send(desk.eve, b"between", task=run["task"]))
    if not is_running:
        ask(run)
    assert desk.answer(run, "eve", id=".3")["code"] == "FORBIDDEN"
    good(desk.call("ANSWER", run, "boss", answer="boss", id=".3"))
    if is_running:
        ask(run)
    run = desk.take()
    assert (run["payload"], answered(run), users(desk, run)) == (
        '"boss"',
        {"user": "boss"},
        ["boss"],
    )


def test_retry_keeps_the_records_and_delivers_no_answer(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.ask(run, approvers=["boss"]))
    good(desk.call("ANSWER", run, "boss", answer=True))
    for verb in ("RETRY", "CORRECT"):
        good(desk.update(desk.take(), "failed"))
        good(desk.call(verb, run, header=header_block(answered=FORGED)))
    run = desk.take()
    assert ("mq9-answered" in run["headers"], users(desk, run)) == (False, ["boss"])


def test_policy_reads_neither_the_record_nor_fails_a_refusal(desk: TaskMailboxes) -> None:
    user = "4111111111111111@example.com"
    key = f"key={user[0] * 16}:{sha256(b'').hexdigest()}"
    desk.grant(
        f"user {user} groups=finance {key}",
        f"{user} may send box",
        "eve may send box",
        "check > card=reject email=reject",
    )
    run = desk.start()
    good(desk.ask(run, approvers=[user], refusal="4111 1111 1111 1111 is no amount"))
    assert "withholds" in desk.status(run)["events"][-1]["ask"]["refusal"]
    good(desk.call("ANSWER", run, user, answer=True))
    assert answered(desk.take()) == {"user": user}


def test_names_of_approvers() -> None:
    groups = frozenset({"Finance Team", *map(str, range(300))})
    ana = Author("ana", groups, "")
    assert is_approver(ana, ("bob", "group:Finance Team"))
    assert not is_approver(ana, ("Finance Team", "group:ana", "group:Finance"))
    assert is_approver(Author(OPERATOR_NAME, frozenset(), ""), (OPERATOR_NAME,))
    assert not is_approver(Author("anonymous", frozenset(), ""), ("anonymous",))
    assert not is_approver(None, ("ana",))


def test_invalid_approvers_and_claims_are_refused(desk: TaskMailboxes) -> None:
    run = desk.start()
    for approvers in ([], ["a"] * 101, ["anyone"], [""], ["group:"], ["group:$peer"], "ana"):
        assert desk.ask(run, approvers=approvers)["code"] == "INVALID_REQUEST"
    good(desk.ask(run))
    for claim in ("x" * 257, "Bob\r\nmq9-default: true"):
        assert desk.answer(run, True, on_behalf_of=claim)["code"] == "INVALID_REQUEST"
    assert send(desk.eve, task=run["task"], on_behalf_of="x" * 257)["code"] == "INVALID_HEADER"


@pytest.mark.slow
def test_task_keeps_its_latest_records() -> None:
    with TaskMailboxes() as desk:
        run = desk.start()
        for number in range(TASK_ANSWERS_MAX + 2):
            good(desk.ask(run))
            good(desk.answer(run, 1, on_behalf_of=str(number)))
            run = desk.take()
        records = desk.status(run, answers=True)["answers"]
        assert (len(records), records[0]["on_behalf_of"]) == (TASK_ANSWERS_MAX, "2")
        good(desk.update(run, "completed"))
        good(desk.call("DELETE", run, "boss"))
        desk.check_nothing_stays()


def test_questions_of_release_0_10_are_indexed() -> None:
    with TaskMailboxes() as desk:
        run = desk.start()
        good(desk.ask(run))
        store = desk.host.broker.store
        old_rows.cut(store, Definition, "has_question_index")
        old_rows.cut(store, TaskRecord, "answers")
        old_rows.delete_step_rows(store, StepRow.ASKING, StepRow.NEW_QUESTIONS)
        desk.restart()
        assert [each["task"] for each in inbox(desk, "boss")] == [run["task"]]
        good(desk.call("ANSWER", run, "boss", answer=1))
        assert (users(desk, run), inbox(desk, "boss")) == (["boss"], [])
