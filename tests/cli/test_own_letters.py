"""`mq9 dlq` and `mq9 check` see the dead letters that a mailbox keeps itself."""

from pathlib import Path

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.support.keys import make_keys
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow


def test_letter_is_listed_checked_and_redriven(
    cli: Cli, shared_server: ServerProcess, box: str
) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        client.send(box, "invoice", key="k")
        client.fetch(box, group_name="default", deliver="earliest")
        client.ack(box, "default", [1], outcome="dead", reason="no amount")
        [letter] = cli.ok("dlq", "ls", box, "--json").json_lines
        assert letter["headers"]["mq9-dead-letter-error"] == "no amount"
        warning = cli("check", "mailbox", box)
        assert (warning.code, "dead_letters is 1" in warning.out) == (1, True)

        assert cli.ok("dlq", "redrive", box, "--all").out.strip() == "1"
        [message] = client.fetch(box, group_name="default")
        assert (message.msg_id, message.text) == (2, "invoice"), "no duplicate of its original"
        assert not cli.ok("dlq", "ls", box, "--json").out
        cli.ok("check", "mailbox", box)


def test_letter_of_a_private_mailbox_stays_sealed(
    cli: Cli, shared_server: ServerProcess, tmp_path: Path
) -> None:
    keys = make_keys(tmp_path)
    with mq9.connect_sync(shared_server.url, **keys.options("translator")) as client:
        box = client.mailbox_create(ttl_s=600)
        client.send(box, "confidential", seal_for="translator")
        [message] = client.fetch(box, group_name="default", fence=True)
        client.ack(box, "default", message.msg_id, outcome="dead", fence=message.fence)
        listed = cli.ok("dlq", "ls", box, "--json")
        assert (len(listed.json_lines), "confidential" in listed.out) == (1, False)
        assert cli.ok("dlq", "redrive", box, "--all", *keys.flags("translator")).out == "1\n"
        again = client.receive(box, sealed_only=True, timeout_s=30)
        assert (again.text, again.sealed_id) == ("confidential", message.sealed_id)


def test_exist_ok_compares_only_the_given_options(cli: Cli, box: str) -> None:
    cli.ok("mailbox", "update", box, "--key-limit", "1", "--hold-key", "--task-keep", "1h")
    cli.ok("mailbox", "create", box, "--exist-ok", "--storage", "disk")
    refused = cli("mailbox", "create", box, "--exist-ok", "--key-limit", "2")
    assert refused.code
    assert "exists with key_limit 1, not 2" in refused.err
