"""Two tenants write and read the same names with each protocol."""

import asyncio
import time
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import mq9
from tests.conftest import MakeServer
from tests.protocols.speakers import PRIORITY, SPEAKERS, TIMEOUT_S, Kafka, Letter, Mqtt, Nats
from tests.support.extensions import needs
from tests.support.ports import free_ports
from tests.support.tenants import key_of, tenant_lines, write_document

TENANTS = ("shop", "other")
WITH_FULL_NAMES = ("mqtt",)


@pytest.mark.slow
def test_each_protocol_stays_in_its_tenant(start_server: MakeServer, tmp_path: Path) -> None:
    """Each address begins like the first tenant."""
    ports: dict[str, Any] = dict(zip(SPEAKERS, free_ports(len(SPEAKERS)), strict=True))
    document = write_document(tmp_path / "access", tenant_lines(*TENANTS))
    ports["nats"] = start_server(
        access_file=document, **{f"{name}_port": port for name, port in ports.items()}
    ).port
    kinds = {"nats": Nats, **SPEAKERS}

    def address(tenant: str, protocol: str, reader: str) -> str:
        return f"{tenant}.shop.{reader}" if protocol in WITH_FULL_NAMES else f"shop.{reader}"

    for tenant in TENANTS:
        for reader in kinds:
            Nats(ports["nats"], key_of(tenant)).call(
                "mailbox_create", address(tenant, "nats", reader)
            )
            for writer, kind in kinds.items():
                letter = Letter(f"{tenant} {writer}".encode(), {PRIORITY: "normal"})
                kind(ports[writer], key_of(tenant)).write(address(tenant, writer, reader), letter)
    for tenant in TENANTS:
        for reader, kind in kinds.items():
            letters = kind(ports[reader], key_of(tenant)).read(
                address(tenant, reader, reader), len(kinds)
            )
            assert [each.payload.decode() for each in letters] == [
                f"{tenant} {writer}" for writer in kinds
            ], reader


@pytest.mark.slow
@needs("protocols.kafka")
def test_kafka_lists_and_offsets_have_short_names(start_server: MakeServer, tmp_path: Path) -> None:
    kafka = import_module("confluent_kafka")
    (port,) = free_ports(1)
    server = start_server(
        access_file=write_document(tmp_path / "access", tenant_lines(*TENANTS)), kafka_port=port
    )
    for offset, tenant in enumerate(TENANTS, 1):
        for name in ("orders", "shop.orders", f"only.{tenant}"):
            Nats(server.port, key_of(tenant)).call("mailbox_create", name, public=True)
        with closing(
            kafka.Consumer(Kafka(port, key_of(tenant)).options() | {"group.id": "g"})
        ) as consumer:
            assert set(consumer.list_topics(timeout=TIMEOUT_S).topics) == {
                "orders",
                "shop.orders",
                f"only.{tenant}",
            }
            consumer.commit(offsets=[kafka.TopicPartition("orders", 0, offset)], asynchronous=False)
            found = consumer.committed(
                [kafka.TopicPartition(name, 0) for name in ("orders", "shop.orders")], TIMEOUT_S
            )
            assert {each.topic: each.offset for each in found} == {
                "orders": offset,
                "shop.orders": kafka.OFFSET_INVALID,
            }


@pytest.mark.slow
@needs("protocols.kafka")
def test_kafka_accepts_the_full_names_of_its_own_tenant(
    start_server: MakeServer, tmp_path: Path
) -> None:
    kafka = import_module("confluent_kafka")
    server = start_server(
        access_file=write_document(tmp_path / "access", tenant_lines(*TENANTS)), kafka_port=0
    )
    nats_port, port = server.port, int(server.kafka_address.rpartition(":")[2])
    nats, shop = Nats(nats_port, key_of("shop")), Kafka(port, key_of("shop"))
    Nats(nats_port, key_of("other")).call("mailbox_create", "orders")
    nats.call("mailbox_create", "orders")
    for topic in ("orders", "shop.orders"):
        shop.write(topic, Letter(topic.encode(), {}))
    with closing(
        kafka.Consumer(shop.options() | {"group.id": "g", "auto.offset.reset": "earliest"})
    ) as consumer:
        consumer.subscribe(["shop.orders"])
        records = consumer.consume(2, TIMEOUT_S)
        assert [(each.topic(), each.value()) for each in records] == [
            ("shop.orders", b"orders"),
            ("shop.orders", b"shop.orders"),
        ]
        consumer.commit(asynchronous=False)
        found = consumer.committed(
            [kafka.TopicPartition(name, 0) for name in ("orders", "shop.orders")], TIMEOUT_S
        )
        assert [each.offset for each in found] == [records[-1].offset() + 1] * 2
        for topic in ("other.orders", "shop.missing"):
            assert (
                consumer.list_topics(topic, TIMEOUT_S).topics[topic].error.code()
                == kafka.KafkaError.UNKNOWN_TOPIC_OR_PART
            )

    nats.call("mailbox_create", "shop.orders")
    shop.write("shop.orders", Letter(b"a short name comes first", {}))
    assert [nats.call("mailbox_info", name).messages for name in ("orders", "shop.orders")] == [
        2,
        1,
    ]


@pytest.mark.slow
@needs("protocols.mqtt")
def test_mqtt_finds_a_mailbox_created_with_its_full_name(
    start_server: MakeServer, tmp_path: Path
) -> None:
    server = start_server(
        access_file=write_document(tmp_path / "access", tenant_lines(*TENANTS)), mqtt_port=0
    )
    nats_port, port = server.port, server.mqtt_port
    nats, topic = Nats(nats_port, key_of("shop")), "$mq9/shop.orders"
    nats.call("mailbox_create", "shop.orders")
    raw = import_module("tests.protocols.mqtt.raw")
    payloads = [b"%d" % number for number in range(200)]
    with raw.RawDevice(port).connect(user="token", password=key_of("other").encode()) as stranger:
        assert stranger.publish(topic, b"x").reason != 0
        assert stranger.subscribe(topic, qos=1) != [1]
    login = {
        "user": "token",
        "password": key_of("shop").encode(),
        "is_clean": False,
        "session_expiry_s": 600,
    }
    with raw.RawDevice(port).connect("reader", **login) as reader:
        assert reader.subscribe(topic, qos=1) == [1]
        reader.disconnect()
    with raw.RawDevice(port).connect("writer", **login) as writer:
        assert writer.publish("$mq9/shop.missing", b"x").reason != 0
        writer.send(*(raw.Publish(topic, each, 0) for each in payloads))
        writer.disconnect()
    with raw.RawDevice(port).connect("reader", **login) as reader:
        for payload in payloads:
            message = reader.message()
            assert (message.topic, message.payload) == (topic, payload)
            reader.ack(message)
        reader.unsubscribe(topic)
    end_s = time.monotonic() + TIMEOUT_S
    while nats.call("mailbox_info", "shop.orders").groups:
        assert time.monotonic() < end_s, "the group of the session stays"

    nats.call("mailbox_create", "orders")
    Mqtt(port, key_of("shop")).write(
        "shop.orders", Letter(b"a full name comes first", {PRIORITY: "normal"})
    )
    assert [nats.call("mailbox_info", name).messages for name in ("orders", "shop.orders")] == [
        1,
        len(payloads),
    ]


@pytest.mark.slow
def test_agent_does_the_task_that_came_before_its_program(
    start_server: MakeServer, tmp_path: Path
) -> None:
    server = start_server(access_file=write_document(tmp_path / "access", tenant_lines(*TENANTS)))

    async def advise(text: str) -> str:
        return f"filed {text}"

    async def program() -> None:
        async with mq9.connect(
            server.url, token=key_of("shop"), tenant="shop", timeout_s=TIMEOUT_S
        ) as client:
            for name in ("tax-advisor", "翻译", "Shop Desk"):
                await client.agent_register({"name": name})
                task = await client.submit(name, name)
                async with client.agent(name) as me, me.work(advise):
                    assert await task.result(timeout_s=TIMEOUT_S) == f"filed {name}"

    asyncio.run(program())
