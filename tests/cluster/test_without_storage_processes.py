"""Brokers with weight 0 as processes: all protocols, certificates without an address, and what stays when they have gone."""

import asyncio
import gc
import json
import urllib.request
from collections import deque
from pathlib import Path
from typing import Any, Final

import nats
import pytest
from websockets.asyncio.client import connect

import mq9
from broker_node.cli.clusters.cluster_status import ClusterStatus
from broker_node.installed import FOLDERS
from broker_node.process.server import Server
from meta_service.api.summary import summary
from meta_service.api.v1 import meta_pb2 as meta
from mq9.access import operator_key
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import Settings
from tests.cluster.audit_events import read_log
from tests.cluster.monitor_pages import metrics, page
from tests.cluster.processes import Cluster, SecureCluster
from tests.cluster.without_storage import ONE_COPY, SLOTS, linked, start
from tests.conftest import MakeServer
from tests.features.federation.linked_servers import DOCUMENT, TOKEN, next_message, us_settings
from tests.meta.cluster import until
from tests.support.holdings import parts_of
from tests.support.server import ServerProcess

if "protocols.kafka" in FOLDERS:
    from tests.protocols.kafka.clients import ConfluentReader
if "protocols.mqtt" in FOLDERS:
    from tests.protocols.mqtt.paho_device import Device

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(300)]

DOMAIN: Final = "mq9-broker.default.svc.cluster.local"


async def use_mailboxes(url: str) -> None:
    async def shout(text: str) -> str:
        return text.upper()

    async with mq9.connect(url, timeout_s=30) as client:
        await client.mailbox_create("orders")
        await client.send("orders", "first")
        assert (await next_message(client, "orders")).text == "first"
        await client.agent_register(
            {"name": "translator", "mailbox": "translator", "description": "translates texts"}
        )
        assert [each["name"] for each in await client.agent_discover("translates")] == [
            "translator"
        ]
        async with client.work("translator", shout):
            assert await (await client.submit("translator", "hello")).result() == "HELLO"


async def use_nats(url: str, other_url: str) -> None:
    """v1 push, core NATS in both directions, a stream and a bucket."""
    async with await nats.connect(url) as here, await nats.connect(other_url) as there:
        pushed = await here.subscribe("$mq9.AI.MAILBOX.MSG.orders.*")
        assert (await pushed.next_msg(30)).data == b"first"
        for subject, sender, receiver in (("in", there, here), ("out", here, there)):
            subscription = await receiver.subscribe(subject)

            async def arrives(
                subject: str = subject, sender: Any = sender, subscription: Any = subscription
            ) -> bool:
                await sender.publish(subject, b"x")
                return bool(subscription.pending_msgs)

            await until("a core message", arrives)
        streams = here.jetstream(timeout=30)
        await streams.add_stream(name="EVENTS", subjects=["events.>"])
        assert (await streams.publish("events.a", b"one")).seq == 1
        [message] = await (await streams.pull_subscribe("events.>", "reader")).fetch(1, timeout=30)
        await message.ack_sync(30)
        bucket = await streams.create_key_value(bucket="config")
        await bucket.put("colour", b"red")
        assert (await bucket.get("colour")).value == b"red"


def use_mqtt(port: int) -> None:
    truck = Device("truck", port, is_persistent=True)
    with truck:
        truck.subscribe("fleet/#")
    with Device("office", port, version="5.0") as office:
        assert (
            office.publish("fleet/route", "north")
            == office.publish("depot", "open", retain=True)
            == 0
        )
    with truck:
        assert truck.texts() == ["fleet/route north"]
    with Device("late", port) as late:
        late.subscribe("depot")
        assert late.texts() == ["depot open"]


def use_http(broker: ServerProcess) -> None:
    assert "translator" in json.dumps(page(broker, "/agents")[1])
    assert page(broker, "/healthz")[0] == page(broker, "/healthz?in-sync=true")[0] == 200
    assert page(broker, "/mailz?all=1&sort=messages")[1]["mailboxes"]
    assert page(broker, "/jsz")[1]["streams"] >= 2
    assert not metrics(broker).keys() & {"mq9_disk_free_bytes", "mq9_cluster_slots_led"}
    with urllib.request.urlopen(f"{broker.monitor_url}/console/", timeout=30) as reply:  # noqa: S310  # our own process
        assert reply.status == 200


async def test_it_serves_all_protocols_and_writes_no_file(tmp_path: Path) -> None:
    async with Cluster(
        tmp_path, metas=1, brokers=1, meta_settings=ONE_COPY, mqtt_port=0, kafka_port=0, ws_port=0
    ) as cluster:
        front = await start(cluster, "front")
        await use_mailboxes(front.url)
        await use_nats(front.url, cluster.brokers["b0"].url)
        if "protocols.mqtt" in FOLDERS:
            await asyncio.to_thread(use_mqtt, front.mqtt_port)
        if "protocols.kafka" in FOLDERS:
            reader = ConfluentReader(front.kafka_address)
            assert await asyncio.to_thread(reader.consume, "orders", "readers", 1) == [b"first"]
        async with connect(str(front.ready.websocket)) as socket:
            await socket.send(
                b'CONNECT {"verbose":false}\r\nSUB r 1\r\nPUB $mq9.AI.MSG.SEND.orders r 1\r\nx\r\n'
            )
            while b'"msg_id":2' not in await socket.recv(decode=False):
                pass
        await asyncio.to_thread(use_http, front)

        async def listed() -> bool:
            brokers = page(cluster.brokers["b0"], "/backlogz")[1]["brokers"]
            return [(each["name"], "without_storage" in each) for each in brokers] == [
                ("b0", False),
                ("front", True),
            ]

        await until("the list of the console", listed)
        assert (front.ready.data, front.data_dir.exists()) == ("none", False)


async def test_they_come_and_go_and_the_slots_stay(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    two = {"slots": SLOTS, "replication_factor": 2}
    async with Cluster(
        tmp_path, metas=1, brokers=2, meta_settings=two, audit_retention_s=3600, token=TOKEN
    ) as cluster:
        async with cluster.client() as admin:
            await admin.admin(meta.AdminRequest(configure=meta.Configure(rebalance=False)))
        before, b0 = await cluster.view(), cluster.brokers["b0"]
        stopped, killed = await asyncio.gather(start(cluster, "stopped"), start(cluster, "killed"))
        await linked(cluster, "b0", ["b1", "killed", "stopped"])
        view = await cluster.view()
        ClusterStatus(view, summary(view.config, view.brokers, view.slots), [], {}).print(
            as_json=False, with_slots=False, all_groups=False
        )
        shown = capsys.readouterr().out
        assert (
            "healthy: 2 brokers serve 4 slots with 2 replicas each; brokers without storage: 2"
            in shown
        )
        assert shown.count("no storage") == 2

        async with mq9.connect(killed.url, token=TOKEN, timeout_s=30) as client:
            await client.mailbox_create("orders")
            await client.send("orders", "kept")
        with pytest.raises(mq9.Mq9Error):
            async with mq9.connect(stopped.url, token="wrong"):
                pass
        cluster.kill("killed")
        assert await asyncio.to_thread(stopped.stop) == 0
        assert "stopped" not in {each.id for each in (await cluster.view()).brokers}

        async def are_gone() -> bool:
            return (await cluster.view()).brokers == before.brokers

        await until("the end of the session", are_gone)
        await linked(cluster, "b0", ["b1"])
        assert (await cluster.view()).slots == before.slots
        async with mq9.connect(
            b0.url, token=operator_key.read_or_create(b0.data_dir), timeout_s=30
        ) as client:
            assert [message.text for message in await client.query("orders")] == ["kept"]
            events = [
                event["command"] for slot in range(SLOTS) for event in await read_log(client, slot)
            ]
        assert (events.count("CONNECT"), events.count("MSG.SEND")) == (1, 1)

        b1 = cluster.brokers["b1"]
        await asyncio.to_thread(b1.stop)
        with_data = cluster.add("b1", weight=0)
        assert "contains data" in str(await asyncio.to_thread(with_data.start_error))
        elsewhere = cluster.add("b1", weight=0, data_dir=str(tmp_path / "empty"))
        assert "is a replica of 4 slots" in str(await asyncio.to_thread(elsewhere.start_error))
        cluster.brokers["b1"] = await asyncio.to_thread(b1.start)
        await cluster.settled()


async def test_certificate_must_contain_the_registered_name(tmp_path: Path) -> None:
    """The certificate of the pods has only a wildcard, and not their address."""
    async with SecureCluster(tmp_path, metas=1, brokers=1, meta_settings=ONE_COPY) as cluster:
        pair = cluster.authority.issue("pod", hosts=[f"*.{DOMAIN}"])
        files = {f"cluster_{name}": path for name, path in pair.settings().items()}
        good, wrong = await asyncio.gather(
            start(cluster, "good", cluster_tls_name=f"good.{DOMAIN}", **files),
            start(cluster, "wrong", cluster_tls_name="wrong.example.com", **files),
        )
        await use_mailboxes(good.url)

        async def are_rejected() -> bool:
            is_refused = "the certificate does not name the host of wrong" in wrong.log
            return is_refused and "cannot connect to wrong" in cluster.brokers["b0"].log

        await until("both directions to be rejected", are_rejected)
        await linked(cluster, "b0", ["good"])
        await linked(cluster, "wrong", [])
        assert page(wrong, "/healthz?in-sync=true")[0] == 503


async def test_another_cluster_links_to_it(tmp_path: Path, start_server: MakeServer) -> None:
    """It also changes the access document, whose audit event must be durable first."""
    eu: dict[str, Any] = {
        "cluster_name": "eu",
        "peers": "us",
        "token": TOKEN,
        "audit_retention_s": 3600,
    }
    async with Cluster(
        tmp_path / "eu", metas=1, brokers=1, meta_settings=ONE_COPY, **eu
    ) as cluster:
        front = await start(cluster, "front")
        async with mq9.connect(front.url, token=TOKEN, timeout_s=30) as there:
            await there.access_set(DOCUMENT, "")
            us = await asyncio.to_thread(lambda: start_server(**us_settings(front.url)))
            async with mq9.connect(us.url, token=TOKEN, timeout_s=30) as here:
                await there.mailbox_create("orders")
                await here.mailbox_create("planner")
                await here.send("orders@eu", "in")
                await there.send("planner@us", "out")
                assert (await next_message(there, "orders")).text == "in"
                assert (await next_message(here, "planner")).text == "out"
            await asyncio.to_thread(us.stop)
            events = [event for slot in range(SLOTS) for event in await read_log(there, slot)]
            assert [event["result"] for event in events if event["command"] == "ACCESS.SET"] == [
                "REQUESTED",
                "ok",
            ]


def holders_of(root: object, name: str) -> list[str]:
    """The parts of a broker that have this name in an attribute, or in a container there."""

    def contains(value: object, depth: int) -> bool:
        if isinstance(value, str):
            return name in value
        if depth and isinstance(value, dict | list | set | tuple | deque):
            return any(
                contains(each, depth - 1)
                for each in (value.items() if isinstance(value, dict) else value)
            )
        return False

    parts = [
        part
        for part in parts_of(root, everywhere=True)
        if type(part).__module__.startswith("broker_node")
    ]
    return sorted({type(part).__name__ for part in parts if contains(gc.get_referents(part), 6)})


async def test_storing_broker_keeps_nothing_of_a_killed_one(tmp_path: Path) -> None:
    """The storing broker runs in this process, so that the test can search its objects."""
    cluster = Cluster(tmp_path, metas=1, brokers=0, meta_settings=ONE_COPY, mqtt_port=0)
    server = Server(Settings(**cluster.add("b0").values), SystemClock())
    del cluster.brokers["b0"]
    await asyncio.to_thread(cluster.start)
    is_ready = asyncio.Event()
    running = asyncio.create_task(server.run(is_ready.set))
    try:
        await is_ready.wait()
        front = await start(cluster, "front-pod")
        await use_mailboxes(front.url)
        if "protocols.mqtt" in FOLDERS:
            await asyncio.to_thread(use_mqtt, front.mqtt_port)
        client = await asyncio.to_thread(front.raw)
        client.sub(b"news")
        client.sub(b"$mq9.AI.MAILBOX.MSG.translator.*")
        client.pub(
            b"$mq9.AI.MSG.FETCH.orders",
            b'{"group_name": "g", "config": {"window": 1}}',
            reply=b"news",
        )
        await asyncio.to_thread(client.flush)
        assert "PeerLinks" in holders_of(server, "front-pod")
        cluster.kill("front-pod")

        async def is_forgotten() -> bool:
            return not holders_of(server, "front-pod")

        try:
            await until("the broker to be forgotten", is_forgotten)
        finally:
            assert holders_of(server, "front-pod") == []
    finally:
        server.stop()
        await running
        await asyncio.to_thread(cluster.finish, check=False)
