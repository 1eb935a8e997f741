"""Which server gets the credentials in the environment."""

import pytest

from mq9.client.transport.connection import ConnectOptions
from mq9.client.transport.environment import with_environment
from mq9.client.transport.servers import server_list

TOKEN = {"MQ9_URL": "tls://a,tls://b", "MQ9_TOKEN": "t"}
TLS = {"MQ9_URL": "a", "MQ9_TLS_CA": "ca", "MQ9_TLS_CERT": "cert", "MQ9_TLS_KEY": "key"}


@pytest.mark.parametrize(
    ("servers", "options", "environ", "added"),
    [
        ("tls://b:4222", {}, TOKEN, {"token": "t"}),
        ("tls://a,tls://c", {}, TOKEN, {}),
        ("tls://a:4223", {}, TOKEN, {}),
        ("nats://a", {}, TOKEN, {}),
        ("tls://own@a", {}, TOKEN, {}),
        ("tls://a", {"user": "anna"}, TOKEN, {}),
        ("tls://a", {"user": None}, TOKEN, {}),
        (
            "localhost",
            {},
            {"MQ9_USER": "u", "MQ9_PASSWORD": "p", "MQ9_TOKEN": ""},
            {"user": "u", "password": "p"},
        ),
        ("localhost", {}, {"NATS_URL": "a", "MQ9_TOKEN": "t"}, {}),
        ("localhost", {}, {"MQ9_URL": "http://localhost", "MQ9_TOKEN": "t"}, {}),
        ("a", {}, {"NATS_URL": "a", "NATS_CREDS": "n"}, {"credentials": "n"}),
        ("a", {}, {"NATS_URL": "a", "NATS_CREDS": "n", "MQ9_CREDS": "m"}, {"credentials": "m"}),
        ("a", {}, {"MQ9_URL": "a", "NATS_URL": "b", "NATS_CREDS": "n"}, {}),
        ("a", {}, TLS, {"tls_ca": "ca", "tls_cert": "cert", "tls_key": "key"}),
        ("a", {"token": "own"}, TLS, {"tls_ca": "ca"}),
        ("a", {"tls_ca": "own"}, TLS, {}),
    ],
)
def test_options(
    servers: str, options: ConnectOptions, environ: dict[str, str], added: dict[str, str]
) -> None:
    assert dict(with_environment(server_list(servers), options, environ)) == {**options, **added}
