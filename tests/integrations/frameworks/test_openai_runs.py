"""The OpenAI Agents SDK with streams: typed live output, guardrails, nested runs, and errors of the provider."""

import asyncio
from typing import Any

import agents
import pytest
from agents import Agent, GuardrailFunctionOutput, RunConfig, Runner, function_tool
from agents.run_input_queue import RunInputQueue
from openai import APIError

import mq9
from mq9.integrations.openai_agents import agent_hand_off, agent_worker
from tests.integrations.frameworks.conversations import Chat, chat  # noqa: F401  # a fixture
from tests.integrations.frameworks.model_server import plan
from tests.integrations.frameworks.openai_models import agent

# ruff: noqa: F811  # the tests use this fixture
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]
agents.set_tracing_disabled(True)  # its traces would go to OpenAI


@function_tool(needs_approval=True)
def send(text: str) -> str:
    return "sent"


async def run(chat: Chat, first: Agent[Any], prompt: str) -> tuple[mq9.TaskStatus, list[Any]]:
    """Refuses each approval. Returns the status at the end, and the parts since the last restart."""
    await chat.serve(lambda _: agent_worker(first))
    task, parts = await chat.say(prompt), []
    try:
        async for part in task.stream(questions=True, typed=True):
            if part.kind == "question":
                await task.answer(False, question=part.value)
            elif part.kind != "result":
                parts = [] if part.kind == "restart" else [*parts, part]
    except mq9.TaskFailed:
        pass
    return await task.status(), parts


async def test_output_has_types_and_sources_across_hand_offs(chat: Chat) -> None:
    async def remote(_: str, task: mq9.RunningTask) -> None:
        task.emit("far away")

    await chat.serve(lambda _: remote, address=chat.helper)
    far = agents.handoff(agent_hand_off(chat.helper, "Helps"), tool_name_override="far")
    first = agent(chat, handoffs=[agent(chat, "billing", tools=[send], handoffs=[far])])
    _, parts = await run(
        chat, first, plan([("transfer_to_billing", "")], [("send", "a")], [("far", "")])
    )
    tools = [(each.source, each.type, each.value["name"]) for each in parts if each.type != "text"]
    calls = ("support", "transfer_to_billing"), ("billing", "send"), ("billing", "far")
    assert tools == [
        (source, kind, name) for source, name in calls for kind in ("tool_call", "tool_result")
    ]
    assert {"name": "send", "denied": True} in [each.value for each in parts]
    assert (parts[0].source, parts[-1].text, parts[-1].source) == (
        "support",
        "far away",
        chat.helper.send_address,
    )


@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize("kind", ["input", "output"])
async def test_text_waits_for_its_guardrail(chat: Chat, kind: str, blocks: bool) -> None:
    async def check(*_: Any) -> GuardrailFunctionOutput:
        task = chat.client.task(mq9.current_task().id)
        while not (await task.status()).usage:  # the response is complete
            pass
        await Runner.run(agent(chat, "judge"), "Judge.")
        return GuardrailFunctionOutput(None, blocks)

    guardrails = {f"{kind}_guardrails": [getattr(agents, f"{kind}_guardrail")(check)]}
    status, parts = await run(chat, agent(chat, **guardrails), "Hello.")
    assert (len("".join(each.text for each in parts).split()), status.usage.model_calls) == (
        0 if blocks else 3,
        2,
    )


@pytest.mark.parametrize("way", ["run_sync", "on_stream", "failing"])
async def test_subagent_runs_once_and_counts(chat: Chat, way: str) -> None:
    def ask(input: str) -> str:  # noqa: A002  # as in `as_tool`
        return Runner.run_sync(helper, input).final_output

    helper, events = (
        agent(chat, "helper", tools=[function_tool(lambda text: text, name_override="look")]),
        [],
    )
    tool = helper.as_tool("ask", "Asks.", on_stream=events.append if way == "on_stream" else None)
    chat.models.default_plan = plan([("look", "a")])
    chat.models.outcomes = {"model 1": [500] * (way == "failing")}
    first = agent(chat, tools=[function_tool(ask) if way == "run_sync" else tool, send])
    status, _ = await run(chat, first, plan([("ask", {"input": "Go."})], [("send", "a")]))
    assert (status.state, len(chat.models.requests), bool(events)) == (
        "completed",
        5,
        way == "on_stream",
    )
    assert status.usage.model_calls == 5 - (way == "failing")
    assert chat.models.requests[-1]["messages"][:3] == chat.models.requests[-2]["messages"]


async def test_fallback_in_get_response_is_used(chat: Chat) -> None:
    class Fallback(agents.OpenAIChatCompletionsModel):
        async def get_response(self, *args: Any, **keywords: Any) -> Any:
            try:
                return await super().get_response(*args, **keywords)
            except APIError:
                return await agent(chat).model.get_response(*args, **keywords)

    chat.models.outcomes = {"model 0": [404]}
    status, _ = await run(chat, agent(chat, api=Fallback), "Hello.")
    assert (status.state, status.attempt) == ("completed", 1)


async def test_next_attempt_waits_for_retry_after(chat: Chat) -> None:
    await chat.serve()
    chat.models.outcomes, chat.models.error_headers = {"model 0": [429]}, {"Retry-After": "3600"}
    task = await chat.say("Hello.")
    await asyncio.to_thread(chat.models.wait_for, lambda: chat.models.calls)
    for _ in range(2):  # the only worker would get the older task first
        await (await chat.client.submit(chat.address, "Another chat.")).result()
    assert ((await task.status()).state, len(chat.models.calls)) == ("submitted", 3)


def test_session_of_the_sdk_is_refused_at_the_start() -> None:
    with pytest.raises(mq9.RequestError, match="session of the SDK"):
        agent_worker(Agent("support"), session=object())


@pytest.mark.parametrize("config", [RunConfig, dict])
def test_input_queue_is_refused_at_the_start(config: type) -> None:
    with pytest.raises(mq9.RequestError, match="`input_queue`"):
        agent_worker(Agent("support"), run_config=config(input_queue=RunInputQueue()))
