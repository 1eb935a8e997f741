"""Subtasks in another cluster: once, through outages, and bound to their parents."""

from typing import Any

import msgspec
import pytest

from broker_node.features.federation.rows import Kind
from broker_node.features.federation.task_wire import Lane, PeerNote, Start, with_start
from broker_node.features.federation.wire import Call, Letter, MessageBatch, Receipt
from broker_node.mailbox.tasks.notes import Cancel, DropCopies, Erase, Report
from broker_node.mailbox.tasks.tree import Node
from broker_node.storage.interface import Table
from mq9.common.config.limits import OBJECT_UNUSED_S, SUBTASK_CHECK_S, SUBTASK_DEPTH_MAX
from mq9.protocol.task_states import TaskState
from mq9.testing.broker import header_block
from tests.features.federation.conftest import MakeSite
from tests.features.federation.link_requests import call
from tests.features.federation.linked_sites import FederatedSite, Wire, copy_of
from tests.features.federation.subtask_scene import Job, Scene
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.writing.large_files import File

pytestmark = pytest.mark.slow

CARD = "4111 1111 1111 1111"


@pytest.fixture
def scene(us: FederatedSite, eu: FederatedSite) -> Scene:
    """`eu` has no grant in `us`."""
    us.load("planner may send $peers.eu.>")
    return Scene(us, eu)


def proxies_of(site: FederatedSite) -> int:
    return sum(key[2] == Kind.PROXY for key in site.store.keys(Table.PEER, b"", b"\xff" * 9, 1000))


def send_batch(wire: Wire, lane: Lane, header: bytes, payload: bytes) -> Receipt:
    batch = MessageBatch(7, [Letter(1, "eve", header, payload, 0)])
    _, body = call(wire, Call(0, lane, b"orders.in", msgspec.msgpack.encode(batch)))
    return msgspec.msgpack.decode(body, type=Receipt)


def test_parent_needs_no_link_to_wait_or_to_read(scene: Scene) -> None:
    child = scene.delegate()

    def status() -> dict[str, Any]:
        return scene.us.operator.command(f"TASK.GET.orders.in@eu.{child}", {"limit": 0})

    assert status()["state"] == "submitted"
    scene.connect()
    job = Job(scene.eu.operator, "orders.in")
    assert (job.message["task"], job.message["payload"]) == (child, "work")
    assert "mq9-subtask" not in job.message["headers"]
    scene.wire.run()
    scene.wire.cut()
    job.update(state="completed", result=42)
    assert (status()["state"], scene.on_parent("GET")["state"]) == ("working", "working")

    scene.connect()
    scene.wire.cut()
    parent = Job(scene.us.operator, "planner")
    assert (parent.submit()["task"], status()["result"]) == (child, 42)
    parent.update(state="completed")
    scene.connect()
    assert (proxies_of(scene.us), scene.states_in_eu()) == (0, ["completed"])


def test_restored_sender_starts_no_second_run(scene: Scene, make_site: MakeSite) -> None:
    scene.delegate()
    backup = copy_of(scene.us.store)
    scene.connect()
    Job(scene.eu.operator, "orders.in").update(state="failed", reason="no stock")
    scene.wire.run()
    scene.wire.cut()

    scene.us = make_site("us", "eu", store=backup)
    scene.connect()
    scene.wire.run(12)  # The reports went to the earlier life, so the parent must probe.
    assert (scene.states_in_eu(), len(scene.eu.messages("orders.in"))) == (["failed"], 1)
    assert scene.nodes()[0]["reason"] == "no stock"


@pytest.mark.parametrize("has_arrived", [False, True])
@pytest.mark.parametrize("end", ["cancel", "deadline"])
def test_subtask_ends_with_its_parent(
    us: FederatedSite, eu: FederatedSite, end: str, has_arrived: bool
) -> None:
    scene = Scene(us, eu, ttl=6)
    scene.delegate()
    if has_arrived:
        scene.connect()
        scene.wire.cut()
    if end == "cancel":
        good(scene.on_parent("CANCEL"))
    us.loop.advance(7 if end == "deadline" else 0)
    scene.connect()
    assert scene.states_in_eu() == (["canceled"] if has_arrived else [])
    assert (scene.nodes()[0]["state"], us.status().waiting_messages) == ("canceled", 0)


def test_deadline_of_the_parent_needs_no_link(us: FederatedSite, eu: FederatedSite) -> None:
    scene = Scene(us, eu, ttl=10)
    child = scene.delegate()
    us.loop.advance(4)
    scene.connect()
    scene.wire.cut()
    eu.loop.advance(2)
    assert scene.states_in_eu() == ["submitted"]
    eu.loop.advance(2)
    assert scene.states_in_eu() == ["canceled"]
    good(eu.operator.command(f"TASK.RETRY.orders.in.{child}"))
    eu.loop.advance(1)
    assert scene.states_in_eu() == ["submitted"]


def test_cancellation_follows_an_unconfirmed_start(scene: Scene) -> None:
    scene.connect()
    scene.delegate()
    scene.us.loop.advance(0)
    scene.wire.move(0)
    scene.eu.loop.run()
    scene.wire.cut()
    assert scene.states_in_eu() == ["submitted"]
    good(scene.on_parent("CANCEL"))
    scene.connect()
    assert scene.states_in_eu() == ["canceled"]


def test_own_deadline_ends_in_the_outbox(scene: Scene) -> None:
    scene.delegate(headers={"mq9-ttl": "2"})
    scene.us.loop.advance(3)
    assert scene.nodes()[0]["reason"] == "the deadline has passed"
    assert scene.on_parent("GET")["state"] == "submitted"


@pytest.mark.parametrize("has_failed", [False, True])
def test_retried_parent_continues_the_same_subtask(scene: Scene, has_failed: bool) -> None:
    child = scene.delegate()
    scene.connect()
    if has_failed:
        Job(scene.eu.operator, "orders.in").update(state="failed")
    scene.wire.cut()
    good(scene.on_parent("CANCEL"))
    scene.us.loop.advance(1)
    good(scene.on_parent("RETRY"))
    scene.parent = Job(scene.us.operator, "planner")
    assert scene.delegate() == child
    scene.connect()
    assert (scene.states_in_eu(), scene.on_parent("GET")["state"]) == (["submitted"], "working")
    Job(scene.eu.operator, "orders.in").update(state="completed")
    scene.wire.run()
    assert scene.nodes()[0]["state"] == "completed"


@pytest.mark.parametrize(
    ("to", "payload", "code"),
    [
        ("orders.none@eu", "x", "MAILBOX_NOT_FOUND"),
        ("secret@eu", "x", "FORBIDDEN"),
        ("orders.in@eu", CARD, "POLICY_VIOLATION"),
    ],
)
def test_refusal_rejects_the_subtask(scene: Scene, to: str, payload: str, code: str) -> None:
    scene.eu.create("secret")
    scene.eu.load("us may send orders.>", "check orders.> card=reject")
    child = scene.delegate(to, payload=payload)
    scene.connect()
    reply = scene.us.operator.command(f"TASK.GET.{to}.{child}")
    assert (reply["state"], reply["reason"].partition(":")[0]) == ("rejected", code)
    assert (scene.on_parent("GET")["state"], scene.us.messages("refused.eu")) == ("submitted", [])


def test_only_accepted_subtasks_count_as_sent(scene: Scene) -> None:
    scene.eu.load("us may send orders.>", "check orders.> card=reject")
    for key, payload in (("a", "work"), ("b", CARD), ("c", "work")):
        good(scene.parent.submit(key=key, payload=payload))
    scene.connect()
    assert scene.states_in_eu() == ["submitted", "submitted"]
    status = scene.us.status()
    assert (status.sent, status.refused, status.expired, status.waiting_messages) == (2, 0, 0, 0)


def test_purge_rejects_the_subtask(scene: Scene) -> None:
    scene.delegate()
    reply = scene.us.operator.publish("PEER.PURGE", {"mail_address": "orders.in@eu"})
    scene.us.loop.advance(1)
    assert (scene.us.operator.decode(reply)["removed"], scene.nodes()[0]["state"]) == (
        1,
        "rejected",
    )


def test_purge_admits_that_a_subtask_may_run(scene: Scene) -> None:
    scene.connect()
    scene.delegate()
    scene.us.loop.advance(0)
    scene.wire.cut()
    scene.us.operator.publish("PEER.PURGE", {"mail_address": "orders.in@eu"})
    scene.us.loop.advance(1)
    assert scene.nodes()[0]["reason"].endswith("it may have arrived")


def test_rate_limit_only_delays_subtasks(scene: Scene) -> None:
    scene.eu.load("us may send orders.> rate=1/s")
    for key in "abc":
        good(scene.parent.submit(key=key))
    scene.connect()
    scene.wire.run(6)
    assert scene.states_in_eu() == ["submitted"] * 3


def test_root_answers_a_remote_descendant(scene: Scene) -> None:
    scene.eu.create("billing")
    scene.delegate()
    scene.connect()
    good(Job(scene.eu.operator, "orders.in").submit("billing"))
    asker = Job(scene.eu.operator, "billing")
    asker.update(state="input-required", event="Refund?", ask={"choices": [True, False]})
    scene.wire.run()
    _, node = scene.nodes()
    assert (node["mail_address"], "task" in node) == ("billing@eu", False)

    def answer(value: object, msg_id: str) -> str | None:
        body, header = {"id": node["question"]["id"], "answer": value}, header_block(msg_id=msg_id)
        command = f"TASK.ANSWER.{scene.parent.name}"
        return scene.wire.command(scene.us.operator, command, body, header).get("code")

    codes = [answer("perhaps", "1"), answer(True, "2"), answer(True, "2"), answer(False, "3")]
    assert codes == ["INVALID_REQUEST", None, None, "TASK_CHANGED"]
    assert scene.eu.payloads("billing") == ["work", "true"]

    good(scene.on_parent("CANCEL"))
    scene.wire.run(1)
    good(scene.on_parent("DELETE"))
    scene.wire.run(3)
    assert scene.states_in_eu() == scene.states_in_eu("billing") == []
    assert proxies_of(scene.us) == 0


def test_peer_is_no_approver_and_is_recorded_as_a_peer(scene: Scene) -> None:
    scene.delegate()
    scene.connect()
    asker = Job(scene.eu.operator, "orders.in")
    form = {"approvers": ["us"], "timeout_ms": 2000, "default": False}
    asker.update(state="input-required", event="Refund?", ask=form)
    scene.wire.run()
    command, body = f"TASK.ANSWER.{scene.parent.name}", {"answer": True, "on_behalf_of": "Bob"}
    assert scene.wire.command(scene.us.operator, command, body)["code"] == "FORBIDDEN"
    scene.wire.run(4)
    Job(scene.eu.operator, "orders.in").update(state="input-required", event="Sure?")
    scene.wire.run()
    assert "needs the id" in scene.wire.command(scene.us.operator, command, body)["error"]
    [node] = scene.nodes()
    good(scene.wire.command(scene.us.operator, command, body | {"id": node["question"]["id"]}))
    _, record = scene.eu.operator.command(f"TASK.GET.{asker.name}", {"why": True})["answers"]
    assert (record["user"], record["on_behalf_of"]) == ("peer:us", "Bob")


def test_peer_gets_only_the_class_of_an_exception(scene: Scene) -> None:
    scene.delegate()
    scene.connect()
    child = Job(scene.eu.operator, "orders.in")
    child.update(state="failed", reason="KeyError: secret")
    scene.wire.run()
    assert [node["reason"] for node in scene.nodes()] == ["KeyError"]
    assert scene.eu.operator.command(f"TASK.GET.{child.name}", {})["reason"] == "KeyError: secret"


def test_policy_of_the_parent_reads_a_question(scene: Scene) -> None:
    scene.us.load("check > card=reject")
    scene.delegate()
    scene.connect()
    Job(scene.eu.operator, "orders.in").update(state="input-required", event=CARD)
    scene.wire.run()
    [node] = scene.nodes()
    assert (node["state"], "question" in node) == ("input-required", False)


def upload(scene: Scene) -> File:
    file = File("orders.in@eu")
    for number, data in enumerate(file.parts):
        header = header_block(object=file.id, part=number, for_task=scene.parent.message["task"])
        good(scene.us.operator.command("OBJECT.PUT.orders.in@eu", data, header))
    return file


def test_upload_waits_for_its_subtask_through_an_outage(scene: Scene) -> None:
    file, unused = upload(scene), upload(scene)
    scene.connect()
    scene.wire.cut()
    scene.delegate(**file.item())
    scene.eu.loop.advance(3)  # All brokers learn of the cut.
    rest_s = 660  # from the end of the outage until the uploads are due again
    for outage_s in (OBJECT_UNUSED_S, OBJECT_UNUSED_S, OBJECT_UNUSED_S - rest_s):
        scene.eu.clock.advance(outage_s)
        scene.eu.loop.advance(2)
    scene.connect()
    assert (scene.states_in_eu(), unused.exists(scene.eu.operator)) == (["submitted"], True)

    for _ in range(rest_s // 12):  # In longer steps, the link would seem silent.
        scene.eu.clock.advance(11)
        scene.wire.run(1)
    scene.wire.run(3)
    assert (file.exists(scene.eu.operator), unused.exists(scene.eu.operator)) == (True, False)


def test_deletion_reaches_subtasks_behind_a_snapshot(scene: Scene) -> None:
    good(scene.us.operator.send("planner", b"plan", task="new"))
    scene.connect()
    for parent in (scene.parent, Job(scene.us.operator, "planner")):
        node = parent.submit(payload=parent.name)["node"]
        scene.wire.run(1)
        Job(scene.eu.operator, "orders.in").update(state="completed")
        scene.wire.run(1)
        parent.update(snapshot=1, free={"children": [node]})
        parent.update(state="completed")
    assert scene.nodes() == []
    good(scene.on_parent("DELETE"))
    scene.wire.run(5)
    assert (scene.states_in_eu(), scene.eu.payloads("orders.in")) == (["completed"], [parent.name])


def test_peer_deletes_no_child_of_a_local_parent(eu: FederatedSite, wire: Wire) -> None:
    parent = Scene(eu, eu).parent
    node = parent.submit("orders.in")["node"]
    Job(eu.operator, "orders.in").update(state="completed")
    wire.run(1)
    parent.update(snapshot=1, free={"children": [node]})
    note = DropCopies(parent.message["task"].encode(), are_subtasks=True)
    send_batch(wire, Lane.ORDERS, b"", msgspec.msgpack.encode(PeerNote(0, note)))
    wire.run(5)
    assert eu.payloads("orders.in") == ["work"]


def test_result_beyond_the_quota_stays_at_the_peer(make_site: MakeSite, eu: FederatedSite) -> None:
    quota, result = 1 << 20, "x" * 600_000
    scene = Scene(make_site("us", "eu", peer_max_bytes=quota), eu)

    def is_kept(parent: Job) -> bool:
        """Complete a subtask, and return whether its result can be read without the link."""
        command = f"TASK.GET.orders.in@eu.{parent.submit()['task']}"
        scene.connect()
        Job(eu.operator, "orders.in").update(state="completed", result=result)
        scene.wire.run(2)
        assert scene.wire.command(scene.us.operator, command, {"limit": 0})["result"] == result
        scene.wire.cut()
        return scene.us.operator.command(command, {"limit": 0}).get("result") == result

    def new_parent() -> Job:
        good(scene.us.operator.send("other", b"plan", task="new"))
        return Job(scene.us.operator, "other")

    scene.us.create("other")
    assert is_kept(scene.parent)
    scene.us = make_site("us", "eu", peer_max_bytes=quota, store=copy_of(scene.us.store))
    assert not is_kept(new_parent())
    good(scene.on_parent("CANCEL"))
    good(scene.on_parent("DELETE"))
    assert is_kept(new_parent())


def test_file_waits_in_the_outbox_before_its_subtask(scene: Scene) -> None:
    file = upload(scene)
    scene.delegate(**file.item(priority="critical"))
    scene.connect()
    assert (scene.states_in_eu(), file.exists(scene.eu.operator)) == (["submitted"], True)


def test_impossible_subtask_is_refused_at_once(scene: Scene) -> None:
    local = File("planner").put(scene.us.operator)
    for headers in ({"mq9-files": f"{local.header} planner"}, {"mq9-storage": "archive"}):
        assert scene.parent.submit(headers=headers)["code"] == "INVALID_HEADER"
    assert scene.us.operator.send("$orders.orders.in@eu", b"x")["code"] == "INVALID_ADDRESS"
    assert scene.nodes() == []


def test_parent_learns_of_a_removed_mailbox(scene: Scene) -> None:
    scene.delegate()
    scene.connect()
    good(scene.eu.operator.command("MAILBOX.REMOVE.orders.in"))
    scene.wire.run(10)
    assert scene.nodes()[0]["reason"] == "the task was deleted"


def test_subtask_of_a_vanished_parent_ends(scene: Scene) -> None:
    scene.delegate()
    scene.connect()
    scene.wire.cut()
    good(scene.us.operator.command("MAILBOX.REMOVE.planner"))
    scene.us.clock.advance(SUBTASK_CHECK_S)
    scene.connect()
    assert (proxies_of(scene.us), scene.states_in_eu()) == (0, ["canceled"])


def test_calls_back_and_forth_end_at_the_depth_limit(us: FederatedSite, eu: FederatedSite) -> None:
    scene = Scene(us, eu)
    scene.connect()
    job = scene.parent
    for site, address in [(eu, "orders.in"), (us, "planner")] * (SUBTASK_DEPTH_MAX // 2):
        good(job.submit(f"{address}@{site.name}"))
        scene.wire.run(1)
        job = Job(site.operator, address)
    assert job.submit()["code"] == "LIMIT_EXCEEDED"
    job.update(state="input-required", event="Sure?")
    scene.wire.run(1)
    assert [each["mail_address"] for each in scene.nodes()[-2:]] == ["orders.in@eu", "planner"]
    good(scene.wire.command(us.operator, f"TASK.ANSWER.{scene.parent.name}", {"answer": 7}))
    assert us.payloads("planner")[-1] == "7"


def test_orders_reach_only_the_subtasks_of_the_peer(eu: FederatedSite, wire: Wire) -> None:
    task = eu.operator.send("orders.in", b"local", task="new")["task"]
    for note in (Cancel(task.encode(), ""), Erase(task.encode())):
        send_batch(wire, Lane.ORDERS, b"", msgspec.msgpack.encode(PeerNote(1, note)))
    header = with_start(header_block(task="new"), Start(task, round=1, node=1, depth=1))
    assert "another task" in send_batch(wire, Lane.SUBTASKS, header, b"x").refusals[1]
    wire.run(1)
    assert eu.operator.command(f"TASK.GET.orders.in.{task}")["state"] == "submitted"


@pytest.mark.parametrize(
    ("changes", "nodes"), [({}, 2), ({"parent": 0}, 1), ({"question": b'1,"task":"x"'}, 1)]
)
def test_invalid_report_is_ignored(scene: Scene, changes: dict[str, Any], nodes: int) -> None:
    child = scene.delegate().encode()
    wire = Wire(scene.eu, scene.us)
    wire.run(3)
    node = Node(5, 3, "", b"x", b"", 1, 1, TaskState.INPUT_REQUIRED)
    report = Report(child, msgspec.structs.replace(node, **changes), is_child=False)
    send_batch(wire, Lane.REPORTS, b"", msgspec.msgpack.encode(PeerNote(1, report)))
    assert len(scene.nodes()) == nodes
