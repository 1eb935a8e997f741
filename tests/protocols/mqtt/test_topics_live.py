"""Publications and subscriptions of connected clients: QoS, options, limits, and NATS clients at the other end."""

from itertools import product

import pytest

import mq9
from broker_node.protocols.mqtt.wire.packets import (
    V3,
    V5,
    Ack,
    AckKind,
    Disconnect,
    Filter,
    Properties,
    Publish,
    Reason,
    Subscribe,
)
from mq9.common.config.limits import (
    MQTT_RECEIVE_MAX,
    MQTT_TOPIC_ALIASES_MAX,
    MQTT_WAITING_BYTES_MAX,
)
from tests.protocols.mqtt.raw import Dial, RawDevice
from tests.support.raw import header_block
from tests.support.server import ServerProcess


@pytest.fixture
def device(shared_mqtt: ServerProcess, dial: Dial) -> RawDevice:
    return dial(shared_mqtt).connect()


def payloads(device: RawDevice) -> list[bytes]:
    return [packet.payload for packet in device.flush() if isinstance(packet, Publish)]


def last_reason(device: RawDevice) -> int:
    last = device.until_closed()[-1]
    assert isinstance(last, Disconnect)
    return last.reason


@pytest.mark.parametrize("version", [V3, V5])
def test_the_lower_qos_counts(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str, version: int
) -> None:
    device = dial(shared_mqtt).connect(version=version)
    for granted in range(3):
        assert device.subscribe(f"{own_name}/#", qos=granted) == [granted]
        for qos in range(3):
            device.publish(own_name, b"x", qos)
            message = device.message()
            assert (message.topic, message.qos) == (own_name, min(qos, granted))
            if message.qos:
                device.ack(message)
    assert device.flush() == []


def test_a_repetition_with_qos_2_is_dropped(device: RawDevice, own_name: str) -> None:
    device.subscribe(own_name)
    first, again = (
        Publish(own_name, b"1", 2, packet_id=7),
        Publish(own_name, b"1", 2, is_duplicate=True, packet_id=7),
    )
    device.send(
        first,
        again,
        Ack(AckKind.PUBREL, 7),
        Publish(own_name, b"2", 2, packet_id=7),
        Ack(AckKind.PUBREL, 8),
    )
    assert [(ack.kind.name, ack.reason) for ack in [device.next_of(Ack) for _ in range(5)]] == [
        ("PUBREC", 0),
        ("PUBREC", 0),
        ("PUBCOMP", 0),
        ("PUBREC", 0),
        ("PUBCOMP", Reason.PACKET_ID_NOT_FOUND),
    ]
    assert payloads(device) == [b"1", b"2"]


def test_confirmations_keep_their_order(device: RawDevice, own_name: str) -> None:
    """Only the first message waits for the disk, and the client ignores the Receive Maximum."""
    ids = range(1, 2 * MQTT_RECEIVE_MAX)
    device.send(
        *(Publish(own_name, b"x", 1, retain=number == 1, packet_id=number) for number in ids)
    )
    assert [device.next_of(Ack).packet_id for _ in ids] == list(ids)


def test_overlapping_filters_give_one_message(device: RawDevice, own_name: str) -> None:
    device.subscribe(f"{own_name}/a", qos=0)
    device.subscribe(f"{own_name}/+", qos=1, subscription_id=2)
    device.subscribe(f"{own_name}/a/#", qos=2, subscription_id=3, no_local=True)
    device.publish(f"{own_name}/a", b"x", 2)
    [message] = device.flush()
    assert isinstance(message, Publish)
    assert (message.qos, message.properties.subscription_ids) == (1, (2,))
    assert device.unsubscribe(f"{own_name}/a", f"{own_name}/+", "other") == [
        0,
        0,
        Reason.NO_SUBSCRIPTION_EXISTED,
    ]
    device.publish(f"{own_name}/a", b"x")
    assert device.flush() == []


def test_a_thousand_filters_match_one_topic(device: RawDevice, own_name: str) -> None:
    device.subscribe(
        *("/".join((own_name, *levels)) for levels in product("a+", repeat=10)), retain_handling=2
    )
    device.publish(own_name + "/a" * 10, b"x")
    assert payloads(device) == [b"x"]


def test_wildcards_do_not_match_replies(
    shared_mqtt: ServerProcess, device: RawDevice, own_name: str
) -> None:
    device.subscribe(f"+/{own_name}", "#", retain_handling=2)
    agent = shared_mqtt.raw()
    for first in (b"_INBOX", b"$other", b"no/topic", b"plain"):
        agent.pub(b"%b.%b" % (first, own_name.encode()), first)
    agent.flush()
    assert payloads(device) == [b"plain"]


def test_agents_and_devices_answer_each_other(
    shared_mqtt: ServerProcess, device: RawDevice, own_name: str
) -> None:
    agent = shared_mqtt.raw()
    agent.sub(b"%b.agent" % own_name.encode())
    agent.sub(b"_INBOX.%b" % own_name.encode())
    agent.flush()
    device.subscribe(f"{own_name}/device", qos=2)
    device.publish(
        f"{own_name}/agent", b"?", response_topic=f"{own_name}/device", correlation_data=b"\0\1"
    )
    question = agent.next_frame()
    header = header_block(
        {"mqtt-correlation-data": question.headers["mqtt-correlation-data"], "unit": "C"}
    )
    agent.pub(question.reply, b"21", reply=b"_INBOX.%b" % own_name.encode(), header=header)
    answer = device.message()
    assert (answer.qos, answer.properties.correlation_data, answer.properties.user) == (
        1,
        b"\0\1",
        (("unit", "C"),),
    )
    device.publish(answer.properties.response_topic or "", b"thanks")
    assert agent.next_frame().payload == b"thanks"


@pytest.mark.parametrize("no_ack", [False, True])
def test_a_stream_stores_before_the_puback(
    shared_mqtt: ServerProcess, device: RawDevice, own_name: str, no_ack: bool
) -> None:
    agent, config = (
        shared_mqtt.raw(),
        {"subjects": [f"{own_name}.>"], "max_msgs": 1, "discard": "new", "no_ack": no_ack},
    )
    agent.call(b"$JS.API.STREAM.CREATE.%b" % own_name.encode(), config)
    replies = [device.publish(f"{own_name}/a", b"x") for _ in range(2)]
    assert [reply and reply.reason for reply in replies] == [0, Reason.QUOTA_EXCEEDED]
    assert agent.call(b"$JS.API.STREAM.INFO.%b" % own_name.encode())["state"]["messages"] == 1


def test_a_group_shares_the_messages(
    shared_mqtt: ServerProcess, dial: Dial, device: RawDevice, own_name: str
) -> None:
    device.publish(own_name, b"retained", retain=True)
    members = [dial(shared_mqtt).connect() for _ in range(2)]
    for member in members:
        member.subscribe(f"$share/a b/{own_name}")
    for number in range(10):
        device.publish(own_name, b"%d" % number)
    assert sorted(payloads(members[0]) + payloads(members[1])) == [
        b"%d" % number for number in range(10)
    ]


def test_messages_wait_for_the_receive_maximum(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    device = dial(shared_mqtt).connect(receive_maximum=1, maximum_packet_size=60)
    device.subscribe(own_name, qos=1)
    for payload in (b"1", b"too large" * 10, b"2"):
        device.publish(own_name, payload)
    first = device.message()
    assert (first.payload, payloads(device)) == (b"1", [])
    device.ack(first)
    assert payloads(device) == [b"2"]


def test_a_client_that_never_confirms_is_closed(
    shared_mqtt: ServerProcess, dial: Dial, device: RawDevice, own_name: str
) -> None:
    slow = dial(shared_mqtt).connect(receive_maximum=1)
    slow.subscribe(own_name, qos=1)
    device.publish(own_name)
    for _ in range(MQTT_WAITING_BYTES_MAX // 1_000_000 + 2):
        assert device.publish(own_name, bytes(1_000_000)) is not None
    assert last_reason(slow) == Reason.QUOTA_EXCEEDED


def test_aliases_in_both_directions(shared_mqtt: ServerProcess, dial: Dial, own_name: str) -> None:
    device = dial(shared_mqtt).connect(topic_alias_maximum=1)
    device.subscribe(f"{own_name}/+")
    for topic in (f"{own_name}/a", "", f"{own_name}/b", ""):
        device.publish(topic, topic_alias=5)
    messages = [device.message() for _ in range(4)]
    assert [(each.topic[-1:], each.properties.topic_alias) for each in messages] == [
        ("a", 1),
        ("", 1),
        ("b", None),
        ("b", None),
    ]


@pytest.mark.parametrize(
    ("packets", "reason"),
    [
        ([Publish("a/+", b"")], Reason.TOPIC_NAME_INVALID),
        ([Publish("", b"", properties=Properties(topic_alias=1))], Reason.PROTOCOL_ERROR),
        (
            [Publish("a", b"", properties=Properties(topic_alias=MQTT_TOPIC_ALIASES_MAX + 1))],
            Reason.TOPIC_ALIAS_INVALID,
        ),
        ([Subscribe(1, [Filter("$share/g/a", no_local=True)])], Reason.PROTOCOL_ERROR),
        (
            [Publish("x", b"", 2, packet_id=n + 1) for n in range(MQTT_RECEIVE_MAX + 1)],
            Reason.RECEIVE_MAXIMUM_EXCEEDED,
        ),
    ],
    ids=["wildcard", "unknown alias", "large alias", "shared no local", "receive maximum"],
)
def test_breaking_the_protocol_ends_the_connection(
    device: RawDevice, packets: list[Publish | Subscribe], reason: Reason
) -> None:
    device.send(*packets)
    assert last_reason(device) == reason


@pytest.mark.parametrize("version", [V3, V5])
def test_refused_filters_keep_the_connection(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str, version: int
) -> None:
    device = dial(shared_mqtt).connect(version=version)
    refused = Reason.TOPIC_FILTER_INVALID if version == V5 else 0x80
    assert device.subscribe("a/#/b", f"{own_name}/#", "$share/g", "$JS/#") == [
        refused,
        0,
        refused,
        0,
    ]
    assert device.flush() == []


REFUSED_TOPICS = ("$JS/API/INFO", "$mq9/missing.box", "x" * 500)


def test_refused_publications_of_5_0_keep_the_connection(device: RawDevice) -> None:
    for topic in REFUSED_TOPICS:
        reply = device.publish(topic, b"x", retain=True)
        assert reply is not None
        assert reply.reason == Reason.TOPIC_NAME_INVALID
        assert bool(reply.properties.reason_text) == ("$JS" not in topic)
    assert device.flush() == []


@pytest.mark.parametrize("qos", [1, 2])
def test_3_1_1_gets_no_confirmation_of_a_refused_message(
    shared_mqtt: ServerProcess, dial: Dial, qos: int
) -> None:
    for topic in REFUSED_TOPICS:
        device = dial(shared_mqtt).connect(version=V3)
        device.send(Publish(topic, b"x", qos, retain=True, packet_id=1))
        assert device.until_closed() == []


def test_repetitions_behind_a_refused_one_are_stored_once(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    late, present = f"{own_name}.late", f"{own_name}.present"
    repeated = [
        Publish(f"$mq9/{address}", b"x", 1, is_duplicate=True, packet_id=number)
        for number, address in enumerate((late, present, present), 1)
    ]
    with mq9.connect_sync(shared_mqtt.url) as client:
        client.mailbox_create(present)
        device = dial(shared_mqtt).connect(version=V3)
        device.send(*repeated)
        assert device.until_closed() == []
        client.mailbox_create(late)
        device = dial(shared_mqtt).connect(version=V3)
        device.send(*repeated)
        assert [device.next_of(Ack).packet_id for _ in repeated] == [1, 2, 3]
        assert [len(client.query(address)) for address in (late, present)] == [1, 2]


def test_the_log_explains_a_refused_message(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    device = dial(shared_mqtt).connect(own_name, version=V3)
    device.send(Publish("$mq9/secret.address", b"x", 1, packet_id=1))
    device.until_closed()
    assert (
        f"{own_name!r} from 127.0.0.1: MAILBOX_NOT_FOUND. The mailbox does not exist"
        in shared_mqtt.log
    )
    assert "secret.address" not in shared_mqtt.log


def test_client_ids(shared_mqtt: ServerProcess, dial: Dial, device: RawDevice) -> None:
    assigned = device.connack.properties.assigned_client_id
    assert assigned not in (None, dial(shared_mqtt).connect().connack.properties.assigned_client_id)
    assert dial(shared_mqtt).connect("x" * 300).connack.reason == Reason.CLIENT_ID_NOT_VALID
    assert int(dial(shared_mqtt).connect(version=V3, is_clean=False).connack.reason) == 2


@pytest.mark.parametrize(
    ("reason", "expected"), [(0, []), (Reason.DISCONNECT_WITH_WILL, [b"gone"])]
)
def test_a_disconnect_decides_about_the_will(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str, reason: int, expected: list[bytes]
) -> None:
    watcher = dial(shared_mqtt).connect()
    watcher.subscribe(own_name)
    dial(shared_mqtt).connect(own_name, will=Publish(own_name, b"gone", 1)).disconnect(reason)
    dial(shared_mqtt).connect(own_name).publish(own_name, b"back")
    assert payloads(watcher) == [*expected, b"back"]


def test_qos_2_continues_after_a_reconnect(
    shared_mqtt: ServerProcess, dial: Dial, device: RawDevice, own_name: str
) -> None:
    first = dial(shared_mqtt).connect(own_name, session_expiry_s=60)
    first.subscribe(own_name, qos=2)
    device.publish(own_name, b"in", 2)
    packet_id = first.message().packet_id
    device.subscribe(f"{own_name}/out")
    first.send(Ack(AckKind.PUBREC, packet_id), Publish(f"{own_name}/out", b"out", 2, packet_id=9))
    assert {first.next_of(Ack).kind, first.next_of(Ack).kind} == {AckKind.PUBREL, AckKind.PUBREC}
    second = dial(shared_mqtt).connect(own_name, is_clean=False)
    assert second.next_of(Ack) == Ack(AckKind.PUBREL, packet_id)
    second.send(
        Ack(AckKind.PUBCOMP, packet_id),
        Publish(f"{own_name}/out", b"out", 2, is_duplicate=True, packet_id=9),
    )
    assert second.next_of(Ack) == Ack(AckKind.PUBREC, 9)
    device.publish(own_name, b"next", 2)
    assert (second.message().payload, payloads(device)) == (b"next", [b"out"])
