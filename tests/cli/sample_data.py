"""Stores data of every kind in a server, and reads it again after a conversion or a restore."""

import asyncio
import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from msgspec.structs import replace

import mq9
from broker_node.access.rules.passwords import hash_password
from tests.cli.conftest import COMMAND, Cli, environment
from tests.support.process import Process

BOXES: Final = [f"box{number}" for number in range(12)]
AGENTS: Final = 3
ARCHIVED: Final = 2  # the number of a box
WAIT_S: Final = 120  # for a line of the output
PASSWORD: Final = "s3cret"
DOCUMENT: Final = f"""\
user anna password={hash_password(PASSWORD)}
anna may send, receive, manage >
anna may manage $access
anna may receive $audit
anna may receive $agents
anna may manage $agents.>
anna may manage $mailboxes
limit anna mailboxes=16
"""
SETTINGS: Final = {
    "MQ9_PORT": "0",
    "MQ9_MONITOR_PORT": "-1",
    "MQ9_EMBEDDING": "none",
    "MQ9_DISK_RESERVE": "0",
    "MQ9_ARCHIVE_AFTER_S": "0",
    "MQ9_AUDIT_RETENTION_S": "86400",
    "MQ9_LAME_DUCK_GRACE_S": "0.05",
    "MQ9_LAME_DUCK_CLOSE_S": "0.05",
}


class Server(Process):
    """`mq9 server` with an access document. `url` contains the credentials."""

    url = ""

    def __init__(self, data: Path, *flags: str) -> None:
        access = data.parent / "access"
        if not access.exists():
            access.write_text(DOCUMENT)
        command = [
            *COMMAND,
            "server",
            "--data-dir",
            str(data),
            "--access-file",
            str(access),
            *flags,
        ]
        super().__init__(
            command, data.with_name("unused.log"), environment(**SETTINGS), log_to_output=True
        )

    def wait_for(self, text: str) -> str:
        """The next line of its output that contains this. Other lines go to the output of the test."""
        while text not in (line := self.read_line(WAIT_S)):
            sys.stdout.write(line)
        return line


@contextmanager
def running(data: Path, *flags: str) -> Iterator[Server]:
    """A server that is ready, and stops at the end."""
    server = Server(data, *flags)
    server.spawn()
    try:
        address = server.wait_for(" ready nats://").partition("nats://")[2].split()[0]
        server.url = f"nats://anna:{PASSWORD}@{address}"
        yield server
    finally:
        code = server.stop()
    assert code == 0


class Original(NamedTuple):
    """A data directory, and what `fill`, `read` and `use` have returned for it."""

    data: Path
    content: dict[str, Any]
    fence: str
    use: dict[str, Any]


async def fill(url: str) -> str:
    """Store something of every kind. Returns the fencing token of a message that a worker has."""
    async with mq9.connect(url) as client:
        await client.mailbox_create("dead.letters")
        session = await client.mailbox_create("session")
        for number, box in enumerate(BOXES):
            options: dict[str, Any] = {"ttl_s": 3600} if number % 2 else {}
            if number == ARCHIVED:
                options["storage"] = "archive"
            await client.mailbox_create(box, max_deliver=1, dead_letter="dead.letters", **options)
            for text in range(20):
                priority, ttl_s = list(mq9.Priority)[text % 4], 1800 if text % 3 else None
                await client.send(
                    box, f"{box} {text}", priority=priority, ttl_s=ttl_s, tags=[f"tag{text % 2}"]
                )
            await client.send(box, "old", key="key")
            await client.send(box, "new", key="key", headers={"X-From": box})
            await client.send(box, "later", delay_s=3600)
            fetched = await client.fetch(box, group_name="readers", num_msgs=7)
            await client.ack(box, "readers", [message.msg_id for message in fetched[:5]])
            await client.nack(box, "readers", fetched[5].msg_id)
        await client.send(BOXES[0], "once", msg_id="the id")
        for number in range(AGENTS):
            await client.agent_register(
                {"name": f"agent{number}", "mailbox": BOXES[number], "payload": "translates"}
            )
        await client.submit(BOXES[3], "work", msg_id="task", session=session)
        await client.submit_many(BOXES[4], ["one", "two"], msg_id="group", delay_s=3600)
        [leased] = await client.fetch(
            BOXES[5], group_name="workers", num_msgs=1, ack_wait_s=3600, fence=True
        )
        return leased.fence


async def _read(url: str) -> dict[str, Any]:
    """Everything that clients can see without changing it."""
    async with mq9.connect(url) as client:
        found: dict[str, Any] = {"access": await client.access_get()}
        while len(agents := await client.agent_discover()) < AGENTS:
            pass  # a slot is moving: the result is partial
        found["agents"] = sorted(agent["name"] for agent in agents)
        for box in (*BOXES, "dead.letters", "session"):
            info = await client.mailbox_info(box)
            # reading them is a use
            groups = tuple(replace(group, used_at=0) for group in info.groups)
            found[box] = (
                await client.query(box, limit=1000),
                replace(info, groups=groups),
                await client.task_list(box),
            )
    return found


async def _use(url: str, fence: str) -> dict[str, Any]:
    """What clients get that continue their work."""
    async with mq9.connect(url) as client:
        found: dict[str, Any] = {"duplicate": await client.send(BOXES[0], "once", msg_id="the id")}
        for group in ("readers", "workers"):
            for box in BOXES:
                messages = await client.fetch(box, group_name=group, num_msgs=100)
                found[f"{group} {box}"] = [
                    (message.msg_id, message.payload) for message in messages
                ]
        await client.ack(BOXES[5], "workers", 1, fence=fence)
        tasks = await client.submit_many(BOXES[4], ["one", "two"], msg_id="group", delay_s=3600)
        await tasks.cancel()
        found["task group"] = (
            tasks.id,
            await tasks.status(),
            (await client.mailbox_info(BOXES[4])).delayed,
        )
        created = []
        with pytest.raises(mq9.CapacityError):
            while True:
                created.append(await client.mailbox_create())
        found["quota"] = len(created)
    return found


def read(url: str) -> dict[str, Any]:
    """Everything that clients can see, and the changes in the audit log.

    The partitions and offsets of audit events are left out, because a conversion may change them.
    """
    changes = [
        {name: value for name, value in event.items() if name not in {"offset", "partition"}}
        for event in Cli(url).ok("audit", "--json").json_lines
        if event["command"] in {"MSG.SEND", "MSG.ACK", "MAILBOX.CREATE", "AGENT.REGISTER"}
    ]
    return asyncio.run(_read(url)) | {"audit": sorted(changes, key=json.dumps)}


def use(url: str, fence: str) -> dict[str, Any]:
    return asyncio.run(_use(url, fence))


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Original:
    """The data of a single server, and what clients find there."""
    data = tmp_path_factory.mktemp("original") / "data"
    with running(data) as server:
        fence = asyncio.run(fill(server.url))
    copy = shutil.copytree(data, data.with_name("copy"))
    with running(copy) as server:
        return Original(data, read(server.url), fence, use(server.url, fence))
