"""Which brokers `a` names in its heartbeats, and what happens to the tasks of their workers."""

from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from broker_node.cluster.membership.lost_links import OPEN_TICKS, REOPEN_TICKS, LostLinks
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import RECONNECT_S
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import fetch, hand_over


@dataclass
class End:
    node: str
    is_dialed: bool


BOTH = [End("b", True), End("b", False)]


def after(lost: LostLinks, ticks: int, links: list[End], **of_b: Any) -> list[str]:
    brokers = [meta.Broker(id="a"), meta.Broker(id="b", **of_b)]
    return [lost.tick(1, brokers, links) for _ in range(ticks)][-1]


@pytest.mark.parametrize("links", [[], BOTH[:1], BOTH[1:]], ids=["none", "dialed", "accepted"])
def test_broker_is_lost_if_a_link_does_not_return(links: list[End]) -> None:
    lost = LostLinks("a")
    after(lost, 1, BOTH)
    assert not after(lost, REOPEN_TICKS - 1, links)
    assert after(lost, 1, links) == ["b"]
    assert not after(lost, 1, BOTH)


def test_new_session_has_more_time_for_its_links() -> None:
    lost = LostLinks("a")
    after(lost, 1, BOTH, incarnation=1)
    assert not after(lost, OPEN_TICKS - 1, [], incarnation=2)
    assert after(lost, 1, [], incarnation=2) == ["b"]


@pytest.mark.parametrize("of_b", [{"state": meta.FENCED}, {"without_storage": True}])
def test_broker_that_cannot_lead_is_not_lost(of_b: dict[str, Any]) -> None:
    assert not after(LostLinks("a"), OPEN_TICKS, [], **of_b)


@pytest.mark.parametrize("is_alive", [True, False])
def test_worker_has_time_to_return_after_a_lost_link(is_alive: bool) -> None:
    with closing(InProcessCluster("ab")) as cluster:
        box, other, worker = cluster.address_at("a"), cluster["a"].client(), cluster["b"].client()
        other.command("MAILBOX.CREATE", {"name": box})
        other.send(box, b"work", task="new")
        [task] = fetch(worker, box, fence=True, ack_wait_ms=3000)
        cluster.network.cut("b", "a")
        cluster.advance(RECONNECT_S - 1)
        assert not fetch(other, box)
        cluster.network.connect_all()
        working = {
            "group_name": "g",
            "msg_id": task["msg_id"],
            "fence": task["fence"],
            "outcome": "working",
            "ack_wait_ms": 3000,
        }
        assert not is_alive or not worker.command(f"MSG.ACK.{box}", working)["error"]
        cluster.advance(2)
        assert len(fetch(other, box)) == (not is_alive)


def test_worker_keeps_its_task_after_hand_over_and_failover() -> None:
    with closing(InProcessCluster("abc")) as cluster:
        box, other, worker = cluster.address_at("a"), cluster["c"].client(), cluster["c"].client()
        other.command("MAILBOX.CREATE", {"name": box})
        other.send(box, b"work", task="new")
        [task] = fetch(worker, box, fence=True, ack_wait_ms=10_000)
        assert hand_over(cluster, cluster.slot(box), "b")
        cluster.advance(9)
        working = {
            "group_name": "g",
            "msg_id": task["msg_id"],
            "fence": task["fence"],
            "outcome": "working",
        }
        assert not worker.command(f"MSG.ACK.{box}", working)["error"]
        cluster.move(cluster.slot(box), "a")
        assert not fetch(other, box)
        cluster.advance(3)
        assert not fetch(other, box)
