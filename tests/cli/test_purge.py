"""An owner sees and removes what fills a mailbox."""

import pytest

import mq9
from mq9.client.requests.purge import mailbox_purge
from tests.cli.conftest import Cli


@pytest.mark.slow
@pytest.mark.anyio
async def test_info_shows_what_purge_removes(cli: Cli, box: str) -> None:
    async with mq9.connect(cli.env["MQ9_URL"]) as client:
        await client.command("TASKGROUP.CREATE", box, fields={"count": 1})
        await client.send(box, "later", delay_s=3600)
        assert "in 0 uploads and 1 empty task groups" in cli.ok("mailbox", "info", box).out
        assert (
            cli.ok("mailbox", "purge", box, "--of", "nobody").out
            == "removed 0 uploads, 0 empty task groups\n"
        )
        assert await mailbox_purge(client, box) == {"uploads": 0, "empty_task_groups": 1}
        assert cli.ok("mailbox", "purge", box, "--what", "delayed", "--json").json == {
            "removed": {"delayed": 1}
        }
        assert (await client.mailbox_info(box)).bytes == 0


@pytest.mark.slow
@pytest.mark.anyio
async def test_script_removes_messages_only_with_yes(cli: Cli, box: str) -> None:
    async with mq9.connect(cli.env["MQ9_URL"]) as client:
        await client.send(box, "later", delay_s=3600)
        await client.send(box, "now")
        assert "--yes" in cli.ok("mailbox", "purge", box).err
        assert cli.ok("mailbox", "purge", box, "-y").out.startswith("removed 1 delayed, 1 messages")
        assert (await client.mailbox_info(box)).bytes == 0
