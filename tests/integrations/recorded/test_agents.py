"""An agent with a recorded client and recorded tools repeats no finished work."""

import asyncio
import secrets
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import mq9
from mq9.integrations.recorded import Budget, tool
from mq9.testing import simulate_crashes
from tests.integrations.frameworks.model_server import INPUT_TOKENS, OUTPUT_TOKENS, plan
from tests.integrations.recorded.conftest import (
    async_model,
    blocking_model,
    run_agent,
    run_blocking_agent,
)

pytestmark = pytest.mark.anyio

PLAN = plan([("search", "a"), ("search", "b")], [("pay", "c")])
TURNS = ["model 0", "model 1", "model 2"]
PAY = {"approve": "pay", "arguments": {"text": "c"}}


def with_clock(prompt):
    return f"It is {secrets.token_hex(4)}. {prompt}"


class Tools:
    """The tools of the plan. Their results differ in each call."""

    def __init__(self):
        self.calls = []

    def search(self, text: str) -> str:
        self.calls.append(f"search {text}")
        return secrets.token_hex(4)

    def pay(self, text: str) -> str:
        self.calls.append(f"pay {text}")
        return f"paid {secrets.token_hex(4)}"

    def blocking(self):
        return {"search": tool(self.search), "pay": tool(self.pay, approve=True)}

    def with_async(self, **names):
        async def search(text: str) -> str:
            return self.search(text)

        async def pay(text: str) -> str:
            return self.pay(text)

        return {
            "search": tool(search, name=names.get("search", "search")),
            "pay": tool(pay, approve=True),
        }

    def assert_each_once(self):
        assert sorted(self.calls) == ["pay c", "search a", "search b"]


@pytest.fixture
def tools():
    return Tools()


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
@pytest.mark.parametrize("varied", [str, with_clock], ids=["same prompt", "clock"])
async def test_crash_at_each_point_repeats_nothing(model, tools, stream, varied):
    functions = tools.with_async()

    async def agent(prompt: str) -> str:
        await run_agent(model, varied(prompt), functions, stream=stream)
        return "done"

    report = await simulate_crashes(agent, PLAN, answers=lambda _question: True)
    assert len(report.crashes) > 5
    assert not report.repeats, report


async def test_replay_after_the_question(desk, models, model, tools):
    functions = tools.with_async()

    async def agent(prompt: str, task) -> str:
        await task.step("before", secrets.token_hex)
        text = await run_agent(model, prompt, functions, stream=True)
        await task.approve("Send?")
        return await task.step("after", str, text)

    task, questions = await desk.finish(agent, PLAN)
    status = await task.status()
    assert "<paid " in status.result
    assert questions == [PAY, "Send?"]
    assert models.calls == TURNS
    tools.assert_each_once()
    assert status.usage == mq9.Usage(3, 3 * INPUT_TOKENS, 3 * OUTPUT_TOKENS)
    assert not status.warnings
    assert "".join([part.text async for part in task.stream()]).endswith(status.result)


async def test_changed_prompt_is_matched_by_order_with_a_notice(desk, models, model, tools):
    functions = tools.with_async()
    task, _ = await desk.finish(partial_agent(model, functions, with_clock), PLAN)
    assert models.calls == TURNS
    assert (await task.status()).warnings == 1


def partial_agent(model, functions, varied=str):
    async def agent(prompt: str) -> str:
        return await run_agent(model, varied(prompt), functions)

    return agent


async def test_refused_tool_does_not_run(desk, model, tools):
    task, _ = await desk.finish(partial_agent(model, tools.with_async()), PLAN, answer=False)
    assert "<The user has refused this call.>" in await task.result()
    assert "pay c" not in tools.calls


async def test_equal_calls_are_approved_and_run_separately(desk, model):
    keys = []

    @tool(approve=True)
    async def pay(text: str) -> None:
        keys.append(mq9.current_task().step_key)

    prompt = plan([("pay", "c"), ("pay", "c")], [("pay", "c")])
    task, questions = await desk.finish(partial_agent(model, {"pay": pay}), prompt)
    await task.result()
    assert questions == [PAY] * 3
    assert len(set(keys)) == len(keys) == 3


async def test_lost_call_uses_the_task_that_wrapped_its_tool(desk, models, tools):
    def agent(prompt: str) -> str:
        with blocking_model(models) as model, ThreadPoolExecutor() as threads:
            return run_blocking_agent(model, prompt, tools.blocking(), threads.map)

    task, questions = await desk.finish(agent, PLAN)
    assert "<paid " in await task.result()
    assert (questions, models.calls) == ([PAY], TURNS)
    tools.assert_each_once()


async def test_framework_with_its_own_event_loop(desk, models, tools):
    async def main(prompt):
        async with async_model(models) as model:
            return await run_agent(model, prompt, tools.with_async())

    def agent(prompt: str) -> str:
        return asyncio.run(main(prompt))

    task, _ = await desk.finish(agent, PLAN)
    assert "<paid " in await task.result()
    assert models.calls == TURNS
    tools.assert_each_once()


async def test_lost_call_has_a_notice_and_skips_no_approval(desk, models, tools):
    functions = tools.blocking()

    def agent(prompt: str) -> str:
        with blocking_model(models) as model, ThreadPoolExecutor() as threads:
            try:
                return run_blocking_agent(model, prompt, functions, threads.map)
            except mq9.Mq9Error as failure:
                return failure.text

    task, _ = await desk.finish(agent, PLAN)
    status = await task.status()
    assert "needs an approval, but its call has lost the context" in status.result
    assert status.warnings == 2
    assert "pay c" not in tools.calls


async def test_outside_a_worker_nothing_changes(models, model, tools):
    assert "<paid " in await run_agent(model, PLAN, tools.with_async())
    assert models.calls == TURNS


async def test_inside_a_step_nothing_is_recorded(desk, model, tools):
    functions = tools.with_async()

    async def agent(prompt: str, task) -> str:
        return await task.step("whole", run_in_step, prompt)

    async def run_in_step(prompt):
        return await run_agent(model, prompt, functions)

    task, _ = await desk.finish(agent, plan([("search", "a")]))
    assert [step.name for step in await task.steps()] == ["whole"]
    task, _ = await desk.finish(agent, PLAN)
    assert "cannot be inside a step" in (await task.status()).reason


async def test_agent_inside_a_tool_is_recorded_and_can_ask(desk, models, model, tools):
    functions = tools.with_async()

    @tool
    async def expert(text: str) -> str:
        return await run_agent(model, PLAN, functions)

    async def agent(prompt: str, task) -> str:
        text = await run_agent(model, prompt, {"expert": expert})
        await task.approve("Send?")
        return text

    task, questions = await desk.finish(agent, plan([("expert", "x")]))
    assert "<paid " in await task.result()
    assert questions == [PAY, "Send?"]
    assert Counter(models.calls) == {"model 0": 2, "model 1": 2, "model 2": 1}
    tools.assert_each_once()


async def test_parallel_agents_get_their_own_responses(desk, models, model, tools):
    functions = tools.with_async()

    async def one(name):
        with mq9.current_task().branch(name):
            return await run_agent(model, with_clock(plan([("pay", name)])), functions)

    async def agent(_prompt: str) -> list[str]:
        return await asyncio.gather(one("x"), one("y"))

    task, questions = await desk.finish(agent, "")
    assert len(await task.result()) == len(questions) == 2
    assert sorted(tools.calls) == ["pay x", "pay y"]
    assert len(models.calls) == 4


async def test_parallel_agents_with_a_clock_pause(desk, model, tools):
    functions = tools.with_async()

    async def agent(_prompt: str) -> list[str]:
        prompts = [with_clock(plan([("pay", name)])) for name in "xy"]
        return await asyncio.gather(*(run_agent(model, each, functions) for each in prompts))

    async with desk.working(agent):
        task = await desk.submit("")
        await desk.waiting_for(task, "answer")
        await task.answer(True)
        status = await desk.waiting_for(task, "paused")
    assert "left its recorded path" in status.waiting
    assert not tools.calls


async def test_renamed_tool_pauses_until_a_rollback(desk, models, model, tools):
    async with desk.working(partial_agent(model, tools.with_async())):
        task = await desk.submit(PLAN)
        await desk.waiting_for(task, "answer")
    await task.answer(True)
    async with desk.working(partial_agent(model, tools.with_async(search="find"))):
        await desk.waiting_for(task, "paused")
    async with desk.working(partial_agent(model, tools.with_async())):
        await task.result(timeout_s=60)
    assert models.calls == TURNS
    tools.assert_each_once()


async def test_hidden_error_of_a_budget_fails_the_task(desk, models, tools):
    async def agent(prompt: str) -> str:
        async with async_model(models, budget=Budget(model_calls=1)) as model:
            try:
                return await run_agent(model, prompt, tools.with_async())
            except Exception:  # noqa: BLE001  # as frameworks do
                return "sorry"

    task, _ = await desk.finish(agent, PLAN)
    status = await task.status()
    assert (status.state, models.calls) == ("failed", ["model 0"])
    assert "budget of 1 model calls" in status.reason


async def test_blocking_tool_on_the_event_loop_fails_with_advice(desk, model, tools):
    task, _ = await desk.finish(partial_agent(model, tools.blocking()), PLAN)
    assert "would block the worker's event loop" in (await task.status()).reason
    assert not tools.calls


@dataclass
class Receipt:
    number: str


async def test_results_and_errors_of_tools_keep_their_classes(desk):
    seen = []

    @tool
    async def pay(amount: int, context: object) -> Receipt:
        if amount > 5:
            raise ValueError(secrets.token_hex(4))
        return Receipt(secrets.token_hex(4))

    async def agent(_prompt: str, task) -> None:
        with pytest.raises(ValueError, match=r"\w") as raised:
            await pay(6, object())
        seen.append((await pay(5, object()), raised.value.args))
        await task.approve("Done?")

    await desk.finish(agent, "")
    assert seen[0] == seen[1]
    assert isinstance(seen[1][0], Receipt)


@pytest.mark.parametrize(
    ("function", "options", "advice"),
    [
        (Tools(), {}, "put it below"),
        (lambda: (yield), {}, "generator"),
        (lambda: 1, {"ignore": ["context"]}, "no parameter"),
        (lambda: 1, {"approvers": "ana"}, "approvers"),
        (lambda: 1, {"aprove": True}, "no option `aprove`"),
    ],
)
def test_mistakes_are_refused_at_once(function, options, advice):
    with pytest.raises(mq9.Mq9Error, match=advice):
        tool(function, **options)
