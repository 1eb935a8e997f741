"""Tasks: their states, events and results, for workers that know tasks and for those that do not."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mq9.testing.broker import InProcessBroker
from tests.mailbox.leaps import leap
from tests.mailbox.tasks.commands import fetch, get, send, states, update


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    broker = InProcessBroker(tmp_path, sync=False)
    broker.client().command(
        "MAILBOX.CREATE", {"name": "box", "max_deliver": 3, "dead_letter": "letters"}
    )
    yield broker
    broker.close()


def test_worker_reports_progress_and_returns_a_result(broker: InProcessBroker) -> None:
    caller, worker = broker.client(), broker.client()
    opened = send(caller)
    assert opened["generation"] == 1
    (message,) = fetch(worker)
    assert message["task"] == opened["task"]
    assert message["headers"]["mq9-attempt"] == "1"
    assert update(worker, message, event={"done": 0.5}, snapshot={"step": 1})["generation"] == 3
    assert update(worker, message, state="completed", result={"answer": 42}) == {
        "error": "",
        "state": "completed",
        "generation": 4,
    }
    task = get(caller, opened["task"])
    assert (task["state"], task["result"], task["attempt"]) == ("completed", {"answer": 42}, 1)
    assert [event["state"] for event in task["events"]] == [
        "submitted",
        "working",
        "working",
        "completed",
    ]
    assert task["events"][0]["message"]["payload"] == "work"
    assert task["events"][2]["event"] == {"done": 0.5}
    assert update(worker, message, state="failed")["code"] == "TASK_ENDED"
    assert fetch(worker) == []


def test_next_worker_continues_from_the_snapshot(broker: InProcessBroker) -> None:
    first, second = broker.client(), broker.client()
    task = send(first)["task"]
    (message,) = fetch(first)
    update(first, message, snapshot={"step": 1})
    first.close()
    broker.advance(11)
    (again,) = fetch(second)
    assert again["headers"]["mq9-attempt"] == "2"
    assert get(second, task, fence=again["fence"])["snapshot"] == {"step": 1}
    assert update(second, message, state="completed")["code"] == "DELIVERY_LOST"
    assert get(second, task, fence=message["fence"])["code"] == "DELIVERY_LOST"
    assert "snapshot" not in get(second, task)
    assert states(second, task) == ["submitted", "working", "submitted", "working"]


@pytest.mark.parametrize("crash", [False, True])
def test_task_survives_a_restart(broker: InProcessBroker, crash: bool) -> None:
    worker = broker.client()
    task = send(worker)["task"]
    (message,) = fetch(worker)
    update(worker, message, snapshot=1, event="half")
    broker.restart()
    worker = broker.client()
    if crash:
        assert get(worker, task)["state"] == "working"
        broker.advance(11)
        assert get(worker, task)["state"] == "submitted"
        (message,) = fetch(worker)
    assert update(worker, message, state="completed", result=1)["error"] == ""
    assert get(worker, task)["attempt"] == 1 + crash


def test_worker_without_knowledge_of_tasks(broker: InProcessBroker) -> None:
    caller, worker = broker.client(), broker.client()
    task = send(caller)["task"]
    (message,) = fetch(worker, fence=False)
    assert "fence" not in message
    assert get(caller, task)["state"] == "working"
    worker.close()
    assert get(caller, task)["state"] == "submitted"
    worker = broker.client()
    (message,) = fetch(worker, fence=False)
    worker.command("MSG.ACK.box", {"group_name": "g", "msg_id": message["msg_id"]})
    assert get(caller, task)["state"] == "completed"
    assert get(caller, task)["attempt"] == 2


def test_question_and_answer(broker: InProcessBroker) -> None:
    caller, worker = broker.client(), broker.client()
    task = send(caller)["task"]
    (message,) = fetch(worker)
    asked = update(worker, message, state="input-required", event={"question": "Which year?"})
    assert fetch(worker) == []
    assert send(caller, b"1990", task=task, if_generation=2)["code"] == "TASK_CHANGED"
    assert send(caller, b"1990", task=task, if_generation=asked["generation"])["generation"] == 4
    (answer,) = fetch(worker)
    assert (answer["payload"], answer["task"]) == ("1990", task)
    assert update(worker, answer, state="completed")["error"] == ""


def test_messages_of_a_task_are_delivered_one_at_a_time(broker: InProcessBroker) -> None:
    caller, worker, other = broker.client(), broker.client(), broker.client()
    task = send(caller, b"1")["task"]
    send(caller, b"2", task=task)
    send(caller, b"3", task=task)
    caller.send("box", b"ordinary")
    first, ordinary = fetch(worker)
    assert (first["payload"], ordinary["payload"]) == ("1", "ordinary")
    assert fetch(other) == []
    worker.command(
        "MSG.ACK.box", {"group_name": "g", "msg_id": first["msg_id"], "fence": first["fence"]}
    )
    assert get(caller, task)["state"] == "submitted"
    (second,) = fetch(other)
    assert second["payload"] == "2"
    broker.restart()
    worker = broker.client()
    assert fetch(worker) == []
    broker.advance(11)
    (second,) = [message for message in fetch(worker) if "task" in message]
    assert second["payload"] == "2"
    update(worker, second, state="completed")
    assert fetch(worker) == []  # the task has ended, so nobody gets the third message
    assert send(worker, b"4", task=task)["code"] == "TASK_ENDED"


def test_cancellation_reaches_the_worker(broker: InProcessBroker) -> None:
    caller, worker, watcher = broker.client(), broker.client(), broker.client()
    task = send(caller)["task"]
    (message,) = fetch(worker)
    waiting = watcher.publish(f"TASK.GET.box.{task}", {"after": 1 << 50, "max_wait_ms": 60_000})
    assert watcher.replies(waiting) == []
    assert caller.command(f"TASK.CANCEL.box.{task}", {"reason": "too late"}) == {"error": ""}
    assert json.loads(watcher.replies(waiting)[0][1])["state"] == "canceled"
    assert caller.command(f"TASK.CANCEL.box.{task}", {}) == {"error": ""}
    ack = {
        "group_name": "g",
        "msg_id": message["msg_id"],
        "fence": message["fence"],
        "outcome": "working",
    }
    assert worker.command("MSG.ACK.box", ack)["code"] == "TASK_ENDED"
    assert worker.command("MSG.ACK.box", ack)["code"] == "DELIVERY_LOST"
    assert fetch(worker) == []


def test_failing_task_becomes_a_dead_letter(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client)["task"]
    for attempt in range(3):
        (message,) = fetch(client)
        body = {
            "group_name": "g",
            "msg_id": message["msg_id"],
            "fence": message["fence"],
            "outcome": "retry",
            "reason": f"no {attempt}",
        }
        assert client.command("MSG.ACK.box", body) == {"error": ""}
        assert fetch(client) == []  # until the pause is over
        broker.advance(10)
    assert (get(client, task)["state"], get(client, task)["reason"]) == ("failed", "no 2")
    (letter,) = fetch(client, box="letters")
    assert "task" not in letter
    headers = letter["headers"]
    assert (headers["mq9-dead-letter-task"], headers["mq9-dead-letter-error"]) == (task, "no 2")
    assert [each["reason"] for each in json.loads(headers["mq9-dead-letter-history"])] == [
        "no 0",
        "no 1",
        "no 2",
    ]


def test_deadline_ends_a_task(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client, ttl=60)["task"]
    (message,) = fetch(client, ack_wait_ms=100_000)
    broker.advance(61)
    assert get(client, task)["state"] == "failed"
    assert update(client, message, state="completed")["code"] == "TASK_ENDED"


def test_ended_task_is_deleted_later(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "short", "task_keep": 60})
    task = send(client, to="short")["task"]
    before = client.command("MAILBOX.INFO.short")["bytes"]
    assert client.command(f"TASK.DELETE.short.{task}")["code"] == "INVALID_REQUEST"
    client.command(f"TASK.CANCEL.short.{task}")
    broker.advance(61)
    assert get(client, task, "short")["code"] == "TASK_NOT_FOUND"
    assert client.command("MAILBOX.INFO.short")["bytes"] < before
    assert fetch(client, box="short") == []


def test_repeated_send_finds_its_task(broker: InProcessBroker) -> None:
    client = broker.client()
    opened = send(client, msg_id="a")
    client.command(f"TASK.CANCEL.box.{opened['task']}")
    leap(broker.loop, 3600)
    again = send(client, msg_id="a")
    assert (again["task"], again["generation"], again["duplicate"]) == (opened["task"], 2, True)


def test_message_of_a_running_task_cannot_be_deleted(broker: InProcessBroker) -> None:
    client = broker.client()
    sent = send(client)
    assert client.command(f"MSG.DELETE.box.{sent['msg_id']}")["code"] == "INVALID_REQUEST"
    client.command(f"TASK.CANCEL.box.{sent['task']}")
    assert client.command(f"MSG.DELETE.box.{sent['msg_id']}")["deleted"]


def test_other_groups_get_ordinary_messages(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client)["task"]
    fetch(client)
    (message,) = fetch(client, group="audit")
    assert "task" not in message
    client.command("MSG.ACK.box", {"group_name": "audit", "msg_id": message["msg_id"]})
    assert get(client, task)["state"] == "working"


def test_list_shows_the_latest_change_first(broker: InProcessBroker) -> None:
    client = broker.client()
    tasks = []
    for _ in range(5):
        tasks.append(send(client)["task"])
        broker.advance(1)
    client.command(f"TASK.CANCEL.box.{tasks[0]}")
    first = client.command("TASK.LIST.box", {"limit": 2})
    assert [each["task"] for each in first["tasks"]] == [tasks[0], tasks[4]]
    second = client.command("TASK.LIST.box", {"limit": 10, "after": first["next"], "state": "open"})
    assert [each["task"] for each in second["tasks"]] == [tasks[3], tasks[2], tasks[1]]
    assert "next" not in second


def test_only_the_latest_events_stay(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client)["task"]
    (message,) = fetch(client)
    for number in range(1010):
        update(client, message, event=number)
    events = get(client, task, limit=1000)["events"]
    assert (len(events), events[0]["generation"], events[-1]["event"]) == (1000, 13, 1009)
    size = client.command("MAILBOX.INFO.box")["bytes"]
    for number in range(50):
        update(client, message, event=1000 + number, snapshot="x" * 1000)
    assert client.command("MAILBOX.INFO.box")["bytes"] - size < 3000


def test_server_can_keep_tasks_without_messages(broker: InProcessBroker) -> None:
    client = broker.client()
    assert (
        client.command("TASK.UPDATE.box.mine", {"if_generation": 0, "state": "working"})[
            "generation"
        ]
        == 1
    )
    assert client.command("TASK.UPDATE.box.mine", {"if_generation": 0})["code"] == "TASK_CHANGED"
    assert (
        client.command(
            "TASK.UPDATE.box.mine", {"if_generation": 1, "state": "completed", "result": [1]}
        )["generation"]
        == 2
    )
    assert get(client, "mine")["result"] == [1]


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({}, "INVALID_REQUEST"),
        ({"fence": "zz"}, "INVALID_REQUEST"),
        ({"fence": "1"}, "DELIVERY_LOST"),
        ({"fence": "1", "state": "submitted"}, "INVALID_REQUEST"),
        ({"fence": "1", "event": "x" * 70_000}, "PAYLOAD_TOO_LARGE"),
        ({"if_generation": 7}, "TASK_CHANGED"),
        ({"if_generation": 1, "state": "done"}, "INVALID_REQUEST"),
    ],
)
def test_invalid_update(broker: InProcessBroker, body: dict[str, Any], code: str) -> None:
    client = broker.client()
    task = send(client)["task"]
    assert client.command(f"TASK.UPDATE.box.{task}", body)["code"] == code
    assert states(client, task) == ["submitted"]


def test_task_id_that_is_no_text_is_not_found(broker: InProcessBroker) -> None:
    """The reply was INTERNAL, because the error text could not contain the id."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for command in (b"CANCEL", b"DELETE"):
        broker.broker.on_command(
            client, b"$mq9.AI.TASK.%b.box.\xff" % command, b"_INBOX.1.x", b"", b"{}"
        )
        broker.loop.run()
        assert b"TASK_NOT_FOUND" in client.received.pop()[2]


def test_null_replaces_a_value(broker: InProcessBroker) -> None:
    """Only an absent field means that nothing changes."""
    caller, worker = broker.client(), broker.client()
    task = send(caller)["task"]
    (message,) = fetch(worker)
    update(worker, message, result={"part": 1}, snapshot={"step": 1})
    update(worker, message, event=None)
    assert get(caller, task, fence=message["fence"])["snapshot"] == {"step": 1}
    update(worker, message, snapshot=None)
    reply = get(caller, task, fence=message["fence"])
    assert (reply["snapshot"], reply["result"]) == (None, {"part": 1})
    update(worker, message, state="completed", result=None)
    reply = get(caller, task)
    assert reply["result"] is None
    assert [each.get("event", "absent") for each in reply["events"]] == [
        "absent",
        "absent",
        "absent",
        None,
        "absent",
    ]


def test_released_message_shows_its_reason_and_uses_no_attempt(broker: InProcessBroker) -> None:
    caller, worker = broker.client(), broker.client()
    task = send(caller)["task"]
    deliveries = []
    for _ in range(5):  # more than max_deliver
        (message,) = fetch(worker)
        deliveries.append(message["deliveries"])
        fields = {
            "msg_id": message["msg_id"],
            "fence": message["fence"],
            "outcome": "release",
            "reason": "é" * 600,
        }
        assert worker.command("MSG.ACK.box", {"group_name": "g", **fields})["error"] == ""
    assert deliveries == [1] * 5
    assert (get(caller, task)["state"], get(caller, task)["reason"]) == ("submitted", "é" * 512)
