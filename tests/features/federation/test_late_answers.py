"""The refusal of a late answer from another cluster names no user."""

import json

import pytest

from mq9.testing.broker import header_block
from tests.features.federation.link_requests import submit
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.features.federation.subtask_scene import Job, Scene
from tests.mailbox.mailbox_with_users import good

pytestmark = pytest.mark.slow


def ask(eu: FederatedSite) -> Job:
    asker = Job(eu.operator, "orders.in")
    asker.update(state="input-required", event="Refund?")
    return asker


def answer_as_ann(eu: FederatedSite, asker: Job) -> None:
    eu.load("us may send orders.>", "ann may send orders.>")
    good(eu.user("ann").command(f"TASK.ANSWER.{asker.name}", {"answer": "so"}))


def test_refusal_for_a_remote_caller_has_no_name(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    task = submit(wire, us.operator)["task"]
    asker = ask(eu)
    question = eu.operator.command(f"TASK.TREE.{asker.name}")["tasks"][0]["question"]["id"]
    answer_as_ann(eu, asker)

    body = {"answer": "late", "id": question}
    header = header_block(task=task, if_generation=question[1:])
    for reply in (
        wire.command(us.operator, f"TASK.ANSWER.orders.in@eu.{task}", body),
        wire.command(us.operator, "MSG.SEND.orders.in@eu", "late", header),
    ):
        assert reply["error"].startswith("this answer had no effect: somebody has answered first")


@pytest.mark.parametrize("has_report", [False, True])
def test_remote_parent_learns_no_name(
    us: FederatedSite, eu: FederatedSite, has_report: bool
) -> None:
    us.load("planner may send $peers.eu.>")
    scene = Scene(us, eu)
    subtask = scene.delegate()
    scene.connect()
    asker = ask(eu)
    scene.wire.run()
    [node] = scene.nodes()
    answer_as_ann(eu, asker)
    if has_report:
        scene.wire.run()

    body = {"answer": "late", "id": node["question"]["id"]}
    reply = scene.wire.command(us.operator, f"TASK.ANSWER.{scene.parent.name}", body)
    assert reply["code"] == "TASK_CHANGED"
    assert "had no effect" in reply["error"]
    assert "somebody" in reply["error"]
    assert subtask[:8] not in reply["error"]
    scene.wire.run()
    status = us.operator.command(f"TASK.GET.{scene.parent.name}", {"details": True})
    assert '"ann"' not in json.dumps(status)
