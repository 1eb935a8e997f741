"""A worker that `mq9 server --workers` no longer needs."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import mq9
from mq9.lmdb_format.lmdb_file import DATA_FILE
from tests.cli.conftest import COMMAND, environment
from tests.support.process import Process

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

BOXES = [f"box{number}" for number in range(12)]
WAIT_S = 120  # for a line of the output


def line_with(server: Process, text: str) -> str:
    while text not in (line := server.read_line(WAIT_S)):
        pass
    return line


@contextmanager
def running(data: Path, workers: int) -> Iterator[tuple[Process, str]]:
    """The server, and its URL."""
    flags = f"--workers {workers} --port 0 --monitor-port -1 --embedding none --disk-reserve 0"
    command = [*COMMAND, "server", "--data-dir", str(data), *flags.split()]
    server = Process(command, data.with_name("unused.log"), environment(), log_to_output=True)
    server.spawn()
    try:
        yield server, line_with(server, " ready ").split()[3]
    finally:
        code = server.stop()
    assert code == 0


def test_only_directories_of_removed_workers_are_deleted(tmp_path: Path) -> None:
    """The directory of broker2 is a link to another disk. It stays, and the server continues."""
    data, other_disk = tmp_path / "data", tmp_path / "other-disk"
    with running(data, workers=3) as (_, url), mq9.connect_sync(url) as client:
        for box in BOXES:
            client.send(client.mailbox_create(box), box)
    (data / "broker2").rename(other_disk)
    (data / "broker2").symlink_to(other_disk)

    with running(data, workers=1) as (server, url):
        line_with(server, "broker3 has handed over")
        line_with(server, "broker2 cannot be removed")
        with mq9.connect_sync(url) as client:
            assert [[each.text for each in client.query(box)] for box in BOXES] == [
                [box] for box in BOXES
            ]
    assert not (data / "broker3").exists()
    assert (data / "broker1" / DATA_FILE).exists()
    assert (other_disk / DATA_FILE).exists()
