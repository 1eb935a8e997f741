"""With `config.lasting`, only time ends a lease."""

from contextlib import closing
from typing import Any

import pytest

from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import fetch, hand_over


@pytest.mark.parametrize("headers", [{}, {"task": "new"}], ids=["message", "task"])
@pytest.mark.parametrize("event", ["nothing", "failover", "hand-over"])
@pytest.mark.parametrize(
    ("via", "renewal_ms", "end_s"), [("a", 0, 24), ("b", 1000, 24), ("b", 28_000, 30)]
)
def test_lease_outlasts_connection_and_leader(
    via: str, renewal_ms: int, end_s: int, event: str, headers: Any
) -> None:
    with closing(InProcessCluster("ab")) as cluster:
        box, other = cluster.address_at("a"), cluster["b"].client()
        other.command("MAILBOX.CREATE", {"name": box})
        other.send(box, b"finished", **headers)
        other.send(box, b"forgotten", **headers)
        with closing(cluster[via].client()) as worker:
            first, _ = fetch(worker, box, fence=True, lasting=True, ack_wait_ms=24_000)
        ack = {"group_name": "g", "msg_id": first["msg_id"], "fence": first["fence"]}
        cluster.advance(2)
        if renewal_ms:
            with closing(cluster[via].client()) as worker:
                assert not worker.command(
                    f"MSG.ACK.{box}", ack | {"outcome": "working", "ack_wait_ms": renewal_ms}
                )["error"]
        if event == "failover":
            cluster.move(cluster.slot(box), "b")
        assert event != "hand-over" or hand_over(cluster, cluster.slot(box), "b")
        assert not fetch(other, box)
        cluster.advance(end_s - 3)
        assert not fetch(other, box)
        assert not other.command(f"MSG.ACK.{box}", ack)["error"]
        cluster.advance(2)
        assert [each["payload"] for each in fetch(other, box)] == ["forgotten"]
