"""A real broker calls a real receiver, which verifies the calls with the official library of Standard Webhooks."""

import asyncio
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

import mq9
from mq9.common.net.http_post import NO_ADDRESS
from tests.cli.conftest import ROOT, Cli, environment
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.docs.code_blocks import examples
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.receiver import BODY, DEADLINE_S, Receiver

SECRET = "whsec_" + "c2VjcmV0" * 4


def _shown_with(cli: Cli, problem: str) -> dict[str, Any]:
    """The webhook of `box`, once it has this problem."""
    end_s = time.monotonic() + DEADLINE_S
    while (shown := cli.ok("webhook", "show", "box", "--json").json)["problem"] != problem:
        assert time.monotonic() < end_s, shown
    return dict(shown)


@pytest.mark.long
def test_signed_calls_survive_a_crash(start_server: MakeServer, receiver: Receiver) -> None:
    server = start_server(webhook_networks="127.0.0.1", log_level="debug")
    cli = Cli(server.url)
    cli.ok("mailbox", "create", "box")
    secret = cli.ok("webhook", "set", "box", receiver.url + "?key=hidden").out.strip()
    receiver.status = 500
    cli.ok("send", "box", "work")
    first = receiver.next()
    event = Webhook(secret).verify(first.body, first.headers)
    assert (event["type"], event["data"]) == (
        "mailbox.work_waiting",
        {"mail_address": "box", "groups": []},
    )
    with pytest.raises(WebhookVerificationError):
        Webhook(SECRET).verify(first.body, first.headers)
    shown = str(_shown_with(cli, "status 500"))
    server.kill()
    while not receiver.received.empty():
        receiver.next()

    server.restart()
    second = receiver.next()
    Webhook(secret).verify(second.body, second.headers)
    assert not any(text in server.log for text in (secret.removeprefix("whsec_"), "hidden"))
    assert not any(text in shown for text in (secret, BODY))

    server.stop()
    Cli(None).ok("verify", str(server.data_dir))
    server.restart(webhook_networks="")
    _shown_with(Cli(server.url), NO_ADDRESS)


@pytest.mark.long
def test_receiver_of_the_manual(start_server: MakeServer, tmp_path: Path) -> None:
    """If the first call comes before the receiver listens, the broker repeats it."""
    server = start_server(webhook_networks="127.0.0.1")
    cli = Cli(server.url)
    [example] = [
        each
        for each in examples(ROOT / "docs" / "reference" / "scheduling.md")
        if each.kind == "python"
    ]
    [port] = free_ports(1)
    env = environment(MQ9_URL=server.url, WEBHOOK_SECRET=SECRET, HOST="127.0.0.1", PORT=str(port))
    process = Process([sys.executable, "-c", example.text], tmp_path / "receiver.log", env)
    process.spawn()
    try:
        cli.ok("mailbox", "create", "reports")
        cli.ok(
            "webhook",
            "set",
            "reports",
            f"http://127.0.0.1:{port}/wake",
            "--secret-file",
            "-",
            stdin=SECRET,
        )
        for text in ("one", "two"):
            cli.ok("send", "reports", text)
            assert process.read_line(DEADLINE_S).strip() == text
    finally:
        process.stop()


@pytest.mark.slow
def test_command_line(start_server: MakeServer, receiver: Receiver, tmp_path: Path) -> None:
    cli = Cli(start_server(webhook_networks="localhost").url)
    cli.ok("mailbox", "create", "box")
    assert cli("webhook", "show", "box").code == 5
    file = tmp_path / "secret"
    file.write_text(SECRET + "\r\n", encoding="utf-16")
    assert cli.ok("webhook", "set", "box", receiver.url, "--secret-file", str(file)).lines == [
        SECRET
    ]
    assert cli.ok(
        "webhook", "set", "box", receiver.url, "--secret-file", "-", stdin=file.read_bytes()
    ).lines == [SECRET]
    assert SECRET not in cli.ok("webhook", "show", "box").out
    assert cli.ok("webhook", "show", "box", "--show-secret", "--json").json["secret"] == SECRET
    cli.ok("send", "box", "work")
    received = receiver.next()
    assert Webhook(SECRET).verify(received.body, received.headers)["data"]["mail_address"] == "box"
    cli.ok("webhook", "rm", "box")
    assert cli("webhook", "rm", "box").code == 5


@pytest.mark.long
@pytest.mark.anyio
async def test_next_leader_calls(receiver: Receiver, tmp_path: Path) -> None:
    """No client sends a request after the leader is killed."""
    async with Cluster(tmp_path, metas=1, webhook_networks="127.0.0.1") as cluster:
        leader = await cluster.owner("box")
        other = next(broker for name, broker in cluster.brokers.items() if name != leader)
        async with mq9.connect(other.url) as client:
            await client.mailbox_create("box")
            await client.webhook_set("box", receiver.url, secret=SECRET)
            await client.send("box", "work")
        await asyncio.to_thread(receiver.next)
        cluster.kill(leader)
        for _ in range(2):  # the first one may be a repetition of the killed leader
            received = await asyncio.to_thread(receiver.next)
            assert (
                Webhook(SECRET).verify(received.body, received.headers)["data"]["mail_address"]
                == "box"
            )
