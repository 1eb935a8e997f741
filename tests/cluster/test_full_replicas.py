"""For clients, a shard whose replicas have no free space is like a server with a full disk."""

from contextlib import closing
from typing import NamedTuple

from mq9.common.config.limits import RECLAIM_TICK_S
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import fetch


class NamedLink(NamedTuple):
    node: str


def test_only_the_shard_without_free_space_refuses_messages() -> None:
    with closing(InProcessCluster("ab", shards={range(4): "a", range(4, 8): "a"})) as cluster:
        client, commit = cluster["b"].client(), cluster["a"].commits[0]
        boxes = {cluster.slot(f"box{number}") // 4: f"box{number}" for number in range(20)}
        for box in boxes.values():
            client.command("MAILBOX.CREATE", {"name": box})
            client.send(box, b"old")
        commit.have_replicas_space = lambda: False
        cluster.advance(RECLAIM_TICK_S)
        assert [client.send(boxes[shard], b"new").get("code") for shard in (0, 1)] == [
            "STORAGE_FULL",
            None,
        ]
        assert [message["payload"] for message in fetch(client, boxes[0])] == ["old"]
        assert not client.command(f"MSG.DELETE.{boxes[0]}.1")["error"]
        del commit.have_replicas_space
        cluster.advance(RECLAIM_TICK_S)
        assert client.send(boxes[0], b"new")["msg_id"] == 2
