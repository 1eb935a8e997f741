"""The data directories of every release open in the present one, and all of their content can be read.

A fixture is a compressed copy of the directories that `fill` leaves behind. Make the fixtures of a release
with its own code: python -m tests.storage.test_releases VERSION
"""

from __future__ import annotations

import asyncio
import io
import os
import re
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from broker_node.storage.directory import LOCK_FILE
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from tests.cluster.processes import Cluster
from tests.storage.test_formats import FIXTURES, needs_this_machine
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

PRIORITIES = ("critical", "urgent", "normal", "low")
PER_PRIORITY = 3
ACKED = [2, 5, 6]  # of the first six messages, which the group `workers` fetched
ONE_BROKER: dict[str, Any] = {"slots": 4, "replication_factor": 1, "min_in_sync": 1}
THREE_BROKERS: dict[str, Any] = {"slots": 4}

single_releases = sorted(
    path.name.removesuffix("-single.tar.xz") for path in FIXTURES.glob("*-single.tar.xz")
)
cluster_releases = sorted(
    path.name.removesuffix("-cluster.tar.xz") for path in FIXTURES.glob("*-cluster.tar.xz")
)
replicated_releases = sorted(
    path.name.removesuffix("-replicated.tar.xz") for path in FIXTURES.glob("*-replicated.tar.xz")
)


def caller(client: RawClient) -> Callable[..., dict[str, Any]]:
    def call(command: str, body: Any = None, **headers: str) -> dict[str, Any]:
        names = {f"mq9-{name.replace('_', '-')}": value for name, value in headers.items()}
        reply = client.call(b"$mq9.AI." + command.encode(), body, headers=names)
        assert not reply.get("error"), reply
        return reply

    return call


def fill(client: RawClient) -> None:
    """Store rows of every kind: all tiers, keys, tags, a delay, acknowledgements out of order, agents."""
    call = caller(client)
    call("MAILBOX.CREATE", {"name": "orders", "desc": "Orders of the day"})
    call("MAILBOX.CREATE", {"name": "board", "public": True})
    call("MAILBOX.CREATE", {"name": "later"})
    for priority in PRIORITIES:
        for number in range(PER_PRIORITY):
            call(
                "MSG.SEND.orders",
                b"%b %d" % (priority.encode(), number),
                priority=priority,
                tags="a,b",
                msg_id=priority + str(number),
            )
    for payload in (b"old", b"new"):
        call("MSG.SEND.board", payload, key="price")
    call("MSG.SEND.later", b"delayed", delay="1")
    assert fetch(call, "orders", "workers", 6) == [1, 2, 3, 4, 5, 6]
    call("MSG.ACK.orders", {"group_name": "workers", "mode": "single", "msg_ids": ACKED})
    for agent, skill in (("rain", "forecasts the weather"), ("sums", "adds numbers")):
        call("AGENT.REGISTER", {"name": agent, "description": skill})
    call("AGENT.UNREGISTER", {"name": "sums"})


def fetch(
    call: Callable[..., dict[str, Any]], mailbox: str, group: str, limit: int = 100
) -> list[int]:
    config = {"num_msgs": limit, "max_wait_ms": 10_000}
    reply = call(
        f"MSG.FETCH.{mailbox}", {"group_name": group, "deliver": "earliest", "config": config}
    )
    return [message["msg_id"] for message in reply["messages"]]


def check(client: RawClient) -> None:
    """Read back what `fill` stored, and store something new."""
    call = caller(client)
    assert call("MAILBOX.INFO.orders")["desc"] == "Orders of the day"
    messages = call("MSG.QUERY.orders", {"limit": 100, "encoding": "text"})["messages"]
    assert sorted(
        (each["msg_id"], each["priority"], each["payload"], tuple(each["tags"]))
        for each in messages
    ) == [
        (1 + PER_PRIORITY * tier + number, priority, f"{priority} {number}", ("a", "b"))
        for tier, priority in enumerate(PRIORITIES)
        for number in range(PER_PRIORITY)
    ]
    assert fetch(call, "orders", "workers") == [each for each in range(1, 13) if each not in ACKED]
    assert [
        each["payload"]
        for each in call("MSG.QUERY.board", {"limit": 100, "encoding": "text"})["messages"]
    ] == ["new"]
    assert [each["mail_address"] for each in call("MAILBOX.LS")["mailboxes"]] == ["board"]
    assert fetch(call, "later", "readers") == [1]
    assert [agent["name"] for agent in call("AGENT.DISCOVER", {"text": "weather"})["agents"]] == [
        "rain"
    ]
    assert call("MSG.SEND.orders", b"one more")["msg_id"] == 13


@pytest.mark.slow
@needs_this_machine
@pytest.mark.parametrize("release", single_releases)
def test_server_serves_data_of_older_release(release: str, tmp_path: Path) -> None:
    unpack(f"{release}-single", tmp_path)
    server = ServerProcess(tmp_path)
    for start in range(2):
        server.start()
        try:
            if start == 0:
                check(server.raw())
            else:
                assert caller(server.raw())("MAILBOX.INFO.orders")["messages"] == 13
        finally:
            server.close_clients()
            assert server.stop() == 0
    server.check_log()


@pytest.mark.slow
@needs_this_machine
@pytest.mark.anyio
@pytest.mark.parametrize("release", cluster_releases)
async def test_cluster_serves_data_of_older_release(release: str, tmp_path: Path) -> None:
    unpack(f"{release}-cluster", tmp_path)
    async with Cluster(tmp_path, metas=1, brokers=1, meta_settings=ONE_BROKER) as cluster:
        await asyncio.to_thread(check, cluster.brokers["b0"].raw())


@pytest.mark.slow
@needs_this_machine
@pytest.mark.anyio
@pytest.mark.parametrize("release", replicated_releases)
async def test_replicas_serve_data_of_older_release(release: str, tmp_path: Path) -> None:
    unpack(f"{release}-replicated", tmp_path)
    async with Cluster(tmp_path, metas=1, meta_settings=THREE_BROKERS) as cluster:
        await asyncio.to_thread(check, cluster.brokers["b0"].raw())


# --- Fixtures ---------------------------------------------------------------------------------------------------------


def unpack(name: str, directory: Path) -> None:
    with tarfile.open(FIXTURES / f"{name}.tar.xz") as archive:
        archive.extractall(directory, filter="data")


def pack(name: str, directory: Path, *folders: str) -> None:
    with tarfile.open(FIXTURES / f"{name}.tar.xz", "w:xz", preset=9) as archive:
        for path in sorted(
            file for folder in folders for file in (directory / folder).rglob("*") if file.is_file()
        ):
            if path.name == "lock.mdb":
                continue
            content = path.read_bytes()
            if path.name == DATA_FILE:
                meta = check_file(path)
                # without the space that is allocated ahead
                content = content[: (meta.last_page + 1) * meta.page_bytes]
            elif path.name == LOCK_FILE:
                content = re.sub(rb"host=\S*", b"host=broker", content)
            entry = tarfile.TarInfo(str(path.relative_to(directory)))
            entry.size, entry.mode = len(content), 0o600
            archive.addfile(entry, io.BytesIO(content))


async def make_fixtures(release: str) -> None:
    """Write the fixtures of the release that this program is part of."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        server = ServerProcess(directory).start()
        fill(server.raw())
        server.close_clients()
        assert server.stop() == 0
        pack(f"{release}-single", directory, "data")
        async with Cluster(directory, metas=1, brokers=1, meta_settings=ONE_BROKER) as cluster:
            await asyncio.to_thread(fill, cluster.brokers["b0"].raw())
        pack(f"{release}-cluster", directory, "b0/data", "meta/n0")
        directory /= "replicated"
        async with Cluster(directory, metas=1, meta_settings=THREE_BROKERS) as cluster:
            await asyncio.to_thread(fill, cluster.brokers["b0"].raw())
        pack(f"{release}-replicated", directory, "b0/data", "b1/data", "b2/data", "meta/n0")


if __name__ == "__main__":
    os.umask(0o077)
    asyncio.run(make_fixtures(sys.argv[1]))
