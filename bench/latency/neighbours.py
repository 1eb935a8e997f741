"""Another client of the same servers, whose large requests can delay the measured messages.

It has a process of its own, so that its work does not delay the measured clients.
"""

import asyncio
import json
import os
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import nats
from nats.aio.client import Client

from bench.broker import LoadFailed
from bench.latency.servers import TOKEN, Servers
from bench.systems import HOST
from bench.workloads.servers import PATIENCE_S
from tests.support.process import Process

OLD_MESSAGES: Final = 1000  # in the mailbox or stream `old`
_CHANCE: Final = random.Random(1)  # Both processes need the same words.
WORDS: Final = [
    "".join(_CHANCE.choices("etaoinshrdlucmfw", k=_CHANCE.randint(3, 9))) for _ in range(500)
]
# A compressed picture looks random after its header.
_PHOTO: Final = b"\xff\xd8\xff\xe0\0\x10JFIF\0" + _CHANCE.randbytes(1_000_000)

Job = Callable[[], Awaitable[object]]


@asynccontextmanager
async def running_neighbour(kind: str, servers: Servers, directory: Path) -> AsyncIterator[None]:
    """Run the neighbour `bulk` or `registry`. The block begins after its first round."""
    if not servers.is_mq9:
        kind = "jetstream"
    command = [sys.executable, "-m", __name__, kind, servers.url(0), str(servers.monitor_port)]
    process = Process(command, directory / "neighbour.log", dict(os.environ))
    process.spawn()
    try:
        await asyncio.to_thread(process.read_line, PATIENCE_S)
        yield
        if not process.running:
            raise LoadFailed(f"the neighbour has failed:\n{process.log}")
    finally:
        process.kill()


async def _ask(client: Client, command: str, body: bytes | dict[str, object]) -> None:
    payload = body if isinstance(body, bytes) else json.dumps(body).encode()
    reply = await client.request(f"$mq9.AI.{command}", payload, PATIENCE_S)
    if not reply.data.startswith(b'{"error":""'):
        raise LoadFailed(f"{command}: {reply.data[:300]!r}")


async def _read_page(port: int, path: str) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(f"GET {path} HTTP/1.0\r\nHost: {HOST}\r\n\r\n".encode())
    status, _, _ = (await reader.read()).partition(b"\r\n")
    writer.close()
    if b" 200 " not in status:
        raise LoadFailed(f"{path}: {status!r}")


async def _read_stream(client: Client) -> None:
    reader = await client.jetstream(timeout=PATIENCE_S).pull_subscribe("old", stream="old")
    await reader.fetch(OLD_MESSAGES, timeout=PATIENCE_S)
    await reader.unsubscribe()


def _jobs_of(kind: str, client: Client, monitor_port: int) -> list[Job]:
    """Return the requests of one second."""
    if kind == "jetstream":
        return [
            partial(client.jetstream(timeout=PATIENCE_S).publish, "documents", _PHOTO),
            partial(_read_page, monitor_port, "/jsz?consumers=1"),
            partial(_read_stream, client),
        ]
    if kind == "registry":
        search = {"text": " ".join(WORDS[:5]), "explain": True, "limit": 50}
        return [
            partial(_ask, client, "AGENT.DISCOVER", search),
            partial(_ask, client, "AGENT.DISCOVER", {"limit": 1000}),
        ]
    long_read: dict[str, object] = {"deliver": "earliest", "config": {"num_msgs": OLD_MESSAGES}}
    return [
        partial(_ask, client, "MSG.SEND.documents", _PHOTO),
        partial(_read_page, monitor_port, "/metrics"),
        partial(_ask, client, "MSG.FETCH.old", long_read),
    ]


async def _disturb(kind: str, url: str, monitor_port: int) -> None:
    """Spread the jobs over each second, and print a line after each round. Ends with the server."""
    client = await nats.connect(url, token=TOKEN, allow_reconnect=False)
    jobs = _jobs_of(kind, client, monitor_port)
    while True:
        for job in jobs:
            await asyncio.gather(job(), asyncio.sleep(1 / len(jobs)))
        print(flush=True)


if __name__ == "__main__":
    asyncio.run(_disturb(sys.argv[1], sys.argv[2], int(sys.argv[3])))
