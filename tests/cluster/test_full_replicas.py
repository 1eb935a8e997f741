"""For clients, a shard whose replicas have no free space is like a server with a full disk."""

from contextlib import closing

from broker_node.cluster.membership.peer_status import PeerStatuses
from broker_node.mailbox.disk_space import DiskReport
from meta_service.api.v1.peer_pb2 import NO_ROOM, Standing
from mq9.common.config.limits import RECLAIM_TICK_S
from mq9.testing.clock import ManualClock
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import fetch


class RecordingLink:
    node = "b"

    def __init__(self) -> None:
        self.sent: list[Standing] = []

    def send(self, _kind: str, status: Standing) -> None:
        self.sent.append(status)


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


def test_new_link_has_an_empty_report_until_its_status() -> None:
    here, there = (PeerStatuses(lambda: True, ManualClock()) for _ in range(2))
    link, link_back = RecordingLink(), RecordingLink()
    here.on_link_up(link)
    assert here.disk_reports() == {"b": DiskReport()}

    report = DiskReport(delete_bytes=1000)
    there.set_space_level(NO_ROOM, report)
    there.on_link_up(link_back)
    here.on_standings(link, link_back.sent)
    assert here.disk_reports() == {"b": report}
