"""At a terminal, a bulk action changes only the tasks that its question has counted."""

import asyncio
import os
import select
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import mq9
from mq9.testing.server import MemoryServer
from tests.cli.conftest import COMMAND, TIMEOUT_S, Cli
from tests.support.tenants import key_of, tenant_lines, write_document

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@contextmanager
def terminal(cli: Cli, *words: str) -> Iterator[int]:
    ours, theirs = os.openpty()
    command = [*COMMAND, *words]
    with subprocess.Popen(command, env=cli.env, stdin=theirs, stdout=theirs, stderr=theirs):
        os.close(theirs)
        try:
            yield ours
        finally:
            os.close(ours)


def read_until(descriptor: int, end: str) -> str:
    shown = ""
    while end not in shown:
        assert select.select([descriptor], [], [], TIMEOUT_S)[0], shown
        shown += os.read(descriptor, 4096).decode()
    return shown


async def test_confirmation_covers_only_the_counted_tasks(tmp_path: Path) -> None:
    access = write_document(tmp_path / "access", tenant_lines("acme"))
    with MemoryServer(access_file=str(access)) as server:
        cli = Cli(server.url)
        cli.env["MQ9_TOKEN"] = key_of("acme")
        async with mq9.connect(server.url, token=key_of("acme")) as client:
            for name in "ab":
                await client.mailbox_create(name)
            old = await asyncio.gather(*(client.submit(name, "old") for name in "a" * 101 + "b"))
            with terminal(cli, "task", "cancel", "--state", "open") as ours:
                await asyncio.to_thread(read_until, ours, "Cancel 102 tasks?")
                new = [await client.submit(name, "new") for name in "ab"]
                await old[0].cancel()
                os.write(ours, b"y\n")
                shown = await asyncio.to_thread(read_until, ours, "tasks canceled")
            assert "1 task not canceled: somebody else acted first" in shown
            assert "101 of 102 tasks canceled" in shown
            assert [(await each.status()).state for each in new] == ["submitted"] * 2
