"""Starts and ends `mq9 cluster up`, and registers brokers at its meta service."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from broker_node.maintenance.cluster_files import load, lock_owner
from meta_service.api.client import Access, MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from tests.cli.conftest import COMMAND, Cli, Result, environment
from tests.meta.cluster import register_linked, until
from tests.support.ports import prepare_cluster
from tests.support.process import Process

SLOTS = 12
# These tests register brokers that send no heartbeats, so their sessions must not end.
LONG = {"MQ9_META_SESSION_S": "3600", "MQ9_META_LEASE_S": "60", "MQ9_META_DISK_RESERVE": "0"}


@dataclass
class Up:
    """A running `mq9 cluster up`, and the command line that finds it."""

    process: Process
    directory: Path
    cli: Cli

    def __call__(self, *arguments: str) -> Result:
        return self.cli(*arguments, "--data-dir", str(self.directory))

    def ok(self, *arguments: str) -> Result:
        return self.cli.ok(*arguments, "--data-dir", str(self.directory))

    def status(self) -> Any:
        return self.ok("cluster", "status", "--slots", "--json").json

    def run(self, work: Callable[[MetaClient], Coroutine[Any, Any, Any]]) -> Any:
        """Run `work` with a client of the meta service."""

        async def whole() -> Any:
            files = load(self.directory)
            async with MetaClient(files.meta_addresses, Access(files.secret("token"))) as client:
                return await work(client)

        return asyncio.run(whole())


def start(directory: Path, *arguments: str, nodes: int = 0, metas: int = 1, **env: Any) -> Up:
    """Start `mq9 cluster up` with its data in `directory`."""
    flags = [
        "--nodes",
        str(nodes),
        "--meta",
        str(metas),
        "--port",
        "0",
        "--slots",
        str(SLOTS),
        "--data-dir",
        str(directory),
    ]
    if not directory.exists():
        prepare_cluster(directory, brokers=nodes, metas=metas)
    log = directory.with_suffix(".log")
    process = Process(
        [*COMMAND, "cluster", "up", *flags, *arguments], log, environment(**{**LONG, **env})
    )
    process.spawn()
    while " cluster ready " not in process.read_line(60):
        pass
    process.drain_output()
    return Up(process, directory, Cli(None))


def end(up: Up) -> None:
    """Stop the cluster, which must end without an error and release its directory."""
    assert up.process.stop() == 0, up.process.log
    assert lock_owner(up.directory) is None
    assert "Traceback" not in up.process.log, up.process.log


def register(up: Up, *names: str, feature_level: int = 0) -> None:
    """Register brokers that do not run. With three of them, the slots have leaders."""

    async def work(client: MetaClient) -> None:
        for name in names:
            request = meta.RegisterRequest(
                node=name, disk_id=name.encode(), feature_level=feature_level
            )
            request.peer_address, request.client_address = f"{name}:1", f"{name}:2"
            await register_linked(client, request)

        async def led() -> bool:
            return all(slot.primary for slot in (await client.view()).slots)

        await until("primaries", led)

    up.run(work)
