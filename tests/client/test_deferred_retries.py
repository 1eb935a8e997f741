"""Which steps run again after a function has deferred or suspended its task."""

import asyncio
from contextlib import suppress

import pytest

import mq9
from mq9.testing import simulate
from mq9.testing.server import MemoryServer
from tests.client.failing_services import Down, Services

pytestmark = pytest.mark.anyio


async def test_batch_that_defers_without_naming_its_error():
    services, delays_s = Services(bob=1), [1]

    async def newsletter(_, task):
        for name in ("ann", "bob", "cy"):
            with suppress(Down):
                await services.step(task, name)
        if delays_s:
            raise mq9.RetryLater(delays_s.pop())

    await simulate(newsletter)
    assert services.used == ["ann", "cy"]


@pytest.mark.parametrize("has_fallback", [False, True])
async def test_on_abort_alone_is_no_fallback(has_fallback):
    services, delays_s = Services(card=1), [1]

    async def order(_, task):
        with suppress(Down):
            await services.step(task, "card")
        await task.on_abort("undo", services.use, "undo")
        if has_fallback:
            await services.step(task, "wallet")
        if delays_s:
            raise mq9.RetryLater(delays_s.pop())

    await simulate(order)
    assert services.used == ["wallet" if has_fallback else "card"]


@pytest.mark.slow
async def test_on_abort_with_the_result_of_an_optional_step():
    """The retry changes the argument, and must not pause the task."""
    services, delays_s, returned = Services(gift=1), [0], asyncio.Queue()

    async def take_back(gift):
        returned.put_nowait(gift)

    async def order(_, task):
        gift = None
        with suppress(Down):
            gift = await services.step(task, "gift")
        await task.on_abort("undo", take_back, gift)
        if delays_s:
            raise mq9.RetryLater(delays_s.pop())
        raise mq9.TaskFailed("sold out")

    with MemoryServer() as server:
        async with mq9.connect(server.url) as client, asyncio.timeout(30):
            box = await client.mailbox_create()
            async with client.work(box, order):
                await client.submit(box, 1)
                assert await returned.get() == "gift"


@pytest.mark.slow
@pytest.mark.parametrize("place", ["function", "item", "timeout"])
async def test_cancellation_between_two_retries_compensates(place):
    services, is_retrying, is_undone = Services(hotel=1), asyncio.Event(), asyncio.Event()

    async def undo():
        is_undone.set()

    async def flight():
        if services.used:
            is_retrying.set()
            await asyncio.Future()
        raise Down

    async def trip(_, task):
        async def book(_=None):
            with suppress(Down):
                await services.step(task, "hotel")
            with suppress(Down):
                await task.step("flight", flight)
            await task.on_abort("undo", undo)
            raise mq9.RetryLater(0)

        if place == "timeout":
            async with task.timeout("day", 86_400):
                await book()
        await (task.map("trips", book, [1]) if place == "item" else book())

    with MemoryServer() as server:
        async with mq9.connect(server.url) as client, asyncio.timeout(30):
            box = await client.mailbox_create()
            async with client.work(box, trip):
                task = await client.submit(box, 1)
                await is_retrying.wait()
                await task.cancel()
                await is_undone.wait()
    assert services.used == ["hotel"]
