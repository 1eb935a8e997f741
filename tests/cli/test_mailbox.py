"""mq9 mailbox"""

import json
import os
import pty
import select
import subprocess

import pytest

from tests.cli.conftest import COMMAND, TIMEOUT_S, Cli


def test_create_prints_the_address(cli: Cli) -> None:
    assert cli.ok("mailbox", "create", "cli.made", "--ttl", "1h").out == "cli.made\n"
    again = cli.ok("mailbox", "create", "cli.made", "--exist-ok", "--json").json
    assert (again["mail_address"], again["is_new"], again["ttl"]) == ("cli.made", False, 3600)
    assert len(cli.ok("mailbox", "create", "--ttl", "60").out.strip()) == 53


def test_create_of_an_existing_mailbox_fails(cli: Cli) -> None:
    cli.ok("mailbox", "create", "cli.twice", "--ttl", "1h")
    done = cli("mailbox", "create", "cli.twice")
    assert (done.code, done.out) == (1, "")
    assert done.err == "error: mailbox cli.twice already exists (MAILBOX_EXISTS)\n"


@pytest.mark.slow
def test_info_ls_and_rm(cli: Cli) -> None:
    options = ["--desc", "for everybody", "--max-deliver", "3", "--dead-letter", "cli.dead"]
    cli.ok("mailbox", "create", "cli.listed.a", "--public", *options)
    cli.ok("mailbox", "create", "cli.listed.b", "--public")
    cli.ok("send", "cli.listed.a", "hello")
    cli.ok("fetch", "cli.listed.a", "--group", "readers")

    info = cli.ok("mailbox", "info", "cli.listed.a", "--json").json
    assert (info["messages"], info["desc"], info["max_deliver"], info["dead_letter"]) == (
        1,
        "for everybody",
        3,
        "(hidden)",
    )
    assert [(group["name"], group["lag"]) for group in info["groups"]] == [("readers", 1)]
    lines = cli.ok("mailbox", "info", "cli.listed.a").lines
    assert "messages\t1" in lines
    assert lines[-1].split("\t")[:2] == ["readers", "1"]

    listed = cli.ok("mailbox", "ls", "--prefix", "cli.listed.").lines
    assert [line.split("\t")[0] for line in listed] == ["cli.listed.a", "cli.listed.b"]
    page = cli.ok("mailbox", "ls", "--prefix", "cli.listed.", "--limit", "1", "--json").json
    assert [each["mail_address"] for each in page["mailboxes"]] == ["cli.listed.a"]

    assert cli.ok("mailbox", "rm", "cli.listed.a", "cli.listed.b", "--json").json == {
        "removed": ["cli.listed.a", "cli.listed.b"]
    }
    assert cli("mailbox", "info", "cli.listed.a").code == 5
    assert cli("mailbox", "rm", "cli.listed.a").code == 5


def _at_a_terminal(cli: Cli, arguments: list[str], typed: bytes, **env: str) -> tuple[int, bytes]:
    """Run a command with a terminal for all its streams. Returns its exit code and its output."""
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        [*COMMAND, *arguments], stdin=theirs, stdout=theirs, stderr=theirs, env={**cli.env, **env}
    ) as child:
        os.close(theirs)
        os.write(ours, typed)
        shown = b""
        while select.select([ours], [], [], TIMEOUT_S)[0]:
            try:
                data = os.read(ours, 4096)
            except OSError:
                break  # the other end is closed
            if not data:
                break
            shown += data
        os.close(ours)
        return child.wait(TIMEOUT_S), shown


@pytest.mark.slow
def test_rm_asks_for_confirmation_only_on_a_terminal(cli: Cli, box: str) -> None:
    code, shown = _at_a_terminal(cli, ["mailbox", "rm", box], b"n\n")
    assert b"Remove" in shown
    assert code == 1
    cli.ok("mailbox", "info", box)
    code, shown = _at_a_terminal(cli, ["mailbox", "rm", box, "--yes"], b"")
    assert (code, b"Remove" in shown) == (0, False)
    assert cli("mailbox", "info", box).code == 5


@pytest.mark.slow
def test_texts_of_clients_do_not_control_the_terminal(cli: Cli) -> None:
    controls = "\033\a\x9b\x7f\u202e"
    text = f"a{controls}b"
    cli.ok("mailbox", "create", "cli.controls", "--ttl", "1h", "--desc", text)
    cli.ok("send", "cli.controls", text, "--key", text)
    for arguments in (["mailbox", "info"], ["fetch"], ["fetch", "--raw"]):
        _, shown = _at_a_terminal(cli, [*arguments, "cli.controls"], b"", NO_COLOR="1")
        assert "a" + len(controls) * "\ufffd" + "b" in shown.decode()
        assert not set(controls) & set(shown.decode())
    printed = cli.ok("mailbox", "info", "cli.controls", "--json")
    assert printed.json["desc"] == text
    assert not set(controls) & set(printed.out + cli.ok("mailbox", "info", "cli.controls").out)
    assert cli.ok("fetch", "--raw", "cli.controls").out == f"{text}\n"


@pytest.mark.slow
def test_colours_appear_only_on_a_terminal_without_no_color(cli: Cli, box: str) -> None:
    cli.ok("send", box, "a \033[31mred\033[0m message")
    assert "\033[1m" not in cli.ok("fetch", box).out
    _, coloured = _at_a_terminal(cli, ["fetch", box], b"")
    assert b"\033[1m#1" in coloured
    assert b"\033[31m" not in coloured, "a message must not change the appearance of the terminal"
    _, plain = _at_a_terminal(cli, ["fetch", box], b"", NO_COLOR="1")
    assert b"\033[" not in plain
    _, table = _at_a_terminal(cli, ["errors", "ls"], b"", NO_COLOR="1", TERM="xterm")
    assert b"MAILBOX_NOT_FOUND" in table
    assert b"\033[3" not in table


@pytest.mark.slow
def test_export_and_import_copy_all_messages(cli: Cli, box: str) -> None:
    cli.ok(
        "send",
        box,
        "first",
        "--priority",
        "urgent",
        "--tag",
        "t",
        "--key",
        "k",
        "-H",
        "X-A: 1",
        "--ttl",
        "1h",
    )
    cli.ok("send", box, stdin=b"\xff\n")
    cli.ok("send", box, "false", "--type", "json")
    exported = cli.ok("mailbox", "export", box).out
    expired = '{"payload": "old", "expires_at": 1}\n'
    copy = cli.ok("mailbox", "create", "--ttl", "1h").out.strip()
    assert cli.ok("mailbox", "import", copy, stdin=exported + expired).out == "sent 3 messages\n"
    assert cli.ok("mailbox", "import", copy, stdin=exported).out == "sent 0 messages\n"
    old, new = (
        [json.loads(line) for line in cli.ok("mailbox", "export", each).lines]
        for each in (box, copy)
    )
    for message in (*old, *new):
        del message["create_time"], message["create_time_ms"]
        message["expires_at"] = message["expires_at"] > 0
    assert old == new
    assert new[-1]["headers"] == {"mq9-type": "json"}


def test_empty_list_names_the_option_for_private_mailboxes(cli: Cli, box: str) -> None:
    assert "--all" in cli.ok("mailbox", "ls", box).err
