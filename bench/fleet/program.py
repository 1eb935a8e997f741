"""A process that runs a part of the fleet: `python -m bench.fleet.program URLS FIRST END PER_CLIENT`

It executes each line of its input, `start` or `reconnect`, and then prints this line. It ends with its input.
"""

import asyncio
import json
import os
import sys
from collections.abc import Awaitable, Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Final

import mq9
from mq9.client.requests.commands import CommandClient
from mq9.client.runtime.background import run_on

# in a mass start, the brokers have a backlog, and requests share their commits
AT_ONCE: Final = 512
TIMEOUT_S: Final = 120.0  # of a request: the whole fleet shares one machine with its brokers
KEY: Final = "the agent key of the benchmark"


def name_of(number: int) -> str:
    return f"agent.{number}"


def description_of(number: int) -> str:
    return _descriptions()[number % len(_descriptions())]


@cache
def _descriptions() -> list[str]:
    lines = (Path(__file__).parents[1] / "data/discovery/cards.jsonl").read_bytes().splitlines()
    return [json.loads(line)["description"][:200] for line in lines]


async def echo(text: str) -> str:
    return text


async def for_each(numbers: Iterable[int], function: Callable[[int], Awaitable[object]]) -> None:
    """Call the function for AT_ONCE numbers at a time."""
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await function(number)

    await asyncio.gather(*(work() for _ in range(AT_ONCE)))


async def main(urls: str, first: int, end: int, per_client: int) -> None:
    clients = [await mq9.connect(urls, timeout_s=TIMEOUT_S) for _ in range(first, end, per_client)]

    async def start(number: int) -> None:
        agent = clients[(number - first) // per_client].agent(
            name_of(number), description_of(number), key=KEY
        )
        await agent.__aenter__()
        agent.work(echo).start()

    print("ready", flush=True)
    while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
        if command == "start":
            await for_each(range(first, end), start)
        else:
            await asyncio.gather(
                *(_cut(each) for client in clients for each in (client, client.reading().client))
            )
        print(command, flush=True)
    os._exit(0)  # without a graceful shutdown of each agent


async def _cut(client: CommandClient) -> None:
    """Break the connection, as the restart of a load balancer does."""
    if (link := client.channel.connection.exchange.link) is None:
        return

    async def abort() -> None:
        link.abort()
        await asyncio.wait([link.lost])

    await run_on(link.lost.get_loop(), abort())


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], *map(int, sys.argv[2:])))
