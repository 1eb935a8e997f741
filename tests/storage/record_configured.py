"""Writes the fixtures of configured_data.py, for a single server and for a cluster.

Run it in a checkout of the release: python -m tests.storage.record_configured
A fixture has the directories that `fill` leaves behind, and a backup of the running processes.
suspended/record.py says how to keep the host name out of them.
"""

import asyncio
import json
import os
import shlex
import tempfile
from pathlib import Path
from typing import Final

import mq9
from tests.cli.conftest import COMMAND, Cli
from tests.cluster.processes import Cluster
from tests.storage.configured_data import OPERATOR, fill
from tests.storage.stored_directories import check_no_path, pack
from tests.storage.suspended.recording import NOTES
from tests.support.server import AGENT_KEY, ServerProcess
from tests.support.tenants import write_document

ACCESS_FILE: Final = Path("test/access")
# The data directories of the cluster, by the names of their parts in its backup.
PARTS: Final = {"b0": "b0/data", "b1": "b1/data", "b2": "b2/data", "meta": "meta/n0"}


def make_server(directory: Path, **settings: str) -> ServerProcess:
    return ServerProcess(directory, token=OPERATOR, embedding="none", **settings)


def make_cluster(directory: Path) -> Cluster:
    return Cluster(directory, metas=1, meta_settings={"slots": 4}, token=OPERATOR)


def _pack(kind: str, directory: Path, notes: dict[str, str], *folders: str) -> None:
    name = f"{mq9.__version__}-configured-{kind}"
    write_document(directory / NOTES, [json.dumps(notes, indent=1)])
    pack(name, directory, *folders, "backup", NOTES.parent.name)
    check_no_path(name, directory)


async def record_server(directory: Path) -> None:
    server = make_server(directory, access_file=write_document(directory / ACCESS_FILE, []))
    server.start()
    try:
        notes = await fill(server.url)
        Cli(None).ok("backup", str(server.data_dir), str(directory / "backup"))
    finally:
        assert server.stop() == 0
    (server.data_dir / "access.path").unlink()  # a path of this machine
    _pack("server", directory, notes, "data")


async def record_cluster(directory: Path) -> None:
    commands = [
        shlex.join([*COMMAND, "backup", str(directory / folder), str(directory / "backup" / part)])
        for part, folder in PARTS.items()
    ]
    async with make_cluster(directory) as cluster:
        notes = await fill(cluster.brokers["b0"].url)
        Cli(None).ok("cluster", "backup", *commands)
    _pack("brokers", directory, notes, *PARTS.values())


if __name__ == "__main__":
    os.environ["MQ9_AGENT_KEY"] = AGENT_KEY
    for record in (record_server, record_cluster):
        with tempfile.TemporaryDirectory() as folder:
            asyncio.run(record(Path(folder)))
