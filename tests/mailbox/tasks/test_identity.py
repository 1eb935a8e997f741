"""The msg_id of its caller is the identity of a task."""

import json

import pytest

from broker_node.mailbox.model import Definition
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.storage.layout import StepRow
from mq9.client.data.wire import IdSource
from mq9.protocol.task_names import quote_msg_id
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.support import old_rows

DAY_S = 86_400


def named(msg_id, box="box"):
    return {"mail_address": box, "task": quote_msg_id(msg_id)}


def listed(desk, **filters):
    return [each["task"] for each in good(desk.boss.command("TASK.LIST.box", filters))["tasks"]]


def with_signal(desk, value, **headers):
    return send(
        desk.eve,
        **{"msg_id": "cart", **headers},
        signal=json.dumps({"name": "add", "value": value, "id": f"s{value}"}),
    )


@pytest.mark.parametrize("is_deleted", [False, True])
def test_id_lasts_with_its_task_and_at_least_a_day(desk, is_deleted):
    run = desk.start(msg_id="order-17")
    good(desk.park(run, signals=["delivered"]))
    desk.wait(30 * DAY_S)
    desk.restart()
    again = send(desk.eve, msg_id="order-17")
    assert (again["task"], again["msg_id"], again["duplicate"]) == (
        run["task"],
        run["msg_id"],
        True,
    )
    good(desk.call("CANCEL", run))
    if is_deleted:
        good(desk.call("DELETE", named("order-17"), "boss"))
    desk.wait((1 if is_deleted else 7) * DAY_S - 60)
    assert send(desk.eve, msg_id="order-17")["task"] == run["task"]
    desk.wait(60)
    new = send(desk.eve, msg_id="order-17")["task"]
    assert listed(desk, msg_id="order-17") == [new] != [run["task"]]
    good(desk.call("CANCEL", named("order-17")))
    desk.check_nothing_stays()


def test_id_outlasts_a_short_task_keep(desk):
    first = send(desk.boss, to="talk", msg_id="7")["task"]
    good(desk.update(desk.take("talk"), "completed"))
    desk.wait(DAY_S - 60)
    assert send(desk.boss, to="talk", msg_id="7")["task"] == first
    desk.wait(60)
    assert send(desk.boss, to="talk", msg_id="7")["task"] != first


def test_delayed_task_and_task_in_sends_keep_their_ids(desk):
    delayed = send(desk.eve, msg_id="later", delay=9 * DAY_S)["task"]
    item = {"to": "talk", "headers": {"mq9-task": "new", "mq9-msg-id": "invoice"}}
    for _ in range(2):
        good(desk.update(desk.start(), "completed", sends=[item]))
        desk.wait(3 * DAY_S)
    assert send(desk.eve, msg_id="later")["task"] == delayed
    assert [each["task"] for each in desk.ready("talk")] == [
        desk.status(named("invoice", "talk"))["task"]
    ]


def test_retry_opens_no_second_task_with_the_id(desk):
    old = desk.start(msg_id="nightly")
    good(desk.update(old, "failed"))
    # A task that comes from another agent keeps its id, even if a task here has it too.
    desk.grant("eve may send >")
    good(send(desk.eve, to="talk", msg_id="nightly", alternatives="box", start_within=1))
    desk.wait(DAY_S)
    new = desk.take()
    assert "same msg_id" in desk.call("RETRY", old)["error"]
    good(desk.update(new, "completed"))
    good(desk.call("RETRY", old))
    desk.wait(2 * DAY_S)
    assert send(desk.eve, msg_id="nightly")["task"] == old["task"]
    good(desk.call("CANCEL", named("nightly")))
    desk.check_nothing_stays()


@pytest.mark.parametrize(
    "msg_id", ["order-7", "new", "Bestellung 7/ä.*>~@%41", "ü" * 128], ids=range(4)
)
def test_commands_accept_the_id(desk, msg_id):
    run, task = desk.start(msg_id=msg_id), named(msg_id)
    good(desk.ask(run))
    good(desk.answer(task, "yes"))
    assert desk.signal(task, "paid")["number"] == 1
    for verb in ("STEPS", "SIGNALS", "TREE", "STREAM", "RESUME", "CANCEL", "RETRY"):
        good(desk.call(verb, task))
    status = desk.call("GET", task)
    assert (status["task"], status["msg_id"], status["state"]) == (run["task"], msg_id, "submitted")


def test_id_gives_no_rights(desk):
    of_boss = send(desk.boss, msg_id="order-1")["task"]
    for verb in ("GET", "CANCEL", "STEPS"):
        assert desk.call(verb, named("order-1"))["code"] == "TASK_NOT_FOUND"
    for verb in ("LIST", "COUNT", "BULK"):
        assert desk.eve.command(f"TASK.{verb}.box", {})["code"] == "FORBIDDEN"
    of_eve, second = (send(desk.eve, msg_id=each)["task"] for each in ("order-1", "order-2"))
    assert [desk.call("GET", named("order-1"), user)["task"] for user in ("eve", "boss")] == [
        of_eve,
        of_boss,
    ]
    assert desk.status(named("order-2"))["task"] == second
    assert set(listed(desk, id="order-1")) == {of_eve, of_boss}


def test_generated_id_is_no_label(desk):
    assert "msg_id" not in desk.status(desk.start(msg_id=IdSource().next()))


@pytest.mark.parametrize("headers", [{}, {"session": "talk"}, {"delay": 5}], ids=str)
def test_signal_opens_its_task_once(desk, headers):
    desk.grant("eve may send >")
    replies = [good(with_signal(desk, value, **headers)) for value in (1, 2, 1)]
    assert [(each["task"], each["signal"]) for each in replies] == [
        (replies[0]["task"], number) for number in (1, 2, 1)
    ]
    desk.wait(5)
    [run] = desk.ready()
    assert "mq9-signal" not in run["headers"]
    assert [each["value"] for each in desk.call("SIGNALS", run, "boss")["signals"]] == [1, 2]
    good(desk.update(run, "completed"))
    assert (with_signal(desk, 2)["signal"], with_signal(desk, 3)["code"]) == (2, "TASK_ENDED")


def test_signal_needs_the_send_grant(desk):
    good(with_signal(desk, 1))
    desk.grant("eve may send other")
    assert with_signal(desk, 2)["code"] == "FORBIDDEN"


def test_wrong_signal_opens_no_task(desk):
    assert with_signal(desk, 1, msg_id="")["code"] == "INVALID_HEADER"
    for text in ("paid", '{"name":""}', '{"name":"paid","valeu":1}'):
        assert send(desk.eve, msg_id="cart", signal=text)["error"]
    assert listed(desk) == []


@pytest.mark.slow
def test_tasks_of_an_earlier_release_are_indexed():
    with TaskMailboxes() as desk:
        tasks = [
            send(desk.eve, msg_id=f"order-{n}", tags=f"t{n % 2}", delay=n % 3 * 9 * DAY_S)["task"]
            for n in range(250)
        ]
        store = desk.host.broker.store
        old_rows.cut(store, Definition, "has_task_index")
        old_rows.cut(store, TaskRecord, "labels")
        old_rows.delete_step_rows(store, StepRow.IDENTITY, StepRow.TAG)
        desk.restart()
        desk.wait(2 * DAY_S)
        assert send(desk.eve, msg_id="order-7")["code"] == "UNAVAILABLE"
        desk.wait(1)
        desk.restart()
        assert [send(desk.eve, msg_id=f"order-{n}")["task"] for n in range(250)] == tasks
        assert set(listed(desk, tags="t0", limit=1000)) == set(tasks[::2])


def test_pasted_id_finds_its_task(desk):
    run = desk.start(msg_id="order-7")
    assert desk.status(named(" order-7\N{NO-BREAK SPACE}"))["task"] == run["task"]


@pytest.mark.parametrize(
    "pasted", ["\N{BYTE ORDER MARK}4007", "4007\N{NO-BREAK SPACE}"], ids=["bom", "space"]
)
def test_id_from_a_spreadsheet_is_the_same_id(desk, pasted):
    task = good(send(desk.eve, msg_id=pasted, tags=pasted))["task"]
    for each in ("4007", pasted):
        assert send(desk.eve, msg_id=each)["task"] == desk.status(named(each))["task"] == task
        assert (
            listed(desk, msg_id=each) == listed(desk, id=each) == listed(desk, tags=each) == [task]
        )


def test_one_idempotency_key_serves_several_tasks_and_actions(desk):
    runs, header = [desk.start() for _ in range(2)], header_block(msg_id="ticket-55")
    for run in runs:
        good(desk.update(run, "failed"))
        good(desk.call("RETRY", run, "boss", header))
        good(desk.update(desk.take(), "failed"))
        for verb in ("RETRY", "DELETE", "DELETE"):  # the first and the last are repeats
            good(desk.call(verb, run, "boss", header))
    assert listed(desk) == []


def test_task_with_the_id_of_a_message_is_refused(desk):
    good(desk.eve.send("box", b"a note", msg_id="order-7"))
    assert "a message without a task" in send(desk.eve, msg_id="order-7")["error"]
