"""The conversion between publications of MQTT and NATS messages."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker_node.protocols.mqtt.wire.codec import encode
from broker_node.protocols.mqtt.wire.messages import (
    flags_in,
    header_of,
    message_of,
    packet_of,
    queue_options,
)
from broker_node.protocols.mqtt.wire.packets import V5, Properties, Publish
from mq9.errors import Mq9Error
from mq9.protocol.headers import delivery_header, header_dict, parse_send_headers
from mq9.protocol.priority import CRITICAL
from tests.protocols.mqtt.raw import parsed

NOW_MS = 1_700_000_000_000
TEXTS = st.sampled_from(
    [
        "",
        " a ",
        "a",
        "A",
        "a:b",
        "x\r\nNats-Rollup: all",
        "mqtt-qos",
        "Nats-TTL",
        "mq9-key",
        "é\t",
        "%41",
    ]
)


def with_user(*pairs: tuple[str, str]) -> Publish:
    return Publish("t", b"x", 1, properties=Properties(user=pairs))


@settings(max_examples=60)
@given(
    st.lists(st.tuples(TEXTS, TEXTS), max_size=4),
    st.binary(max_size=6),
    st.sampled_from([" a/b; c=%20", "", "é"]),
)
def test_properties_survive_a_store(
    pairs: list[tuple[str, str]], data: bytes, content_type: str
) -> None:
    properties = Properties(
        user=tuple(pairs),
        correlation_data=data,
        content_type=content_type,
        response_topic="a b/c",
        payload_format=1,
    )
    sent = Publish("t", b"x", 2, retain=True, properties=properties)
    header = message_of(sent, NOW_MS).header
    assert not any(name.lower().startswith(("nats-", "mq9-")) for name in header_dict(header))
    assert packet_of("t", b"", header, b"x", NOW_MS) == sent
    assert packet_of("t", b"", delivery_header(header, 1, 2, NOW_MS), b"x", NOW_MS) == sent


def test_plain_properties_are_plain_headers() -> None:
    assert header_dict(header_of(with_user(("unit", "°C")), NOW_MS)) == {
        "mqtt-qos": "1",
        "unit": "°C",
    }


def test_only_mailboxes_take_all_options() -> None:
    packet = with_user(("mq9-priority", "critical"), ("mq9-session", "s~secret"))
    options = parse_send_headers(header_of(packet, NOW_MS))
    assert (options.tier, options.session) == (CRITICAL, b"")
    header = header_of(packet, NOW_MS, is_for_mailbox=True)
    assert parse_send_headers(header).session == b"s"
    assert header.count(b"secret") == 1, "only in the line from which the mailbox removes it"


@pytest.mark.parametrize(
    "pair", [("mq9-ttl", "soon"), ("mq9-priority", "a\r\nb: c"), ("a", "x" * 20_000)], ids=range(3)
)
def test_wrong_options_are_refused(pair: tuple[str, str]) -> None:
    with pytest.raises(Mq9Error):
        header_of(with_user(pair), NOW_MS)


def test_the_expiry_counts_down() -> None:
    header = header_of(Publish("t", b"", properties=Properties(message_expiry_s=10)), NOW_MS)
    packet = packet_of("t", b"", header, b"", NOW_MS + 3500)
    assert packet is not None
    assert packet.properties.message_expiry_s == 7
    assert packet_of("t", b"", header, b"", NOW_MS + 10_001) is None
    assert queue_options(header, NOW_MS + 500) == b"mq9-ttl: 9.500\r\n"


def test_headers_of_nats_clients_give_a_valid_packet() -> None:
    lines = [
        b"a: \0\xff",
        b"mqtt-user: [[1]]",
        b"mqtt-qos: 7",
        b"mqtt-response-topic: a/#",
        b"mqtt-payload-format: 9",
    ]
    lines += [b"long: " + b"x" * 70_000, b"mqtt-expires-at: 999999999999999", b"mq9-ttl: never"]
    header = b"\r\n".join([b"NATS/1.0", *lines, b"", b""])
    packet = packet_of("t", b"", header, b"x", NOW_MS)
    assert packet is not None
    packet.packet_id = 1
    data = encode(packet, V5)
    assert parsed(data[0], data[2:], V5) == packet
    assert packet.properties == Properties(user=(("a", "?"),), message_expiry_s=2**32 - 1)
    assert (flags_in(header), queue_options(header, NOW_MS)) == ((1, False), b"")
