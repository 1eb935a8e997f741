"""Runs the test programs of seven real clients: core NATS on nats-server and on a broker, mq9 commands on a
broker."""

import subprocess
from pathlib import Path

import pytest

from tests.conftest import MakeServer
from tests.interop.programs import PROGRAMS, Program, prepare
from tests.support.issuer import Issuer
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

CHECKS = {
    "core": [
        "connect",
        "pubsub",
        "wildcards",
        "queue",
        "request",
        "no_responders",
        "headers",
        "unsub_max",
        "large",
        "drain",
    ],
    "mq9": [
        "create",
        "send",
        "fetch",
        "stream",
        "ack",
        "query",
        "delete",
        "register",
        "report",
        "discover",
        "unregister",
    ],
}
RUN_TIMEOUT_S = 60

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1200)]
every_program = pytest.mark.parametrize(
    "program",
    [
        pytest.param(one, id=one.name, marks=[pytest.mark.heavy] if one.tools else [])
        for one in PROGRAMS
    ],
)


def run(program: Program, url: str, suite: str) -> None:
    """Run one suite of one program. Fails with the output unless all checks of the suite passed."""
    command = [*prepare(program), url, suite, f"interop.{program.name.replace('-', '.')}"]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False
    )
    passed = [
        line.removeprefix("ok ") for line in done.stdout.splitlines() if line.startswith("ok ")
    ]
    assert passed == CHECKS[suite], (
        f"{' '.join(command)} exited {done.returncode}:\n{done.stdout}{done.stderr}"
    )


@every_program
def test_core_checks_pass_on_nats_server(program: Program, nats_server: NatsServer) -> None:
    """Shows that the test program itself is correct."""
    run(program, nats_server.url, "core")


@every_program
def test_core_checks_pass_on_a_broker(program: Program, shared_server: ServerProcess) -> None:
    run(program, shared_server.url, "core")


@every_program
def test_mq9_checks_pass_on_a_broker(program: Program, shared_server: ServerProcess) -> None:
    run(program, shared_server.url, "mq9")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nats-py", "nats.js-2", "nats.js-3", "nats.go"])
def test_clients_reconnect_with_a_new_token(
    name: str, start_server: MakeServer, tmp_path: Path
) -> None:
    """The broker closes the connection when the token expires, and the client gets the next token from a function."""
    (program,) = (each for each in PROGRAMS if each.name == name)
    issuer = Issuer(tmp_path)
    server = start_server(access_file=str(tmp_path / "access"), **issuer.settings)
    command = [*prepare(program), server.url, "reconnect", ""]
    connected = 0
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        for line in client.stdout:
            if line == "token\n":
                client.stdin.write(issuer.token("agent", valid_s=2) + "\n")
            connected += line == "connected\n"
            if connected == 4:
                break
        client.kill()
    assert connected == 4
