"""In each protocol, a message costs nothing for the consumers that do not get it."""

from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest
from pamqp.commands import Basic, Queue

from broker_node.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.protocols.amqp.simulated import Port, Program, publication
from tests.protocols.jetstream import consuming
from tests.protocols.jetstream.clients import JsClient, Message
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.growth import MANY, check_no_growth
from tests.support.later import open_scene


@pytest.fixture
def amqp() -> Iterator[Port]:
    with open_scene("server", store=MemoryStore()) as scene:
        yield Port(scene)


@pytest.mark.parametrize("arguments", [{}, {"x-max-length": 100}])
def test_idle_amqp_consumers_alternate(amqp: Port, arguments: dict[str, Any]) -> None:
    sender = amqp()
    sender.call(Queue.Declare(queue="jobs", durable=True, arguments=arguments))
    line: deque[Program] = deque()

    def add(_number: int) -> None:
        line.append(amqp())
        line[-1].consume("jobs", 1)

    def serve_next() -> None:
        sender.send(*publication("jobs"))
        [message] = line[0].take()
        line[0].send(Basic.Ack(message.method.delivery_tag))
        line.rotate(-1)

    check_no_growth(add, serve_next)


def test_busy_amqp_consumers(amqp: Port) -> None:
    sender, worker = amqp(), amqp()
    sender.fill("jobs", b"x")
    held = worker.consume("jobs", 1)

    def add_busy(_number: int) -> None:
        sender.send(*publication("jobs"))
        assert len(amqp().consume("jobs", 1)) == 1

    def finish_one() -> None:
        sender.send(*publication("jobs"))
        held.append(worker.call(Basic.Ack(held.pop().method.delivery_tag)))

    check_no_growth(add_busy, finish_one)


def test_amqp_consumers_of_other_queues_on_the_channel(amqp: Port) -> None:
    worker = amqp()

    def add(number: int) -> None:
        worker.fill(f"q{number}", *[b"makes it busy"] * (number % 2))
        worker.consume(f"q{number}", 1)

    def finish_one() -> None:
        worker.send(Basic.Ack(worker.call(*publication("q0")).method.delivery_tag))

    check_no_growth(add, finish_one)


@pytest.mark.parametrize("topic", ["$mq9/box", "$mq9/box/urgent"])
def test_idle_mqtt_members_alternate(broker: InProcessBroker, topic: str) -> None:
    sender = broker.client()
    line: deque[SimulatedDevice] = deque()

    def add(number: int) -> None:
        line.append(SimulatedDevice(broker, f"d{number}"))
        line[-1].subscribe(f"$share/g/{topic}")

    def serve_next() -> None:
        sender.send("box", b"m", priority="urgent")
        assert line[0].drain() == [b"m"]
        line.rotate(-1)

    check_no_growth(add, serve_next)


@pytest.mark.parametrize("session_expiry_s", [0, 60])
def test_mqtt_readers_of_another_priority(broker: InProcessBroker, session_expiry_s: int) -> None:
    sender = broker.client()
    devices: list[SimulatedDevice] = []

    def add(number: int) -> None:
        devices.append(SimulatedDevice(broker, f"d{number}", session_expiry_s=session_expiry_s))
        devices[-1].subscribe("$mq9/box/critical")

    check_no_growth(add, lambda: sender.send("box", b"m"))
    sender.send("box", b"alarm", priority="critical")
    assert all(each.drain() == [b"alarm"] for each in devices)


def test_idle_jetstream_pulls_alternate(broker: InProcessBroker) -> None:
    js = JsClient(broker)
    consuming.make_stream(js)
    consuming.create(js)
    line: deque[list[Message]] = deque()

    def serve_next() -> None:
        consuming.publish(js, "a")
        consuming.ack(js, line[0].pop())
        line.rotate(-1)

    check_no_growth(lambda _: line.append(consuming.pull(js, batch=100)), serve_next)


@pytest.mark.parametrize("config", [{}, {"max_msgs": 1}, {"retention": "interest"}])
def test_jetstream_consumers_of_other_subjects(
    broker: InProcessBroker, config: dict[str, Any]
) -> None:
    js = JsClient(broker)
    consuming.make_stream(js, **config)
    pulls: list[list[Message]] = []

    def add(number: int) -> None:
        consuming.create(js, f"C{number}", filter_subject=f"s.{number}")
        pulls.append(consuming.pull(js, f"C{number}", batch=100))

    def finish_one() -> None:
        consuming.publish(js, "0")
        consuming.ack(js, pulls[0].pop())

    check_no_growth(add, finish_one)
    consuming.publish(js, "1")
    assert consuming.info(js, "C1")["num_ack_pending"] == 1
    js.api("STREAM.PURGE.S")
    assert consuming.info(js, "C1")["num_ack_pending"] == 0


@pytest.mark.parametrize(
    ("policy", "served", "standby"),
    [
        ("prioritized", {"priority": 1}, {"priority": 5}),
        ("overflow", {}, {"min_pending": 10}),
        ("pinned_client", {}, {}),
    ],
)
def test_jetstream_pulls_on_standby(
    broker: InProcessBroker, policy: str, served: dict[str, Any], standby: dict[str, Any]
) -> None:
    js = JsClient(broker)
    consuming.make_stream(js)
    consuming.create(js, priority_groups=["g"], priority_policy=policy)
    count = 1 if policy == "pinned_client" else 2
    line = deque(consuming.pull(js, group="g", batch=100, **served) for _ in range(count))

    def serve_next() -> None:
        consuming.publish(js, "a")
        consuming.ack(js, line[0].pop())
        line.rotate(-1)

    check_no_growth(lambda _: consuming.pull(js, group="g", **standby), serve_next)


def test_idle_v1_members_alternate(broker: InProcessBroker) -> None:
    sender = broker.client()
    new: deque[InProcessClient] = deque()
    served: deque[InProcessClient] = deque()

    def add(_number: int) -> None:
        new.append(broker.client())
        new[-1].subscribe(b"MAILBOX.MSG.box.*", b"workers")

    def serve_next() -> None:
        sender.send("box", b"m")
        served.append((new or served).popleft())
        assert served[-1].received.pop()[2] == b"m"

    check_no_growth(add, serve_next)
    for _ in range(len(new) + len(served)):
        serve_next()


@pytest.mark.parametrize("queue", [b"", b"workers"])
def test_v1_subscribers_of_another_priority(broker: InProcessBroker, queue: bytes) -> None:
    sender, reader = broker.client(), broker.client()
    check_no_growth(
        lambda _: reader.subscribe(b"MAILBOX.MSG.box.high", queue), lambda: sender.send("box", b"m")
    )
    for _ in range(3):  # The last two mailboxes have the same ids.
        sender.send("box", b"alarm", priority="critical")
        assert [each[2] for each in reader.received] == [b"alarm"] * (1 if queue else MANY)
        reader.received.clear()
        sender.command("MAILBOX.REMOVE.box")
        sender.command("MAILBOX.CREATE", {"name": "box"})
