"""`mq9` as the first process of a container, which is the first process of a PID namespace here."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.deploy.composition import ENTRYPOINT, ROOT, program_path
from tests.support.process import START_TIMEOUT_S, Process

NAMESPACE = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]

try:
    IS_SUPPORTED = (
        subprocess.run([*NAMESPACE, "true"], capture_output=True, check=False).returncode == 0
    )
except OSError:
    IS_SUPPORTED = False
pytestmark = pytest.mark.skipif(
    not IS_SUPPORTED, reason="needs unshare (Linux), and the permission to use it"
)


def _children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _runs_python(first: int) -> bool:
    return b"python" in Path(f"/proc/{first}/cmdline").read_bytes().partition(b"\0")[0]


def _has_started_the_program(first: int) -> bool:
    return _runs_python(first) and _children(first) != []


def _until(condition: Callable[[], object]) -> None:
    end_s = time.monotonic() + START_TIMEOUT_S
    while not condition():
        assert time.monotonic() < end_s


@pytest.mark.parametrize("is_reached", [_runs_python, _has_started_the_program])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_ends_a_server_that_starts(
    tmp_path: Path, is_reached: Callable[[int], bool], number: signal.Signals
) -> None:
    """The meta service does not exist, so the server would never be ready."""
    flags = [
        "--node-id",
        "b",
        "--meta",
        "127.0.0.1:1",
        "--port",
        "0",
        "--monitor-port",
        "-1",
        "--data-dir",
        str(tmp_path / "data"),
    ]
    env = {"PATH": program_path(), "PYTHONPATH": str(ROOT)}
    container = Process([*NAMESPACE, str(ENTRYPOINT), "server", *flags], tmp_path / "log", env)
    container.spawn()
    _until(lambda: _children(container.pid))
    [first] = _children(container.pid)
    _until(lambda: is_reached(first))
    os.kill(first, number)
    assert container.wait() == 128 + number, container.log


def test_exit_code_and_orphans(tmp_path: Path) -> None:
    """Process 1 removes the orphans that have ended, and exits with the code of the program."""
    program = tmp_path / "program.py"
    program.write_text("""
import subprocess, sys
from pathlib import Path
from mq9.common.process import process_one

process_one.start_program()
orphan = int(subprocess.run(["sh", "-c", "true & echo $!"], stdout=subprocess.PIPE).stdout)
while Path(f"/proc/{orphan}").exists():
    pass
sys.exit(7)
""")
    done = subprocess.run(
        [*NAMESPACE, sys.executable, str(program)],
        env={"PYTHONPATH": str(ROOT)},
        timeout=60,
        check=False,
    )
    assert done.returncode == 7
