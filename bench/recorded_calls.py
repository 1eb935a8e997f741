"""The worker's CPU time for a recorded request, beside a plain step with the same result.

python -m bench.recorded_calls [--calls 200 2000]

The provider is a function in this process, so each row subtracts the cost of the HTTP client alone.
"""

import argparse
import asyncio
import json
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import httpx

import mq9
from bench.hardware import print_hardware
from mq9.integrations.recorded import recorded, tool
from tests.support.server import ServerProcess

REPLY = json.dumps(
    {
        "choices": [{"message": {"content": "word " * 200}, "finish_reason": "stop"}],
        "usage": {"prompt_tokens": 500, "completion_tokens": 200},
    }
)
Call = Callable[[int], Awaitable[object]]


def poster(http: httpx.AsyncClient) -> Callable[[int], Awaitable[str]]:
    """Return a function that sends one request, and returns the body of its response."""

    async def post(number: int) -> str:
        body = {"model": "small", "messages": [{"content": f"{number} " + "word " * 400}]}
        return (await http.post("http://127.0.0.1/v1/chat/completions", json=body)).text

    return post


def new_http() -> httpx.AsyncClient:
    """Return a client whose provider always gives `REPLY`."""
    return httpx.AsyncClient(
        transport=httpx.MockTransport(lambda _request: httpx.Response(200, text=REPLY))
    )


async def cpu_us(call: Call, calls: int) -> float:
    """Return the CPU time of one of these calls, in all threads of the process."""
    started_s = time.process_time()
    for number in range(calls):
        await call(number)
    return (time.process_time() - started_s) / calls * 1e6


async def first_run_and_replay_us(client: mq9.Client, call: Call, calls: int) -> list[float]:
    """Run the calls in a task, and then replay them in its second attempt."""
    times_us: list[float] = []

    async def function(_input: str) -> None:
        times_us.append(await cpu_us(call, calls))
        if len(times_us) == 1:
            raise mq9.RetryLater(0)

    address = await client.mailbox_create()
    async with client.work(address, function):
        await (await client.submit(address, "")).result()
    return times_us


async def measure(url: str, counts: list[int]) -> None:
    """Print one row for each kind of call and each count."""
    post = poster(new_http())

    async def reply(_number: int) -> str:
        return REPLY

    # For each kind: the call, and whether its first run includes the HTTP client.
    kinds: dict[str, tuple[Call, bool]] = {
        "step around a request": (lambda n: mq9.current_task().step("model", post, n), True),
        "recorded request": (poster(recorded(new_http())), True),
        "step": (lambda n: mq9.current_task().step("reply", reply, n), False),
        "recorded tool": (tool(reply), False),
    }
    print("| call | calls | added in the first run | replay |\n| --- | --- | --- | --- |")
    async with mq9.connect(url) as client:
        for calls in counts:
            http_us = await cpu_us(post, calls)
            for name, (call, has_http) in kinds.items():
                first_us, replay_us = await first_run_and_replay_us(client, call, calls)
                added_us = first_us - http_us * has_http
                print(f"| {name} | {calls} | {added_us:.0f} µs | {replay_us:.0f} µs |")


def main() -> None:
    """Start a server, and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, nargs="+", default=[200, 2000])
    options = parser.parse_args()
    print_hardware()
    with tempfile.TemporaryDirectory() as directory:
        server = ServerProcess(Path(directory), embedding="none").start()
        try:
            asyncio.run(measure(server.url, options.calls))
        finally:
            server.stop()


if __name__ == "__main__":
    main()
