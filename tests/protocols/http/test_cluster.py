"""Each request can reach another broker."""

from pathlib import Path

import pytest

from tests.cluster.processes import Cluster
from tests.protocols.http.client import Http, read_reply


@pytest.mark.slow
@pytest.mark.anyio
async def test_work_and_stream_continue_after_their_broker_stops(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1, http_port=0) as cluster:
        brokers = dict(zip(cluster.names, cluster.running, strict=True))
        leader = brokers.pop(await cluster.owner("jobs"))
        first, second, third = (
            Http(each.values["http_port"]) for each in (leader, *brokers.values())
        )
        second.create("jobs")
        task = second.submit("jobs")
        (message,) = third.fetch("jobs", ack_wait_ms=600_000)
        waiting = first.begin("jobs/fetch", {"group_name": "g", "max_wait_ms": 60_000})
        with first.follow(task) as events:
            last = next(each for each in events if each.data["state"] == "working")
            assert leader.stop() == 0
            assert [(each.kind, each.data["code"]) for each in events] == [("error", "UNAVAILABLE")]
        assert read_reply(waiting).status == 503
        assert not third.fetch("jobs")
        with third.follow(task, last.id) as events:
            assert second.ack("jobs", message).status == 200
            assert [(each.kind, each.data["state"]) for each in events] == [
                ("state", "completed"),
                ("end", "completed"),
            ]
