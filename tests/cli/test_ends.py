"""Exit codes, and errors as text or JSON."""

import os
import signal
import socket
import subprocess

import pytest

from mq9.cli.common.exits import exit_code
from mq9.errors import CODES, error
from tests.cli.conftest import COMMAND, Cli
from tests.conftest import MakeServer
from tests.support.nats_server import NatsServer


def test_not_found_exits_with_5(cli: Cli) -> None:
    done = cli("mailbox", "info", "no.such.box")
    assert (done.code, done.out) == (5, "")
    assert done.err == "error: mailbox no.such.box does not exist (MAILBOX_NOT_FOUND)\n"
    done = cli("mailbox", "info", "no.such.box", "--json")
    assert (done.code, done.err) == (5, "")
    assert done.json == {"error": "mailbox no.such.box does not exist", "code": "MAILBOX_NOT_FOUND"}


@pytest.mark.slow
def test_failed_request_exits_with_1(cli: Cli) -> None:
    assert cli("mailbox", "create", "NOT A NAME").code == 1


@pytest.mark.slow
def test_unreachable_server_exits_with_3(offline: Cli) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))  # bound but not listening, so that connections are refused
        url = f"nats://user:secret@127.0.0.1:{bound.getsockname()[1]}"
        done = offline("mailbox", "ls", "--server", url)
    assert done.code == 3
    assert "no server at nats://127.0.0.1" in done.err
    assert "secret" not in done.err


@pytest.mark.slow
def test_rejected_credentials_exit_with_4(offline: Cli, start_server: MakeServer) -> None:
    server = start_server(user="agent", password="right")
    for how in ({}, {"MQ9_USER": "agent", "MQ9_PASSWORD": "wrong"}):
        assert offline("mailbox", "ls", "--server", server.url, **how).code == 4
    assert (
        offline(
            "mailbox", "ls", "--server", server.url, MQ9_USER="agent", MQ9_PASSWORD="right"
        ).code
        == 0
    )
    assert (
        offline("mailbox", "ls", "--server", server.url, "--user", "agent", "--password=right").code
        == 0
    )
    assert offline("mailbox", "ls", NATS_URL=server.url.replace("://", "://agent:right@")).code == 0


@pytest.mark.slow
def test_timeout_exits_with_6(offline: Cli, nats_server: NatsServer) -> None:
    """The server receives the request and sends no reply."""
    with nats_server.raw() as mute:
        mute.sub(b"$mq9.AI.MAILBOX.>")
        mute.flush()
        done = offline("mailbox", "ls", "--server", nats_server.url, "--timeout", "1.5")
    assert done.code == 6
    assert done.err == "error: no reply within 1.5 s (TIMEOUT)\n"


@pytest.mark.slow
def test_server_without_broker_exits_with_3(offline: Cli, nats_server: NatsServer) -> None:
    done = offline("mailbox", "ls", "--server", nats_server.url, "--timeout", "3")
    assert done.code == 3
    assert "no mq9 broker" in done.err


@pytest.mark.parametrize(
    "arguments", [["nonsense"], ["mailbox", "nonsense"], ["send"], ["mailbox", "ls", "--nonsense"]]
)
def test_wrong_command_line_exits_with_2(offline: Cli, arguments: list[str]) -> None:
    done = offline(*arguments)
    assert (done.code, done.out) == (2, "")


@pytest.mark.parametrize(
    ("word", "advice"),
    [
        ("create", "`mq9 mailbox create`"),
        ("mailbx", "`mq9 mailbox`"),
        ("xyzzy", "No such command 'xyzzy'.\n"),
    ],
)
def test_mistyped_command_gets_a_suggestion(offline: Cli, word: str, advice: str) -> None:
    assert advice in offline(word).err


def test_invalid_server_url_exits_with_1(offline: Cli) -> None:
    assert offline("mailbox", "ls", "--server", "http://x").code == 1


def test_unreadable_tls_files_are_a_usage_error(offline: Cli) -> None:
    done = offline("mailbox", "ls", "--tls-ca", "no/such/file.pem")
    assert done.code == 2
    assert "cannot use the TLS files" in done.err


@pytest.mark.slow
def test_server_option_overrides_its_variables(cli: Cli) -> None:
    assert cli("mailbox", "ls", "--server", "nats://127.0.0.1:1").code == 3
    assert cli("mailbox", "ls", NATS_URL="nats://127.0.0.1:1").code == 0
    assert cli("mailbox", "ls", MQ9_URL="nats://127.0.0.1:1").code == 3


def test_exit_code_of_every_error() -> None:
    fields = dict.fromkeys(("reason", "name", "subject", "task", "state", "what", "server"), "")
    numbers = dict.fromkeys(("size", "limit", "seconds", "msg_id", "generation"), 1)
    codes = {code: exit_code(error(code, **fields, **numbers)) for code in CODES}
    not_found = (
        "MAILBOX_NOT_FOUND",
        "MESSAGE_NOT_FOUND",
        "AGENT_NOT_FOUND",
        "GROUP_NOT_FOUND",
        "TASK_NOT_FOUND",
        "NO_AGENT",
    )
    special = dict.fromkeys(
        (*not_found, "SCHEDULE_NOT_FOUND", "WEBHOOK_NOT_FOUND", "OBJECT_NOT_FOUND", "TASK_EVICTED"),
        5,
    )
    special |= {"FORBIDDEN": 4, "POLICY_VIOLATION": 4, "UNAVAILABLE": 3, "TIMEOUT": 6}
    assert {code: number for code, number in codes.items() if code in special} == special
    assert {number for code, number in codes.items() if code not in special} == {1}


@pytest.mark.slow
def test_output_is_complete_after_a_pause(cli: Cli, box: str) -> None:
    """As after Ctrl+Z and `fg`, with the environment of the container image. The message is larger than a pipe."""
    payload = b"x" * 500_000
    cli.ok("send", box, stdin=payload)
    env = {**cli.env, "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(
        [*COMMAND, "query", box, "--raw"], stdout=subprocess.PIPE, env=env
    ) as process:
        assert process.stdout is not None
        first = process.stdout.read(1)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        process.send_signal(signal.SIGCONT)
        assert len(first + process.stdout.read()) == len(payload) + 1
