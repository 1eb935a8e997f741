"""Limits for the memory that all clients share. The servers are real processes with little memory."""

import contextlib
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from broker_node.base.memory import available_bytes
from mq9.common.process.program import MALLOC_ARENAS
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

MIB = 1 << 20
MEMORY = 64 * MIB
# the allocator keeps some freed memory; without the limits, the processes need far more
GROWTH_MAX = 2 * MEMORY
BLOCK = b"x" * (MIB // 16)


def resident_bytes(server: ServerProcess) -> int:
    return int(Path(f"/proc/{server.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.mark.parametrize(
    ("group", "limits"),
    [
        ("0::/", {"memory.max": "1000\n"}),
        ("0::/pods/broker", {"pods/memory.max": "1000\n", "pods/broker/memory.max": "max\n"}),
        ("4:memory:/docker/1\n0::/", {"memory/memory.limit_in_bytes": "1000\n"}),
        (
            "4:cpu,memory:/pods",
            {
                "memory/pods/memory.limit_in_bytes": "1000",
                "memory/memory.limit_in_bytes": "9223372036854771712",
            },
        ),
    ],
    ids=["v2 container", "v2 parent", "v1 container", "v1 group"],
)
def test_memory_is_the_limit_of_the_container(
    tmp_path: Path, group: str, limits: dict[str, str]
) -> None:
    write(tmp_path / "proc/self/cgroup", group + "\n")
    without_limit = available_bytes(tmp_path)
    for name, text in limits.items():
        write(tmp_path / "sys/fs/cgroup" / name, text)
    assert (available_bytes(tmp_path), without_limit > 1000) == (1000, True)


@pytest.mark.slow
def test_clients_that_do_not_read_share_a_limit(start_server: MakeServer) -> None:
    server = start_server(embedding="none", max_memory=MEMORY, write_deadline_s=600)
    sender = server.raw()
    before = resident_bytes(server)
    for _ in range(60):
        subscriber = server.raw()
        subscriber.sub(b"news")
        subscriber.flush()
    for _ in range(112):  # 7 MiB: less than --max-pending for each
        sender.pub(b"news", BLOCK)
        sender.flush()
    assert resident_bytes(server) - before < GROWTH_MAX
    assert "all buffers together are too large" in server.log


@pytest.mark.slow
def test_incomplete_messages_share_a_limit(start_server: MakeServer) -> None:
    server = start_server(embedding="none", max_memory=MEMORY)
    clients = [server.raw() for _ in range(250)]
    before = resident_bytes(server)
    for client in clients:
        with contextlib.suppress(ConnectionError):  # the broker has closed this connection
            client.send(b"PUB news %d\r\n" % MIB + BLOCK * 16)  # without the end of the line
    server.raw().flush()
    assert resident_bytes(server) - before < GROWTH_MAX
    assert "all buffers together are too large" in server.log


@pytest.mark.slow
def test_mailboxes_in_memory_share_a_limit(start_server: MakeServer) -> None:
    server = start_server(embedding="none", max_memory=MEMORY // 2)
    client = server.raw()
    before = resident_bytes(server)
    for mailbox in ("a", "b"):
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": mailbox, "storage": "memory"})
    client.sub(b"replies")
    errors = set()
    while "STORAGE_FULL" not in errors:
        for name in (b"a", b"b"):
            client.send(b"PUB $mq9.AI.MSG.SEND.%b replies 1\r\nx\r\n" % name * 5_000)
            errors |= {frame.json().get("code") for frame in client.flush()}
        assert resident_bytes(server) - before < MEMORY
    assert errors == {None, "STORAGE_FULL"}


THREADS_THAT_ALLOCATE = """
import ctypes, threading
from mq9.common.process.program import limit_malloc_arenas

limit_malloc_arenas()
barrier = threading.Barrier(7)
for _ in range(6):
    threading.Thread(target=lambda: (bytes(10_000), barrier.wait())).start()
barrier.wait()
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries have no arenas")
@pytest.mark.parametrize(
    ("environ", "arenas"), [({}, MALLOC_ARENAS), ({"MALLOC_ARENA_MAX": "5"}, 5)]
)
def test_threads_do_not_each_keep_their_freed_memory(environ: dict[str, str], arenas: int) -> None:
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name not in ("MALLOC_ARENA_MAX", "GLIBC_TUNABLES")
    }
    command = [sys.executable, "-c", THREADS_THAT_ALLOCATE]
    done = subprocess.run(
        command, env=inherited | environ, capture_output=True, text=True, check=True
    )
    assert done.stderr.count("Arena ") == arenas
