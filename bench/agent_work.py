"""The work of agents in a cluster, with clients on all three servers. See `bench.cluster`."""

import asyncio
import itertools
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

import nats
from nats.aio.msg import Msg
from nats.js import JetStreamContext

import mq9
from bench.broker import MANY, SETTLE_S, Load
from bench.jetstream_cluster import JetStreamCluster
from bench.mq9_cluster import Mq9Cluster
from bench.systems import HOST, Box, used_s
from bench.tasks import double

AT_REST: Final = "at rest"
WORKERS: Final = 30  # each has a mailbox
OPEN_TASKS: Final = 48
WARM_S: Final = 0.5  # files grow, and caches fill

Cluster = Mq9Cluster | JetStreamCluster
Result = dict[str, Any]
# the number of the caller and that of the task -> its result
RunTask = Callable[[int, int], Awaitable[object]]


def measure_all(
    system: Cluster, load: Load, agents: int, size: int, seconds: float
) -> Iterator[tuple[str, Result]]:
    """Each row once, on a new cluster. The consumers of the agents come last, because those of JetStream are never idle."""
    ports = ",".join(map(str, system.ports))
    run = partial(load.run, seconds=seconds, pids=system.pids())

    def send(mailbox: str, duration_s: float) -> Result:
        subject, good = system.send_arguments([Box(mailbox, {})])
        return run("send", ports, subject, 64, 16, size, duration_s, good, system.id_header)

    def ask(pairs: int) -> Result:
        good = system.send_arguments([])[1]
        return run(
            f"ask-{system.name}",
            ports,
            "agent",
            agents,
            pairs,
            size,
            seconds,
            good,
            system.id_header,
        )

    system.add_mailboxes("m", MANY)
    send(f"m.#{MANY}", WARM_S)
    yield f"SEND to {MANY:,}", send(f"m.#{MANY}", seconds)
    yield "SEND to one", send("m.0", seconds)
    system.add_mailboxes("task", WORKERS, "push")
    system.add_mailboxes("result", len(system.ports), "push")
    yield (
        "task",
        asyncio.run(
            measure_tasks(
                system.ports, system.pids(), seconds, is_mq9=isinstance(system, Mq9Cluster)
            )
        ),
    )
    system.add_mailboxes("agent", agents, "pull")
    yield AT_REST, {"percent": 100 * ask(0)["server_s"] / seconds}
    for pairs in (10, agents // 2):
        yield f"exchange, {pairs} pairs", ask(pairs)


async def measure_tasks(
    ports: list[int], pids: list[int], seconds: float, *, is_mq9: bool
) -> Result:
    """Needs the mailboxes `task.N` for the workers, and `result.N` for the caller at each port."""
    urls, numbers = [f"nats://{HOST}:{port}" for port in ports], itertools.count()

    async def call(run_task: RunTask, caller: int, until_s: float) -> list[float]:
        times_s = []
        while (started_s := time.monotonic()) < until_s:
            number = next(numbers)
            assert await run_task(caller, number) == 2 * number
            times_s.append(time.monotonic() - started_s)
        return times_s

    async def call_all(run_task: RunTask, until_s: float) -> list[float]:
        calls = (call(run_task, each % len(urls), until_s) for each in range(OPEN_TASKS))
        return sorted(itertools.chain(*await asyncio.gather(*calls)))

    async with AsyncExitStack() as stack, asyncio.timeout(seconds + SETTLE_S):
        run_task = await (_mq9_workers if is_mq9 else _jetstream_workers)(stack, urls)
        await call_all(run_task, time.monotonic() + WARM_S)
        before_s, started_s = used_s(pids), time.monotonic()
        times_s = await call_all(run_task, started_s + seconds)
        return {
            "messages": len(times_s),
            "rate": len(times_s) / (time.monotonic() - started_s),
            "p99_us": 1e6 * times_s[len(times_s) * 99 // 100],
            "server_s": used_s(pids) - before_s,
        }


async def _mq9_workers(stack: AsyncExitStack, urls: list[str]) -> RunTask:
    clients = [await stack.enter_async_context(mq9.connect(url)) for url in 2 * urls]
    group = await stack.enter_async_context(asyncio.TaskGroup())

    async def work(number: int) -> None:
        await clients[len(urls) + number % len(urls)].work(f"task.{number}", double, concurrency=8)

    async def run_task(caller: int, number: int) -> object:
        task = await clients[caller].submit(f"task.{number % WORKERS}", str(number))
        return await task.result()

    for number in range(WORKERS):
        stack.callback(group.create_task(work(number)).cancel)
    return run_task


async def _jetstream_workers(stack: AsyncExitStack, urls: list[str]) -> RunTask:
    """JetStream has no tasks. It stores a message for the worker and one for the caller, and both are acknowledged."""
    clients = [await stack.enter_async_context(await nats.connect(url)) for url in 2 * urls]
    streams = [client.jetstream() for client in clients]
    group = await stack.enter_async_context(asyncio.TaskGroup())
    results: dict[int, asyncio.Future[int]] = {}

    async def publish(stream: JetStreamContext, subject: str, number: int, value: int) -> None:
        await stream.publish(
            f"load.{subject}",
            b"[%d,%d]" % (number, value),
            headers={JetStreamCluster.id_header: str(number)},
        )

    async def work(stream: JetStreamContext, message: Msg) -> None:
        number, caller = json.loads(message.data)
        await publish(stream, f"result.{caller}", number, await double(number))
        await message.ack()

    async def on_task(stream: JetStreamContext, message: Msg) -> None:
        # the callbacks of a subscription run one after the other
        group.create_task(work(stream, message))

    async def on_result(message: Msg) -> None:
        number, value = json.loads(message.data)
        if number in results:
            results.pop(number).set_result(value)
        await message.ack()

    async def run_task(caller: int, number: int) -> object:
        result = results[number] = asyncio.Future()
        await publish(streams[caller], f"task.{number % WORKERS}", number, caller)
        return await result

    for number in range(WORKERS):
        host = len(urls) + number % len(urls)
        await clients[host].subscribe(f"push.task.{number}", cb=partial(on_task, streams[host]))
    for caller in range(len(urls)):
        await clients[caller].subscribe(f"push.result.{caller}", cb=on_result)
    return run_task
