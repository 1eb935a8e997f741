"""After TASK.DELETE, no row of the store contains data of the task."""

from contextlib import closing

import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.records import pack_message, unpack_message
from mq9.testing.broker import InProcessBroker, header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.journals import REFUND, report

SECRET = "a diagnosis"


def traces(desk):
    stores = [each.broker.store for each in desk.brokers]
    rows = [
        (table, row)
        for store in stores
        for table in Table
        for row in store.scan(table, b"", b"\xff" * 64, 100_000)
    ]
    return [(table.name, value) for table, (key, value) in rows if SECRET.encode() in key + value]


def erase(desk, task):
    assert traces(desk)
    for _ in range(2):
        good(desk.call("DELETE", task, "boss", header_block(msg_id="once")))
    desk.restart()
    for _ in range(3):
        desk.wait(1)
    assert traces(desk) == []


def test_delete_reaches_subtasks_letters_and_sessions(desk):
    desk.grant("eve may send >")
    good(desk.boss.command("MAILBOX.CREATE", {"name": "chat"}))
    good(desk.update(desk.start(b"harmless", session="chat"), "completed"))
    kept = desk.info("chat")["messages"]
    run = desk.start(SECRET.encode(), session="chat", tags=SECRET, msg_id="case-1")
    child = desk.child(run, payload=SECRET, headers={"mq9-session": "chat"})
    desk.child(child, "other", payload=SECRET)
    good(desk.update(child, "completed", result=SECRET))
    good(desk.store(run, SECRET))
    good(desk.signal(run, "note", value=SECRET))
    good(desk.boss.send("chat", SECRET.encode(), of_task=run["task"]))
    good(desk.ask(run, SECRET))
    good(desk.answer(run, SECRET))
    good(desk.ack(desk.take(), "dead", reason=SECRET))
    erase(desk, run)
    assert (desk.info("chat")["messages"], desk.info()["messages"]) == (kept, 1)
    desk.check_nothing_stays()


def test_delete_reaches_the_cleanups_of_all_rounds(desk):
    run = desk.start(SECRET.encode())
    for _ in range(2):
        good(desk.store(run, REFUND, state="failed"))
        assert "compensation task" in desk.call("DELETE", run, "boss")["error"]
        good(desk.update(desk.take(), "completed"))
        good(desk.call("RETRY", run))
        run = desk.take()
    good(desk.update(run, "completed"))
    erase(desk, run)


@pytest.mark.parametrize("fate", ["freed", "expired", pytest.param("many", marks=pytest.mark.slow)])
def test_delete_reaches_children_in_each_state(desk, fate):
    # Only with this retention does a message outlast its task.
    good(desk.boss.command("MAILBOX.UPDATE.talk", {"retention": "forever"}))
    run = desk.start()
    for number in range(70 if fate == "many" else 2):
        child = desk.child(
            run, "talk" if fate == "expired" else "box", f"k{number}", payload=SECRET
        )
        good(desk.update(child, "completed", result=SECRET))
    if fate == "freed":
        good(
            report(
                desk,
                run,
                snapshot=1,
                free={"children": [each["node"] for each in desk.tree(run)[1:]]},
            )
        )
    good(desk.update(run, "completed"))
    desk.wait(60)
    assert bool(desk.status(child)["error"]) == (fate == "expired")
    erase(desk, run)
    desk.check_nothing_stays()


def test_delete_reaches_a_child_that_was_retried_with_its_parent(desk):
    run = desk.start()
    child = desk.child(run, "box", payload=SECRET)
    for each in (child, run):
        good(desk.update(each, "failed"))
    desk.wait(1)
    for each in (child, run):
        good(desk.call("RETRY", each, "boss"))
    runs = {each["task"]: each for each in desk.ready()}
    good(desk.submit(runs[run["task"]], "box", payload=SECRET))
    for each in (child, run):
        good(desk.update(runs[each["task"]], "completed"))
    erase(desk, run)


def test_delete_reaches_an_expired_cleanup(desk):
    good(desk.boss.command("MAILBOX.UPDATE.box", {"task_keep": 100}))
    run = desk.start(SECRET.encode())
    good(desk.store(run, REFUND, state="failed"))
    good(desk.ack(cleanup := desk.take(), "dead"))
    good(desk.call("DECIDE", run, "boss", decision="waive", if_generation=3))
    good(desk.call("RETRY", run, from_step=""))
    run = desk.take()
    desk.wait(200)
    assert desk.status(cleanup)["code"] == "TASK_NOT_FOUND"
    good(desk.update(run, "completed"))
    erase(desk, run)


def test_delete_reaches_the_session_of_a_later_message(desk):
    run = desk.start()
    good(send(desk.boss, SECRET.encode(), task=run["task"], session="talk"))
    good(desk.call("CANCEL", run))
    erase(desk, run)


def test_delete_reaches_the_previous_agent(desk):
    good(
        send(
            desk.boss,
            SECRET.encode(),
            alternatives="other",
            start_within=1,
            session="talk",
            msg_id="moved",
        )
    )
    desk.wait(2)
    good(desk.update(desk.take("other"), "completed"))
    erase(desk, {"mail_address": "other", "task": "moved"})


def make_copies_old(desk):
    """Release 0.6 has no header mq9-of-task. Another name of the same length keeps the counted bytes right."""
    changed = 0
    for store in [each.broker.store for each in desk.brokers]:
        batch = Batch()
        for key, row in store.scan(Table.MESSAGE, b"", b"\xff" * 64, 100):
            message = unpack_message(key, row)
            header = message.header.replace(b"mq9-of-task", b"x-unrelated")
            changed += header != message.header
            batch.put(Table.MESSAGE, key, pack_message(key, message._replace(header=header)))
        store.commit(batch)
    assert changed
    desk.restart()


def test_delete_reaches_an_old_copy_of_a_delayed_task(desk):
    good(send(desk.boss, b"harmless", session="talk", delay=999, msg_id="case-1"))
    kept = desk.info("talk")["messages"]
    task = good(send(desk.boss, SECRET.encode(), session="talk", delay=999, msg_id="case-2")) | {
        "mail_address": "box"
    }
    make_copies_old(desk)
    good(desk.call("CANCEL", task))
    erase(desk, task)
    assert desk.info("talk")["messages"] == kept > 0


def test_task_that_has_just_ended_is_gone_at_the_reply():
    with closing(InProcessBroker()) as broker:
        client = broker.client()
        good(client.command("MAILBOX.CREATE", {"name": "box"}))
        path = "box." + good(client.send("box", b"job", task="new"))["task"]
        client.publish(f"TASK.SIGNAL.{path}", {"name": "note"})  # DELETE waits for this commit.
        broker.broker.commit.then(lambda _: client.publish(f"TASK.CANCEL.{path}"))
        good(client.command(f"TASK.DELETE.{path}"))
        assert client.command(f"TASK.GET.{path}")["code"] == "TASK_NOT_FOUND"
