"""The data of a single server after `mq9 server --workers N`: clients find everything unchanged, also after a crash."""

import shutil
import subprocess
from pathlib import Path

import pytest

from broker_node.cluster.membership.disk_identity import join
from broker_node.maintenance.cluster_files import prepare
from broker_node.storage.lmdb_store import LmdbStore
from tests.cli.conftest import Cli
from tests.cli.sample_data import DOCUMENT, WAIT_S, Original, Server, original, read, running, use

__all__ = ["DOCUMENT", "original"]  # a fixture, and the access document of `server`


pytestmark = pytest.mark.timeout(300)


@pytest.mark.slow
def test_more_and_fewer_workers(original: Original, tmp_path: Path) -> None:
    data = shutil.copytree(original.data, tmp_path / "data")
    with running(data, "--workers", "2") as server:
        assert read(server.url) == original.content
        assert "/console/#key=" in Cli(None).ok("console", "--data-dir", str(data)).out
    with running(data) as server:
        server.wait_for("broker2 has handed over")
        assert read(server.url) == original.content
        assert use(server.url, original.fence) == original.use


@pytest.mark.slow
def test_killed_conversion(original: Original, tmp_path: Path) -> None:
    """After `kill -9` at any time, the next start continues."""
    data = shutil.copytree(original.data, tmp_path / "data")
    for attempt in range(20):
        server = Server(data, "--workers", "3")
        server.spawn()
        try:
            is_converted = "converting" not in server.read_line(WAIT_S)
            with pytest.raises(subprocess.TimeoutExpired):
                server.wait(attempt / 20)
        finally:
            server.kill()
        if is_converted:
            break
    with running(data, "--workers", "3") as server:
        assert read(server.url) == original.content


@pytest.mark.slow
def test_directories_of_others_are_rejected(original: Original, tmp_path: Path) -> None:
    def reason(data: Path, *flags: str) -> str:
        done = Cli(None)("server", "--data-dir", str(data), *flags)
        assert done.code == 1
        return done.err

    single = shutil.copytree(original.data, tmp_path / "single")
    with running(single):
        assert "is in use by process" in reason(single, "--workers", "2")
    store = LmdbStore(tmp_path / "member")
    join(store, b"cluster")
    store.close()
    assert "one member of a cluster" in reason(tmp_path / "member", "--workers", "2")
    prepare(tmp_path / "cluster", brokers=1, metas=1, port=0)
    assert "`mq9 cluster up`" in reason(tmp_path / "cluster")
    prepare(tmp_path / "workers", brokers=1, metas=1, port=0, is_shared=True)
    assert "--kafka-port 0 (any free port) needs a single broker" in reason(
        tmp_path / "workers", "--kafka-port", "0"
    )
