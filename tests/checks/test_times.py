"""The record of the times of tests."""

from pathlib import Path

import pytest

from tests.checks.pytest_runs import run

pytestmark = pytest.mark.slow

TESTS = """
import subprocess, sys

SERVER = "import time\\nwhile time.process_time() < 0.4: pass\\nprint(flush=True)\\ninput()"
servers = []

def test_leaves_a_server():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    servers.append(subprocess.Popen([sys.executable, "-c", SERVER], **pipes))
    servers[0].stdout.readline()

def test_other():
    pass
"""


@pytest.mark.skipif(
    not Path("/proc/thread-self/children").exists(),
    reason="this kernel does not list child processes",
)
def test_cpu_time_includes_a_server_that_still_runs(tmp_path):
    assert run(tmp_path, TESTS, "-p", "tests.support.times", "--times=times").returncode == 0
    rows = [line.split("\t") for line in (tmp_path / "times").read_text().splitlines()]
    cpu_s = {name.partition("::")[2]: float(cpu) for _, cpu, name in rows}
    assert cpu_s.keys() == {"test_leaves_a_server", "test_other"}
    assert cpu_s["test_leaves_a_server"] > 0.3
