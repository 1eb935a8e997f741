"""`mq9 key`, and sealed messages, context and the content policy in the commands."""

from pathlib import Path

import pytest

import mq9
from mq9.client.data.keys import new_key
from tests.cli.conftest import Cli
from tests.support.keys import Keys, make_keys
from tests.support.server import ServerProcess


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    return make_keys(tmp_path)


def test_key_files(offline: Cli, tmp_path: Path) -> None:
    file = tmp_path / "planner.key"
    (first,) = offline.ok("key", "new", str(file)).lines
    assert first.startswith("planner mq9pub_")
    assert file.stat().st_mode & 0o777 == 0o600
    private = file.read_text()
    assert "mq9 key add" in offline("key", "new", str(file)).err
    assert file.read_text() == private
    lines = offline.ok("key", "add", str(file)).lines
    assert (len(set(lines)), lines[0], file.read_text().startswith(private)) == (2, first, True)
    file.chmod(0o644)
    shown = offline.ok("key", "public", str(file))
    assert shown.lines == lines == (tmp_path / "planner.pub").read_text().splitlines()
    assert "chmod 600" in shown.err
    assert "line 1" in offline("key", "public", str(tmp_path / "planner.pub")).err
    assert "cannot write" in offline("key", "new", str(tmp_path / "missing" / "a.key")).err


@pytest.mark.slow
def test_messages(cli: Cli, box: str, keys: Keys) -> None:
    planner, translator = keys.flags("planner"), keys.flags("translator")
    assert "NO_KEY" in cli("send", box, "confidential", "--seal-for", "translator").err
    cli.ok("send", box, "confidential", "--seal-for", "translator", *planner)
    other = cli.ok("fetch", box, "--group", "g", "--ack", "--raw", *planner)
    assert (other.out, "cannot be opened" in other.err) == ("", True)
    # the first command has not acknowledged it
    opened = cli.ok("fetch", box, "--group", "g", "--json", *translator).json
    assert (opened["payload"], opened["sender"]) == ("confidential", "planner")
    exported = cli.ok("mailbox", "export", box, *translator)
    assert "confidential" not in exported.out
    cli.ok("delete", box, "1")
    cli.ok("mailbox", "import", box, stdin=exported.out)
    assert cli.ok("watch", box, "--count", "1", "--raw", *translator).out == "confidential\n"


@pytest.mark.anyio
async def test_redrive_keeps_a_message_sealed(
    cli: Cli, shared_server: ServerProcess, keys: Keys
) -> None:
    async with mq9.connect(shared_server.url, **keys.options("translator")) as client:
        dead = await client.mailbox_create(ttl_s=600)
        box = await client.mailbox_create(ttl_s=600, dead_letter=dead.send_address)
        await client.send(box, 5, seal_for="translator")
        (message,) = await client.fetch(box, group_name="default", fence=True)
        await client.ack(box, "default", message.msg_id, outcome="dead", fence=message.fence)
        await anext(client.watch(dead))
        assert cli.ok("dlq", "redrive", dead, "--all", *keys.flags("translator")).out == "1\n"
        again = await client.receive(box, sealed_only=True, timeout_s=30)
        assert (again.value, again.sealed_id) == (5, message.sealed_id)


@pytest.mark.slow
@pytest.mark.anyio
async def test_task(cli: Cli, box: str, shared_server: ServerProcess, keys: Keys) -> None:
    async def book(city: str, task: mq9.RunningTask) -> str:
        return f"{city} on {await task.ask('Which day?')}"

    planner = keys.flags("planner")
    task = cli.ok("task", "submit", box, "Paris", "--seal-for", "translator", *planner).out.strip()
    async with (
        mq9.connect(shared_server.url, **keys.options("translator")) as client,
        client.work(box, book),
    ):
        listed = client.task(task.rsplit(".", 2)[0])
        async for event in listed.events():
            if event.state == "input-required":
                assert "(sealed)" in cli.ok("task", "ls", box).out
                assert "complete id" in cli("task", "answer", listed.id, "Monday", *planner).err
                cli.ok("task", "answer", task, "Monday", *planner)
    assert cli.ok("task", "watch", task, *planner).lines[-1] == "Paris on Monday"


def test_context(cli: Cli, box: str) -> None:
    talk = cli.ok("mailbox", "create", "--ttl", "1h").out.strip()
    cli.ok("send", box, "A train at nine", "--session", talk)
    cli.ok("task", "submit", box, "Change it", "--session", talk, "--context-bytes", "1024")
    assert f"> to {box.partition('~')[0]}: A train at nine\nChange it" in cli.ok("query", box).out


@pytest.mark.slow
def test_usage_shows_what_needs_an_old_key(cli: Cli, box: str, keys: Keys, tmp_path: Path) -> None:
    """There are more tasks than one page has."""
    (tmp_path / "inputs").write_text("text\n" * 101)
    sealed = ["--seal-for", "translator", *keys.flags("planner")]
    cli.ok("task", "submit-many", box, str(tmp_path / "inputs"), *sealed)
    cli.ok("send", box, "text", *sealed)
    cli.ok("send", box, "plain")
    cli.ok("key", "usage", box, *keys.flags("translator"))
    with (tmp_path / "translator.key").open("a") as file:
        file.write(f"\n{new_key('translator').private_line()}")
    shown = cli("key", "usage", box, *keys.flags("translator"))
    assert "still needed" in shown.err
    assert [(*row[1:4], *row[5:7]) for row in (line.split("\t") for line in shown.lines)] == [
        ("planner", "current", "signer", "message", "1"),
        ("planner", "current", "signer", "open task", "101"),
        ("translator", "old", "recipient", "message", "1"),
        ("translator", "old", "recipient", "open task", "101"),
    ]
