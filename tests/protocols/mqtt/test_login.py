"""Which MQTT clients may connect: passwords, keys, tokens and certificates, over TLS."""

import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from websockets.asyncio.client import connect as connect_websocket
from websockets.typing import Subprotocol

from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.passwords import hash_password
from broker_node.protocols.mqtt.wire.packets import (
    V3,
    V5,
    ConnAck,
    Connect,
    Disconnect,
    Publish,
    Reason,
)
from mq9.common.config.settings import Settings, check_access
from mq9.errors import Mq9Error
from tests.broker.hosted import Hosted
from tests.protocols.mqtt.raw import RawDevice, written
from tests.support.certificates import Authority, client_context
from tests.support.issuer import Issuer
from tests.support.raw import Closed

PASSWORD = "a long pässword"
Open = Callable[[], RawDevice]


class SecuredMqttServer(NamedTuple):
    """A broker with TLS and access control."""

    hosted: Hosted
    tls: ssl.SSLContext
    key: str  # the API key of `robot`
    issuer: Issuer
    document: str

    def load(self, document: str) -> None:
        self.hosted.on_loop(lambda: self.hosted.server.broker.access.load(document))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredMqttServer]:
    directory = tmp_path_factory.mktemp("site")
    authority, issuer = Authority(directory, "trusted"), Issuer(directory)
    pair = authority.issue("server")
    key, key_line = new_api_key("robot")
    document = f"user anna password={hash_password(PASSWORD)}\n{key_line}\n"
    (directory / "access").write_text(document)
    hosted = Hosted(
        mqtt_port=0,
        mqtt_ws_port=0,
        access_file=str(directory / "access"),
        tls_cert=str(pair.cert),
        tls_key=str(pair.key),
        **dict[str, Any](issuer.settings),
    )
    yield SecuredMqttServer(hosted, client_context(authority), key, issuer, document)
    hosted.stop()


@pytest.fixture
def device(site: SecuredMqttServer) -> Iterator[Open]:
    with ExitStack() as stack:
        yield lambda: stack.enter_context(
            RawDevice(site.hosted.server.ports["mqtt_port"], site.tls)
        )
    site.load(site.document)


def _user_of(hosted: Hosted, client_id: str) -> str:
    return hosted.on_loop(
        lambda: next(
            each.actor.name
            for each in hosted.server.clients.sessions.values()
            if each.name == client_id
        )
    )


def _wait_for_failure(site: SecuredMqttServer, failures_before: int) -> None:
    while site.hosted.on_loop(
        lambda: site.hosted.server.clients.traffic.auth_failures == failures_before
    ):
        continue  # each look is a round trip to the thread of the server


def test_password_and_key_name_the_user(site: SecuredMqttServer, device: Open) -> None:
    logins = [
        ("anna", PASSWORD, "anna"),
        ("token", site.key, "robot"),
        (None, site.key, "robot"),
        (site.key, "", "robot"),
    ]
    logins.append(("robot", site.key, "robot"))
    for number, (user, password, name) in enumerate(logins):
        assert (
            device().connect(f"login{number}", user=user, password=password.encode()).connack.reason
            == Reason.SUCCESS
        )
        assert _user_of(site.hosted, f"login{number}") == name


@pytest.mark.parametrize(
    ("version", "user", "password", "reason"),
    [
        (V5, "anna", b"\xff", Reason.BAD_USER_NAME_OR_PASSWORD),
        (V3, "token", b"wrong", 4),
        (V3, None, None, 5),
    ],
)
def test_wrong_credentials_get_a_late_refusal(
    site: SecuredMqttServer,
    device: Open,
    version: int,
    user: str | None,
    password: bytes | None,
    reason: int,
) -> None:
    traffic = site.hosted.server.clients.traffic
    before = traffic.auth_failures, traffic.in_msgs
    client = device()
    client.version = version
    client.send(Connect(version, "guess", True, 0, user, password), Publish("a", b"too early"))
    _wait_for_failure(site, before[0])
    assert site.hosted.on_loop(lambda: len(site.hosted.server.clients.unauthenticated)) == 1, (
        "the refusal waits for its turn"
    )
    site.hosted.pass_time(2)
    assert client.next_of(ConnAck).reason == reason
    assert (traffic.auth_failures, traffic.in_msgs) == (before[0] + 1, before[1])


def test_key_of_another_user_is_refused(site: SecuredMqttServer, device: Open) -> None:
    traffic = site.hosted.server.clients.traffic
    failures = traffic.auth_failures
    client = device()
    client.send(Connect(V5, "guess", True, 0, "anna", site.key.encode()))
    _wait_for_failure(site, failures)
    site.hosted.pass_time(2)
    assert client.next_of(ConnAck).reason == Reason.BAD_USER_NAME_OR_PASSWORD


def test_removed_user_is_disconnected(site: SecuredMqttServer, device: Open) -> None:
    client = device().connect(user="token", password=site.key.encode())
    site.load(site.document.splitlines()[0])
    assert client.next_of(Disconnect).reason == Reason.NOT_AUTHORIZED


def test_connection_ends_with_its_access_token(site: SecuredMqttServer, device: Open) -> None:
    client = device().connect(user="token", password=site.issuer.token("service", 10**9).encode())
    assert _user_of(site.hosted, client.connack.properties.assigned_client_id or "") == "service"
    site.hosted.pass_time(2 * 10**9)
    assert client.next_of(Disconnect).reason == Reason.NOT_AUTHORIZED


def test_quota_counts_mqtt_connections(site: SecuredMqttServer, device: Open) -> None:
    key, line = new_api_key("single")
    site.load(f"{site.document}{line}\nlimit single connections=1")
    first, second = (device().connect(user="token", password=key.encode()) for _ in range(2))
    assert (first.connack.reason, second.connack.reason) == (Reason.SUCCESS, Reason.QUOTA_EXCEEDED)
    first.disconnect()
    assert device().connect(user="token", password=key.encode()).connack.reason == Reason.SUCCESS


@pytest.mark.anyio
async def test_websocket_has_tls_too(site: SecuredMqttServer) -> None:
    """The blocking client of websockets uses one TLS socket in two threads, which is not safe."""
    url = f"wss://localhost:{site.hosted.server.ports['mqtt_ws_port']}"
    async with connect_websocket(
        url, ssl=site.tls, subprotocols=[Subprotocol("mqtt")], proxy=None
    ) as client:
        await client.send(written(Connect(V3, "browser", True, 0, "token", site.key.encode()), V3))
        assert await client.recv() == b"\x20\2\0\0"


def test_certificate_names_the_user(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "trusted")
    pair = authority.issue("server")
    (tmp_path / "access").write_text("user gateway certificate=gateway.example.org")
    files = {
        "tls_cert": pair.cert,
        "tls_key": pair.key,
        "tls_ca": authority.cert,
        "access_file": tmp_path / "access",
    }
    hosted = Hosted(
        mqtt_port=0,
        tls_verify=True,
        **dict[str, Any]({name: str(path) for name, path in files.items()}),
    )
    try:
        own = client_context(authority, authority.issue("gateway", hosts=["gateway.example.org"]))
        with RawDevice(hosted.server.ports["mqtt_port"], own) as client:
            assert client.connect("certified").connack.reason == Reason.SUCCESS
            assert _user_of(hosted, "certified") == "gateway"
        with (
            suppress(Closed, OSError),
            RawDevice(hosted.server.ports["mqtt_port"], client_context(authority)) as client,
        ):
            pytest.fail(f"a client without a certificate has got {client.connect().connack}")
    finally:
        hosted.stop()


@pytest.mark.parametrize("port", ["mqtt_port", "mqtt_ws_port"])
def test_port_for_other_machines_needs_credentials(port: str) -> None:
    with pytest.raises(Mq9Error, match="without credentials"):
        check_access(Settings(mqtt_host="192.0.2.1", **dict[str, Any]({port: 1883})))
