"""A search shows no change of an agent that a failover can still undo."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import pytest

from tests.cluster.consistency.lagging_cluster import LaggingCluster

pytestmark = pytest.mark.slow

NAME: Final = "payer"


class Scene:
    """An agent whose shard commits only when the test says so."""

    def __init__(self, cluster: LaggingCluster) -> None:
        self.cluster = cluster
        self.client = cluster["a"].client()
        self.request("REGISTER", description="old")
        self.leader = cluster.leader_of(cluster.shard(cluster.slot(NAME)))
        self.leader.is_stalled = True

    def request(self, verb: str, **fields: str) -> bytes:
        inbox = self.client.publish(f"AGENT.{verb}", {"name": NAME, **fields})
        self.cluster.advance(0.2)
        return inbox

    def commit_one(self) -> None:
        self.leader.commit_oldest()
        self.cluster.run()

    def commit_all(self) -> None:
        self.leader.is_stalled = False
        while self.leader.pending:
            self.commit_one()
        self.cluster.advance(1)

    def search(self) -> dict[str, Any]:
        """Return the reply during the stall, and then end the stall."""
        inbox = self.request("DISCOVER")
        self.cluster.advance(3)
        reply = self.client.decode(inbox)
        self.commit_all()
        return reply


@pytest.fixture
def scene() -> Iterator[Scene]:
    with closing(LaggingCluster(1)) as cluster:
        yield Scene(cluster)


@pytest.mark.parametrize("verb", ["REGISTER", "REPORT", "UNREGISTER"])
def test_uncommitted_change_makes_a_search_partial(scene: Scene, verb: str) -> None:
    scene.request(verb, description="new")
    reply = scene.search()
    assert (reply["agents"], reply.get("partial")) == ([], True)


def test_search_continues_after_the_commit(scene: Scene) -> None:
    scene.request("REGISTER", description="new")
    inbox = scene.request("DISCOVER")
    assert not scene.client.decode(inbox)
    scene.commit_all()
    assert scene.client.decode(inbox)["agents"][0]["description"] == "new"


def test_search_does_not_wait_for_other_changes(scene: Scene) -> None:
    scene.client.publish("MAILBOX.CREATE", {"name": NAME})
    scene.cluster.advance(0.2)
    assert scene.leader.pending
    assert scene.search()["agents"][0]["description"] == "old"


def test_exclusion_lasts_until_its_end_is_committed(scene: Scene) -> None:
    inbox = scene.request("EXCLUDE", exclusion="excluded")
    scene.request("EXCLUDE", exclusion="none")
    scene.commit_one()
    assert scene.client.decode(inbox) == {"error": ""}
    assert scene.search()["total"] == 0


def test_overtaken_register_waits_for_the_unregister(scene: Scene) -> None:
    """It never becomes visible, which only the removal explains."""
    inbox = scene.request("REGISTER", description="new")
    scene.request("UNREGISTER")
    scene.commit_one()
    assert not scene.client.decode(inbox)
    scene.commit_all()
    assert scene.client.decode(inbox)["error"] == ""
