"""A mixed tree really has one side of each release, and enforces the list of known failures."""

import pytest

from mq9.common.config.features import FEATURE_LEVEL
from tests.releases.mixed_tree import SIDES, MixedTree
from tests.support.releases import PREVIOUS, skip_without

pytestmark = pytest.mark.slow

PROBE = "tests/client/test_probe.py"
PROBE_SOURCE = """
import json
import socket
import subprocess
import sys
import urllib.request

import pytest

import mq9
from mq9.common.config.features import FEATURE_LEVEL
from mq9.testing.server import MemoryServer


def test_client(shared_server):
    program = "from mq9.common.config.features import *; print(FEATURE_LEVEL)"
    assert int(subprocess.check_output([sys.executable, "-c", program])) == {client_level}
    assert FEATURE_LEVEL == {old_level}


@pytest.mark.server(monitor_port=0)
def test_server(server):
    with urllib.request.urlopen(server.monitor_url + "/varz") as page:
        assert json.load(page)["mq9_feature_level"] == {broker_level}


def greeting(port):
    with socket.create_connection(("127.0.0.1", port)) as link, link.makefile() as lines:
        return lines.readline()


@pytest.mark.anyio
async def test_memory_server():
    with MemoryServer() as server:
        async with mq9.connect(server.url) as client:
            await client.mailbox_create("inbox")
            task = await client.submit("inbox", "later", delay_s=3600)
            server.advance(3600)
            assert not (await task.status()).due_ms
            assert json.loads(greeting(server.port)[5:])["mq9_level"] == {broker_level}


def test_broken():
    raise AssertionError
"""


def run_probe(tree, *listed, kind="open"):
    path = tree.directory / "listed.toml"
    path.write_text(
        f"[[failure]]\nnew = {list(SIDES)}\n"
        f"tests = {[f'{PROBE}::{name}' for name in listed]}\n{kind} = 'the cause'"
    )
    arguments = ["-q", PROBE, f"--known-failures={path}"]
    done = tree.run_tests(arguments, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("side", SIDES)
def test_old_tests_run_with_the_new_side(side, tmp_path):
    skip_without(PREVIOUS)
    tree = MixedTree(side, tmp_path / "tree")
    tree.prepare()
    client_level = FEATURE_LEVEL if side == "client" else PREVIOUS.feature_level
    source = PROBE_SOURCE.format(
        client_level=client_level, old_level=PREVIOUS.feature_level, broker_level=FEATURE_LEVEL
    )
    (tree.directory / PROBE).write_text(source)

    code, output = run_probe(tree, "test_broken")
    assert code == 0, output
    assert "3 passed, 1 xfailed" in output
    assert f"STILL BROKEN {PROBE}::test_broken - open: the cause" in output

    if side == "client":  # The list works alike for both sides.
        code, output = run_probe(tree, "test_broken", "test_client")
        assert (code, f"FAILED {PROBE}::test_client" in output) == (1, True), output
        code, output = run_probe(tree, "test_broken", "test_client", kind="flaky")
        assert (code, "2 passed, 2 xfailed" in output) == (0, True), output
        code, output = run_probe(tree, "test_broken", "test_removed")
        assert (code, "no such test" in output) == (pytest.ExitCode.USAGE_ERROR, True), output
