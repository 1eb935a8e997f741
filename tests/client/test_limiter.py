"""Requests that become due together share permits, also with those of the other clients of their event loop."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import cast

import pytest
from anyio.lowlevel import checkpoint

from mq9.client.requests.limiter import AT_ONCE, AT_ONCE_MIN, AT_ONCE_PER_LOOP, RequestLimiter
from mq9.client.transport.connection import Connection

pytestmark = pytest.mark.anyio


class Requests:
    """The requests of one client. Each runs until `reply`."""

    def __init__(self, count: int, permit_s: float, *, is_online: bool) -> None:
        self.running: list[asyncio.Event] = []
        self._limiter = RequestLimiter(
            cast("Connection", SimpleNamespace(is_online=is_online)), permit_s
        )
        self.tasks = [asyncio.create_task(self._request()) for _ in range(count)]

    async def _request(self) -> None:
        async with self._limiter.take():
            self.running.append(replied := asyncio.Event())
            await replied.wait()

    def reply(self) -> None:
        while self.running:
            self.running.pop().set()


class Program:
    def __init__(self) -> None:
        self.clients: list[Requests] = []

    async def add(self, count: int, permit_s: float = 3600, *, is_online: bool = True) -> Requests:
        self.clients.append(Requests(count, permit_s, is_online=is_online))
        await run_ready()
        return self.clients[-1]

    async def cancel(self) -> None:
        tasks = [task for client in self.clients for task in client.tasks]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def run_ready() -> None:
    for _ in range(5):
        await checkpoint()


@pytest.fixture
async def program() -> AsyncIterator[Program]:
    yield (instance := Program())
    await instance.cancel()


async def test_many_clients_do_not_flood_their_event_loop(program: Program) -> None:
    clients = [await program.add(2 * AT_ONCE) for _ in range(16)]
    for client in clients:
        client.reply()
    await run_ready()
    assert sum(len(client.running) for client in clients) == AT_ONCE_PER_LOOP
    await program.cancel()
    assert len((await program.add(2 * AT_ONCE)).running) == AT_ONCE


async def test_clients_without_a_broker_do_not_block_another_one(program: Program) -> None:
    for _ in range(AT_ONCE_PER_LOOP):
        await program.add(1, is_online=False)
    assert len((await program.add(AT_ONCE)).running) == AT_ONCE_MIN


async def test_canceled_request_takes_no_place(program: Program) -> None:
    client = await program.add(2 * AT_ONCE + 1)
    client.tasks[AT_ONCE].cancel()
    client.reply()
    await run_ready()
    assert len(client.running) == AT_ONCE


@pytest.mark.parametrize(("is_online", "running"), [(True, AT_ONCE + 1), (False, AT_ONCE)])
async def test_slow_request_gives_up_its_place_only_while_connected(
    program: Program, is_online: bool, running: int
) -> None:
    client = await program.add(AT_ONCE + 1, permit_s=0, is_online=is_online)
    assert len(client.running) == running
