"""The same awaitables with and without an event loop."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from broker_node.base.coroutines import Runner, gather, spawn, wait
from mq9.errors import Mq9Error, error

Callbacks = list[Callable[..., None]]


def test_results_have_the_order_of_the_starts() -> None:
    callbacks: Callbacks = []
    results: list[Any] = []
    spawn(
        gather([callbacks.append, lambda done: done("at once"), callbacks.append]), results.append
    )
    callbacks[1]("last")
    callbacks[1]("repeated")
    assert not results
    callbacks[0]("first")
    assert results == [["first", "at once", "last"]]


def test_error_is_raised_and_becomes_the_result() -> None:
    async def work() -> str:
        await wait(lambda done: done(error("UNAVAILABLE", reason="test")))
        return "continued"

    results: list[Any] = []
    spawn(work(), results.append)
    assert [each.code for each in results] == ["UNAVAILABLE"]


def test_cancelled_coroutine_ends_at_its_await() -> None:
    callbacks: Callbacks = []
    events: list[object] = []

    async def work(*, cancels_itself: bool) -> None:
        try:
            if cancels_itself:
                runner.cancel()
            await wait(callbacks.append)
            events.append("continued")
        finally:
            events.append("closed")

    for cancels_itself in (False, True):
        runner = Runner(work(cancels_itself=cancels_itself), events.append)
        runner.resume()
        if not cancels_itself:
            runner.cancel()
        callbacks.pop()()
    assert events == ["closed", "closed"]


def test_asyncio_task_waits_for_a_spawned_coroutine() -> None:
    async def work() -> None:
        later = asyncio.get_running_loop().call_soon
        assert await wait(spawn, wait(lambda done: later(done, 7))) == 7
        with pytest.raises(Mq9Error, match="UNAVAILABLE"):
            await wait(lambda done: later(done, error("UNAVAILABLE", reason="test")))

    asyncio.run(work())
