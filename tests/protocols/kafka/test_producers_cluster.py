"""Kafka producers with several brokers, and the Java producer."""

import asyncio
import subprocess
from pathlib import Path
from threading import Event
from typing import Any

import confluent_kafka
import kafka
import pytest

import mq9
from tests.cli.sample_data import running
from tests.cluster.processes import Cluster
from tests.interop.programs import prepare
from tests.meta.cluster import until
from tests.protocols.kafka.clients import ConfluentReader, leaves_sockets
from tests.protocols.kafka.clusters import RoundRobin
from tests.protocols.kafka.programs import GO, JAVA, run
from tests.protocols.kafka.records import create, records, write
from tests.support.ports import free_ports
from tests.support.server import ServerProcess

pytestmark = leaves_sockets
TOPIC = "numbers"
PAUSE_S, WAIT_S = 0.002, 120


def with_librdkafka(address: str, is_done: Event) -> int:
    """Only this client is not idempotent by default."""
    producer, count = (
        confluent_kafka.Producer({"bootstrap.servers": address, "enable.idempotence": True}),
        0,
    )
    while not is_done.wait(PAUSE_S):
        producer.produce(TOPIC, b"%d" % count, b"librdkafka")
        count += 1
    producer.flush(WAIT_S)
    return count


def with_python(address: str, is_done: Event) -> int:
    producer, count = kafka.KafkaProducer(bootstrap_servers=address), 0
    while not is_done.wait(PAUSE_S):
        producer.send(TOPIC, b"%d" % count, b"python")
        count += 1
    producer.flush(WAIT_S)
    producer.close()
    return count


def with_java(address: str, is_done: Event, topic: str = TOPIC, compression: str = "none") -> int:
    command = [*prepare(JAVA)[:-1], "Writer", address, topic, compression]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        is_done.wait()
        return int(process.communicate(b".")[0])


@pytest.mark.slow
def test_workers_share_the_port(tmp_path: Path) -> None:
    (tmp_path / "access").write_text("anyone may send, receive, manage >\n")
    [port], sent = free_ports(1), [bytes(900_000), *(b"%d" % number for number in range(1200))]
    address = f"127.0.0.1:{port}"
    with running(tmp_path / "data", "--workers", "2", "--kafka-port", str(port)) as server:
        for topic in ("a", "b", "c", "d"):
            with mq9.connect_sync(f"nats://{server.url.rpartition('@')[2]}") as client:
                client.mailbox_create(topic)
            assert write(address, topic, records(*sent), {"enable.idempotence": True}) == list(
                range(1, len(sent) + 1)
            )
            assert ConfluentReader(address).read_all(topic) == sent


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_java_producer_uses_each_compression(shared_kafka: ServerProcess) -> None:
    is_done, topic = Event(), create(shared_kafka, "from.java")
    is_done.set()
    count = sum(
        with_java(shared_kafka.kafka_address, is_done, topic, kind)
        for kind in ("gzip", "snappy", "lz4", "zstd")
    )
    assert len(ConfluentReader(shared_kafka.kafka_address).read_all(topic)) == count


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_kafka_go_writes_and_reads(shared_kafka: ServerProcess) -> None:
    command = [*prepare(GO), shared_kafka.kafka_address, create(shared_kafka, "from.go")]
    assert [run(*command, text) for text in ("one", "two")] == [["1 one"], ["2 two"]]


@pytest.mark.long
@pytest.mark.anyio
@pytest.mark.timeout(1200)
async def test_kafka_go_uses_each_broker(tmp_path: Path) -> None:
    command = prepare(GO)
    async with Cluster(tmp_path, metas=1, meta_settings={"slots": 6}, kafka_port=0) as cluster:
        await asyncio.to_thread(create, cluster.running[0], TOPIC)
        for offset, broker in enumerate(cluster.running, 1):
            assert await asyncio.to_thread(
                run, *command, broker.kafka_address, TOPIC, f"m{offset}"
            ) == [f"{offset} m{offset}"]


@pytest.mark.long
@pytest.mark.anyio
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("is_balanced", [False, True])
async def test_killed_leader_loses_and_repeats_nothing(tmp_path: Path, is_balanced: bool) -> None:
    prepare(JAVA)
    writers, is_done = (
        {b"librdkafka": with_librdkafka, b"python": with_python, b"java": with_java},
        Event(),
    )
    async with RoundRobin() as proxy:
        settings: dict[str, Any] = {
            "kafka_port": 0,
            "kafka_advertise": proxy.address if is_balanced else "",
        }
        async with Cluster(tmp_path, metas=1, meta_settings={"slots": 6}, **settings) as cluster:
            proxy.cluster = cluster
            await asyncio.to_thread(create, cluster.running[0], TOPIC)
            stored: dict[Any, list[int]] = {key: [] for key in writers}
            reader = ConfluentReader(proxy.address)._consumer()
            reader.assign([confluent_kafka.TopicPartition(TOPIC, 0, 0)])

            async def read_until(counts: list[int]) -> None:
                async def has_all() -> bool:
                    for message in await asyncio.to_thread(reader.consume, 10_000, 0.1):
                        if message.error() is None:
                            stored[message.key()].append(int(message.value() or b""))
                    return all(
                        len(some) >= count
                        for some, count in zip(stored.values(), counts, strict=True)
                    )

                await until("the records of all producers", has_all)

            writing = asyncio.gather(
                *[asyncio.to_thread(each, proxy.address, is_done) for each in writers.values()]
            )
            try:
                await read_until([300] * len(writers))
                for _ in range(2):
                    leader = await cluster.owner(TOPIC)
                    await asyncio.to_thread(cluster.kill, leader)
                    await read_until([len(some) + 1000 for some in stored.values()])
                    await asyncio.to_thread(cluster.start, leader)
                    await cluster.settled()
            finally:
                is_done.set()
                counts = await writing
            await read_until(counts)
            await asyncio.to_thread(reader.close)
            assert list(stored.values()) == [list(range(count)) for count in counts]
            assert len(
                await asyncio.to_thread(ConfluentReader(proxy.address).read_all, TOPIC)
            ) == sum(counts)
