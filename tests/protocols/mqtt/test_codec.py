"""The bytes of MQTT packets: any cuts of the stream, invalid packets, and agreement with paho."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties as PahoProperties

from broker_node.protocols.mqtt.wire.codec import Parser, encode
from broker_node.protocols.mqtt.wire.fields import Reader, write_properties, write_varint
from broker_node.protocols.mqtt.wire.packets import (
    V3,
    V5,
    Ack,
    AckKind,
    ConnAck,
    Connect,
    Disconnect,
    Filter,
    Incoming,
    MqttError,
    Outgoing,
    Ping,
    Properties,
    Publish,
    Reason,
    SubAck,
    Subscribe,
    UnfinishedPacket,
    UnsubAck,
    Unsubscribe,
)
from mq9.common.config.limits import MQTT_CONNECT_BYTES_MAX, MQTT_FILTERS_MAX, MQTT_PACKET_ITEMS_MAX
from tests.protocols.mqtt.parsing import BYTES_MAX, parse_in_pieces
from tests.protocols.mqtt.raw import framed, written

MALFORMED, FORBIDDEN = Reason.MALFORMED_PACKET, Reason.PROTOCOL_ERROR


def _packets(version: int) -> list[Incoming]:
    """Each kind of packet, with lengths of one, two and three bytes."""

    def of(**values: Any) -> Properties:
        return Properties(**values) if version == V5 else Properties()

    will = Publish("gone", b"\xff", 2, True, properties=of(will_delay_s=5, content_type="text"))
    options = Filter("a/#", 2, True, True, 2, 268_435_455) if version == V5 else Filter("a/#", 2)
    return [
        Connect(
            version,
            "küche",
            False,
            65_535,
            "anna",
            b"\0\xff",
            will,
            of(session_expiry_s=9, receive_maximum=2),
        ),
        Publish("a", b""),
        Publish(
            "a/b",
            bytes(200),
            1,
            True,
            True,
            7,
            of(user=(("k", "1"), ("k", "2")), correlation_data=b"\0", topic_alias=3),
        ),
        Publish("a", bytes(17_000), 2, packet_id=65_535),
        *(Ack(kind, 1) for kind in AckKind),
        Ack(AckKind.PUBACK, 2, 0x80 if version == V5 else 0, of(reason_text="no")),
        Subscribe(3, [options]),
        Unsubscribe(4, ["a", "b"]),
        Ping(),
        Disconnect(4 if version == V5 else 0, of(session_expiry_s=0)),
    ]


PACKETS = {version: _packets(version) for version in (V3, V5)}
STREAMS = {
    version: b"".join(written(packet, version) for packet in packets)
    for version, packets in PACKETS.items()
}


@pytest.mark.parametrize("version", [V3, V5])
def test_stream_is_the_same_whole_and_byte_by_byte(version: int) -> None:
    stream = STREAMS[version]
    assert (
        parse_in_pieces(stream) == parse_in_pieces(stream, range(len(stream))) == PACKETS[version]
    )


@settings(max_examples=50)
@given(
    st.sampled_from([V3, V5]),
    st.lists(st.integers(-90, 330)),
    st.dictionaries(st.integers(-90, 330), st.integers(0, 255), max_size=3),
)
def test_corrupt_stream_is_the_same_with_any_cuts(
    version: int, cuts: list[int], corruption: dict[int, int]
) -> None:
    """The parser raises nothing but MqttError."""
    stream = bytearray(STREAMS[version])
    for position, byte in corruption.items():
        stream[position] = byte
    assert parse_in_pieces(bytes(stream), [cut % len(stream) for cut in cuts]) == parse_in_pieces(
        bytes(stream)
    )


def test_parser_keeps_only_the_incomplete_packet() -> None:
    parser = Parser(BYTES_MAX)
    parser.feed(STREAMS[V3][:-1])
    assert (list(iter(parser.next_packet, None)), parser.buffered) == (PACKETS[V3][:-1], 1)
    parser.feed(b"\0")
    assert (parser.next_packet(), parser.next_packet(), parser.buffered) == (Disconnect(), None, 0)


INVALID = {
    "type 0": (b"\0\0", MALFORMED),
    "packet of a broker": (b"\xd0\0", MALFORMED),
    "flags of PUBREL": (b"\x60\2\0\1", MALFORMED),
    "flags of SUBSCRIBE": (framed(0x80, b"\0\1\0\0\1a\0"), MALFORMED),
    "ping with a body": (b"\xc0\1\0", MALFORMED),
    "length of five bytes": (b"\x30\x80\x80\x80\x80", MALFORMED),
    "too large, before its body": (b"\x30" + write_varint(BYTES_MAX), Reason.PACKET_TOO_LARGE),
    "QoS 3": (framed(0x36, b"\0\1a\0\1\0"), MALFORMED),
    "DUP with QoS 0": (framed(0x38, b"\0\1a\0"), MALFORMED),
    "packet id 0": (framed(0x32, b"\0\1a\0\0\0"), FORBIDDEN),
    "topic after the end": (framed(0x30, b"\0\5a") + b"\xc0\0" * 5, MALFORMED),
    "surrogate": (framed(0x30, b"\0\3\xed\xa0\x80\0"), MALFORMED),
    "U+0000": (framed(0x30, b"\0\1\0\0"), MALFORMED),
    "unknown property": (framed(0x30, b"\0\1a\2\x7f\0"), MALFORMED),
    "property of CONNECT": (framed(0x30, b"\0\1a\2\x17\0"), MALFORMED),
    "repeated property": (framed(0x30, b"\0\1a\4\1\0\1\0"), FORBIDDEN),
    "subscription id 0": (framed(0x82, b"\0\1\2\x0b\0\0\1a\0"), FORBIDDEN),
    "reserved option": (framed(0x82, b"\0\1\0\0\1a\x40"), MALFORMED),
    "retain handling 3": (framed(0x82, b"\0\1\0\0\1a\x30"), FORBIDDEN),
    "no filter": (written(Subscribe(1, []), V5), FORBIDDEN),
    "no pattern": (written(Unsubscribe(1, []), V5), FORBIDDEN),
    "many properties": (
        written(
            Publish(
                "a", b"", properties=Properties(user=(("", ""),) * (MQTT_PACKET_ITEMS_MAX + 1))
            ),
            V5,
        ),
        Reason.PACKET_TOO_LARGE,
    ),
    "AUTH": (b"\xf0\0", FORBIDDEN),
    "second CONNECT": (written(PACKETS[V5][0], V5), FORBIDDEN),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_packet_has_its_reason(name: str) -> None:
    data, reason = INVALID[name]
    assert parse_in_pieces(written(PACKETS[V5][0], V5) + data)[1:] == [reason]


INVALID_FIRST = {
    "HTTP": (b"G", FORBIDDEN),
    "3.1": (framed(0x10, b"\0\6MQIsdp\3\2\0\0\0\1a"), Reason.UNSUPPORTED_PROTOCOL_VERSION),
    "level 6": (framed(0x10, b"\0\4MQTT\6\2\0\0\0\1a"), Reason.UNSUPPORTED_PROTOCOL_VERSION),
    "name": (framed(0x10, b"\0\4AMQP\4\2\0\0\0\1a"), MALFORMED),
    "reserved flag": (framed(0x10, b"\0\4MQTT\4\3\0\0\0\1a"), MALFORMED),
    "retain without will": (framed(0x10, b"\0\4MQTT\4\x22\0\0\0\1a"), MALFORMED),
    "password without user": (written(Connect(V3, "a", True, 0, password=b"x"), V3), MALFORMED),
    "receive maximum 0": (
        written(Connect(V5, "a", True, 0, properties=Properties(receive_maximum=0)), V5),
        FORBIDDEN,
    ),
    "too large": (b"\x10" + write_varint(MQTT_CONNECT_BYTES_MAX), Reason.PACKET_TOO_LARGE),
}


@pytest.mark.parametrize("name", INVALID_FIRST)
def test_invalid_first_packet_has_its_reason(name: str) -> None:
    data, reason = INVALID_FIRST[name]
    assert parse_in_pieces(data) == [reason]


@pytest.mark.parametrize(
    ("packet", "v3", "v5"),
    [
        (ConnAck(Reason.SUCCESS, True), "20020100", "2003010000"),
        (ConnAck(Reason.NOT_AUTHORIZED), "20020005", "2003008700"),
        (ConnAck(Reason.QUOTA_EXCEEDED), "20020003", "2003009700"),
        (
            Publish("a", b"x", 1, True, True, 258, Properties(topic_alias=1)),
            "3b06000161010278",
            "3b0a00016101020323000178",
        ),
        (Publish("a", b"", is_duplicate=True), "3003000161", "300400016100"),
        (Ack(AckKind.PUBREL, 1), "62020001", "62020001"),
        (Ack(AckKind.PUBACK, 1, Reason.NOT_AUTHORIZED), "40020001", "400400018700"),
        (SubAck(1, [2, Reason.NOT_AUTHORIZED]), "900400010280", "90050001000287"),
        (UnsubAck(1, [Reason.NO_SUBSCRIPTION_EXISTED]), "b0020001", "b00400010011"),
        (Ping(), "d000", "d000"),
        (Disconnect(Reason.SESSION_TAKEN_OVER), "", "e0028e00"),
    ],
)
def test_packet_of_the_broker_has_these_bytes(packet: Outgoing, v3: str, v5: str) -> None:
    assert (encode(packet, V3).hex(), encode(packet, V5).hex()) == (v3, v5)


# For each packet: the name of each property here and in paho, and a value.
NAMES: dict[int, list[tuple[str, str, Any]]] = {
    PacketTypes.CONNACK: [
        ("session_expiry_s", "SessionExpiryInterval", 70_000),
        ("assigned_client_id", "AssignedClientIdentifier", "ü"),
        ("server_keep_alive_s", "ServerKeepAlive", 300),
        ("authentication_method", "AuthenticationMethod", "m"),
        ("authentication_data", "AuthenticationData", b"\0"),
        ("response_information", "ResponseInformation", "r"),
        ("server_reference", "ServerReference", "s"),
        ("reason_text", "ReasonString", "why"),
        ("receive_maximum", "ReceiveMaximum", 9),
        ("topic_alias_maximum", "TopicAliasMaximum", 8),
        ("maximum_qos", "MaximumQoS", 1),
        ("retain_available", "RetainAvailable", 0),
        ("maximum_packet_size", "MaximumPacketSize", 99),
        ("wildcards_available", "WildcardSubscriptionAvailable", 1),
        ("subscription_ids_available", "SubscriptionIdentifierAvailable", 0),
        ("shared_subscriptions_available", "SharedSubscriptionAvailable", 1),
    ],
    PacketTypes.WILLMESSAGE: [
        ("payload_format", "PayloadFormatIndicator", 1),
        ("message_expiry_s", "MessageExpiryInterval", 5),
        ("content_type", "ContentType", "t"),
        ("response_topic", "ResponseTopic", "a/b"),
        ("correlation_data", "CorrelationData", b"\xff"),
        ("will_delay_s", "WillDelayInterval", 6),
    ],
    PacketTypes.CONNECT: [
        ("request_problem_information", "RequestProblemInformation", 0),
        ("request_response_information", "RequestResponseInformation", 1),
    ],
    PacketTypes.PUBLISH: [
        ("subscription_ids", "SubscriptionIdentifier", (20_000,)),
        ("topic_alias", "TopicAlias", 4),
        ("user", "UserProperty", (("b", "1"), ("a", ""), ("b", "2"))),
    ],
}


@pytest.mark.parametrize("kind", NAMES)
def test_properties_have_the_bytes_of_paho(kind: int) -> None:
    ours, theirs = (
        Properties(**{name: value for name, _, value in NAMES[kind]}),
        PahoProperties(kind),
    )  # type: ignore[no-untyped-call]  # paho
    for _, name, value in NAMES[kind]:
        setattr(theirs, name, list(value) if isinstance(value, tuple) else value)
    data = theirs.pack()  # type: ignore[no-untyped-call]  # paho
    assert write_properties(ours) == data
    assert Reader(data, 0, len(data)).properties(frozenset(Properties.__struct_fields__)) == ours


@pytest.mark.slow
def test_many_filters_are_read_in_steps() -> None:
    parser, packet = Parser(1 << 20), Subscribe(1, [Filter("a")] * 1500)
    parser.feed(b"".join(written(each, V5) for each in (Connect(V5, "", True, 0), packet, Ping())))
    assert list(iter(parser.next_packet, None))[1:] == [
        UnfinishedPacket(),
        UnfinishedPacket(),
        packet,
        Ping(),
    ]
    parser.feed(written(Unsubscribe(1, ["a"] * (2 * MQTT_FILTERS_MAX + 1)), V5))
    with pytest.raises(MqttError, match="filters"):
        list(iter(parser.next_packet, None))


@pytest.mark.parametrize("version", [V3, V5])
def test_fast_path_agrees_with_the_other_one(version: int) -> None:
    """A packet at the end of the input does not take it. Each variant has one changed bit."""
    start = written(Connect(version, "", True, 0), version) + written(Publish("t", b""), version)
    for packet in (
        Publish("t", b""),
        Publish("t", b"x" * 130, 1, packet_id=1),
        Ack(AckKind.PUBACK, 1),
    ):
        for bit in range(72):
            data = bytearray(start + written(packet, version) + b"\xc0\0" * 3)
            data[len(start) + bit // 8] ^= 1 << bit % 8
            assert parse_in_pieces(bytes(data), []) == parse_in_pieces(
                bytes(data), list(range(len(start), len(data)))
            )
