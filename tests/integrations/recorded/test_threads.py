"""Frameworks call from threads and event loops of their own, and go on after a run has ended."""

import asyncio
import secrets
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import httpx
import pytest

from mq9.integrations.recorded import recorded, tool
from tests.integrations.frameworks.model_server import plan
from tests.integrations.recorded.conftest import async_model, blocking_model, run_agent

pytestmark = pytest.mark.anyio


def without_context(function, *args):
    with ThreadPoolExecutor() as threads:
        return threads.submit(function, *args).result()


async def test_lost_call_keeps_the_place_where_its_tool_was_wrapped(desk):
    calls = []

    def search(text: str) -> None:
        calls.append(text)

    @tool
    def expert() -> None:
        without_context(tool(search), "in a tool")

    def agent(_prompt: str, task) -> None:
        expert()
        task.step("whole", lambda: without_context(tool(search), "in a step"))
        task.approve("Go on?")
        tool(search)("afterwards")

    task, _ = await desk.finish(agent, "")
    await task.result()
    assert calls == ["in a tool", "in a step", "afterwards"]


async def test_client_that_two_tasks_have_wrapped_belongs_to_neither(desk):
    http = httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200)))
    both_have_wrapped = threading.Barrier(2, timeout=60)

    def agent(_prompt: str) -> None:
        recorded(http)
        both_have_wrapped.wait()
        without_context(http.get, "http://127.0.0.1")
        both_have_wrapped.wait()

    async with desk.client.work(desk.address, agent, concurrency=2):
        tasks = [await desk.submit(each) for each in "ab"]
        await asyncio.gather(*(each.result() for each in tasks))
    for task in tasks:
        assert "model" not in [step.name for step in await task.steps()]


async def test_question_of_a_tool_that_blocks_another_one(desk, models):
    calls = []

    @tool
    async def search(text: str) -> None:
        calls.append(text)

    @tool(approve=True)
    def pay(text: str) -> None:
        calls.append(text)

    async def main(prompt):
        async with async_model(models) as model:
            return await run_agent(model, prompt, {"search": search, "pay": pay})

    def agent(prompt: str) -> str:
        return asyncio.run(main(prompt))

    task, _ = await desk.finish(agent, plan([("search", "a"), ("pay", "b")]))
    await task.result()
    assert (sorted(calls), models.calls) == (["a", "b"], ["model 0", "model 1"])


async def test_tool_with_async_can_call_one_that_blocks_and_asks(desk):
    @tool(approve=True)
    def pay() -> str:
        return "paid"

    @tool
    async def expert() -> str:
        return pay()

    def agent(_prompt: str) -> str:
        return asyncio.run(expert())

    task, _ = await desk.finish(agent, "")
    assert await task.result() == "paid"


async def test_blocking_tool_waits_for_no_call_of_its_loop(desk):
    """Two agents share a loop, and a replay lets the other one come first."""
    calls = []

    @tool
    def search(text: str) -> None:
        calls.append(text)

    @tool
    async def think() -> None:
        pass

    async def main():
        if not calls:
            search("a")
            await think()
            raise OSError("a crash")
        await think()
        search("b")
        search("a")

    def agent(_prompt: str) -> None:
        asyncio.run(main())

    task, _ = await desk.finish(agent, "")
    await task.result()
    assert calls == ["a", "b"]


async def test_calls_after_the_suspension_change_nothing(desk, models):
    calls = []

    def call(function, *args, **keywords):
        try:
            return function(*args, **keywords)
        except BaseException:  # noqa: BLE001  # as some frameworks do
            return "an error"

    def effect(text: str) -> str:
        calls.append(text)
        return secrets.token_hex(4)

    pay, mail = tool(effect, name="pay", approve=True), tool(effect, name="mail")

    def agent(prompt: str) -> str:
        with blocking_model(models) as model:
            paid = call(pay, "pay")
            messages = [{"role": "user", "content": prompt}]
            call(model.chat.completions.create, model="small", messages=messages)
            call(mail, "mail")
            return paid

    task, _ = await desk.finish(agent, plan())
    assert await task.result() != "an error"
    assert (calls, models.calls) == (["pay", "mail"], ["model 0"])


async def test_framework_that_ignores_cancellations_ends(desk):
    ended = []

    @tool(approve=True)
    async def pay() -> str:
        return "paid"

    async def call_tool():
        with suppress(asyncio.CancelledError):
            return await pay()
        return await asyncio.Event().wait()

    async def main():
        async with asyncio.TaskGroup() as group:
            call = group.create_task(call_tool())
        return call.result()

    def agent(_prompt: str) -> str:
        try:
            return asyncio.run(main())
        finally:
            ended.append(True)

    task, _ = await desk.finish(agent, "")
    assert (await task.result(), len(ended)) == ("paid", 2)


async def test_worker_leaves_a_framework_that_never_ends(desk):
    outcomes = []

    @tool(approve=True)
    def pay() -> str:
        return "paid"

    def call_tool(outcome):
        with suppress(BaseException):
            outcome.set_result(pay())

    def agent(_prompt: str) -> str:
        outcomes.append(outcome := Future())
        threading.Thread(target=copy_context().run, args=(call_tool, outcome)).start()
        return outcome.result()

    try:
        task, _ = await desk.finish(agent, "")
    finally:
        outcomes[0].cancel()
    assert await task.result() == "paid"
