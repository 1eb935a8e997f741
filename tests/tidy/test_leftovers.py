"""Open sockets of a failed test do not make another test fail: a pytest run with and without the plugin."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tidy.sources import ROOT

# This happened in CI: a test timed out with open connections. Later another test failed, which freed the
# traceback of the first. The garbage collector then found the connections during a third test, and that test
# failed too.
RUN = """
import asyncio, gc, socket

async def time_out():
    server = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    links = [await asyncio.open_connection("127.0.0.1", port) for _ in range(3)]
    raise TimeoutError

def test_with_a_timeout():
    asyncio.run(time_out())

def test_without_sockets():
    gc.collect()

def test_with_a_failed_assertion():
    listener = socket.create_server(("127.0.0.1", 0))
    assert False

def test_also_without_sockets():
    gc.collect()

def test_that_passes_with_an_open_socket():
    socket.create_server(("127.0.0.1", 0))
"""

NO_PLUGINS = [
    argument
    for name in ("asyncio", "cacheprovider", "randomly")
    for argument in ("-p", f"no:{name}")
]


@pytest.mark.slow
@pytest.mark.parametrize(("plugin", "passed"), [(["-p", "tests.support.leftovers"], 2), ([], 0)])
def test_only_tests_with_open_sockets_fail(plugin: list[str], passed: int, tmp_path: Path) -> None:
    (tmp_path / "test_run.py").write_text(RUN)
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", *NO_PLUGINS, *plugin]
    environ = {**os.environ, "PYTHONPATH": str(ROOT)}
    result = subprocess.run(
        [*command, "--rootdir", str(tmp_path), str(tmp_path)],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )
    counted = re.search(r"3 failed, (\d) passed", result.stdout)
    assert (int(counted[1]) if counted else 0) == passed, result.stdout
