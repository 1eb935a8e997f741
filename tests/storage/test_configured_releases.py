"""What was configured in an earlier release has the same effect in its directories and its backups.

record_configured.py writes the fixtures.
"""

import json
from pathlib import Path

import pytest

from tests.cli.conftest import Cli
from tests.storage.configured_data import check
from tests.storage.record_configured import ACCESS_FILE, make_cluster, make_server
from tests.storage.stored_directories import needs_this_machine, unpack
from tests.storage.suspended.recording import NOTES, names
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, needs_this_machine]


def unpack_notes(name: str, directory: Path) -> dict[str, str]:
    """Extract a fixture, and return what `fill` has returned."""
    unpack(name, directory)
    return json.loads((directory / NOTES).read_text())


async def check_server(server: ServerProcess, notes: dict[str, str]) -> None:
    server.start()
    try:
        await check(server.url, notes)
    finally:
        assert server.stop() == 0
    server.check_log()


@pytest.mark.parametrize("name", names("configured-server"))
async def test_server_keeps_its_configuration(name: str, tmp_path: Path) -> None:
    notes = unpack_notes(name, tmp_path)
    await check_server(make_server(tmp_path, access_file=str(tmp_path / ACCESS_FILE)), notes)


@pytest.mark.parametrize("name", names("configured-server"))
async def test_backup_of_a_server_is_restored(name: str, tmp_path: Path) -> None:
    notes = unpack_notes(name, tmp_path)
    server = make_server(tmp_path / "restored", access_file=str(tmp_path / ACCESS_FILE))
    Cli(None).ok("restore", str(tmp_path / "backup"), str(server.data_dir))
    await check_server(server, notes)


@pytest.mark.parametrize("name", names("configured-brokers"))
async def test_cluster_keeps_its_configuration(name: str, tmp_path: Path) -> None:
    notes = unpack_notes(name, tmp_path)
    async with make_cluster(tmp_path) as cluster:
        await check(cluster.brokers["b0"].url, notes)


@pytest.mark.parametrize("name", names("configured-brokers"))
async def test_backup_of_a_cluster_becomes_a_server(name: str, tmp_path: Path) -> None:
    """The server gets its users and its policy from the backup of the meta service."""
    notes = unpack_notes(name, tmp_path)
    server = make_server(tmp_path / "restored")
    Cli(None).ok("restore", "--merge", str(tmp_path / "backup"), str(server.data_dir))
    await check_server(server, notes)
