"""--file and --save"""

import threading
from pathlib import Path

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow

CONTENT = b"0123456789" * 110_000


def test_file_is_acknowledged_only_when_saved(cli: Cli, box: str, tmp_path: Path) -> None:
    assert "missing: No such file" in cli("send", box, "--file", str(tmp_path / "missing")).err
    cli.ok("send", box, "--file", "-", stdin=CONTENT)
    assert (
        "is not acknowledged; add --save" in cli("watch", box, "--group", "g", "--count", "1").err
    )
    assert "(a file of 1.0 MiB" in cli.ok("fetch", box, "--group", "g", "--ack").out
    saved = cli.ok(
        "fetch", box, "--group", "g", "--ack", "--wait", "20s", "--save", str(tmp_path / "in")
    )
    assert (saved.lines, (tmp_path / "in" / "1").read_bytes() == CONTENT) == (
        [str(tmp_path / "in" / "1")],
        True,
    )


def test_result_is_saved(cli: Cli, box: str, shared_server: ServerProcess, tmp_path: Path) -> None:
    path, copy = tmp_path / "input", tmp_path / "copy"
    path.write_bytes(CONTENT)
    task = cli.ok("task", "submit", box, "--file", str(path)).out.strip()
    with mq9.connect_sync(shared_server.url) as worker:
        thread = threading.Thread(target=worker.work, args=[box, _echo])
        thread.start()
        cli.ok("task", "watch", task, "--save", str(copy))
    thread.join()
    assert copy.read_bytes() == CONTENT


def _echo(message: mq9.Message) -> mq9.Content:
    return message.open()
