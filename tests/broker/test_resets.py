"""A client that disappears at any step of its protocol is no error of the broker."""

import signal
import socket
from pathlib import Path
from typing import Final

import pytest
from websockets.frames import Frame, Opcode

from broker_node.installed import FOLDERS
from tests.broker.handshakes import UPGRADE
from tests.conftest import MakeServer
from tests.support.certificates import Authority, client_context
from tests.support.raw import publication
from tests.support.resets import HOST, reset

NATS: Final = [
    b'CONNECT {"verbose":false}\r\nSUB reply 1\r\nPING\r\n',
    publication(b"$mq9.AI.MAILBOX.CREATE", b'{"name":"empty"}', b"reply"),
    publication(b"$mq9.AI.MSG.FETCH.empty", b'{"config":{"max_wait_ms":20}}', b"reply"),
]
SEARCH: Final = (
    b'POST /search HTTP/1.1\r\nHost: localhost\r\nContent-Length: 22\r\n\r\n{"query":{"text":"a"}}'
)


def in_websocket(steps: list[bytes], upgrade: bytes = UPGRADE) -> list[bytes]:
    return [upgrade, *(Frame(Opcode.BINARY, step).serialize(mask=True) for step in steps)]


# The setting of a port, and requests that each get a reply.
DIALOGUES: Final = [
    ("port", NATS),
    ("ws_port", in_websocket(NATS)),
    ("monitor_port", in_websocket(NATS, UPGRADE.replace(b"GET /", b"GET /console/connect"))),
    ("monitor_port", [SEARCH]),
    *(
        ("monitor_port", [b"GET %b HTTP/1.1\r\nHost: localhost\r\n\r\n" % path])
        for path in (b"/agents", b"/backlogz", b"/console/", b"/metrics")
    ),
]
if "protocols.mqtt" in FOLDERS:
    from tests.protocols.mqtt.raw import framed

    MQTT = [
        framed(0x10, b"\0\4MQTT\4\2\0\0\0\0"),
        framed(0x82, b"\0\1\0\1a\1"),
        framed(0x32, b"\0\1b\0\2text"),
    ]
    DIALOGUES.append(("mqtt_port", MQTT))
    DIALOGUES.append(
        ("mqtt_ws_port", in_websocket(MQTT, UPGRADE[:-2] + b"Sec-WebSocket-Protocol: mqtt\r\n\r\n"))
    )
if "protocols.kafka" in FOLDERS:
    from broker_node.protocols.kafka.messages import (
        FetchPartition,
        FetchRequest,
        FetchTopic,
        MetadataRequest,
    )
    from tests.protocols.kafka.raw import encode_request

    KAFKA = [
        encode_request(MetadataRequest(["empty"], may_create=False), 4),
        encode_request(
            FetchRequest(-1, 20, 1, 1000, 0, [FetchTopic("empty", [FetchPartition(0, 1, 1000)])]), 4
        ),
    ]
    DIALOGUES.append(("kafka_port", KAFKA))


@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_reset_on_any_port_is_no_error(
    start_server: MakeServer, tmp_path: Path, has_tls: bool
) -> None:
    authority = Authority(tmp_path / "authority")
    pair = authority.issue("server")
    certificate = {"tls_cert": str(pair.cert), "tls_key": str(pair.key)} if has_tls else {}
    server = start_server(embedding="none", **{port: 0 for port, _ in DIALOGUES}, **certificate)

    def talk(port: str, steps: list[bytes]) -> socket.socket:
        client = socket.create_connection((HOST, int(str(server.values[port]))), timeout=20)
        if port == "port":
            assert client.recv(1 << 16).startswith(b"INFO")
        if has_tls and port != "monitor_port":
            client = client_context(authority).wrap_socket(client, server_hostname=HOST)
        for step in steps:
            client.sendall(step)
            assert client.recv(1 << 16)
        return client

    talk("port", NATS).close()  # creates the mailbox
    last_steps = [
        (talk(port, steps[:count]), data)
        for port, steps in DIALOGUES
        for count, step in enumerate(steps)
        for data in (step, step[:-1])
    ]
    server.process.signal(signal.SIGSTOP)  # then it finds each request together with its reset
    for client, data in last_steps:
        client.sendall(data)
        reset(client)
    for port, _ in DIALOGUES:
        reset(socket.create_connection((HOST, int(str(server.values[port])))))
    server.process.signal(signal.SIGCONT)

    for port, steps in DIALOGUES:  # these requests wait as long as those above
        talk(port, steps).close()
    assert server.stop() == 0
    server.check_log()
