"""Real Kafka clients read a mailbox from a real broker."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer

import mq9
from tests.conftest import MakeServer
from tests.protocols.kafka.clients import (
    ConfluentReader,
    KafkaReader,
    each_client_slowly,
    leaves_sockets,
)
from tests.support.machine import Machine
from tests.support.server import ServerProcess

pytestmark = leaves_sockets


def send(server: ServerProcess, box: str, *payloads: bytes, **options: Any) -> list[int]:
    """Send messages, and return their ids."""
    with mq9.connect_sync(server.url) as client:
        return [client.send(box, payload, **options) for payload in payloads]


@each_client_slowly
def test_client_reads_a_mailbox(kind: type[KafkaReader], start_server: MakeServer) -> None:
    """From the beginning, from an offset, from a time, and as a member of a group, also after a restart of the broker."""
    server = start_server(kafka_port=0)
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("orders.in")
    send(server, "orders.in", b"one", b"two", priority="low")
    send(server, "orders.in", b"three", key="k", priority="urgent")
    reader = kind(server.kafka_address)
    assert reader.read("orders.in", 0, 3) == [
        (1, None, b"one"),
        (2, None, b"two"),
        (3, b"k", b"three"),
    ]
    assert reader.read("orders.in", 2, 2) == [(2, None, b"two"), (3, b"k", b"three")]
    assert reader.find("orders.in", 0) == 1
    assert reader.find("orders.in", 1 << 42) is None
    assert reader.consume("orders.in", "analysts", 2) == [b"one", b"two"]
    server.restart()
    send(server, "orders.in", b"four")
    assert reader.consume("orders.in", "analysts", 2) == [b"three", b"four"]
    assert reader.consume("orders.in", "others", 1) == [b"one"]


@each_client_slowly
def test_client_reaches_the_end_behind_deleted_messages(
    kind: type[KafkaReader], shared_kafka: ServerProcess
) -> None:
    box = f"deleted.{kind.__name__.lower()}"
    with mq9.connect_sync(shared_kafka.url) as client:
        client.mailbox_create(box)
        for payload in (b"one", b"two", b"three", b"four"):
            client.send(box, payload)
        for msg_id in (2, 3, 4):
            client.delete(box, msg_id)
    assert kind(shared_kafka.kafka_address).read_all(box) == [b"one"]


def test_members_of_a_group_share_the_mailboxes(shared_kafka: ServerProcess) -> None:
    boxes = ["shared.one", "shared.two"]
    with mq9.connect_sync(shared_kafka.url) as client:
        for box in boxes:
            client.mailbox_create(box)
    reader = ConfluentReader(
        shared_kafka.kafka_address,
        **{"heartbeat.interval.ms": 50, "partition.assignment.strategy": "roundrobin"},
    )
    with reader.subscribed("pair", *boxes) as first:
        poll_until(lambda: len(first.assignment()) == 2, first)
        with reader.subscribed("pair", *boxes) as second:
            poll_until(
                lambda: len(first.assignment()) == len(second.assignment()) == 1, first, second
            )
            assert {
                place.topic for member in (first, second) for place in member.assignment()
            } == set(boxes)
        poll_until(lambda: len(first.assignment()) == 2, first)


def poll_until(is_done: Callable[[], bool], *members: Consumer) -> None:
    """The members continue until this is true. The time limit of the test ends them otherwise."""
    while not is_done():
        for member in members:
            member.poll(0.01)


@pytest.mark.slow
def test_times_are_right_after_a_correction_of_the_clock(
    start_server: MakeServer, tmp_path: Path
) -> None:
    """The messages are from a time when the clock of the machine was a day behind."""
    machine = Machine(tmp_path / "machine", clock_s=-86_400)
    server = start_server(kafka_port=0, environment=machine.environment)
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("orders.in")
    send(server, "orders.in", b"one")
    server.stop()
    machine.set(clock_s=0)
    server.start()
    now_ms = int(time.time() * 1000)
    reader = ConfluentReader(server.kafka_address)
    assert reader.find("orders.in", now_ms - 3_600_000) == 1
    assert reader.find("orders.in", now_ms + 60_000) is None
