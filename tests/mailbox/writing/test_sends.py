"""Messages that are stored in the commit of another change: `sends`, sessions, and tasks for the best agent."""

import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.writing.sends import ack, fetch, stored


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    broker = InProcessBroker(tmp_path, sync=False, embedding="none")
    client = broker.client()
    for name in ("in", "out", "talk"):
        client.command("MAILBOX.CREATE", {"name": name})
    yield broker
    broker.close()


def test_outputs_are_stored_with_the_acknowledgement(broker: InProcessBroker) -> None:
    client = broker.client()
    client.send("in", b"job")
    message = fetch(client)
    sends = [
        {"to": "out", "payload": "one", "headers": {"mq9-priority": "urgent", "Trace": "7"}},
        {"to": "out", "payload": base64.b64encode(b"\xff").decode(), "encoding": "base64"},
    ]
    request = header_block(msg_id="r1")
    assert ack(client, message, request, sends=sends) == {"error": ""}
    # the client did not get the first reply
    assert ack(client, message, request, sends=sends) == {"error": ""}
    assert ack(client, message, sends=sends)["code"] == "DELIVERY_LOST"
    first, second = stored(client, "out")
    assert (first["payload"], first["priority"], first["headers"]["Trace"]) == (
        "one",
        "urgent",
        "7",
    )
    assert second["payload_encoding"] == "base64"


def test_repeated_ack_needs_no_target_and_names_no_task(broker: InProcessBroker) -> None:
    client = broker.client()
    client.send("in", b"job")
    message, request = fetch(client), header_block(msg_id="r1")
    sends = [{"to": "out", "payload": "next", "headers": {"mq9-task": "new"}}]
    assert len(ack(client, message, request, sends=sends)["tasks"]) == 1
    assert ack(client, message, request, sends=sends) == {"error": ""}
    client.command("MAILBOX.REMOVE.out")
    assert ack(client, message, request, sends=sends) == {"error": ""}


def test_id_of_a_message_cannot_be_the_id_of_a_request(broker: InProcessBroker) -> None:
    """Otherwise the sender of a message could make an ACK of another client succeed without its effect."""
    client = broker.client()
    reply = client.command("MSG.SEND.in", b"job", b"NATS/1.0\r\nmq9-msg-id: \x01r1\r\n\r\n")
    assert (reply["code"], stored(client, "in")) == ("INVALID_HEADER", [])


@pytest.mark.parametrize(
    ("sends", "code"),
    [
        ([{"to": "nowhere"}], "MAILBOX_NOT_FOUND"),
        ([{"to": "out"}, {"to": "volatile"}], "INVALID_REQUEST"),
        ([{"to": "out"}] * 101, "INVALID_REQUEST"),
        ([{"to": "out", "payload": "?", "encoding": "base64"}], "INVALID_REQUEST"),
        ([{"to": "out", "headers": {"a": "b\r\nc: d"}}], "INVALID_REQUEST"),
        ([{"to": "out", "headers": {"mq9-task": "abc"}}], "INVALID_HEADER"),
        ([{"to": "out", "headers": {"x": "y" * 20_000}}], "INVALID_REQUEST"),
    ],
)
def test_invalid_send_changes_nothing(
    broker: InProcessBroker, sends: list[dict[str, Any]], code: str
) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "volatile", "storage": "memory"})
    client.send("in", b"job")
    message = fetch(client)
    assert ack(client, message, sends=sends)["code"] == code
    assert stored(client, "out") == []
    assert ack(client, message) == {"error": ""}


def test_sends_need_a_fence(broker: InProcessBroker) -> None:
    client = broker.client()
    assert (
        client.command("MSG.ACK.in", {"group_name": "g", "msg_id": 1, "sends": [{"to": "out"}]})[
            "code"
        ]
        == "INVALID_REQUEST"
    )
    assert stored(client, "out") == []


def test_worker_opens_a_task_for_another_agent(broker: InProcessBroker) -> None:
    client = broker.client()
    client.send("in", b"job")
    (task,) = ack(
        client,
        fetch(client),
        sends=[{"to": "out", "payload": "part", "headers": {"mq9-task": "new"}}],
    )["tasks"]
    assert fetch(client, "out")["task"] == task
    assert client.command(f"TASK.GET.out.{task}")["state"] == "working"


def test_session_contains_the_conversation_in_order(broker: InProcessBroker) -> None:
    caller, worker = broker.client(), broker.client()
    opened = caller.send("in", b"question", task="new", session="talk", msg_id="a")
    caller.send("in", b"question", task="new", session="talk", msg_id="a")
    message = fetch(worker)
    sends = [{"to": "out", "payload": "note", "headers": {"mq9-session": "talk"}}]
    update = {"fence": message["fence"], "state": "completed", "result": 1, "sends": sends}
    assert worker.command(f"TASK.UPDATE.in.{opened['task']}", update)["error"] == ""
    found = stored(caller, "talk")
    events = [
        json.loads(each["payload"])["state"] for each in found if each.get("tags") == ["task"]
    ]
    assert events == ["submitted", "working", "completed"]
    copies = [(each["payload"], each["headers"]["mq9-to"]) for each in found if "tags" not in each]
    assert copies == [("question", "in"), ("note", "out")]
    assert all("task" not in each for each in found)


def test_unknown_session_is_rejected(broker: InProcessBroker) -> None:
    client = broker.client()
    assert client.send("in", b"x", session="nowhere")["code"] == "MAILBOX_NOT_FOUND"
    assert stored(client, "in") == []


def request(
    broker: InProcessBroker, client: InProcessClient, command: str, body: Any, header: bytes = b""
) -> dict[str, Any]:
    """Send a command that the indexing thread processes, and wait for the reply."""
    subject = client.publish(command, body, header)
    while not client.received:
        broker.loop.run()
    reply: dict[str, Any] = json.loads(client.replies(subject)[0][1])
    return reply


def register(broker: InProcessBroker, client: InProcessClient, name: str, description: str) -> None:
    assert (
        request(broker, client, "AGENT.REGISTER", {"name": name, "description": description})[
            "error"
        ]
        == ""
    )


def test_best_agent_gets_the_message(broker: InProcessBroker) -> None:
    client = broker.client()
    register(broker, client, "translator", "Translates French and German texts")
    register(broker, client, "painter", "Paints houses and fences")
    sent = request(
        broker, client, "AGENT.SEND", b"bonjour", header_block(capability="translate a French text")
    )
    assert (sent["agent"], sent["mail_address"], sent["msg_id"]) == ("translator", "translator", 1)
    assert stored(client, "translator")[0]["payload"] == "bonjour"
    assert (
        request(broker, client, "AGENT.SEND", b"x", header_block(capability="zebra quantum"))[
            "code"
        ]
        == "NO_AGENT"
    )
    assert request(broker, client, "AGENT.SEND", b"x")["code"] == "INVALID_HEADER"


@pytest.mark.parametrize("is_rejected", [True, False])
def test_next_agent_gets_a_task_that_is_not_started(
    broker: InProcessBroker, is_rejected: bool
) -> None:
    client = broker.client()
    register(broker, client, "first", "Translates French texts")
    register(broker, client, "second", "Translates French texts, and paints")
    header = header_block(capability="translates French texts", task="new", start_within=5)
    sent = request(broker, client, "AGENT.SEND", b"bonjour", header)
    boxes = ["first", "second"]
    boxes.remove(sent["mail_address"])
    if is_rejected:
        message = fetch(client, sent["mail_address"])
        client.command(
            f"TASK.UPDATE.{sent['mail_address']}.{sent['task']}",
            {"fence": message["fence"], "state": "rejected"},
        )
        broker.advance(1)
    else:
        broker.advance(6)
    status = f"TASK.GET.{sent['mail_address']}.{sent['task']}"
    # the thread of the registry confirms the next agent
    broker.loop.run_until(lambda: "moved_to" in client.command(status))
    moved = client.command(status)
    assert (moved["state"], moved["moved_to"]) == ("rejected", boxes[0])
    message = fetch(client, boxes[0])
    assert (message["payload"], message["task"]) == ("bonjour", sent["task"])
    task = client.command(f"TASK.GET.{boxes[0]}.{sent['task']}")
    assert task["state"] == "working"
    assert [event["generation"] for event in task["events"]] == [
        moved["generation"] + 1,
        moved["generation"] + 2,
    ]
