"""The bytes of an MQTT client: the parser finds the same packets with any cuts, and none of them causes an internal error."""

from functools import partial

from broker_node.clients.connection import Connection
from broker_node.dispatch.port import Port
from broker_node.protocols.mqtt.connection import MqttConnection
from broker_node.protocols.mqtt.conversation import Hub
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.packets import (
    V3,
    V5,
    Ack,
    AckKind,
    Connect,
    Disconnect,
    Filter,
    Incoming,
    Ping,
    Properties,
    Publish,
    Subscribe,
    Unsubscribe,
)
from mq9.nats.replies import publish
from tests.broker.socketless import Wire
from tests.fuzz.brokers import watched_rig
from tests.protocols.mqtt.parsing import parse_in_pieces
from tests.protocols.mqtt.raw import written

_ALL = Properties(
    user=(("mq9-ttl", "5"), ("k", "v")),
    correlation_data=b"c",
    content_type="t",
    response_topic="a/r",
    payload_format=1,
    topic_alias=1,
)
_WILL = Publish("a/w", b"w", 1, True, properties=Properties(will_delay_s=5))
_CONVERSATIONS: list[list[Incoming]] = [
    [
        Subscribe(1, [Filter("a/#", 2)]),
        Publish("a/b", b"x", 2, packet_id=1, properties=_ALL),
        *(Ack(kind, 1) for kind in AckKind),
    ],
    [
        Publish("out/b", b"x", 0, True),
        Subscribe(1, [Filter("+/b", 1), Filter("$share/g/#", 0)]),
        Unsubscribe(2, ["+/b"]),
        Ping(),
    ],
    [
        Publish("$mq9/AI/MSG/QUERY/box", b'{"limit":1}', properties=Properties(response_topic="r")),
        Publish("$mq9/box/normal", b"x", 1, packet_id=1, properties=_ALL),
        Subscribe(2, [Filter("$mq9/box/+", 1)]),
        Ack(AckKind.PUBACK, 1),
        Disconnect(),
    ],
]
SEEDS = [
    b"".join(written(packet, connect.version) for packet in (connect, *packets))
    for connect in (
        Connect(V3, "d", True, 9, "u", b"p"),
        Connect(V5, "d", False, 0, will=_WILL, properties=Properties(session_expiry_s=9)),
    )
    for packets in _CONVERSATIONS
]


def check(data: bytes) -> None:
    step = sum(data) % 40 + 1
    cuts = range(0, len(data), step)
    packets = parse_in_pieces(data)
    assert parse_in_pieces(data, cuts) == packets
    if not packets or not isinstance(packets[0], Connect):
        return
    with watched_rig() as rig:
        rig.feed(publish(b"$mq9.AI.MAILBOX.CREATE", b"out.r", b"", b'{"name":"box"}'))
        rig.loop.run()
        make_session = partial(
            MqttConnection,
            open_conversation=Hub(rig.broker, rig.broker.parts[MqttSessions]).open_conversation,
            make_port=partial(Port, rig.broker, "mqtt"),
            call_soon=rig.loop.call_soon,
            steps=rig.broker.parts[MqttSessions].steps,
            on_count=lambda _: None,
        )
        connection = Connection(rig.manager, make_session=make_session)
        wire = Wire(connection)
        connection.connection_made(wire)
        for start in cuts:
            if not wire.is_closed:
                connection.data_received(data[start : start + step])
                rig.loop.run()
        connection.connection_lost(None)
