"""The program of the guide, the login over TLS, and the stop of a real broker."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pika
import pytest

from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.passwords import hash_password
from tests.broker.hosted import Hosted
from tests.cli.conftest import COMMAND, environment
from tests.conftest import MakeServer
from tests.support.certificates import Authority, client_context

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated"),
]


def test_program_of_the_guide(start_server: MakeServer) -> None:
    page = (Path(__file__).parents[3] / "docs" / "connect" / "amqp.md").read_text()
    program, output = re.findall(r"^```(?:python|text)\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    server = start_server(amqp_port=0)
    command = [sys.executable, "-c", program.replace("5672", str(server.amqp_port))]
    assert (
        subprocess.check_output(command, env=environment(MQ9_URL=server.url), text=True, timeout=60)
        == output
    )


def test_restart_keeps_what_is_not_acknowledged(start_server: MakeServer) -> None:
    server = start_server(amqp_port=0)
    channel = pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", server.amqp_port)
    ).channel()
    channel.queue_declare("jobs", durable=True)
    for body, is_done in ((b"1", True), (b"2", False)):
        channel.basic_publish("", "jobs", body)
        assert channel.basic_get("jobs", auto_ack=is_done)[2] == body
    assert server.stop() == 0
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="320"):
        channel.connection.process_data_events(30)
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", server.start().amqp_port)
    ) as connection:
        assert connection.channel().basic_get("jobs")[2] == b"2"


@pytest.mark.parametrize("options", [[], ["--merge"]])
def test_backup_has_bindings_and_arguments(
    start_server: MakeServer, tmp_path: Path, options: list[str]
) -> None:
    first, backup, second = (str(tmp_path / name) for name in ("first", "backup", "second"))
    server = start_server(amqp_port=0, data_dir=first)
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", server.amqp_port)
    ) as connection:
        channel = connection.channel()
        channel.exchange_declare("news", "topic")
        for queue, arguments in (("all", {}), ("latest", {"x-max-length": 1})):
            channel.queue_declare(queue, arguments=arguments)
            channel.queue_bind(queue, "news", "eu.*")
        channel.basic_publish("news", "eu.de", b"before")
    for command in (["backup", first, backup], ["restore", *options, backup, second]):
        subprocess.run([*COMMAND, *command], env=environment(), check=True, timeout=60)
    server = start_server(amqp_port=0, data_dir=second)
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", server.amqp_port)
    ) as connection:
        channel = connection.channel()
        channel.basic_publish("news", "eu.fr", b"after")
        bodies = [channel.basic_get(queue)[2] for queue in ("all", "all", "latest", "latest")]
        assert bodies == [b"before", b"after", b"after", None]


def test_each_kind_of_credentials_names_its_user(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "trusted")
    pair, (key, line) = authority.issue("server"), new_api_key("robot")
    (tmp_path / "access").write_text(
        f"user anna password={hash_password('a long pässword')}\n{line}\nuser gate certificate=gate.test"
    )
    files = {
        "tls_cert": pair.cert,
        "tls_key": pair.key,
        "tls_ca": authority.cert,
        "access_file": tmp_path / "access",
    }
    hosted = Hosted(
        amqp_port=0,
        tls_verify=True,
        **dict[str, Any]({name: str(path) for name, path in files.items()}),
    )

    def user_of(credentials: Any, name: str = "other.test") -> str:
        tls = pika.SSLOptions(client_context(authority, authority.issue(name, hosts=[name])))
        port = hosted.server.ports["amqp_port"]
        with pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", port, credentials=credentials, ssl_options=tls)
        ):
            return list(hosted.server.clients.sessions.values())[-1].actor.name

    try:
        assert user_of(pika.PlainCredentials("anna", "a long pässword")) == "anna"
        assert (
            user_of(pika.PlainCredentials("robot", key))
            == user_of(pika.PlainCredentials("token", key))
            == "robot"
        )
        assert user_of(pika.credentials.ExternalCredentials(), "gate.test") == "gate"
    finally:
        hosted.stop()
