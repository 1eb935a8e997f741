"""What a parent knows of a remote subtask during an outage, and after a restore of the peer."""

from typing import Any

import pytest

from broker_node.features.federation.link import FederationLink
from broker_node.features.federation.wire import Answered, Call
from mq9.errors import error
from tests.features.federation.conftest import MakeSite
from tests.features.federation.linked_sites import FederatedSite, Wire, copy_of
from tests.features.federation.subtask_scene import Job, Scene
from tests.mailbox.mailbox_with_users import good


def waiting(scene: Scene) -> Any:
    return scene.us.operator.command(f"TASK.GET.{scene.parent.name}", {"why": True})["waiting"]


def questions(scene: Scene) -> list[str]:
    return [each["question"]["question"] for each in scene.nodes() if "question" in each]


def answer(scene: Scene) -> None:
    command = f"TASK.ANSWER.{scene.parent.name}"
    good(scene.wire.command(scene.us.operator, command, {"answer": "any"}))


@pytest.mark.parametrize("asker", ["orders.in", "orders.desk"])
@pytest.mark.parametrize("has_completed", [False, True])
def test_restored_peer_has_the_last_word_on_an_open_subtask(
    us: FederatedSite, eu: FederatedSite, make_site: MakeSite, asker: str, has_completed: bool
) -> None:
    scene = Scene(us, eu)
    scene.delegate()
    scene.connect()
    if asker != "orders.in":
        eu.create(asker)
        middle = Job(eu.operator, "orders.in")
        middle.update(wait={"children": [middle.submit(asker)["node"]]})
    Job(eu.operator, asker).update(state="input-required", event="day?")
    scene.wire.run(1)
    backup = copy_of(eu.store)
    answer(scene)
    state = "completed" if has_completed else "input-required"
    Job(eu.operator, asker).update(state=state, event="room?")
    scene.wire.run(1)
    assert questions(scene) == ([] if has_completed else ["room?"])
    scene.wire.cut()
    us.loop.advance(3)

    scene.eu = make_site("eu", "us", store=backup, now_ms=us.clock.wall_ms())
    scene.eu.load("us may send orders.>")
    scene.connect()
    assert questions(scene) == ([] if has_completed else ["day?"])
    if not has_completed:
        answer(scene)
        assert scene.states_in_eu(asker) == ["submitted"]


@pytest.mark.parametrize("is_suspended", [False, True])
def test_status_names_the_missing_link(
    us: FederatedSite, eu: FederatedSite, is_suspended: bool
) -> None:
    scene = Scene(us, eu)
    node = scene.parent.submit()["node"]
    if is_suspended:
        scene.parent.update(wait={"children": [node]})
    scene.connect()
    linked = {"code": "children", "text": "waits for a subtask", "children": 1}
    assert waiting(scene) == linked
    scene.wire.cut()
    us.loop.advance(3)
    text = "waits for a subtask; there is no link to the cluster eu"
    assert waiting(scene) == linked | {"text": text, "unlinked": ["eu"]}
    scene.connect()
    assert waiting(scene) == linked


def test_local_subtask_needs_no_link(us: FederatedSite, eu: FederatedSite) -> None:
    scene = Scene(us, eu)
    us.create("eu")
    scene.delegate("eu")
    assert waiting(scene)["text"] == "waits for a subtask"


@pytest.mark.parametrize("has_arrived", [False, True])
def test_only_the_peer_ends_a_subtask_that_may_have_arrived(
    us: FederatedSite, eu: FederatedSite, has_arrived: bool
) -> None:
    scene = Scene(us, eu)
    scene.connect()
    scene.delegate(headers={"mq9-ttl": "2"})
    us.loop.advance(0)
    if has_arrived:
        scene.wire.move(0)
        eu.loop.run()
        Job(eu.operator, "orders.in").update(state="completed")
    scene.wire.cut()
    us.loop.advance(12)
    assert waiting(scene)["unlinked"] == ["eu"]
    scene.connect()
    [node] = scene.nodes()
    expected = ("completed", None) if has_arrived else ("failed", "the deadline has passed")
    assert (node["state"], node.get("reason")) == expected


def test_peer_without_lanes_rejects_the_subtask(us: FederatedSite, eu: FederatedSite) -> None:
    """Release 0.11 answers like this while its cluster has a feature level below 10."""

    def refuse(call: Call, done: Answered) -> None:
        done(error("UNKNOWN_COMMAND", subject=call.kind), b"")

    scene = Scene(us, eu)
    wire = Wire(us, eu)
    end = wire.ends[1]
    end.link.close("replaced")
    end.link = FederationLink(end, eu.clock, refuse, lambda _: None)
    scene.delegate()
    wire.run(3)
    [child] = scene.nodes()
    assert child["state"] == "rejected"
    assert "needs a newer release on all brokers of the cluster eu" in child["reason"]
    assert (scene.on_parent("GET")["state"], us.status().waiting_messages) == ("submitted", 0)
