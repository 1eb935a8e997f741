"""The broker and a real nats-server receive the same bytes, and must send the same output.

Each script is the input of a client after CONNECT. Intended differences have tests that do not compare the
two servers.
"""

import json
from typing import Any

import pytest

from mq9.common.config.features import FEATURE_LEVEL
from tests.broker.hosted import HOST, Hosted
from tests.support.nats_server import NatsServer
from tests.support.raw import Frame, RawClient

QUIET: dict[str, Any] = {
    "verbose": False,
    "pedantic": False,
    "headers": True,
    "no_responders": True,
}

MANY_TOKENS = b".".join([b"a"] * 500)
QUEUES = [b"a..b", b".", b"*", b">", b"a.*.b", b"q" * 1500, b"a.", "é".encode()]
SCRIPTS: dict[str, bytes] = {
    "publish and subscribe": b"SUB a.b 1\r\nPUB a.b 2\r\nhi\r\n",
    "reply subject": b"SUB a 1\r\nPUB a r.1 2\r\nhi\r\n",
    "empty payload": b"SUB a 1\r\nPUB a 0\r\n\r\n",
    "wildcards": b"SUB *.b 1\r\nSUB a.> 2\r\nSUB > 3\r\nSUB a.b.c 4\r\nPUB a.b 1\r\nx\r\n",
    "wildcards are whole tokens": b"SUB foo* 1\r\nSUB a>b 2\r\nPUB foobar 1\r\nx\r\nPUB foo* 1\r\ny\r\nPUB a>b 1\r\nz\r\n",
    "the open wildcard needs a token": b"SUB a.> 1\r\nPUB a 1\r\nx\r\nPUB a.b.c 1\r\ny\r\n",
    "headers": b"SUB a 1\r\nHPUB a 18 20\r\nNATS/1.0\r\nk: v\r\n\r\nhi\r\n",
    "headers with a reply": b"SUB a 1\r\nHPUB a r 18 20\r\nNATS/1.0\r\nk: v\r\n\r\nhi\r\n",
    "an empty header block": b"SUB a 1\r\nHPUB a 12 12\r\nNATS/1.0\r\n\r\n\r\n",
    "mixed case and blanks": b"sub \t a   1 \r\nPuB\ta  1  \r\nx\r\nuNsUb 1\r\nPUB a 1\r\ny\r\n",
    "lines that end in LF": b"SUB a 1\nPUB a 1\nx\r\nping\n",
    "unsubscribe": b"SUB a 1\r\nUNSUB 1\r\nPUB a 1\r\nx\r\n",
    "unsubscribe an unknown id": b"UNSUB 9\r\n",
    "unsubscribe after two": b"SUB a 1\r\nUNSUB 1 2\r\nPUB a 1\r\n1\r\nPUB a 1\r\n2\r\nPUB a 1\r\n3\r\n",
    "unsubscribe after fewer than received": b"SUB a 1\r\nPUB a 1\r\n1\r\nPUB a 1\r\n2\r\nUNSUB 1 1\r\nPUB a 1\r\n3\r\n",
    "unsubscribe after zero": b"SUB a 1\r\nUNSUB 1 0\r\nPUB a 1\r\n1\r\n",
    "a subscription id twice": b"SUB a 1\r\nSUB b 1\r\nPUB a 1\r\nx\r\nPUB b 1\r\ny\r\n",
    "two subscriptions, two messages": b"SUB a 1\r\nSUB a 2\r\nPUB a 1\r\nx\r\n",
    "invalid subscriptions": b"SUB a..b 1\r\nSUB a.>.b 2\r\nSUB .a 3\r\nSUB a. 4\r\nPUB a 1\r\nx\r\n",
    "publishing to empty tokens": b"SUB > 1\r\nPUB a..b 1\r\nx\r\nPUB .a 1\r\nx\r\nPUB a. 1\r\nx\r\n",
    "pong without a ping": b"PONG\r\n",
    "ping with arguments": b"PING foo\r\n",
    "binary payload": b"SUB a 1\r\nPUB a 8\r\n\r\n\x00\xff\r\n\r\n\r\n",
    "a size with leading zeros": b"PUB a 0001\r\nx\r\n",
    "many tokens": b"SUB %b 1\r\nSUB > 2\r\nPUB %b 1\r\nx\r\n" % (MANY_TOKENS, MANY_TOKENS),
    "long names": b"SUB > %b\r\nPUB %b %b 1\r\nx\r\n" % (b"1" * 100, b"s" * 2000, b"r" * 2000),
    "queue names": b"".join(
        b"SUB a %b %d\r\n" % (name, number) for number, name in enumerate(QUEUES)
    )
    + b"PUB a 1\r\nx\r\n",
    "large headers": b"SUB a 1\r\nHPUB a 100016 100017\r\nNATS/1.0\r\nk: %b\r\n\r\nx\r\n"
    % (b"v" * 99_999),
    "utf-8 subjects": "SUB é.ü 1\r\nPUB é.ü 1\r\nx\r\n".encode(),
}

FATAL_INPUT: dict[str, bytes] = {
    "unknown verb": b"FOO bar\r\n",
    "blank line": b"\r\n",
    "verb of the server": b"MSG a 1 1\r\nx\r\n",
    "payload longer than its size": b"PUB a 1\r\nxyz\r\n",
    "payload ends in LF": b"PUB a 1\r\nx\nPING\r\n",
    "too large": b"PUB a 1048577\r\n",
    "a control character before the verb": b"\x01PING\r\n",
}


def _broker_output(hosted: Hosted, options: dict[str, Any], script: bytes) -> list[Frame]:
    client = hosted.dial()
    client.send_connect(**options)
    client.send(script)
    return client.flush()


def _nats_server_output(
    nats_server: NatsServer, options: dict[str, Any], script: bytes
) -> list[Frame]:
    with RawClient(HOST, nats_server.port) as client:
        client.send_connect(**options)
        client.send(script)
        return client.flush()


@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.parametrize("verbose", [False, True])
def test_output_equals_nats_server(
    hosted: Hosted, nats_server: NatsServer, name: str, verbose: bool
) -> None:
    options = QUIET | {"verbose": verbose}
    assert _sorted(_broker_output(hosted, options, SCRIPTS[name])) == _sorted(
        _nats_server_output(nats_server, options, SCRIPTS[name])
    )


def _until_closed(client: RawClient) -> list[Frame]:
    """All frames except INFO, which nats-server sends a second time."""
    return [frame for frame in client.expect_closed() if frame.verb != b"INFO"]


def _sorted(frames: list[Frame]) -> list[Frame]:
    """If a message matches several subscriptions of a client, their order is undefined."""
    return sorted(frames, key=lambda frame: (frame.verb != b"+OK", frame.args, frame.payload))


@pytest.mark.parametrize(
    ("options", "script"),
    [
        ({"echo": False}, b"SUB a 1\r\nPUB a 1\r\nx\r\n"),
        ({"headers": False, "no_responders": False}, b"SUB a 1\r\nPUB a 1\r\nx\r\n"),
        ({"pedantic": True}, b"PUB a..b 1\r\nx\r\nPUB a.* 1\r\nx\r\n"),
        ({"pedantic": True}, b"SUB a.b 1\r\nPUB a.b 1\r\nx\r\n"),
        ({}, b"PUB nobody 1\r\nx\r\n"),
        ({}, b"PUB nobody nowhere 1\r\nx\r\n"),
        ({"no_responders": False}, b"SUB r.* 1\r\nPUB nobody r.1 1\r\nx\r\n"),
        ({}, b'CONNECT {"verbose":true}\r\nSUB a 1\r\n'),
    ],
)
def test_output_with_options_equals_nats_server(
    hosted: Hosted, nats_server: NatsServer, options: dict[str, Any], script: bytes
) -> None:
    assert _broker_output(hosted, QUIET | options, script) == _nats_server_output(
        nats_server, QUIET | options, script
    )


@pytest.mark.parametrize("name", FATAL_INPUT)
def test_fatal_error_equals_nats_server(hosted: Hosted, nats_server: NatsServer, name: str) -> None:
    for client in (hosted.raw(), nats_server.raw()):
        client.send(FATAL_INPUT[name])
        frames = _until_closed(client)
        expected = (
            b"'Maximum Payload Violation'"
            if name == "too large"
            else b"'Unknown Protocol Operation'"
        )
        assert frames == [Frame(b"-ERR", payload=expected)]


@pytest.mark.parametrize(
    "script",
    [
        b"PUB a x\r\n",
        b"PUB a -1\r\n",
        b"PUB a\r\n",
        b"PUB a b c 1\r\nx\r\n",
        b"HPUB a 5 3\r\nabc\r\n",
        b"SUB a\r\n",
        b"SUB a b c d\r\n",
    ],
)
def test_malformed_line_closes_with_a_reason(
    hosted: Hosted, nats_server: NatsServer, script: bytes
) -> None:
    """nats-server also closes the connection, but sends no reason."""
    reference, client = nats_server.raw(), hosted.raw()
    reference.send(script)
    assert _until_closed(reference) == []
    client.send(script)
    assert client.expect_closed() == [Frame(b"-ERR", payload=b"'Parser Error'")]


@pytest.mark.parametrize(
    "connect",
    [b"CONNECT {bad\r\n", b'CONNECT {"verbose":"yes"}\r\n', b"CONNECT\r\n", b"CONNECT []\r\n"],
)
def test_bad_connect_closes_as_in_nats_server(
    hosted: Hosted, nats_server: NatsServer, connect: bytes
) -> None:
    for port in (hosted.port, nats_server.port):
        with RawClient(HOST, port) as client:
            client.send(connect)
            assert not [
                frame for frame in client.expect_closed() if frame.verb in {b"+OK", b"PONG"}
            ]


def test_connect_without_fields_is_verbose(hosted: Hosted, nats_server: NatsServer) -> None:
    for port in (hosted.port, nats_server.port):
        with RawClient(HOST, port) as client:
            client.send(b"CONNECT {}\r\n")
            assert client.frame() == Frame(b"+OK")


def test_no_responders_needs_headers(hosted: Hosted, nats_server: NatsServer) -> None:
    for port in (hosted.port, nats_server.port):
        with RawClient(HOST, port) as client:
            client.send_connect(headers=False, no_responders=True)
            assert _until_closed(client) == [
                Frame(b"-ERR", payload=b"'no responders requires headers support'")
            ]


def test_info_has_the_fields_of_nats_server(hosted: Hosted, nats_server: NatsServer) -> None:
    info = hosted.dial().info
    with RawClient(HOST, nats_server.port) as client:
        reference = client.info
    for field in ("proto", "headers", "max_payload", "client_ip"):
        assert info[field] == reference[field]
    for field in ("server_id", "server_name", "version", "host", "port", "client_id"):
        assert type(info[field]) is type(reference[field])
    assert info["jetstream"] is True
    assert info["go"] == f"mq9 level {FEATURE_LEVEL}", "the Rust client reads this"
    assert tuple(map(int, info["version"].split("."))) >= (2, 10, 0)
    assert not info.keys() & {
        "auth_required",
        "tls_required",
        "tls_available",
        "nonce",
        "ldm",
        "connect_urls",
    }
    assert len(json.dumps(info)) < 1000
