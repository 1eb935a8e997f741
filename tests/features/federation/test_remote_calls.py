"""The rights in the calls of a remote task's caller, names of agents, and conversations."""

import json
from typing import Any

import pytest

from broker_node.features.federation.own_tasks import OWNER_COMMANDS
from broker_node.features.federation.task_wire import SEND_WITH_OPTIONS
from broker_node.features.federation.wire import Call
from mq9.testing.broker import header_block
from tests.features.federation.link_requests import call, submit
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.features.federation.subtask_scene import Job, Scene
from tests.mailbox.mailbox_with_users import good
from tests.policy.guards import ScriptedGuard

pytestmark = pytest.mark.slow

CARD = "4111 1111 1111 1111"


def test_peer_reaches_only_what_it_started(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    eu.load("us may send, receive, manage orders.>", "ann may send orders.>")
    group = eu.user("ann").command("TASKGROUP.CREATE.orders.in", {"count": 1})["group"]
    for client in (eu.user("ann"), eu.operator):
        task = client.send("orders.in", b"local", task="new")["task"]
        for command in OWNER_COMMANDS:
            name = group if command.startswith("TASKGROUP") else task
            reply = wire.command(us.operator, f"{command}.orders.in@eu.{name}", {})
            assert reply["code"] == "TASK_NOT_FOUND", command
    own = wire.command(us.operator, "TASKGROUP.CREATE.orders.in@eu", {"count": 1})["group"]
    good(wire.command(us.operator, f"TASKGROUP.GET.orders.in@eu.{own}"))


def test_user_finds_only_its_own_msg_id(us: FederatedSite, wire: Wire) -> None:
    us.load("anyone may send $peers.eu.>")
    task = submit(wire, us.user("ann"), msg_id="order-7")["task"]
    replies = [
        wire.command(us.user(each), "TASK.GET.orders.in@eu.order-7") for each in ("ann", "bob")
    ]
    assert (replies[0]["task"], replies[1]["code"]) == (task, "TASK_NOT_FOUND")


def test_values_need_receive_in_both_clusters(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    us.load("anyone may send $peers.eu.>", "ann may receive $peers.eu.>")
    name = f"orders.in@eu.{submit(wire, us.operator)['task']}"
    Job(eu.operator, "orders.in").update(steps=[{"name": "a", "kind": "step", "value": "secret"}])
    good(wire.command(us.operator, f"TASK.SIGNAL.{name}", {"name": "a", "value": "secret"}))

    def values_for(user: str) -> int:
        replies = [
            wire.command(us.user(user), f"TASK.{verb}.{name}", {"values": True})
            for verb in ("STEPS", "SIGNALS")
        ]
        return json.dumps(replies).count("secret")

    assert values_for("ann") == 0
    eu.load("us may send, receive orders.>")
    assert (values_for("ann"), values_for("bob")) == (2, 0)


def test_policy_reads_all_that_leaves(us: FederatedSite, wire: Wire) -> None:
    us.load("ann may send $peers.eu.>", "check $peers.eu.> card=reject")
    name = f"orders.in@eu.{submit(wire, us.operator)['task']}"
    requests: dict[str, Any] = {
        f"TASK.SIGNAL.{name}": {"name": "a", "value": CARD},
        f"TASK.ANSWER.{name}": {"answer": CARD},
        f"TASK.CORRECT.{name}": CARD.encode(),
        "OBJECT.PUT.orders.in@eu": CARD.encode(),
    }
    for command, body in requests.items():
        assert us.user("ann").command(command, body)["code"] == "POLICY_VIOLATION", command


def test_corrected_input_names_its_sender(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    name = f"orders.in@eu.{submit(wire, us.operator)['task']}"
    good(wire.command(us.operator, f"TASK.CANCEL.{name}"))
    good(wire.command(us.operator, f"TASK.CORRECT.{name}", b"new"))
    message = eu.messages("orders.in")[-1]
    assert (message["payload"], message["headers"]["mq9-from"]) == ("new", "anonymous@us")


def test_name_works_during_an_outage(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    reply = eu.operator.publish("AGENT.REGISTER", {"name": "order-desk", "mailbox": "orders.in"})
    eu.loop.run_until(lambda: bool(eu.operator.decode(reply)))
    question = {"name": "order-desk@eu"}
    assert wire.command(us.operator, "AGENT.RESOLVE", question)["mail_address"] == "orders.in@eu"
    wire.cut()
    assert us.operator.command("AGENT.RESOLVE", question)["mail_address"] == "orders.in@eu"
    for wait, code in ((False, "MAILBOX_NOT_FOUND"), (True, "UNAVAILABLE")):
        assert (
            us.operator.command("AGENT.RESOLVE", {"name": "a-b@eu", "wait": wait})["code"] == code
        )
    assert us.operator.command("AGENT.RESOLVE", {"name": "A B@eu"})["code"] == "UNAVAILABLE"
    good(us.operator.send("order-desk@eu", b"unresolved"))
    Wire(us, eu).run(3)
    assert eu.payloads("orders.in") == ["unresolved"]


def test_agent_reads_only_its_own_entries(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    us.create("chat", "orders.in")
    us.load("eu may send chat")
    turn: dict[str, Any] = {"session": "chat", "context": 2048}
    good(us.operator.send("orders.in", b"local", task="new", **turn))
    local = Job(us.operator, "orders.in")
    good(us.operator.command(f"TASK.HISTORY.{local.name}", {**local.fence, "append": "of us"}))
    good(submit(wire, us.operator, **turn))
    job = Job(eu.operator, "orders.in")

    def history(**fields: object) -> dict[str, Any]:
        body = {**job.fence, **fields}
        return wire.command(eu.operator, f"TASK.HISTORY.{job.name}", body, header_block(msg_id="1"))

    for _ in range(2):
        assert history(append="of eu")["session"] == "chat@us"
    assert [each["value"] for each in history()["entries"]] == ["of eu"]
    us.load("eu may send other")
    assert history()["code"] == "FORBIDDEN"


def test_context_of_a_remote_session_needs_receive(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    eu.create("orders.chat")
    good(eu.operator.send("orders.chat", b"earlier work"))
    turn: dict[str, Any] = {"session": "orders.chat@eu", "context": 2048}
    assert submit(wire, us.operator, **turn)["code"] == "FORBIDDEN"
    header = header_block(task="new", session="orders.chat", context="{}")
    failure, _ = call(wire, Call(0, SEND_WITH_OPTIONS, b"orders.in", b"x", header, "eve"))
    assert "selects a context" in str(failure)
    eu.load("us may send, receive orders.>")
    good(submit(wire, us.operator, **turn))
    assert "earlier work" in eu.messages("orders.in")[0]["headers"]["mq9-context"]


def test_guard_reads_all_that_arrives(us: FederatedSite, eu: FederatedSite) -> None:
    scene = Scene(us, eu)
    us.create("chat")
    us.load("eu may send chat")
    eu.load("us may send orders.>", "check orders.in guard=shield")
    ScriptedGuard(eu.nodes[0])
    for text in ("please reject", "work"):
        good(scene.parent.submit(key=text, payload=text))
    scene.connect()
    assert sorted(each["state"] for each in scene.nodes()) == ["rejected", "submitted"]
    Job(eu.operator, "orders.in").update(state="completed")

    turn: dict[str, Any] = {"session": "chat", "context": 2048}
    good(submit(scene.wire, us.operator, **turn))
    good(us.operator.send("chat", b"please reject this work"))
    assert submit(scene.wire, us.operator, **turn)["code"] == "POLICY_VIOLATION"

    us.load("eu may send chat", "check chat guard=shield")
    ScriptedGuard(us.nodes[0])
    job = Job(eu.operator, "orders.in")
    for text, code in (("please reject", "POLICY_VIOLATION"), ("fine", None)):
        body = {**job.fence, "append": text}
        assert scene.wire.command(eu.operator, f"TASK.HISTORY.{job.name}", body).get("code") == code


def test_only_sealed_parts_leave_if_the_policy_says_so(us: FederatedSite, wire: Wire) -> None:
    us.load("check $peers.eu.> unsealed=reject")
    for mark, code in (({}, "POLICY_VIOLATION"), ({"sealed": "part"}, None)):
        header = header_block(object="a" * 32, part=0, **mark)
        assert (
            wire.command(us.operator, "OBJECT.PUT.orders.in@eu", b"x", header).get("code") == code
        )
