"""paho clients on three real brokers, which are killed: devices move to another broker, and lose nothing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import mq9
from tests.cluster.processes import Cluster
from tests.protocols.kafka.clusters import spread
from tests.protocols.mqtt.load import MAILBOXES, Load
from tests.protocols.mqtt.paho_device import VERSIONS, Device

pytestmark = [pytest.mark.anyio, pytest.mark.long]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, metas=1, mqtt_port=0) as started:
        await spread(started)
        async with mq9.connect(started.running[0].url) as client:
            for name in MAILBOXES:
                await client.mailbox_create(name)
        yield started


def ports_of(cluster: Cluster) -> list[int]:
    return [broker.mqtt_port for broker in cluster.running]


async def test_acknowledged_messages_survive_kills_of_brokers(cluster: Cluster) -> None:
    with ExitStack() as stack:
        load = Load(stack, ports_of(cluster))
        for name in cluster.names * 2:
            load.begin(100)
            cluster.kill(name)
            load.finish()
            cluster.start(name)
            await cluster.settled()
        assert await asyncio.to_thread(load.faults) == []


@pytest.mark.parametrize("version", VERSIONS)
async def test_session_follows_a_device_from_broker_to_broker(
    cluster: Cluster, version: str
) -> None:
    """Each time, the broker that the device has left is killed before the messages are published."""
    ports = ports_of(cluster)
    device = Device("truck", ports[0], version=version, is_persistent=True)
    with device:
        assert [device.subscribe(pattern) for pattern in ("fleet/#", f"$mq9/{MAILBOXES[0]}/+")] == [
            1,
            1,
        ]
    for number, name in enumerate(cluster.names):
        cluster.kill(name)
        await cluster.settled()
        with Device("office", ports[number - 1], version="5.0") as office:
            assert (
                office.publish("fleet/route", name)
                == office.publish(f"$mq9/{MAILBOXES[0]}/critical", name)
                == 0
            )
        with device.moved_to(ports[number - 2]):
            assert device.texts(2) == [
                f"$mq9/{MAILBOXES[0]}/critical {name}",
                f"fleet/route {name}",
            ]
            device.publish("reports", "done")  # the broker has read the PUBACKs before it answers
        cluster.start(name)
        await cluster.settled()
    assert [has_existed for code, has_existed in device.connects if not code] == [
        False,
        True,
        True,
        True,
    ]


async def test_second_connection_ends_the_one_on_another_broker(cluster: Cluster) -> None:
    first, second, third = ports_of(cluster)
    old = Device("truck", first, version="5.0", is_persistent=True)
    old.client.reconnect_delay_set(3600, 3600)
    with old, Device("office", third) as office:
        old.subscribe("fleet/#")
        with Device("truck", second, version="5.0", is_persistent=True) as new:
            old.wait("the end of its connection", lambda: bool(old.disconnects))
            office.publish("fleet/route", "north")
            assert (new.connects, new.texts(), old.messages) == (
                [(0, True)],
                ["fleet/route north"],
                [],
            )


async def test_wills_are_published_when_a_broker_is_killed(cluster: Cluster) -> None:
    """There are so many devices that the killed broker also leads some of their sessions."""
    first, second, _ = ports_of(cluster)
    names = {f"truck{number}" for number in range(12)}
    with ExitStack() as stack:
        office = stack.enter_context(Device("office", second, is_persistent=True))
        office.subscribe("gone/+")
        for number, name in enumerate(sorted(names)):
            device = Device(name, first, is_persistent=number % 2 == 0)
            device.client.will_set(f"gone/{name}", name, qos=1, retain=True)
            stack.enter_context(device)
        cluster.kill("b0")
        office.wait(
            "all wills", lambda: {message.payload.decode() for message in office.messages} == names
        )
        with Device("late", second) as late:
            late.subscribe("gone/+")
            late.wait(
                "all retained wills",
                lambda: {message.payload.decode() for message in late.messages} == names,
            )
