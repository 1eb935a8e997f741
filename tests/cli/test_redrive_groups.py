"""`mq9 dlq redrive` returns a letter to its group, and reports what others have done."""

import os
import pty
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import mq9
from mq9.cli.mailboxes.redrive import GROUP
from mq9.protocol.address import own_letters_address
from tests.cli.conftest import Cli
from tests.support.releases import BY_NAME, packages_of, running_in
from tests.support.server import COMMAND, ServerProcess

pytestmark = pytest.mark.slow


def test_letters_return_once_to_their_group(
    cli: Cli, shared_server: ServerProcess, box: str
) -> None:
    place = own_letters_address(box)
    with mq9.connect_sync(shared_server.url) as client:
        for text in "abc":
            client.send(box, text)
        for group, outcome in (("audit", "done"), ("billing", "dead")):
            client.fetch(box, group_name=group, deliver="earliest")
            client.ack(box, group, [1, 2, 3], outcome=outcome)
        # A redrive of 0.11 has ended between the acknowledgement and the deletion.
        client.fetch(place, group_name=GROUP, deliver="earliest", num_msgs=1)
        client.ack(place, GROUP, [1])
        cli.ok("delete", place, "2")

        assert cli.ok("dlq", "redrive", box, "--all").out == "2\n"
        assert client.query(place) == client.fetch(box, group_name="audit") == []
        assert [each.text for each in client.fetch(box, group_name="billing")] == ["c"]
    late = cli("dlq", "redrive", box, "2")
    assert "somebody has already deleted it, so this had no effect" in late.err
    too_late = cli("delete", place, "3")
    assert "somebody has already returned it, so this had no effect" in too_late.err
    assert late.code == too_late.code != 0


def test_letters_of_release_0_11_return_after_the_upgrade(
    make_server: Callable[..., ServerProcess], tmp_path: Path
) -> None:
    old = [*running_in(packages_of(BY_NAME["0.11"], tmp_path / "old")), *COMMAND]
    server = make_server(command=old, embedding="none").start()
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("box", dead_letter="failed")
        client.send("box", "order")
        for group, outcome in (("audit", "done"), ("billing", "dead")):
            client.fetch("box", group_name=group, deliver="earliest")
            client.ack("box", group, [1], outcome=outcome)
    assert "MESSAGE_NOT_FOUND" in Cli(server.url)("delete", "failed", "2").err
    server.stop()
    server.command = COMMAND
    cli = Cli(server.start().url)

    assert "does not name the group" in cli("dlq", "redrive", "failed", "--all").err
    assert cli.ok("dlq", "redrive", "failed", "--all", "--fallback-group", "billing").out == "1\n"
    with mq9.connect_sync(server.url) as client:
        assert client.query("failed") == client.fetch("box", group_name="audit") == []
        assert [each.text for each in client.fetch("box", group_name="billing")] == ["order"]


def test_purge_removes_the_messages_that_it_has_counted(
    shared_server: ServerProcess, box: str
) -> None:
    terminal, other_end = pty.openpty()
    command = [
        sys.executable,
        "-m",
        "mq9.cli",
        "mailbox",
        "purge",
        box,
        "--server",
        shared_server.url,
    ]
    with mq9.connect_sync(shared_server.url) as client, os.fdopen(terminal, "r+b", 0) as screen:
        client.send(box, "counted")
        with subprocess.Popen(
            command, stdin=other_end, stdout=other_end, stderr=other_end
        ) as process:
            os.close(other_end)
            shown = b""
            while b"[y/N]" not in shown:
                shown += screen.read(1000)
            client.send(box, "later")
            screen.write(b"y\n")
        assert (process.returncode, b"Remove 1 messages" in shown) == (0, True)
        assert [each.text for each in client.query(box)] == ["later"]
