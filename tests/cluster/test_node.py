"""Brokers of a cluster as processes: how they join and leave, and what their monitoring shows."""

import asyncio
import json
import signal
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.client import connect

from mq9.common.config.limits import STAGED_BYTES_MAX
from mq9.testing.clock import ManualClock
from tests.cluster.broker_processes import SETTINGS, SLOTS, BrokerProcesses, in_thread, nodes
from tests.cluster.in_process_cluster import StubLeader
from tests.cluster.monitor_pages import cluster, metrics, page
from tests.cluster.unstarted_node import make_node
from tests.meta.cluster import MetaCluster, until
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["nodes"]  # a fixture

pytestmark = pytest.mark.anyio


@pytest.mark.slow
async def test_brokers_join_and_share_the_slots(nodes: BrokerProcesses) -> None:
    a, b, c = await nodes.start("a", "b", "c")
    assert a.ready.node == "a"
    assert a.ready.peer is not None
    assert a.ready.peer.startswith("127.0.0.1:")
    await nodes.wait_until_served()
    await until(
        "links both ways",
        in_thread(lambda: all(len(cluster(each)["peers_up"]) == 2 for each in (a, b, c))),
    )
    shown = cluster(a)
    assert (
        shown.items()
        >= {"node": "a", "lease": True, "brokers": 3, "brokers_alive": 3, "slots": SLOTS}.items()
    )
    assert shown["slots_led"] + shown["slots_followed"] == SLOTS
    assert sum(cluster(each)["slots_led"] for each in (a, b, c)) == SLOTS
    assert len({cluster(each)["incarnation"] for each in (a, b, c)}) == 3
    assert page(a, "/healthz") == (200, {"status": "ok"})
    measured = await asyncio.to_thread(metrics, a)
    assert measured["mq9_cluster_lease"] == 1
    assert measured["mq9_cluster_peers_up"] == 2
    assert measured["mq9_cluster_slots_led"] + measured["mq9_cluster_slots_followed"] == SLOTS


@pytest.mark.slow
async def test_every_broker_shows_what_waits_on_all_of_them(nodes: BrokerProcesses) -> None:
    a, b, c = await nodes.start("a", "b", "c")
    await nodes.wait_until_served()

    def send() -> None:
        with a.raw() as client:
            for number in range(SLOTS):  # probably not all on one broker
                client.call(
                    b"$mq9.AI.MAILBOX.CREATE", {"name": f"box{number}", "public": number > 0}
                )
                client.call(b"$mq9.AI.MSG.SEND.box%d" % number, b"x")
                client.call(
                    b"$mq9.AI.MSG.FETCH.box%d" % number, {"group_name": "g", "deliver": "earliest"}
                )

    await asyncio.to_thread(send)
    brokers = (a, b, c)
    await until(
        "the backlog",
        in_thread(
            lambda: all(len(page(each, "/backlogz")[1]["groups"]) == SLOTS for each in brokers)
        ),
    )
    for each in brokers:
        groups = (await asyncio.to_thread(page, each, "/backlogz"))[1]["groups"]
        assert {group["mail_address"] for group in groups} == {
            "(hidden)",
            *(f"box{number}" for number in range(1, SLOTS)),
        }


@pytest.mark.slow
async def test_core_message_reaches_clients_of_other_brokers(nodes: BrokerProcesses) -> None:
    a, b = await nodes.start("a", "b")
    await until(
        "links both ways",
        in_thread(lambda: cluster(a)["peers_up"] == ["b"] and cluster(b)["peers_up"] == ["a"]),
    )
    listener, speaker = a.raw(), b.raw()
    listener.send(b"SUB far.> 1\r\n")
    listener.flush()

    async def arrived() -> bool:
        # repeated until the other broker knows the subscription
        speaker.send(b"PUB far.away 2\r\nhi\r\n")
        speaker.flush()
        return any(
            frame.verb == b"MSG" and frame.subject == b"far.away" for frame in listener.flush()
        )

    await until("the message", arrived)


def info_with(client: RawClient, key: str, value: object) -> dict[str, Any]:
    """The first INFO with this value.

    If the machine is busy, a session can end before, which causes other INFOs.
    """
    info: dict[str, Any] = {}
    while info.get(key) != value:
        info = client.read_info()
    return info


@pytest.mark.slow
async def test_clients_get_the_addresses_of_all_brokers(nodes: BrokerProcesses) -> None:
    (a,) = await nodes.start("a")
    client = a.raw()
    assert client.info["connect_urls"] == [f"127.0.0.1:{a.port}"]
    (b,) = await nodes.start("b", client_advertise="other.example:4222")
    both = sorted([f"127.0.0.1:{a.port}", "other.example:4222"])
    await asyncio.to_thread(info_with, client, "connect_urls", both)
    assert a.raw().info["connect_urls"] == both
    assert b.raw().info["connect_urls"] == both
    stopping = asyncio.ensure_future(asyncio.to_thread(a.stop))
    leaving = await asyncio.to_thread(info_with, client, "ldm", True)
    assert leaving["connect_urls"] == ["other.example:4222"]
    assert await stopping == 0
    assert b.raw().info["connect_urls"] == ["other.example:4222"]


@pytest.mark.slow
async def test_websocket_clients_get_the_addresses_for_websockets(nodes: BrokerProcesses) -> None:
    (a,) = await nodes.start("a", ws_port=0)
    await nodes.start("without")
    own = str(a.websocket_url).removeprefix("ws://")
    async with connect(str(a.websocket_url)) as client:

        async def next_urls() -> list[str]:
            message = await client.recv()
            assert isinstance(message, bytes)
            urls: list[str] = json.loads(message.removeprefix(b"INFO "))["connect_urls"]
            return urls

        assert await next_urls() == [own]
        await client.send(b'CONNECT {"verbose":false}\r\nPING\r\n')
        assert await client.recv() == b"PONG\r\n"
        await nodes.start("b", ws_port=0, ws_advertise="other.example:443")
        urls = [own]
        while urls == [own]:  # until the second broker has told its address
            urls = await next_urls()
        assert sorted(urls) == sorted([own, "other.example:443"])


@pytest.mark.slow
async def test_clients_get_no_hidden_or_repeated_address(nodes: BrokerProcesses) -> None:
    (a,) = await nodes.start("a", ws_port=0, client_advertise="none")
    await nodes.start("b", "c", client_advertise="balancer.example:4222")
    await until("three brokers", in_thread(lambda: cluster(a)["brokers_alive"] == 3))
    reader, writer = await asyncio.open_connection("127.0.0.1", a.port)
    info = json.loads((await reader.readline()).removeprefix(b"INFO "))
    writer.close()
    await writer.wait_closed()
    assert info["connect_urls"] == ["balancer.example:4222"]
    async with connect(str(a.websocket_url)) as client:
        assert (
            json.loads((await client.recv(decode=False)).removeprefix(b"INFO "))["connect_urls"]
            == []
        )


@pytest.mark.slow
async def test_slots_of_a_stopped_broker_move_at_once(tmp_path: Path) -> None:
    # no session ends by itself in this test
    long_times = {**SETTINGS, "lease_s": 60, "session_s": 120}
    async with MetaCluster(tmp_path / "meta", size=1, **long_times) as meta:
        nodes = BrokerProcesses(meta, tmp_path)
        a, b, c = await nodes.start("a", "b", "c")
        await nodes.wait_until_served()
        incarnation = cluster(c)["incarnation"]
        assert await asyncio.to_thread(c.stop) == 0
        await nodes.wait_until_served()
        assert cluster(a)["brokers_alive"] == 2
        await asyncio.to_thread(c.start)
        assert cluster(c)["incarnation"] > incarnation
        await until(
            "the slots to be followed again",
            in_thread(lambda: cluster(c)["slots_followed"] == SLOTS),
        )
        for broker in (a, b, c):
            assert await asyncio.to_thread(broker.stop) == 0
            broker.check_log()


@pytest.mark.slow
async def test_broker_without_a_lease_is_unhealthy_and_serves_nothing(
    nodes: BrokerProcesses,
) -> None:
    a, b, _ = await nodes.start("a", "b", "c")
    await nodes.wait_until_served()
    nodes.meta.processes["n0"].signal(signal.SIGSTOP)
    await until(
        "a lease by promises",
        in_thread(lambda: not cluster(a)["reaches_meta"] and cluster(a)["lease"]),
    )
    b.process.signal(signal.SIGSTOP)
    await until("the lease to end", in_thread(lambda: page(a, "/healthz")[0] == 503))
    assert "lease" in page(a, "/healthz")[1]["error"]
    assert cluster(a)["slots_served"] == 0
    b.process.signal(signal.SIGCONT)
    await until("new promises", in_thread(lambda: page(a, "/healthz")[0] == 200))
    nodes.meta.processes["n0"].signal(signal.SIGCONT)
    await nodes.wait_until_served()
    assert page(a, "/healthz")[0] == 200


@pytest.mark.slow
async def test_partition_is_unavailable_without_a_lease(tmp_path: Path) -> None:
    """This begins with the end of the lease, and not when the replicator closes the partitions."""
    node, broker = make_node(tmp_path)
    clock, partitions = broker.clock, node.router.partitions_here
    assert isinstance(clock, ManualClock)
    partitions.open(StubLeader(3, broker.commit))
    assert partitions.get(3) is None
    node.session._lease.begin(1, 1.0)
    node.session._lease.on_renewed(1, clock.monotonic_s(), 0)
    assert partitions.get(3) is not None
    assert partitions.get(4) is None
    clock.advance(1.1)
    assert partitions.get(3) is None
    partitions.close(3)
    broker.close()
    await node.leave()


async def test_broker_is_overloaded_by_uncommitted_entries(tmp_path: Path) -> None:
    """Replicas can be slower than the clients of this broker. Then it must stop reading them."""
    node, broker = make_node(tmp_path)
    assert not broker.is_overloaded()
    node.replicator.uncommitted_bytes = STAGED_BYTES_MAX + 1
    assert broker.is_overloaded()
    broker.close()
    await node.leave()


@pytest.mark.slow
async def test_data_directory_cannot_join_or_leave_a_cluster(
    nodes: BrokerProcesses, tmp_path: Path
) -> None:
    single = ServerProcess(tmp_path / "single", embedding="none").start()
    with single.raw() as client:
        client.call(b"$mq9.AI.MAILBOX.CREATE", {})
    assert single.stop() == 0
    joining = nodes.make("x", data_dir=str(single.data_dir))
    assert "set --first-broker x" in str(await asyncio.to_thread(joining.start_error))
    (member,) = await nodes.start("m")
    assert await asyncio.to_thread(member.stop) == 0
    leaving = ServerProcess(tmp_path / "leaving", data_dir=str(member.data_dir), embedding="none")
    assert "that of a member of a cluster" in str(await asyncio.to_thread(leaving.start_error))


@pytest.mark.slow
async def test_directory_of_another_cluster_is_rejected(
    nodes: BrokerProcesses, tmp_path: Path
) -> None:
    (member,) = await nodes.start("m")
    assert await asyncio.to_thread(member.stop) == 0
    async with MetaCluster(tmp_path / "other", size=1, **SETTINGS) as other:
        member.values["meta"] = ",".join(other.addresses)
        assert "belongs to another cluster" in str(await asyncio.to_thread(member.start_error))


@pytest.mark.slow
async def test_broker_reports_why_it_cannot_join(nodes: BrokerProcesses) -> None:
    (first,) = await nodes.start("a")
    second = nodes.make("b", peer_port=int(str(first.ready.peer).rpartition(":")[2]))
    assert "cannot listen for brokers" in str(await asyncio.to_thread(second.start_error))


@pytest.mark.slow
async def test_cluster_token_may_end_with_a_line_break(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path / "meta", size=1, **SETTINGS, token="t0ken\n") as meta:
        nodes = BrokerProcesses(meta, tmp_path)
        brokers = [
            *await nodes.start("a", "b", cluster_token="t0ken\n"),
            *await nodes.start("c", cluster_token="t0ken"),
        ]
        await nodes.wait_until_served()
        for broker in brokers:
            assert await asyncio.to_thread(broker.stop) == 0
