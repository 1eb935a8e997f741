"""The unmodified NATS command line: its usual commands, and the mq9 commands as requests."""

import json
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.interop.programs import NATS_CLI, prepare
from tests.support.process import Process
from tests.support.server import ServerProcess

RUN_TIMEOUT_S = 60

pytestmark = [pytest.mark.interop, pytest.mark.heavy, pytest.mark.timeout(1200)]


class NatsCli:
    """Runs `nats` against one server, with a separate home directory."""

    def __init__(self, server: ServerProcess, home: str) -> None:
        self.command = [*prepare(NATS_CLI), "--server", server.url, "--no-context"]
        self.env = {"HOME": home, "XDG_CONFIG_HOME": home, "PATH": "/usr/bin:/bin", "NO_COLOR": "1"}

    def run(self, *arguments: str, stdin: str = "") -> str:
        done = subprocess.run(
            [*self.command, *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            env=self.env,
            timeout=RUN_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def request(self, command: str, body: str = "", *headers: str) -> Any:
        flags = [word for header in headers for word in ("-H", header)]
        output = self.run("request", f"$mq9.AI.{command}", body, "--raw", *flags)
        return json.loads(output.strip())


@pytest.fixture
def cli(shared_server: ServerProcess, tmp_path_factory: pytest.TempPathFactory) -> NatsCli:
    return NatsCli(shared_server, str(tmp_path_factory.mktemp("nats-cli")))


def test_cli_measures_the_connection(cli: NatsCli, shared_server: ServerProcess) -> None:
    assert shared_server.url in cli.run("rtt", "3")
    assert "OK" in cli.run("server", "check", "connection")


def test_cli_publishes_with_headers(cli: NatsCli, shared_server: ServerProcess) -> None:
    client = shared_server.raw()
    client.sub(b"natscli.published")
    client.flush()
    cli.run("publish", "natscli.published", "hello", "-H", "Trace:abc")
    frame = client.expect(b"HMSG")
    assert (frame.payload, frame.headers) == (b"hello", {"trace": "abc"})


def test_cli_replies_to_a_request(
    cli: NatsCli, shared_server: ServerProcess, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """`nats reply` joins its own queue group, and exits after one reply (`--count 1`)."""
    log = tmp_path_factory.mktemp("reply") / "log"
    service = Process(
        [*cli.command, "reply", "natscli.service", "pong", "--count", "1"],
        log,
        cli.env,
        log_to_output=True,
    )
    service.spawn()
    while "Listening" not in service.read_line():
        pass
    service.drain_output()
    client = shared_server.raw()
    reply = client.request(b"natscli.service", b"ping")
    while reply.status == b"503":  # the command prints "Listening" before it subscribes
        reply = client.request(b"natscli.service", b"ping")
    assert reply.payload == b"pong"
    service.wait()  # the command prints "Exiting" and exits with code 1, on nats-server too


def test_cli_restores_and_checks_a_stream(cli: NatsCli, tmp_path: Path) -> None:
    cli.run("stream", "add", "CLI", "--subjects", "natscli.stored", "--defaults")
    cli.run("consumer", "add", "CLI", "C", "--pull", "--defaults")
    cli.run("request", "natscli.stored", "x" * 50_000, "--count", "5")
    cli.run("consumer", "next", "CLI", "C")
    cli.run("stream", "backup", "CLI", str(tmp_path), "--check", "--no-progress")
    cli.run("stream", "rm", "CLI", "--force")
    cli.run("stream", "restore", str(tmp_path), "--no-progress")
    assert json.loads(cli.run("consumer", "info", "CLI", "C", "--json"))["num_pending"] == 4
    cli.run("server", "check", "jetstream")
    cli.run("server", "check", "stream", "--stream", "CLI")
    cli.run("server", "check", "consumer", "--stream", "CLI", "--consumer", "C")
    cli.run("server", "check", "message", "--stream", "CLI", "--subject", "natscli.stored")


def test_cli_runs_a_benchmark(cli: NatsCli) -> None:
    output = cli.run(
        "bench", "pub", "natscli.bench", "--msgs", "2000", "--size", "64", "--no-progress"
    )
    assert "msgs/sec" in output


def test_cli_sends_all_ten_mq9_commands(cli: NatsCli) -> None:
    created = cli.request("MAILBOX.CREATE", '{"name":"natscli.a"}')
    assert (created["error"], created["mail_address"]) == ("", "natscli.a")
    assert cli.request("MSG.SEND.natscli.a", "plain")["msg_id"] == 1
    assert (
        cli.request("MSG.SEND.natscli.a", "hello", "mq9-priority:urgent", "mq9-key:k")["msg_id"]
        == 2
    )
    body = '{"group_name":"g","deliver":"earliest","from_time":null}'
    assert [item["payload"] for item in cli.request("MSG.FETCH.natscli.a", body)["messages"]] == [
        "hello",
        "plain",
    ]
    assert cli.request("MSG.ACK.natscli.a", '{"group_name":"g","msg_id":1}')["error"] == ""
    # The broker recognizes the name of this client, and QUERY returns text.
    assert [
        item["payload"] for item in cli.request("MSG.QUERY.natscli.a", '{"key":"k"}')["messages"]
    ] == ["hello"]
    assert cli.request("MSG.DELETE.natscli.a.1")["deleted"] is True
    assert (
        cli.request(
            "AGENT.REGISTER", '{"name":"natscli.agent","payload":"a person at a terminal"}'
        )["error"]
        == ""
    )
    assert cli.request("AGENT.REPORT", '{"name":"natscli.agent","status":"typing"}')["error"] == ""
    agents = cli.request("AGENT.DISCOVER", '{"text":"terminal"}')["agents"]
    assert [agent["name"] for agent in agents] == ["natscli.agent"]
    assert cli.request("AGENT.UNREGISTER", '{"name":"natscli.agent"}')["error"] == ""


def test_cli_runs_the_commands_of_the_manual(cli: NatsCli) -> None:
    """Each reply contains no error."""
    page = (Path(__file__).parents[2] / "docs/start/install.md").read_text()
    lines = [
        line
        for block in re.findall(r"```console\n(.*?)```", page, re.DOTALL)
        for line in block.splitlines()
    ]
    commands = [shlex.split(line)[1:] for line in lines if line.startswith("nats ")]
    assert len(commands) >= 4
    for command in commands:
        assert '"error":""' in cli.run(*command)
