"""Devices and agents use the same mailboxes, with real sockets and processes."""

import io
import json
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.protocols.mqtt.wire.packets import V3, Ack, Publish, Reason
from tests.cluster.processes import Cluster
from tests.protocols.kafka.clusters import BOXES, spread
from tests.protocols.mqtt.raw import Dial, RawDevice
from tests.support.raw import RawClient
from tests.support.server import ServerProcess


def call(agent: RawClient, command: str, body: object = None, **headers: str) -> dict[str, Any]:
    reply = agent.call(
        f"$mq9.AI.{command}".encode(),
        body,
        headers={f"mq9-{name}": value for name, value in headers.items()},
    )
    assert not reply["error"]
    return reply


def stored(agent: RawClient, address: str) -> list[dict[str, Any]]:
    return list(call(agent, f"MSG.QUERY.{address}", {"encoding": "text"})["messages"])


def receive(device: RawDevice, count: int) -> list[Publish]:
    messages = []
    for _ in range(count):
        messages.append(device.message())
        device.ack(messages[-1])
    return messages


def test_each_of_many_publications_has_its_result(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    agent, device, other = shared_mqtt.raw(), dial(shared_mqtt).connect(), f"{own_name}.other"
    for name in (own_name, other):
        call(agent, "MAILBOX.CREATE", {"name": name})
    good = [own_name, own_name, other, own_name, f"{own_name}/urgent", f"{own_name}/urgent"]
    wrong = ["missing", "missing", f"{own_name}/soon", f"{own_name}/soon", "$mqtt.x", "a b"]
    topics = [*good[:3], *wrong, *good[3:]]
    device.send(
        *[
            Publish(f"$mq9/{topic}", b"%d" % number, 1, packet_id=number)
            for number, topic in enumerate(topics, 1)
        ]
    )
    assert [device.next_of(Ack).reason for _ in topics] == [
        0 if each in good else Reason.TOPIC_NAME_INVALID for each in topics
    ]
    found = [(each["payload"], each["priority"]) for each in stored(agent, own_name)]
    assert found == [
        ("1", "normal"),
        ("2", "normal"),
        ("10", "normal"),
        ("11", "urgent"),
        ("12", "urgent"),
    ]
    assert [each["payload"] for each in stored(agent, other)] == ["3"]


@pytest.mark.slow
def test_properties_are_options_and_an_agent_can_reply(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    agent, device = shared_mqtt.raw(), dial(shared_mqtt).connect()
    call(agent, "MAILBOX.CREATE", {"name": own_name})
    device.subscribe(f"{own_name}/answers")
    user = (("mq9-priority", "low"), ("mq9-tags", "alarm"))
    device.publish(
        f"$mq9/{own_name}/critical", b"question", user=user, response_topic=f"{own_name}/answers"
    )
    [message] = stored(agent, own_name)
    assert (message["priority"], message["tags"]) == ("critical", ["alarm"])
    agent.pub(message["reply"].encode(), b"answer")
    assert device.message().payload == b"answer"


def test_a_silent_device_gets_no_further_attempt(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    agent, device = shared_mqtt.raw(), dial(shared_mqtt).connect()
    call(agent, "MAILBOX.CREATE", {"name": own_name, "retry_delay": [0]})
    device.subscribe(f"$share/g/$mq9/{own_name}", qos=1)
    call(agent, f"MSG.SEND.{own_name}", b"first", **{"attempt-timeout": "0.5", "max-deliver": "2"})
    assert device.message().payload == b"first"
    [message] = call(
        agent, f"MSG.FETCH.{own_name}", {"group_name": "g", "config": {"max_wait_ms": 4000}}
    )["messages"]
    assert message["deliveries"] == 2
    call(agent, f"MSG.SEND.{own_name}", b"second")
    device.flush()
    assert device.message().payload == b"second"


@pytest.mark.anyio
async def test_a_file_arrives_as_its_reference(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    async with mq9.connect(shared_mqtt.url) as client:
        await client.mailbox_create(own_name)
        await client.send(own_name, io.BytesIO(bytes(1_100_000)))
    device = dial(shared_mqtt).connect()
    device.subscribe(f"$mq9/{own_name}")
    message = device.message()
    assert json.loads(message.payload)["$object"]["size"] == 1_100_000
    assert "mq9-object" in dict(message.properties.user)


@pytest.mark.slow
@pytest.mark.anyio
async def test_the_emergency_stop_is_first_after_kill_9(tmp_path: Path, dial: Dial) -> None:
    """Each broker leads some of the mailboxes. The device returns to another broker, after all of them were killed."""
    async with Cluster(tmp_path, metas=1, mqtt_port=0) as cluster:
        await spread(cluster)
        first, second = cluster.brokers["b0"], cluster.brokers["b1"]
        agent, device = first.raw(), dial(first).connect("robot", version=V3, is_clean=False)
        for box in BOXES:
            call(agent, "MAILBOX.CREATE", {"name": box})
        assert device.subscribe("news/#", *[f"$mq9/{box}/+" for box in BOXES], qos=1) == [1] * (
            1 + len(BOXES)
        )
        device.disconnect()
        dial(first).connect().publish("news/today", b"news")
        for box in 2 * BOXES:
            call(agent, f"MSG.SEND.{box}", {}, priority="low")
        far = [box for box in BOXES if await cluster.owner(box) != "b1"][-1]
        call(agent, f"MSG.SEND.{far}", {}, priority="critical")
        cluster.kill(*cluster.names)
        cluster.start(*cluster.names)
        await spread(cluster)
        device = dial(second).connect("robot", version=V3, is_clean=False)
        topics = [each.topic for each in receive(device, 2 + 2 * len(BOXES))]
        assert topics[:2] == [f"$mq9/{far}/critical", "news/today"]
        assert sorted(topics[2:]) == sorted(f"$mq9/{box}/low" for box in 2 * BOXES)
