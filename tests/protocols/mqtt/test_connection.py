"""The connection of an MQTT client: its first packet, its deadlines, its limits, and its end."""

import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect as connect_websocket
from websockets.typing import Origin, Subprotocol

from broker_node.protocols.mqtt.extension import MqttExtension
from broker_node.protocols.mqtt.wire.codec import encode
from broker_node.protocols.mqtt.wire.packets import (
    V3,
    V5,
    Ack,
    ConnAck,
    Connect,
    Disconnect,
    Outgoing,
    Ping,
    Publish,
    Reason,
)
from mq9.common.config.limits import MQTT_LOGIN_S, MQTT_RUN_MAX
from tests.broker.hosted import HOST, Hosted
from tests.protocols.mqtt.raw import Dial, RawDevice, framed, written
from tests.support.server import ServerProcess

Open = Callable[..., RawDevice]
MQTT = [Subprotocol("mqtt")]


def _start(**values: Any) -> Hosted:
    return Hosted(
        mqtt_port=0, mqtt_ws_port=0, max_payload=64 * 1024, max_pending=2 * 1024 * 1024, **values
    )


@pytest.fixture(scope="module")
def hosted() -> Iterator[Hosted]:
    hosted = _start()
    yield hosted
    hosted.stop()


@pytest.fixture
def device(hosted: Hosted) -> Iterator[Open]:
    with ExitStack() as stack:
        yield lambda server=hosted: stack.enter_context(RawDevice(server.server.ports["mqtt_port"]))


def _reasons(packets: list[Outgoing]) -> list[tuple[type, int]]:
    return [(type(each), each.reason) for each in packets if isinstance(each, ConnAck | Disconnect)]


def test_packets_before_the_connack_wait_for_it(device: Open, own_name: str) -> None:
    """The client also leaves at once. Its DISCONNECT cancels the will, after more publications than one run has."""
    watcher = device().connect()
    watcher.subscribe(own_name)
    payloads = [b"%d" % number for number in range(MQTT_RUN_MAX + 10)]
    hasty = device()
    connect = Connect(V5, own_name, False, 0, will=Publish(own_name, b"will"))
    hasty.send(connect, Ping(), *(Publish(own_name, payload) for payload in payloads), Disconnect())
    hasty.socket.shutdown(socket.SHUT_WR)
    assert [type(each) for each in hasty.until_closed()] == [ConnAck, Ping]
    assert [watcher.message().payload for _ in payloads] == payloads
    assert watcher.flush() == []


@pytest.mark.parametrize(
    ("version", "first", "expected"),
    [
        (V3, b"GET / HTTP/1.1\r\n", []),
        (V3, framed(0x10, b"\0\6MQIsdp\3\2\0\0\0\1a"), [(ConnAck, 1)]),
        (V3, framed(0x10, b"\0\4MQTT\4\3\0\0\0\1a"), []),
        (V5, framed(0x10, b"\0\4MQTT\5\3\0\0\0\0\1a"), [(ConnAck, Reason.MALFORMED_PACKET)]),
        (
            V5,
            framed(0x10, b"\0\4MQTT\5\2\0\0\4\x15\0\1m\0\1a"),
            [(ConnAck, Reason.BAD_AUTHENTICATION_METHOD)],
        ),
    ],
    ids=["HTTP", "3.1", "malformed 3.1.1", "malformed 5.0", "enhanced authentication"],
)
def test_wrong_first_packet_is_refused(
    device: Open, version: int, first: bytes, expected: list[tuple[type, int]]
) -> None:
    client = device()
    client.version = version
    client.send(first)
    assert _reasons(client.until_closed()) == expected


@pytest.mark.parametrize("version", [V3, V5])
def test_packets_before_an_error_have_their_effect(
    device: Open, own_name: str, version: int
) -> None:
    watcher = device().connect()
    watcher.subscribe(own_name)
    client = device().connect(version=version, will=Publish(own_name, b"will"), client_id=own_name)
    client.send(Publish(own_name, b"last"), Publish(own_name, bytes(100_000)))
    assert _reasons(client.until_closed()) == (
        [(Disconnect, Reason.PACKET_TOO_LARGE)] if version == V5 else []
    )
    assert [watcher.message().payload, watcher.message().payload] == [b"last", b"will"]


def test_reason_has_its_text_only_if_the_client_takes_it(device: Open) -> None:
    def texts(**properties: int) -> list[bool]:
        client = device().connect("texts", **properties)
        ack = client.publish("$mq9/no.such.mailbox")
        client.send(b"\0\0")
        return [
            isinstance(each, Ack | Disconnect) and bool(each.properties.reason_text)
            for each in (ack, client.packet())
        ]

    assert texts() == [True, True]
    assert texts(request_problem_information=0) == [False, True]
    assert texts(maximum_packet_size=40) == [False, False]


def test_client_without_connect_is_closed(hosted: Hosted, device: Open) -> None:
    silent = device()
    silent.send(b"\x10")
    device().connect()  # so the broker has accepted the first one
    hosted.pass_time(MQTT_LOGIN_S + 1)
    assert silent.until_closed() == []


def test_keep_alive_ends_only_silent_clients(hosted: Hosted, device: Open, own_name: str) -> None:
    patient = device().connect(keep_alive_s=0)
    patient.subscribe(own_name)
    silent, active = (
        device().connect(keep_alive_s=10, will=Publish(own_name, b"will")),
        device().connect(keep_alive_s=10),
    )
    hosted.pass_time(14)
    assert (active.flush(), patient.flush()) == ([], [])
    hosted.pass_time(2)
    assert _reasons(silent.until_closed()) == [(Disconnect, Reason.KEEP_ALIVE_TIMEOUT)]
    assert (active.flush(), patient.message().payload) == ([], b"will")
    hosted.pass_time(3600)
    assert (len(active.until_closed()), patient.flush()) == (1, [])


def test_client_that_does_not_read_stops_no_publisher(
    hosted: Hosted, device: Open, own_name: str
) -> None:
    watcher, publisher = device().connect(), device().connect()
    watcher.subscribe(f"{own_name}/state")
    slow = device().connect(will=Publish(f"{own_name}/state", b"gone"))
    slow.subscribe(own_name)
    traffic = hosted.server.clients.traffic
    while not traffic.write_timeouts + traffic.slow_consumers:
        ack = publisher.publish(own_name, bytes(60_000))
        assert ack is not None
        assert ack.reason < Reason.UNSPECIFIED_ERROR
        hosted.pass_time(hosted.settings.write_deadline_s + 1)
    assert watcher.message().payload == b"gone"


def test_connections_share_one_limit_and_end_with_a_reason(device: Open) -> None:
    small = _start(max_connections=2)
    try:
        small.raw()
        first = device(small).connect("first")
        with suppress(ConnectionError):
            assert device(small).until_closed() == []
        (session,) = small.on_loop(
            lambda: [
                each for each in small.server.clients.sessions.values() if each.protocol == "mqtt"
            ]
        )
        assert (
            session.name,
            session.version,
            small.server.broker.parts[MqttExtension].connections,
        ) == ("first", "5.0", 1)
        small.begin_drain()
        assert _reasons(first.until_closed()) == [(Disconnect, Reason.SERVER_SHUTTING_DOWN)]
        first.close()
    finally:
        small.stop()
    assert small.server.broker.parts[MqttExtension].connections == 0


def test_plain_client_on_the_websocket_port_is_closed(hosted: Hosted) -> None:
    with RawDevice(hosted.server.ports["mqtt_ws_port"]) as client:
        client.send(Connect(V5, "plain", True, 0))
        assert client.until_closed() == []


def test_websocket_frames_may_cut_packets_anywhere(hosted: Hosted) -> None:
    stream = written(Connect(V3, "browser", True, 0), V3) + written(Ping(), V3)
    with connect_websocket(
        f"ws://{HOST}:{hosted.server.ports['mqtt_ws_port']}/mqtt", subprotocols=MQTT, proxy=None
    ) as client:
        assert client.subprotocol == "mqtt"
        for start in range(0, len(stream), 5):
            client.send(stream[start : start + 5])
        expected, received = encode(ConnAck(Reason.SUCCESS), V3) + encode(Ping(), V3), b""
        while len(received) < len(expected):
            received += client.recv(10, decode=False)
        assert received == expected


@pytest.mark.parametrize(
    ("options", "status"),
    [({}, 400), ({"subprotocols": MQTT, "origin": Origin("https://example.org")}, 403)],
)
def test_websocket_needs_subprotocol_and_origin(
    hosted: Hosted, options: dict[str, Any], status: int
) -> None:
    with (
        pytest.raises(InvalidStatus) as raised,
        connect_websocket(
            f"ws://{HOST}:{hosted.server.ports['mqtt_ws_port']}", proxy=None, **options
        ),
    ):
        pass
    assert raised.value.response.status_code == status


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda each: each.name)
def test_stop_of_the_broker_keeps_sessions_and_wills(
    start_server: Callable[..., ServerProcess], dial: Dial, number: int
) -> None:
    server = start_server(mqtt_port=0)
    keeps: dict[str, Any] = {"is_clean": False, "session_expiry_s": 600}
    watcher = dial(server).connect("watcher", **keeps)
    watcher.subscribe("state", qos=1)
    watcher.disconnect()
    lamp = dial(server).connect("lamp", will=Publish("state", b"gone", 1), **keeps)
    os.kill(server.pid, number)
    assert _reasons(lamp.until_closed()) == [(Disconnect, Reason.SERVER_SHUTTING_DOWN)]
    assert server.process.wait() == 0
    watcher = dial(server.start()).connect("watcher", **keeps)
    assert (watcher.connack.has_session, watcher.message().payload) == (True, b"gone")
