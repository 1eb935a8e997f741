"""Commands print all pages of a list, or say that they have stopped."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

import mq9
from mq9.cli.agents.agent_list import all_pages
from mq9.cli.mailboxes.message_export import Export
from mq9.common.config.limits import ERROR_GROUPS_MAX, FETCH_BYTES_MAX
from mq9.testing.server import MemoryServer
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess


def test_query_says_where_it_has_stopped(cli: Cli, box: str) -> None:
    for text in "ab":
        cli.ok("send", box, text)
    first = cli("query", box, "--raw", "-n", "1")
    assert (first.code, first.out) == (0, "a\n")
    assert "--from-id 2" in first.err
    last = cli("query", box, "--raw", "-n", "1", "--from-id", "2")
    assert (last.out, last.err) == ("b\n", "")


@pytest.mark.slow
def test_large_messages_that_fell_due_together(cli: Cli) -> None:
    with MemoryServer() as server, mq9.connect_sync(server.url) as client:
        box = client.mailbox_create("reports")
        for priority in ["normal"] * 19 + ["urgent"]:
            client.send(box, b"x" * (FETCH_BYTES_MAX // 8), delay_s=600, priority=priority)
        server.advance(700)
        ids = [message.msg_id for _, message in zip(range(20), client.watch(box), strict=False)]
        assert ids == list(range(1, 21))
        assert [message.msg_id for message in client.query_all(box)] == ids
        for command in (("mailbox", "export"), ("query", "--json")):
            lines = cli.ok(*command, box, "-s", server.url).lines
            assert [json.loads(line)["msg_id"] for line in lines] == ids


@pytest.mark.slow
@pytest.mark.anyio
async def test_json_of_a_cut_list_is_marked(cli: Cli, server: ServerProcess) -> None:
    async with mq9.connect(server.url) as client:
        await client.mailbox_create("jobs", public=True)
        await client.mailbox_create("mail", public=True, dead_letter="dead")
        for name in ("one", "two"):
            await client.submit("jobs", name)
            await client.agent_register({"name": name, "mailbox": "jobs"})
            await client.send("mail", name)
        for message in await client.fetch("mail", group_name="g", deliver="earliest"):
            fields = {"group_name": "g", "msg_id": message.msg_id, "outcome": "dead"}
            await client.command("MSG.ACK", "mail", fields=fields)
        for command in ("query jobs", "task ls jobs", "mailbox ls", "agent ls", "dlq ls dead"):
            words = (*command.split(), "--json", "-s", server.url)
            assert cli(*words, "-n", "1").json["partial"] is True, command
            assert "partial" not in cli.ok(*words, "-n", "2").out, command


@pytest.mark.slow
@pytest.mark.anyio
async def test_lists_are_complete_without_a_limit(cli: Cli) -> None:
    names = [f"agent{number}" for number in range(101)]
    with MemoryServer() as server:
        async with mq9.connect(server.url) as client:
            await client.mailbox_create("jobs")
            for name in names:
                await client.submit("jobs", name)
                await client.agent_register({"name": name, "mailbox": "jobs"})
            paged = await all_pages(client, {}, page_size=40)
        assert sorted(agent["name"] for agent in paged) == sorted(names)
        for noun, where in (("task", "jobs"), ("agent", "--all")):
            listed = cli.ok(noun, "ls", where, "--json", "-s", server.url).json
            assert (len(listed[f"{noun}s"]), "partial" in listed) == (len(names), False)
        assert len(cli.ok("query", "jobs", "--json", "-s", server.url).lines) == len(names)


@pytest.mark.slow
@pytest.mark.anyio
async def test_capped_count_of_errors_says_at_least(cli: Cli, server: ServerProcess) -> None:
    async with mq9.connect(server.url) as client:
        await client.mailbox_create("jobs")
        words = ("task", "count", "jobs", "-s", server.url)
        for number in range(ERROR_GROUPS_MAX + 1):
            if number == ERROR_GROUPS_MAX:
                assert "partial" not in cli.ok(*words, "--json").json
            await client.submit("jobs", number)
            fetch = {"group_name": "workers", "config": {"fence": True}}
            [job] = (await client.command("MSG.FETCH", "jobs", fields=fetch))["messages"]
            reason = f"no {'x' * (number // 8 + 1)} for {'y' * (number % 8 + 1)}"
            update = {"fence": job["fence"], "state": "failed", "reason": reason}
            await client.command("TASK.UPDATE", f"jobs.{job['task']}", fields=update)
        assert (await client.command("TASK.COUNT", "jobs", fields={}))["partial"] is True
        assert cli(*words, "--json").json["partial"] is True
        assert "at least" in cli(*words).err


def test_marked_line_is_imported_once(cli: Cli, box: str) -> None:
    copy = "copy." + box.partition("~")[0]
    cli.ok("mailbox", "create", copy)
    for text in "ab":
        cli.ok("send", box, text)
    for limit in "12":
        cli.ok(
            "mailbox",
            "import",
            copy,
            stdin=cli.ok("query", box, "--json", "-n", limit).out.encode(),
        )
    assert cli.ok("query", copy, "--raw").out == "a\nb\n"


class OvertakenReader:
    """A client whose mailbox removes acknowledged messages after the first of a query."""

    def __init__(self, client: mq9.Client) -> None:
        self._client = client
        self.mailbox_info = client.mailbox_info
        self.sealer = client.sealer

    async def query_all(self, address: str, **_: Any) -> AsyncIterator[mq9.Message]:
        client = self._client
        first, _second = await client.fetch(address, group_name="g", deliver="earliest")
        yield first
        await client.ack(address, "g", [1, 2])
        async with asyncio.timeout(60):
            while (await client.mailbox_info(address)).removed_msg_id < 2:
                pass  # Each request takes a moment.
        for text in "cd":
            await client.send(address, text)
        for message in await client.query(address):
            yield message


@pytest.mark.slow
@pytest.mark.anyio
async def test_export_marks_the_line_after_a_gap(
    server: ServerProcess, capsys: pytest.CaptureFixture[str]
) -> None:
    async with mq9.connect(server.url) as client:
        box = await client.mailbox_create(retention="until_acked")
        for text in "ab":
            await client.send(box, text)
        await Export(cast("mq9.Client", OvertakenReader(client)), box, None).run()
    lines = map(json.loads, capsys.readouterr().out.splitlines())
    assert {each["msg_id"]: "partial" in each for each in lines} == {1: False, 3: True, 4: False}
