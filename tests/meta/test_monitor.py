"""The monitoring pages of a running meta node."""

import json
import re
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.monitor import raftz
from tests.meta.cluster import STORE, MetaCluster, bootstrapped, ending, until

pytestmark = pytest.mark.anyio


class Pages:
    """A node's pages by path."""

    def __init__(self, url: str) -> None:
        self._url = url

    def text(self, path: str, expected: int = 200, **headers: str) -> str:
        request = urllib.request.Request(self._url + path, headers=headers)  # noqa: S310  # our own address
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:  # noqa: S310  # see above
                code, body = answer.status, answer.read()
        except urllib.error.HTTPError as failure:
            with failure:
                code, body = failure.code, failure.read()
        assert code == expected, body
        return str(body.decode())

    def json(self, path: str, expected: int = 200) -> Any:
        return json.loads(self.text(path, expected))

    def metric(self, name: str) -> float:
        match = re.search(rf"^{re.escape(name)} (\S+)$", self.text("/metrics"), re.MULTILINE)
        assert match, name
        return float(match[1])


@pytest.fixture
async def pages(tmp_path: Path) -> AsyncIterator[tuple[MetaCluster, Pages]]:
    cluster = MetaCluster(tmp_path, size=1, **STORE, monitor_port=0, monitor_allowed_hosts="meta1")
    process = cluster.spawn("n0")
    match = re.search(r" monitor=(http://127\.0\.0\.1:\d+) data=", process.read_line())
    assert match
    process.drain_output()
    async with ending(cluster):
        yield cluster, Pages(match[1])


async def test_the_pages_show_the_state_of_a_node(pages: tuple[MetaCluster, Pages]) -> None:
    cluster, shown = pages
    await bootstrapped(cluster, brokers=2)
    assert shown.json("/")["pages"] == ["/healthz", "/raftz", "/metrics"]
    assert shown.json("/healthz") == {"status": "ok"}
    page = shown.json("/raftz")
    assert (page["node"], page["leader"], page["role"], page["connected"]) == (
        "n0",
        "n0",
        "leader",
        [],
    )
    assert len(page["cluster_id"]) == 32
    assert shown.metric('mq9_meta_role{role="leader"}') == 1
    assert shown.metric('mq9_meta_brokers{state="alive"}') == 2
    assert shown.metric("mq9_meta_slots") == 4
    assert shown.metric("mq9_meta_slots_without_primary") == 0
    assert shown.metric("mq9_meta_term") == page["term"]
    assert shown.metric("mq9_meta_proposals_total") >= 2
    assert 0 < page["applied_index"] <= shown.metric("mq9_meta_applied_index")
    assert shown.text("/metrics", Host="meta1:8322")
    assert "mq9_" not in shown.text("/metrics", 403, Host="attacker.example:8322")


async def test_metrics_show_a_missing_broker(pages: tuple[MetaCluster, Pages]) -> None:
    cluster, shown = pages
    [broker] = (await bootstrapped(cluster)).brokers
    async with cluster.client() as client:
        await client.leave(meta.LeaveRequest(node=broker.id, incarnation=broker.incarnation))

    async def is_waiting() -> bool:
        return shown.metric('mq9_meta_missing_brokers{rebuild="waiting"}') == 1

    await until("the metric to count the broker", is_waiting)
    assert shown.metric('mq9_meta_missing_brokers{rebuild="blocked"}') == 0


async def test_metrics_show_lost_redundancy(pages: tuple[MetaCluster, Pages]) -> None:
    cluster, shown = pages
    await bootstrapped(cluster)
    assert shown.metric("mq9_meta_slots_below_replication_factor") == 0
    assert "mq9_meta_slots_needing_zone{" not in shown.text("/metrics")

    async with cluster.client() as client:
        await client.register(
            meta.RegisterRequest(
                node="b0", disk_id=b"b0", peer_address="b0:1", client_address="b0:2", zone="east"
            )
        )
        await client.admin(meta.AdminRequest(configure=meta.Configure(replication_factor=2)))

    async def lacks_replicas() -> bool:
        return shown.metric("mq9_meta_slots_below_replication_factor") == 4

    await until("slots without a second replica", lacks_replicas)
    assert shown.metric('mq9_meta_slots_needing_zone{zone="east"}') == 4


async def test_a_node_without_a_leader_is_unhealthy(tmp_path: Path) -> None:
    """Only one of three nodes runs."""
    cluster = MetaCluster(tmp_path, monitor_port=0, zone="east")
    process = cluster.spawn("n0")
    match = re.search(r" monitor=(\S+) ", process.read_line())
    assert match
    shown = Pages(match[1])

    async def answered() -> bool:
        return bool(shown.json("/healthz", 503)["error"] in {"no leader", "joining"})

    async with ending(cluster):
        await until("an answer", answered)
        process.drain_output()
        assert (shown.metric("mq9_meta_peers"), shown.metric("mq9_meta_peers_connected")) == (2, 0)
        assert shown.metric('mq9_meta_zone_info{zone="east"}') == 1


def test_every_field_of_the_status_is_shown() -> None:
    page = raftz(
        meta.StatusReply(node="n", connected=["a", "b"], cluster_id=b"\x01\xff", term=1 << 60)
    )
    assert page.keys() == {field.name for field in meta.StatusReply.DESCRIPTOR.fields}
    assert (page["connected"], page["cluster_id"], page["term"]) == (["a", "b"], "01ff", 1 << 60)
    json.dumps(page)
