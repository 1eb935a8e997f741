"""The data directories of every release open in the present one, and all of their content can be read.

A fixture is a compressed copy of the directories that `fill` leaves behind. Make the fixtures of a release
with its own code: python -m tests.storage.test_releases VERSION
"""

import asyncio
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import Cluster
from tests.storage.release_data import caller, check, fill
from tests.storage.stored_directories import (
    cluster_releases,
    needs_this_machine,
    pack,
    replicated_releases,
    single_releases,
    unpack,
)
from tests.support.server import ServerProcess

ONE_BROKER: dict[str, Any] = {"slots": 4, "replication_factor": 1, "min_in_sync": 1}
THREE_BROKERS: dict[str, Any] = {"slots": 4}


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
