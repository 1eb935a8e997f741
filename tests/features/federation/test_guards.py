"""The guard of a mailbox decides about the subtasks from another cluster."""

from contextlib import closing

import pytest

from tests.features.federation.linked_sites import FederatedSite
from tests.features.federation.subtask_scene import Scene
from tests.policy.guards import ScriptedGuard

pytestmark = pytest.mark.slow


def test_subtasks_wait_for_the_guard(us: FederatedSite, eu: FederatedSite) -> None:
    eu.load("us may send orders.>", "check orders.> guard=shield")
    scene = Scene(us, eu)
    for text in ("first", "please reject", "last"):
        assert not scene.parent.submit(key=text, payload=text)["error"]
    scene.connect()
    assert scene.states_in_eu() == []
    with closing(ScriptedGuard(eu.nodes[0])):
        scene.wire.run(10)
    assert eu.payloads("orders.in") == ["first", "last"]
    assert sorted(each["state"] for each in scene.nodes()) == ["rejected", *["submitted"] * 2]
