"""The rules of Python programs, commands and meta nodes, with and without MQ9_EDITION."""

import sys
from pathlib import Path

import pytest

from meta_service.members_file import read_members_file
from mq9.access import operator_key
from tests.cli.conftest import COMMAND
from tests.editions.processes import run
from tests.meta.restored_node import NAMES, ROSTER, restore
from tests.support.server import ServerProcess

# The times are such that only the edition decides whether the sleep ends.
POLLER = """
import asyncio, os, signal, sys, mq9
from mq9.client.consumers import termination
termination.EXIT_S, termination.ASYNC_DELAY_S = 0.05, 600

async def main():
    async with mq9.connect(sys.argv[1], timeout_s=60) as client:
        box = await client.mailbox_create()
        await client.send(box, "job")
        try:
            async for message in client.consume(box):
                os.kill(os.getpid(), signal.SIGTERM)
                await message.ack()
                break
            await asyncio.sleep(float(sys.argv[2]))
            print("slept")
        finally:
            print("flushed")

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edition", "sleep_s", "printed"), [("0.8", "600", "flushed\n"), ("", "1", "slept\nflushed\n")]
)
def test_poller_leaves_its_loop_after_sigterm(
    shared_server: ServerProcess, edition: str, sleep_s: str, printed: str
) -> None:
    """LONG_CLEANUP"""
    done = run(sys.executable, "-c", POLLER, shared_server.url, sleep_s, MQ9_EDITION=edition)
    assert (done.returncode, done.stdout) == (0, printed), done.stderr


@pytest.mark.slow
def test_script_checks_that_a_stranger_is_refused(tmp_path: Path) -> None:
    """OPERATOR_LOGIN"""
    home = {"XDG_CONFIG_HOME": str(tmp_path)}
    server = ServerProcess(tmp_path, command=None, environment=home | {"MQ9_TOKEN": "t" * 32})
    server.start()
    try:
        operator_key.read_or_create(server.data_dir)
        command = (*COMMAND, "--server", server.url, "--timeout", "60", "mailbox", "ls")
        codes = [run(*command, MQ9_EDITION=each, **home).returncode for each in ("", "0.8", "8")]
    finally:
        server.stop()
    succeeded, refused, wrong_usage = 0, 4, 2
    assert codes == [succeeded, refused, wrong_usage]


@pytest.mark.parametrize(("edition", "members"), [("0.8", ()), ("", (NAMES,))])
def test_backup_is_restored_onto_one_meta_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, edition: str, members: tuple[object, ...]
) -> None:
    """RESTORED_MEMBERS"""
    monkeypatch.setenv("MQ9_EDITION", edition)
    restore(tmp_path, ROSTER, node="a", raft_host="10.0.0.1")
    assert read_members_file(tmp_path / "new").lists == members
