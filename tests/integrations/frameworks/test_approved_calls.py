"""What a person has approved is what happens: after a failure, and after a change of the code."""

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import RetryPolicy, Send, interrupt
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations import openai_agents
from mq9.integrations import pydantic_ai as pydantic_adapter
from mq9.integrations.langgraph import graph_worker
from mq9.testing import simulate
from tests.integrations.frameworks.approval_graphs import Clerk
from tests.integrations.frameworks.openai_models import Model, call
from tests.integrations.frameworks.watching import next_question
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def graph_of(node: Any, name: str = "review", **options: Any) -> Any:
    return StateGraph(MessagesState).add_node(name, node, **options).add_edge(START, name).compile()


# --- Retries --------------------------------------------------------------------------------------


@pytest.mark.parametrize("retries_itself", [False, True])
@pytest.mark.parametrize("has_later_call", [False, True])
async def test_retry_renews_only_the_responses_after_the_question(
    retries_itself: bool, has_later_call: bool
) -> None:
    approved, drafts, later = [], [], []

    async def reply(_: MessagesState) -> None:
        draft = await Clerk().ainvoke("7")
        if interrupt(draft.text, response_schema=bool):
            drafts.append(draft.text)
            if has_later_call:
                later.append((await Clerk().ainvoke("7")).text)
            if len(drafts) < 3:
                raise ConnectionError

    def approve(question: str) -> bool:
        approved.append(question)
        return True

    policy = RetryPolicy(initial_interval=0, jitter=False) if retries_itself else None
    worker = graph_worker(graph_of(reply, retry_policy=policy))
    outcome = await simulate(worker, "Begin", answers=approve, attempts=3)
    assert outcome.state == "completed", outcome.reason
    assert drafts == approved * 3
    assert len(set(later)) == 3 * has_later_call


# --- Changed code ---------------------------------------------------------------------------------


def refund_for(change: str, paid: list[int], ask: Callable[[], Any] = lambda: True) -> Any:
    """Return the tool as a release with this change has it."""

    async def pay(order: int) -> str:
        answer = ask()
        if answer if isinstance(answer, bool) else await answer:
            paid.append(order)
        return "done"

    async def refund(order: int) -> str:
        return await pay(order)

    async def with_required(order: int, reason: str) -> str:
        return await pay(order)

    async def with_optional(order: int, reason: str = "") -> str:
        return await pay(order)

    function: Any = {"required": with_required, "optional": with_optional}.get(change, refund)
    function.__name__, function.__doc__ = "repay" if change == "renamed" else "refund", "Refunds."
    return function


def ask_task() -> Any:
    return mq9.current_task().ask("Refund?", name="refund", type=bool)


def with_pydantic_ai(
    change: str, paid: list[int], *, asks_itself: bool = False, orders: tuple[Any, ...] = (7,)
) -> Any:
    def respond(messages: list[Any], _: Any) -> ModelResponse:
        calls = [ToolCallPart("refund", {"order": each}) for each in orders]
        return ModelResponse([TextPart("done")] if messages[1:] else calls)

    function = refund_for(change, paid, ask_task) if asks_itself else refund_for(change, paid)
    tool = pydantic_ai.Tool(function, requires_approval=not asks_itself)
    agent = pydantic_ai.Agent(FunctionModel(respond), tools=[tool])
    return pydantic_adapter.agent_worker(
        agent, stream=False, tools_with_steps=[tool.name] * asks_itself
    )


class Cashier(Model):
    """Calls the tool only in the first response of a task."""

    async def get_response(self, system_instructions: Any, input: Any, *_: Any, **__: Any) -> Any:  # noqa: A002
        return await Model(*self.items * (len(input) == 1)).get_response(system_instructions, input)


def with_openai_agents(
    change: str, paid: list[int], *, asks_itself: bool = False, order: Any = 7
) -> Any:
    function = refund_for(change, paid, ask_task) if asks_itself else refund_for(change, paid)
    tool = agents.function_tool(function, needs_approval=not asks_itself)
    model = Cashier(call("refund", json.dumps({"order": order})))
    return openai_agents.agent_worker(
        agents.Agent("clerk", model=model, tools=[tool]), tools_with_steps=[tool.name] * asks_itself
    )


def with_interrupt(change: str, paid: list[int]) -> Any:
    tool = refund_for(change, paid, lambda: interrupt("Refund?", response_schema=bool))
    return graph_worker(create_agent(Clerk(), [tool]))


def with_middleware(change: str, paid: list[int], mode: Any = "batched") -> Any:
    tool = refund_for(change, paid)
    review = HumanInTheLoopMiddleware({tool.__name__: True}, interrupt_mode=mode)
    return graph_worker(create_agent(Clerk(), [tool], middleware=[review]))


def with_node(change: str, paid: list[int], form: str = "plain") -> Any:
    def review(_: MessagesState) -> None:
        if form == "breakpoint" or interrupt("Refund?", response_schema=bool):
            paid.append(7)

    name = "human_review" if change == "renamed" else "review"
    first = "suggest" if change == "optional" else "propose"  # It has finished at the question.
    builder = StateGraph(MessagesState).add_node(first, lambda _: None).add_node(name, review)
    builder.add_edge(START, first)
    builder.add_conditional_edges(
        first, lambda state: [Send(name, state)] if form == "send" else name
    )
    graph = builder.compile(interrupt_before=[name] * (form == "breakpoint"))
    return graph_worker(graph_of(graph, "shop") if form == "subgraph" else graph)


TOOLS = {
    "pydantic": with_pydantic_ai,
    "pydantic, in the tool": partial(with_pydantic_ai, asks_itself=True),
    "openai": with_openai_agents,
    "openai, in the tool": partial(with_openai_agents, asks_itself=True),
    "interrupt": with_interrupt,
    "middleware": with_middleware,
    "middleware per call": partial(with_middleware, mode="per_call"),
}
NODES = {
    form: partial(with_node, form=form) for form in ("plain", "send", "subgraph", "breakpoint")
}


async def has_paused(task: mq9.Task) -> bool:
    """Wait until the task is paused or has ended."""
    while not (status := await task.status()).has_ended:
        if status.waiting_code == "paused":
            return True
    return False


@pytest.mark.parametrize("way", [*TOOLS, *NODES])
async def test_change_never_drops_an_approved_call(way: str, shared_server: ServerProcess) -> None:
    paid: list[int] = []
    release = partial((TOOLS | NODES)[way], paid=paid)
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=600)
        for change in ["renamed", "required"] if way in TOOLS else ["renamed"]:
            async with client.work(address, release("")):
                approved, refused = [await client.submit(address, "7") for _ in range(2)]
                questions = [await next_question(each) for each in (approved, refused)]
            for each, problem in ((change, "asked to approve"), ("optional", "")):
                reports = await client.check_replay(address, release(each))
                assert [bool(report.problem) for report in reports] == [bool(problem)] * 2
                assert problem in reports[0].problem

            await approved.answer(True, question=questions[0])
            await refused.answer(False, question=questions[1])
            async with client.work(address, release(change)):
                assert await has_paused(approved)
                # By itself, this SDK raises an exception for an unknown tool.
                may_pause = way.startswith("openai") and change == "renamed"
                assert await has_paused(refused) == may_pause
            assert paid == []

            async with client.work(address, release("optional")):
                for each in (approved, refused):
                    await each.resume()
                    assert not await has_paused(each)
                await approved.result()
            assert paid == [7]
            paid.clear()


@pytest.mark.parametrize(
    ("release", "expected"),
    [
        (partial(with_pydantic_ai, orders=("x", 7)), [7]),
        (partial(with_openai_agents, order="x"), []),
    ],
)
async def test_mistake_of_the_model_is_no_change(release: Any, expected: list[int]) -> None:
    paid: list[int] = []
    outcome = await simulate(release("", paid), "7", answers=lambda _: True)
    assert (outcome.state, len(outcome.questions), paid) == ("completed", 1, expected)
