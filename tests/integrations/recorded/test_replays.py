"""Recorded calls beside the other features of a task, and what a replay cannot restore."""

import asyncio
import secrets
from contextlib import suppress

import httpx
import openai
import pytest
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import mq9
from mq9.client.agents.replay_check import check_replay
from mq9.client.data.keys import new_key
from mq9.integrations.pydantic_ai import agent_worker
from mq9.integrations.recorded import recorded, tool
from tests.integrations.frameworks.model_server import plan
from tests.integrations.frameworks.watching import next_question
from tests.integrations.recorded.conftest import run_agent

pytestmark = pytest.mark.anyio


async def notices_of(task):
    return [step.error for step in await task.steps() if step.kind == "warning"]


class Context:
    """The state of a framework."""


@pytest.mark.parametrize(
    ("argument", "ignore", "notices"),
    [(Context, [], 1), (dict, [], 1), (Context, ["state"], 0), (tuple, [], 0)],
)
async def test_state_that_a_replay_would_lose_has_a_notice(desk, argument, ignore, notices):
    @tool(ignore=ignore)
    async def note(state: object) -> None:
        if isinstance(state, dict):
            state["note"] = 1

    async def agent(_prompt: str) -> None:
        await note(argument())

    task, _ = await desk.finish(agent, "")
    assert ["`state`" in each for each in await notices_of(task)] == [True] * notices


@pytest.mark.parametrize("varies", [False, True])
async def test_parallel_requests_that_are_sent_again_have_a_notice(desk, models, model, varies):
    async def agent(prompt: str, task) -> None:
        prompts = [f"{secrets.token_hex(4) if varies else each} {prompt}" for each in "xy"]
        await asyncio.gather(*(run_agent(model, each, {}) for each in prompts))
        await task.approve("Send?")

    task, _ = await desk.finish(agent, plan())
    has_notice = any("has not used 2 finished calls" in each for each in await notices_of(task))
    assert (len(models.calls), has_notice) == (4 if varies else 2, varies)


async def test_request_after_a_new_tool_gets_no_other_response(desk):
    """Two agents never overlap, and the replay lets the first one run ahead."""
    echo = httpx.MockTransport(lambda request: httpx.Response(200, content=request.content))
    http, runs = recorded(httpx.AsyncClient(transport=echo)), []

    async def say(text):
        return (await http.post("http://127.0.0.1", content=text)).text

    @tool
    async def search() -> None:
        pass

    async def agent(_prompt: str) -> list[str]:
        runs.append(await say("a 1"))
        if len(runs) == 1:
            await say("b 1")
            raise OSError("a crash")
        await search()
        return [await say("a 2"), await say("b 1")]

    task, _ = await desk.finish(agent, "")
    assert await task.result() == ["a 2", "b 1"]


async def test_tool_in_an_error_handler_allows_the_retry(desk, models, model):
    models.outcomes["model 0"] = [500]

    @tool
    async def report() -> None:
        pass

    async def agent(prompt: str) -> str:
        try:
            return await run_agent(model, prompt, {})
        except openai.APIError:
            await report()
            raise

    task, _ = await desk.finish(agent, plan())
    assert ((await task.status()).state, models.calls) == ("completed", ["model 0"] * 2)


async def test_replay_passes_a_tool_that_the_framework_has_cancelled(desk):
    calls = []

    @tool
    async def search(text: str) -> None:
        calls.append(text)
        if calls == ["slow"]:
            limit.reschedule(0)
            await asyncio.Event().wait()

    async def agent(_prompt: str, task) -> None:
        nonlocal limit
        with suppress(TimeoutError):
            async with asyncio.timeout(600) as limit:
                await search("slow")
        await search("quick")
        await task.approve("Send?")

    limit = None
    task, _ = await desk.finish(agent, "")
    await task.result()
    assert calls.count("quick") == 1


async def test_equal_calls_after_a_snapshot_are_new(desk, models, model):
    keys = []

    @tool(approve=True)
    async def pay(text: str) -> None:
        keys.append(mq9.current_task().step_key)

    async def agent(prompt: str, task) -> None:
        for turn in range(task.snapshot or 0, 3):
            await run_agent(model, prompt, {"pay": pay})
            await task.save(turn + 1)

    task, questions = await desk.finish(agent, plan([("pay", "c")]))
    status = await task.status()
    assert (status.state, status.warnings, len(models.calls)) == ("completed", 0, 6)
    assert len(questions) == len(set(keys)) == len(keys) == 3


async def test_large_response_and_result_are_replayed(desk):
    def large():
        return secrets.token_hex(1024 * 1024)

    transport = httpx.MockTransport(lambda _: httpx.Response(200, text=large()))
    http, seen = recorded(httpx.AsyncClient(transport=transport)), []

    @tool
    async def read(_text: str) -> str:
        return large()

    async def agent(_prompt: str, task) -> None:
        text = (await http.post("http://127.0.0.1")).text
        seen.append(hash((text, await read(text))))
        await task.approve("Send?")

    await desk.finish(agent, "")
    assert seen == [seen[0]] * 2


async def test_replay_check_finds_a_renamed_tool_and_calls_nothing(desk, models, model):
    calls = []

    async def effect(text: str) -> None:
        calls.append(text)

    def agent_with(name):
        tools = {"search": tool(effect, name=name), "pay": tool(effect, name="pay", approve=True)}

        async def agent(prompt: str) -> str:
            return await run_agent(model, prompt, tools)

        return agent

    async with desk.working(agent_with("search")):
        task = await desk.submit(plan([("search", "a")], [("pay", "b")]))
        await desk.waiting_for(task, "answer")
    for name, pauses in ("search", False), ("find", True):
        reports = await check_replay(desk.client, desk.address, agent_with(name))
        assert any(each.problem for each in reports) == pauses, reports
    assert (calls, models.calls) == (["a"], ["model 0", "model 1"])


async def test_adapter_records_each_call_once(desk, models, model):
    calls = []

    @tool
    async def search(text: str) -> None:
        calls.append(text)

    chat = OpenAIChatModel("small", provider=OpenAIProvider(openai_client=model))
    run = agent_worker(Agent(chat, name="tester", tools=[search]))

    async def agent(prompt: str, task) -> None:
        await run(prompt)
        await task.approve("Send?")

    task, _ = await desk.finish(agent, plan([("search", "a")]))
    status = await task.status()
    assert (status.state, status.usage.model_calls, status.warnings) == ("completed", 2, 0)
    assert (calls, models.calls) == (["a"], ["model 0", "model 1"])


async def test_sealed_task_shows_nothing_of_its_calls(desk, shared_server, models, model):
    @tool(approve=True)
    async def confidential(text: str) -> str:
        return text

    async def agent(prompt: str) -> str:
        return await run_agent(model, prompt, {"confidential": confidential}, stream=True)

    key = new_key("agent").private_line()
    async with mq9.connect(shared_server.url, key=key) as client, client.work(desk.address, agent):
        prompt = plan([("confidential", "confidential")])
        task = await client.submit(desk.address, prompt, seal_for="agent")
        await task.answer(True, question=await next_question(task))
        assert "<confidential>" in await task.result()
    name = f"{desk.address}.{task.reader.name}"
    rows = await desk.client.command("TASK.STEPS", name, fields={"values": True})
    assert "confidential" not in str(rows)
    assert models.calls == ["model 0", "model 1"]
