"""The programs and commands of docs/connect/jetstream.md, with a real broker and a real nats-server."""

import asyncio
import re
import shlex
import subprocess
import sys
from pathlib import Path

import nats
import pytest
from nats.js.errors import KeyNotFoundError

from tests.cli.conftest import Cli, environment
from tests.conftest import MakeServer
from tests.support.nats_server import NatsServer, binary

PAGE = (Path(__file__).parents[2] / "docs" / "connect" / "jetstream.md").read_text()
FILE = bytes(range(256)) * 1200  # three chunks

pytestmark = pytest.mark.slow


def block(start: str) -> str:
    [text] = re.findall(rf"^```{start}\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
    return str(text)


def run(name: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", block(f"python\n# {name}"), *arguments]
    env = environment(PYTHONWARNINGS="default", **variables)
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False)


def test_example_and_commands(start_server: MakeServer) -> None:
    server = start_server()
    done = run("example.py", NATS_URL=server.url)
    assert done.stdout == block("text"), done.stderr
    cli = Cli(server.url)
    printed = [cli.ok(*shlex.split(line)[1:]).out for line in block("sh").splitlines()]
    assert ("KV_state" in printed[0], "workers" in printed[1], "two apples" in printed[3]) == (
        True,
        True,
        True,
    )


async def fill(url: str) -> None:
    async with await nats.connect(url) as connection:
        js = connection.jetstream(timeout=60)
        await js.add_stream(name="ORDERS", subjects=["orders.>"])
        for number in range(3):
            headers = {"Nats-Expected-Last-Sequence": str(number), "Shop": "a:b"}
            await js.publish(f"orders.{number}", b"%d" % number, headers=headers)
        await js.delete_msg("ORDERS", 2)
        state = await js.create_key_value(bucket="state")
        await state.update("plan", b"final", last=await state.put("plan", b"draft"))
        await state.put("gone", b"x")
        await state.purge("gone")
        files = await js.create_object_store("files")
        await files.put("report", FILE)
        await files.seal()  # type: ignore[no-untyped-call]  # nats-py has no types for it


async def check(url: str) -> None:
    async with await nats.connect(url) as connection:
        js = connection.jetstream(timeout=60)
        last = await js.get_msg("ORDERS", 2)
        assert (last.subject, last.data, last.headers) == ("orders.2", b"2", {"Shop": "a:b"})
        state = await js.key_value("state")
        assert (await state.get("plan")).value == b"final"
        with pytest.raises(KeyNotFoundError):
            await state.get("gone")
        assert (await (await js.object_store("files")).get("report")).data == FILE
        assert (await js.stream_info("OBJ_files")).config.sealed


@pytest.mark.skipif(binary() is None, reason="nats-server is not installed")
def test_program_copies_from_nats_server(start_server: MakeServer, tmp_path: Path) -> None:
    new = start_server()
    old = NatsServer(tmp_path, "-js", "-sd", str(tmp_path / "old")).start()
    try:
        asyncio.run(fill(old.url))
        done = run("copy_stream.py", old.url, new.url, "ORDERS", "KV_state", "OBJ_files", "ORDERS")
    finally:
        old.stop()
    assert done.stdout == "ORDERS: 2 messages\nKV_state: 2 messages\nOBJ_files: 4 messages\n", (
        done.stderr
    )
    assert "ORDERS: the new stream has messages already" in done.stderr
    asyncio.run(check(new.url))
