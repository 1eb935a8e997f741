"""The callers and the service for Restate. Arguments: the ports of the ingress, the admin API and this service, seconds."""

import asyncio
import sys
from typing import Final

import aiohttp
import hypercorn.asyncio
import restate

from bench.steps.load import rates

UNLIMITED: Final = 2**31 - 1
# the server needs some seconds until it accepts a service, and more until it can call it
TRIES_MAX: Final = 240

jobs = restate.Service("jobs")


async def add(number: int) -> int:
    return number + 1


@jobs.handler()
async def job(context: restate.Context, request: list[int]) -> int:
    number, steps = request
    for _ in range(steps):
        number = await context.run_typed("add", add, number=number)
    return number


async def insist(http: aiohttp.ClientSession, url: str, body: object) -> None:
    for left in reversed(range(TRIES_MAX)):
        try:
            async with http.post(url, json=body):
                return
        except aiohttp.ClientError:
            if not left:
                raise
        await asyncio.sleep(0.25)


async def main() -> None:
    ingress, admin, own = (f"127.0.0.1:{port}" for port in sys.argv[1:4])
    config = hypercorn.Config()
    config.bind, config.loglevel = [own], "ERROR"
    config.h2_max_concurrent_streams = config.keep_alive_max_requests = UNLIMITED
    async with asyncio.TaskGroup() as group, aiohttp.ClientSession(raise_for_status=True) as http:
        group.create_task(
            hypercorn.asyncio.serve(
                restate.app([jobs]), config, shutdown_trigger=asyncio.Event().wait
            )
        )
        await insist(http, f"http://{admin}/deployments", {"uri": f"http://{own}"})
        await insist(http, f"http://{ingress}/jobs/job", [0, 0])

        async def run(number: int, steps: int) -> int:
            # so Restate keeps the result, as the other systems do
            headers = {"idempotency-key": str(number)}
            async with http.post(
                f"http://{ingress}/jobs/job", json=[number, steps], headers=headers
            ) as reply:
                return int(await reply.json())

        await rates(run)


if __name__ == "__main__":
    asyncio.run(main())
