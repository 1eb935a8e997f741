"""A PUBACK means that the stream and the sessions have the message, also if the broker of the publisher has missed something."""

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import cast

import pytest

from broker_node.commands.all_brokers import Agents
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.packets import V3, Ack, Publish, Reason
from broker_node.pubsub.publisher import Confirmation
from broker_node.registry.clients import OnMailboxOwner
from mq9.common.config.limits import FORWARD_WAIT_S, MQTT_ANNOUNCE_WAIT_S, MQTT_LEADER_WAIT_S
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish as Message
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import SLOTS
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.mqtt.clusters import Cluster
from tests.protocols.mqtt.devices import Device, clean, offline
from tests.protocols.mqtt.simulated import SimulatedDevice


class Plant(Cluster):
    """Broker a leads a stream. The publisher is at broker c, which leads its session."""

    def __init__(self) -> None:
        super().__init__("abc")
        self.stream = self.address_at("a", "$js.PLANT").removeprefix("$js.")
        self.slot_of_stream = self.slot(f"$js.{self.stream}")
        self.connect()

    def connect(self) -> None:
        self.device = SimulatedDevice(self["c"], self.id_at("c"), is_clean=True, session_expiry_s=0)

    def create_stream(self) -> None:
        """The leader does not wait for a silent broker longer than this."""
        body = {"name": self.stream, "subjects": ["plant.*"]}
        replies = JsClient(self["a"]).request(f"$JS.API.STREAM.CREATE.{self.stream}", body)
        self.advance(MQTT_ANNOUNCE_WAIT_S + 0.01)
        assert [b'"error"' in each.payload for each in replies] == [False]

    def restart(self) -> None:
        """All brokers start again, and the slot of the stream has no leader yet."""
        for name in "abc":
            self.network.leave(name)
            self.brokers.pop(name).close()
        self.leaders[self.slot_of_stream] = "", 2
        for name in "abc":
            self.start(name)
        for slot in range(SLOTS):
            if slot != self.slot_of_stream:
                self.elect(slot, self.leaders[slot][0])
        self.connect()

    def publish(self, *payloads: bytes) -> None:
        self.device.conversation.on_publications(
            [Publish("plant/1", each, 1, packet_id=1) for each in payloads]
        )
        self.run()

    def confirmed(self) -> int:
        return sum(
            isinstance(each, Ack) and each.reason == Reason.SUCCESS for each in self.device.packets
        )

    def stored(self) -> list[bytes]:
        body = {"deliver": "earliest", "encoding": "text", "config": {"max_wait_ms": 0}}
        reply = self["a"].client().command(f"MSG.FETCH.$js.{self.stream}", body)
        return [each["payload"].encode() for each in reply["messages"]]


@pytest.fixture
def plant(caplog: pytest.LogCaptureFixture) -> Iterator[Plant]:
    plant = Plant()
    yield plant
    assert plant["c"].broker.parts[MqttSessions].copies.waiting_bytes == 0
    plant.close()
    assert [record.message for record in caplog.get_records("call") if record.exc_info] == []


def test_puback_waits_for_a_stream_while_brokers_start(plant: Plant) -> None:
    plant.create_stream()
    plant.restart()
    plant.publish(b"1", b"2")
    plant.advance(1)
    assert plant.confirmed() == 0
    plant.elect(plant.slot_of_stream, "a")
    plant.publish(b"3")
    plant.advance(1)
    assert (plant.confirmed(), plant.stored()) == (3, [b"1", b"2", b"3"])


@pytest.mark.parametrize("qos", [0, 1])
def test_will_reaches_its_stream_while_brokers_start(plant: Plant, qos: int) -> None:
    plant.create_stream()
    clean(plant["c"], plant.id_at("b"), Publish("plant/1", b"gone", qos))
    plant.restart()
    plant.advance(2)
    plant.elect(plant.slot_of_stream, "a")
    plant.advance(1)
    assert plant.stored() == [b"gone"]


@pytest.mark.slow
@pytest.mark.unfinished("SessionBrokers")
def test_no_puback_if_a_slot_does_not_open(plant: Plant) -> None:
    plant.create_stream()
    plant.restart()
    plant.publish(b"1")
    plant.advance(MQTT_LEADER_WAIT_S + FORWARD_WAIT_S + 1)
    assert (plant.confirmed(), plant.device.is_ready()) == (0, False)


def test_puback_waits_for_streams_after_the_filters(plant: Plant) -> None:
    """The filters come as a reply, and the streams on the other link."""
    plant.create_stream()
    plant.restart()
    plant.network.hold("a", "c")
    plant.elect(plant.slot_of_stream, "a")
    plant.publish(b"1")
    assert plant.confirmed() == 0
    plant.network.release("a", "c")
    plant.run()
    assert (plant.confirmed(), plant.stored()) == (1, [b"1"])


@pytest.mark.parametrize("fault", ["cut", "hold", "hold, then cut"])
def test_puback_waits_for_a_missed_stream_and_filter(plant: Plant, fault: str) -> None:
    edge = plant.id_at("a")
    subscriber = Device(plant["b"], edge)
    plant.publish(b"early")
    for slot in [slot for slot, (name, _) in plant.leaders.items() if name == "c"]:
        plant.move(slot, "b")  # a new stream needs the leaders of all slots
    (plant.network.cut if fault == "cut" else plant.network.hold)("a", "c")
    subscribed = subscriber.subscribe("plant/+")
    plant.create_stream()
    assert subscribed == [None]
    plant.publish(b"late")
    if fault == "hold":
        assert plant.confirmed() == 1
        plant.network.release("a", "c")
    else:
        plant.network.cut("a", "c")
        plant.advance(1)
        assert plant.confirmed() == 1
    plant.heal()
    assert (plant.confirmed(), plant.stored(), subscriber.payloads()) == (2, [b"late"], [b"late"])


def test_publications_without_stored_copies_need_no_lease(plant: Plant) -> None:
    """The meta service is out of reach."""
    plant.publish(b"1")
    for broker in plant.brokers.values():
        broker.lease = False
    plant.advance(10)
    plant.publish(b"2")
    assert plant.confirmed() == 2


class AgentsOutOfReach:
    """The registry of a cluster in which a slot has no leader."""

    def find_mailbox_owner(
        self, address: str, done: OnMailboxOwner, on_unknown: Callable[[], None] | None = None
    ) -> None:
        (on_unknown or partial(done, None))()


def test_no_puback_while_an_agent_may_own_the_mailbox(plant: Plant) -> None:
    plant["a"].broker.agents = cast(Agents, AgentsOutOfReach())
    plant.device.version = V3
    plant.device.conversation.on_publications(
        [Publish(f"$mq9/{plant.address_at('a')}", b"x", 1, packet_id=1)]
    )
    plant.run()
    assert not any(isinstance(each, Ack) for each in plant.device.packets)
    assert not plant.device.is_ready()


@pytest.mark.parametrize(
    "codes", [("FORBIDDEN", "STORAGE_FAILED"), ("STORAGE_FAILED", "FORBIDDEN")]
)
def test_refusal_of_one_copy_hides_no_other_failure(codes: tuple[str, str]) -> None:
    results: list[Mq9Error | None] = []
    parts = Confirmation(2, results.append)
    for code in codes:
        parts.on_part(error(code, reason="test"))
    assert [each and each.code for each in results] == ["STORAGE_FAILED"]


def test_republished_message_reaches_device_and_queue() -> None:
    with closing(InProcessBroker(embedding="none")) as host:
        JsClient(host).request(
            "$JS.API.STREAM.CREATE.S",
            {"name": "S", "subjects": ["in"], "republish": {"src": "in", "dest": "out"}},
        )
        offline(host, "away", "out")
        device = SimulatedDevice(host, is_clean=True, session_expiry_s=0)
        device.subscribe("out")
        device.conversation.on_publications([Publish("in", b"x", 1, packet_id=1)])
        assert device.drain() == Device(host, "away").payloads() == [b"x"]


def test_queue_counts_as_a_subscriber_and_precedes_the_stream() -> None:
    with closing(InProcessBroker(embedding="none")) as host:
        JsClient(host).request("$JS.API.STREAM.CREATE.S", {"name": "S", "subjects": ["both"]})
        offline(host, "away", "both", "queued")
        publish, client = host.broker.publisher.publish, host.client()
        assert publish(client, Message(b"queued", b"", b"", b"x"), True) == (1, False)
        assert publish(client, Message(b"both", b"", b"", b"x"), True) == (1, True)
        host.loop.run()
