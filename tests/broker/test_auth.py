"""Authentication by user, password and token, and the cost of guessing."""

import json
from typing import Any

import nats
import nats.aio.client
import nats.errors
import pytest

from broker_node.access.control import AccessControl
from broker_node.access.rules.policy import ANONYMOUS, OPERATOR
from broker_node.clients.authenticator import Authenticator, ErrorSchedule
from broker_node.clients.connect import ConnectOptions
from mq9.common.base.shares import network_of
from mq9.common.config.limits import AUTH_ERROR_NETWORKS_MAX
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock, ManualLoop
from tests.broker.conftest import Host
from tests.broker.hosted import HOST, Hosted
from tests.support.raw import Frame, RawClient

USER: dict[str, Any] = {"user": "agent", "password": "s3cret"}
TOKEN: dict[str, Any] = {"token": "t0ken"}
ROTATING = USER | TOKEN | {"password_alternate": "pass2", "token_alternate": "token2\r\n"}
OPERATOR_WITH_ALTERNATE = OPERATOR._replace(method="alternate")
VIOLATION = Frame(b"-ERR", payload=b"'Authorization Violation'")

GOOD = [
    # a Secret from a file that ends with a line break
    ({"token": "t0ken\n"}, {"auth_token": "t0ken"}),
    ({"token": "t0ken\n"}, {"auth_token": "t0ken\n"}),
    ({"token": "t0ken \r\n"}, {"auth_token": "t0ken"}),
    ({"token": "t0ken \r\n"}, {"auth_token": "t0ken "}),
    ({"user": "agent\n", "password": "s3cret\r\n"}, {"user": "agent", "pass": "s3cret"}),
    (USER, {"user": "agent", "pass": "s3cret"}),
    (TOKEN, {"auth_token": "t0ken"}),
    (TOKEN, {"user": "t0ken"}),  # nats://t0ken@host
    (USER | TOKEN, {"user": "agent", "pass": "s3cret"}),
    (USER | TOKEN, {"auth_token": "t0ken"}),
    (ROTATING, {"auth_token": "t0ken"}),
    (ROTATING, {"auth_token": "token2"}),
    (ROTATING, {"user": "token2"}),
    (ROTATING, {"user": "agent", "pass": "s3cret"}),
    (ROTATING, {"user": "agent", "pass": "pass2"}),
    ({}, {"user": "anyone", "pass": "at all"}),
    ({"user": "ägent", "password": "pässword"}, {"user": "ägent", "pass": "pässword"}),
]
BAD = [
    (ROTATING, {}),
    (ROTATING, {"auth_token": "pass2"}),
    (ROTATING, {"user": "agent", "pass": "token2"}),
    (ROTATING, {"user": "other", "pass": "pass2"}),
    (TOKEN | {"token_alternate": "\n"}, {"auth_token": "\n"}),
    (USER | {"password_alternate": " "}, {"user": "agent", "pass": " "}),
    ({"token": "\n"}, {}),
    ({"token": " "}, {}),
    ({"password": "\n"}, {}),
    (USER, {}),
    (USER, {"user": None, "pass": None}),
    (USER, {"user": "agent"}),
    (USER, {"user": "agent", "pass": ""}),
    (USER, {"user": "", "pass": "s3cret"}),
    (USER, {"user": "agent", "pass": "s3cre"}),
    (USER, {"user": "agent", "pass": "s3cret "}),
    (USER, {"user": "agent", "pass": "s3cret\0"}),
    (USER, {"user": "Agent", "pass": "s3cret"}),
    (USER, {"user": "agent", "pass": "\ud800"}),
    (USER, {"auth_token": "s3cret"}),
    (TOKEN, {}),
    (TOKEN, {"auth_token": ""}),
    (TOKEN, {"auth_token": "t0ke"}),
    (TOKEN, {"user": "t0ken", "pass": "x"}),
    (TOKEN, {"pass": "t0ken"}),
    (USER | TOKEN, {"user": "agent", "pass": "t0ken"}),
    ({"password": "only"}, {}),
]


def _identity(settings: dict[str, Any], fields: dict[str, Any]) -> object:
    clock = ManualClock()
    access = AccessControl(Settings(**settings), clock, ManualLoop(clock))
    options = ConnectOptions(
        user=fields.get("user"), password=fields.get("pass"), auth_token=fields.get("auth_token")
    )
    return Authenticator(Settings(**settings), access).authenticate(options, "", None)


@pytest.mark.parametrize(("settings", "fields"), GOOD)
def test_valid_credentials_are_accepted(settings: dict[str, Any], fields: dict[str, Any]) -> None:
    assert _identity(settings, fields) in (OPERATOR, OPERATOR_WITH_ALTERNATE, ANONYMOUS)


@pytest.mark.parametrize(("settings", "fields"), BAD)
def test_invalid_credentials_are_rejected(settings: dict[str, Any], fields: dict[str, Any]) -> None:
    assert _identity(settings, fields) is None


def _attempt(hosted: Hosted, fields: dict[str, Any]) -> RawClient:
    """A client whose CONNECT the server has checked."""
    before = hosted.on_loop(lambda: hosted.server.clients.traffic.auth_failures)
    client = hosted.dial()
    client.send(b"CONNECT " + json.dumps(fields).encode() + b"\r\n")
    while hosted.on_loop(lambda: hosted.server.clients.traffic.auth_failures) == before:
        pass
    return client


def test_input_after_wrong_credentials_is_ignored(host: Host) -> None:
    hosted = host(**USER)
    good = hosted.raw(user="agent", **{"pass": "s3cret"})
    good.sub(b">")
    good.flush()
    client = hosted.dial()
    assert client.info["auth_required"] is True
    client.send(
        b'CONNECT {"user":"agent","pass":"wrong"}\r\nPUB a 1\r\nx\r\nCONNECT {"user":"agent","pass":"s3cret"}\r\nPUB a 1\r\nx\r\n'
    )
    while not hosted.on_loop(lambda: hosted.server.clients.traffic.auth_failures):
        pass
    client.send(b"PUB a 1\r\nx\r\n")
    hosted.pass_time(0.2)
    assert client.expect_closed() == [VIOLATION]
    assert good.flush() == []


def test_wrong_credentials_close_an_authenticated_client(host: Host) -> None:
    hosted = host(**TOKEN)
    client = hosted.raw(auth_token="t0ken")
    client.sub(b"a")
    client.send_connect(auth_token="wrong")
    client.pub(b"a", b"x")
    assert client.expect_closed() == [VIOLATION]
    other = hosted.raw(auth_token="t0ken")
    while hosted.on_loop(lambda: len(hosted.server.clients.sessions)) > 1:
        other.flush()
    assert hosted.on_loop(
        lambda: (
            len(hosted.server.clients.unauthenticated),
            hosted.server.clients._unauthenticated_by_network,
        )
    ) == (0, {})


def _waiting(hosted: Hosted) -> int:
    return hosted.on_loop(lambda: len(hosted.server.clients.unauthenticated))


@pytest.mark.parametrize("connections", [1, 100])
def test_a_network_learns_30_wrong_guesses_in_a_minute(host: Host, connections: int) -> None:
    hosted = host(**TOKEN)
    waiting = guesses = 0
    for _ in range(60):
        for _ in range(connections - waiting):
            guesses += 1
            _attempt(hosted, {"auth_token": f"guess {guesses}"})
        hosted.pass_time(1)
        waiting = _waiting(hosted)
    assert guesses - waiting == 30
    hosted.raw(auth_token="t0ken")  # valid credentials are never delayed


def test_clients_with_the_same_wrong_password_do_not_wait(host: Host) -> None:
    """For example, all clients behind one load balancer after a change of the password."""
    hosted = host(**TOKEN)
    _attempt(hosted, {"auth_token": "mistyped"})
    hosted.pass_time(0.1)
    outdated = [_attempt(hosted, {"auth_token": "outdated"}) for _ in range(80)]
    hosted.raw(auth_token="t0ken")
    hosted.pass_time(2)
    assert all(client.expect_closed() == [VIOLATION] for client in outdated)


def test_silent_connections_do_not_prevent_logins(host: Host) -> None:
    hosted = host(**TOKEN)
    _attempt(hosted, {"auth_token": "guess"})
    silent = [hosted.dial() for _ in range(80)]
    hosted.raw(auth_token="t0ken")
    assert _waiting(hosted) == 1 + len(silent)


@pytest.mark.parametrize(
    ("address", "network"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::"),
        ("fe80::1%eth0", "fe80::"),
        ("", ""),
    ],
)
def test_ipv6_addresses_count_as_their_64_network(address: str, network: str) -> None:
    assert network_of(address) == network


def test_repeated_wrong_credentials_do_not_wait_and_delay_nobody() -> None:
    schedule = ErrorSchedule()
    attempts = (1, 0.0), (1, 0.3), (2, 0.3), (1, 1.9), (2, 2.0)
    assert [schedule.try_acquire("network", *each) for each in attempts] == [
        True,
        True,
        False,
        True,
        True,
    ]


def test_size_of_the_error_schedule_is_limited() -> None:
    schedule = ErrorSchedule()
    assert all(
        schedule.try_acquire(f"network {number}", 1, 0.0)
        for number in range(AUTH_ERROR_NETWORKS_MAX + 100)
    )
    assert len(schedule._latest) == AUTH_ERROR_NETWORKS_MAX


@pytest.mark.anyio
async def test_nats_py_authenticates_or_gets_the_error(start_server: Any) -> None:
    server = start_server(**USER)
    client = await nats.connect(f"nats://agent:s3cret@{HOST}:{server.port}")
    assert (await client.request("$mq9.AI.MAILBOX.CREATE", b"{}")).data
    await client.close()
    stranger = nats.aio.client.Client()
    with pytest.raises(nats.errors.Error, match="Authorization Violation"):
        await stranger.connect(
            f"nats://agent:wrong@{HOST}:{server.port}",
            allow_reconnect=False,
            max_reconnect_attempts=1,
        )
    await stranger.close()
    assert "s3cret" not in server.log
    assert "wrong credentials" in server.log
