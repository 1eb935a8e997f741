"""An agent whose error the function has caught runs again only if the attempt fails for it."""

import asyncio
from contextlib import suppress

import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations.pydantic_ai import run_agent
from mq9.testing import simulate
from mq9.testing.server import MemoryServer
from tests.client.failing_services import Down, Services

pytestmark = pytest.mark.anyio


async def ask_agent(services):
    async def respond(_messages, _info):
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart(await services.use("model"))])

    await run_agent(pydantic_ai.Agent(FunctionModel(respond), name="a"), "Hi", stream=False)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["no reply: {}", "{}", "{!r}", "from None"])
async def test_agent_runs_again_after_an_alert(form):
    services = Services(model=2)

    async def support(_, task):
        try:
            return await ask_agent(services)
        except Down as failure:
            await services.step(task, "alert")
            if form == "from None":
                raise RuntimeError("no reply") from None
            raise RuntimeError(form.format(failure))  # noqa: B904  # as programs do

    await simulate(support, attempts=3)
    assert services.used == ["alert", "model"]


@pytest.mark.slow
@pytest.mark.parametrize("step", ["alert", "refund"])
async def test_handler_that_does_not_name_the_error(step):
    """The client cannot tell an alert from a refund, after which the agent would pay twice."""
    services, problems = Services(model=1), ["no reply" if step == "alert" else "no stock"] * 3

    async def support(_, task):
        try:
            await ask_agent(services)
        except Down:
            await services.step(task, step)
            if problems:
                raise RuntimeError(problems.pop())  # noqa: B904  # as programs do

    await simulate(support, attempts=4)
    assert services.used == [step]


@pytest.mark.slow
async def test_later_outage_with_the_same_words_repeats_no_agent():
    services = Services(model=1, embedding_model=1)

    async def support(_, task):
        try:
            await ask_agent(services)
        except Down:
            await services.step(task, "refund")
        await services.use("embedding_model")

    await simulate(support, attempts=2)
    assert services.used == ["refund", "embedding_model"]


@pytest.mark.slow
@pytest.mark.parametrize(("call", "remedy"), [("agent", "from error"), ("subtask", "in a loop")])
async def test_task_that_defers_for_a_failed_agent_says_so(call, remedy):
    services, delays_s, has_deferred = Services(model=1), [3600, *[0] * 5], asyncio.Event()

    async def refuse(_):
        raise mq9.TaskFailed("closed")

    async def support(_, task):
        with suppress(Down, mq9.TaskFailed):
            await (ask_agent(services) if call == "agent" else task.call(bank, "pay"))
        await services.step(task, "alert")
        if len(delays_s) == 1:
            has_deferred.set()
        raise mq9.RetryLater(delays_s.pop())

    with MemoryServer() as server:
        async with mq9.connect(server.url, timeout_s=60) as client:
            box, bank = await client.mailbox_create(), await client.mailbox_create()
            async with client.work(bank, refuse), client.work(box, support):
                task = await client.submit(box, 1)
                await has_deferred.wait()
                while (status := await task.status()).waiting_code != "sleep":
                    assert not status.has_ended
    assert remedy in status.waiting


@pytest.mark.slow
@pytest.mark.parametrize("accident", ["step", "I/O", "other", "later"])
async def test_agent_does_not_run_after_its_fallback(accident):
    services = Services(model=1, stock=3)

    async def support(_, task):
        try:
            await ask_agent(services)
        except Down:
            await services.step(task, "refund")
            if accident == "step":
                await services.step(task, "stock")
            elif accident != "later":
                await services.use("stock", ConnectionError if accident == "I/O" else Down)
        if accident == "later":
            await services.use("stock")

    await simulate(support, attempts=4)
    assert services.used == ["refund", "stock"]
