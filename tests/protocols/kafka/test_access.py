"""Which Kafka clients may connect, and what they may read."""

import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.passwords import hash_password
from tests.conftest import MakeServer
from tests.protocols.kafka.clients import (
    AiokafkaReader,
    ConfluentReader,
    KafkaPythonReader,
    KafkaReader,
    leaves_sockets,
)
from tests.support.certificates import Authority, client_context
from tests.support.issuer import Issuer
from tests.support.server import ServerProcess

pytestmark = leaves_sockets
PASSWORD = "a long password"


class SecuredKafkaServer(NamedTuple):
    """A broker with TLS and access control."""

    server: ServerProcess
    address: str
    authority: Path  # its certificate
    key: str  # the API key of `robot`
    issuer: Issuer

    def options(self, mechanism: str = "PLAIN", **more: Any) -> dict[str, Any]:
        """The options of librdkafka."""
        tls = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(self.authority)}
        return {**tls, "sasl.mechanisms": mechanism, **more}

    def reader(self, user: str = "anna", password: str = PASSWORD) -> ConfluentReader:
        return ConfluentReader(
            self.address, **self.options(**{"sasl.username": user, "sasl.password": password})
        )


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredKafkaServer]:
    directory = tmp_path_factory.mktemp("site")
    authority, issuer = Authority(directory, "trusted"), Issuer(directory)
    pair = authority.issue("server")
    key, key_line = new_api_key("robot")
    lines = [
        f"user anna password={hash_password(PASSWORD)}",
        key_line,
        "anna may receive orders.>",
        "robot may receive orders.*",
        "robot never receive orders.secret",
        "service may receive orders.in",
    ]
    (directory / "access").write_text("\n".join(lines))
    server = ServerProcess(
        directory,
        kafka_port=0,
        access_file=str(directory / "access"),
        tls_cert=str(pair.cert),
        tls_key=str(pair.key),
        token="operator",
        **dict[str, Any](issuer.settings),
    ).start()
    with mq9.connect_sync(
        server.url.replace("nats", "tls"), token="operator", tls=client_context(authority)
    ) as client:
        for box in ("orders.in", "orders.secret", "hr.in"):
            client.mailbox_create(box)
            client.send(box, "hello")
    yield SecuredKafkaServer(server, server.kafka_address, authority.cert, key, issuer)
    assert server.stop() == 0
    server.check_log()


def test_password_key_and_access_token_are_accepted(site: SecuredKafkaServer) -> None:
    assert site.reader().read("orders.in", 0, 1) == [(1, None, b"hello")]
    assert site.reader("token", site.key).read("orders.in", 0, 1) == [(1, None, b"hello")]
    oauth = site.options(
        "OAUTHBEARER", oauth_cb=lambda _: (site.issuer.token("service"), time.time() + 600)
    )
    assert ConfluentReader(site.address, **oauth).read("orders.in", 0, 1) == [(1, None, b"hello")]


@pytest.mark.slow
def test_group_belongs_to_its_user(site: SecuredKafkaServer) -> None:
    """Members see the addresses of each other's topics, and could remove each other."""
    assert site.reader().consume_all(["orders.in"], "analysts", 1) == [b"hello"]
    assert site.reader("token", site.key).consume_all(["orders.in"], "analysts", 1) == [b"hello"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [KafkaPythonReader, AiokafkaReader], ids=lambda kind: kind.__name__
)
def test_clients_in_python_log_in(site: SecuredKafkaServer, kind: type[KafkaReader]) -> None:
    options = {
        "sasl_mechanism": "PLAIN",
        "sasl_plain_username": "anna",
        "sasl_plain_password": PASSWORD,
    }
    context = ssl.create_default_context(cafile=str(site.authority))
    reader = kind(site.address, security_protocol="SASL_SSL", ssl_context=context, **options)
    assert reader.read("orders.in", 0, 1) == [(1, None, b"hello")]


def _topic_errors(
    site: SecuredKafkaServer, user: str, password: str, *names: str
) -> list[str | None]:
    consumer = site.reader(user, password)._consumer()
    found = [consumer.list_topics(name, timeout=10).topics[name].error for name in names]
    consumer.close()
    return [error.name() if error is not None else None for error in found]


def test_topic_without_a_grant_does_not_exist_for_the_client(site: SecuredKafkaServer) -> None:
    unknown = "UNKNOWN_TOPIC_OR_PART"
    names = ("orders.in", "orders.secret", "hr.in", "orders.missing", "mq9.audit")
    assert _topic_errors(site, "anna", PASSWORD, *names) == [None, None, unknown, unknown, unknown]
    assert _topic_errors(site, "token", site.key, *names) == [
        None,
        unknown,
        unknown,
        unknown,
        unknown,
    ]


def test_list_of_topics_follows_the_grants(site: SecuredKafkaServer) -> None:
    assert site.reader().topics() == {"orders.in", "orders.secret"}
    assert site.reader("token", site.key).topics() == {"orders.in"}


@pytest.mark.slow
def test_list_without_grants_has_no_secret_address(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0, embedding="none")
    with mq9.connect_sync(server.url) as client:
        for name in ("orders.in", "orders.0123456789abcdef", None):
            client.mailbox_create(name)
        client.mailbox_create("orders.own", private=True)
    assert ConfluentReader(server.kafka_address).topics() == {"orders.in"}
