"""Status awareness: know the status of every agent, and detect an agent that has died.

Each worker reports its status in two places. One is a mailbox, the board: a new status replaces the previous
one, because both have the name of the worker as their key. A new subscriber first receives the last status of
each worker, and then every change. The other place is the registry, where a registration expires if the agent
sends no report for its time to live. The program kills one worker: its last status remains on the board, but
the registry no longer contains it.

    python docs/examples/status_awareness.py [URL]
"""

import asyncio
import json
import os
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import count
from typing import Any

import nats

import mq9

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
TTL_S = 3  # without a report, the registration expires after this time


async def work(url: str, board: str, name: str) -> None:
    """A worker in its own process: paint fences, and report how many."""
    card = {
        "name": f"{name}.{mq9.Mailbox(board).send_address}",
        "payload": "paints fences",
        "tags": [board],
        "ttl": TTL_S,
    }
    async with mq9.connect(url) as worker:
        await worker.agent_register(card)
        for fences in count(1):
            await asyncio.sleep(0.2)  # the work
            await worker.send(board, {"name": name, "fences": fences}, key=name)
            try:
                await worker.agent_report(
                    {"name": card["name"], "status": "busy", "fences": fences}
                )
            except mq9.NotFound:  # the registration has expired: register again
                await worker.agent_register(card)


async def statuses(url: str, board: str) -> AsyncGenerator[dict[str, Any]]:
    """A dashboard: the stored statuses, then new ones. Any NATS client can subscribe to a mailbox."""
    connection = await nats.connect(url)
    try:
        subscription = await connection.subscribe(f"$mq9.AI.MAILBOX.MSG.{board}.*")
        async for message in subscription.messages:
            yield json.loads(message.data)
    finally:
        await connection.close()


async def watch_until(url: str, board: str, fences: int) -> dict[str, int]:
    """Wait until both workers have painted this many fences, and return the last number of each worker."""
    painted: dict[str, int] = {}
    async with aclosing(statuses(url, board)) as received:
        async for status in received:
            painted[status["name"]] = status["fences"]
            if len(painted) == 2 and min(painted.values()) >= fences:
                break
    return painted


async def registered(client: mq9.Client, board: str) -> list[str]:
    """The names of the workers whose registration has not expired."""
    return sorted(
        agent["name"].partition(".")[0] for agent in await client.agent_discover(tags=[board])
    )


async def main(url: str = URL, *role: str) -> None:
    """Run two workers and two dashboards. With `role`, run one worker: the first process starts the others in
    this way."""
    if role:
        await work(url, *role)
        return
    async with mq9.connect(url) as client:
        board = await client.mailbox_create(ttl_s=3600)
        start = [sys.executable, __file__, url, board]
        ada, bob = [await asyncio.create_subprocess_exec(*start, name) for name in ("ada", "bob")]
        try:
            await watch_until(url, board, 3)
            print(
                f"dashboard: both are painting; registered: {', '.join(await registered(client, board))}"
            )
            bob.kill()
            while "bob" in await registered(client, board):
                await asyncio.sleep(0.1)
            painted = await watch_until(url, board, 3)
            print(
                f"new dashboard: ada is at fence {painted['ada']}, the last status of bob is fence {painted['bob']}"
            )
            print(f"result: bob has died; registered: {', '.join(await registered(client, board))}")
        finally:
            ada.kill()
            await asyncio.gather(ada.wait(), bob.wait())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
