"""Tasks, sessions and DISCOVER across clusters."""

import json

from mq9.testing.broker import header_block
from tests.features.federation.link_requests import FETCH, submit
from tests.features.federation.linked_sites import FederatedSite, Wire


def complete(eu: FederatedSite, task: str) -> None:
    [message] = eu.operator.command("MSG.FETCH.orders.in", FETCH)["messages"]
    update = {"fence": message["fence"], "state": "completed", "result": 42}
    assert not eu.operator.command(f"TASK.UPDATE.orders.in.{task}", update)["error"]


def test_caller_follows_its_task(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    task = submit(wire, us.operator)["task"]
    assert eu.messages("orders.in")[0]["headers"]["mq9-from"] == "anonymous@us"
    waiting = us.operator.publish(
        f"TASK.GET.orders.in@eu.{task}", {"after": 1 << 53, "max_wait_ms": 30_000}
    )
    wire.run(20)
    assert us.operator.decode(waiting) == {}
    complete(eu, task)
    wire.run()
    assert us.operator.decode(waiting)["result"] == 42
    reply = wire.command(us.operator, f"TASK.CANCEL.orders.in@eu.{task}")
    assert (reply["code"], reply["error"].endswith("(in the cluster eu)")) == ("TASK_ENDED", True)
    assert wire.command(us.operator, "TASK.LIST.orders.in@eu")["code"] == "FORBIDDEN"
    eu.load("us may send, receive, manage orders.in")
    assert [
        each["task"] for each in wire.command(us.operator, "TASK.LIST.orders.in@eu")["tasks"]
    ] == [task]
    assert not wire.command(us.operator, f"TASK.DELETE.orders.in@eu.{task}")["error"]
    assert wire.command(us.operator, f"TASK.GET.orders.in@eu.{task}")["code"] == "TASK_NOT_FOUND"


def test_lost_answer_opens_no_second_task(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    us.load("anyone may send $peers.eu.>")
    ann, bob = us.user("ann"), us.user("bob")
    reply = ann.publish("MSG.SEND.orders.in@eu", b"work", header_block(task="new", msg_id="1"))
    us.loop.run()
    wire.move(0)
    eu.loop.run()
    wire.cut()
    us.loop.run()
    assert ann.decode(reply)["code"] == "UNAVAILABLE"
    wire = Wire(us, eu)
    wire.run(2)
    again, other = submit(wire, ann, msg_id="1"), submit(wire, bob, msg_id="1")
    assert (again["duplicate"], "duplicate" in other) == (True, False)
    assert [each["headers"]["mq9-task"] for each in eu.messages("orders.in")] == [
        again["task"],
        other["task"],
    ]


def test_task_moves_within_the_other_cluster(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    eu.create("orders.spare")
    task = submit(wire, us.operator, alternatives="orders.spare@eu", start_within=1)["task"]
    wire.run(3)
    assert (
        wire.command(us.operator, f"TASK.GET.orders.in@eu.{task}")["moved_to"] == "orders.spare@eu"
    )
    assert wire.command(us.operator, f"TASK.GET.orders.spare@eu.{task}")["state"] == "submitted"


def test_session_of_the_caller_gets_the_task_and_its_events(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    us.load("eu may send chat")
    us.create("chat")
    task = submit(wire, us.operator, session="chat")["task"]
    complete(eu, task)
    wire.run()
    first, *events = us.messages("chat")
    assert (first["payload"], first["headers"]["mq9-to"]) == ("work", "orders.in@eu")
    assert json.loads(events[-1]["payload"])["state"] == "completed"
    assert all(each["tags"] for each in events)
    assert wire.command(us.operator, f"TASK.GET.orders.in@eu.{task}")["session"] == "chat"


def test_conversation_between_clusters(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    us.create("chat", "planner")
    us.operator.send("orders.in@eu", b"question", session="chat", key="k", ttl=60)
    wire.run()
    session = eu.messages("orders.in")[0]["headers"]["mq9-session"]
    assert session == "chat@us"
    eu.operator.send("planner@us", b"answer", session=session, key="k")
    wire.run()
    assert us.payloads("planner") == ["answer"]
    copies = [(each["payload"], each["headers"]["mq9-to"]) for each in us.messages("chat")]
    assert copies == [("question", "orders.in@eu"), ("answer", "planner@us")]


def test_task_of_a_peer_wakes_at_a_signal_from_there(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    task = submit(wire, us.operator)["task"]
    [message] = eu.operator.command("MSG.FETCH.orders.in", FETCH)["messages"]
    wait = {"until_ms": eu.clock.wall_ms() + 5000, "signals": ["paid"]}
    assert not eu.operator.command(
        f"TASK.UPDATE.orders.in.{task}", {"fence": message["fence"], "wait": wait}
    )["error"]
    assert (
        wire.command(us.operator, f"TASK.GET.orders.in@eu.{task}", {"why": True})["waiting"]["code"]
        == "signal"
    )
    assert not wire.command(us.operator, f"TASK.SIGNAL.orders.in@eu.{task}", {"name": "paid"})[
        "error"
    ]
    complete(eu, task)
    assert wire.command(us.operator, f"TASK.GET.orders.in@eu.{task}")["result"] == 42
