"""Each way in which a graph asks for an approval. The oracle is the same graph without mq9, with the clean answer."""

import json
from functools import partial
from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from pydantic import BaseModel
from typing_extensions import TypedDict

import mq9
from mq9.integrations.langgraph import TaskSaver, graph_worker
from mq9.testing import simulate, simulate_crashes
from tests.client.answers import NO, UNUSABLE, YES
from tests.integrations.frameworks.approval_graphs import APPROVE, REJECT, WAYS, Clerk, clerk
from tests.integrations.frameworks.watching import next_question
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


class Database(InMemorySaver):
    """The adapter does not replace this checkpointer."""


async def without_mq9(make: Any, answer: Any, prompt: str = "7") -> tuple[str, list[int]]:
    paid: list[int] = []
    graph, config = (
        make(paid).copy({"checkpointer": InMemorySaver()}),
        {"configurable": {"thread_id": "1"}},
    )
    (asked,) = (await graph.ainvoke({"messages": [prompt]}, config))["__interrupt__"]
    return (await graph.ainvoke(Command(resume={asked.id: answer}), config))["messages"][
        -1
    ].text, sorted(paid)


async def result_of(graph: Any, payload: Any, answers: list[Any], attempts: int = 1) -> Any:
    """The graph must need exactly these answers."""
    left = list(answers)
    outcome = await simulate(
        graph_worker(graph), payload, answers=lambda _: left.pop(0), attempts=attempts
    )
    assert (outcome.state, left) == ("completed", []), outcome.reason
    return outcome.result


async def with_mq9(make: Any, *answers: Any, prompt: str = "7") -> tuple[str, list[int]]:
    paid: list[int] = []
    return await result_of(make(paid), prompt, list(answers)), sorted(paid)


@pytest.mark.parametrize("name", WAYS)
async def test_each_spelling_acts_like_the_clean_answer(name: str) -> None:
    way = WAYS[name]
    for clean, spellings, paid in ((way.yes, YES, [7]), (way.no, NO, [])):
        expected = await without_mq9(way.graph, clean)
        assert expected[1] == paid
        for answer in spellings[list(WAYS).index(name) % 3 :: 3]:  # three ways share the spellings
            assert await with_mq9(way.graph, answer) == expected, answer
        assert await with_mq9(way.graph, *UNUSABLE, spellings[0]) == expected


def edit(name: str = "refund") -> dict[str, Any]:
    return {"type": "edit", "edited_action": {"name": name, "args": {"order": 9}}}


@pytest.mark.parametrize(
    "decision",
    [APPROVE, edit(), REJECT | {"message": "too late"}, {"type": "respond", "message": "done"}],
)
async def test_decisions_of_langchain_work_after_wrong_ones(decision: Any) -> None:
    wrong = [{"type": "perhaps"}, {"type": "edit"}, {"type": "respond"}, edit("unknown")]
    make = WAYS["middleware per call"].graph
    assert await with_mq9(make, *wrong, json.dumps(decision)) == await without_mq9(make, decision)
    make, right = WAYS["middleware"].graph, {"decisions": [REJECT, decision]}
    answers = [
        {"decisions": [APPROVE]},
        *({"decisions": [APPROVE, each]} for each in wrong),
        json.dumps(right),
    ]
    assert await with_mq9(make, *answers, prompt="7 8") == await without_mq9(make, right, "7 8")


@pytest.mark.parametrize("mode", ["batched", "per_call"])
async def test_decision_that_is_not_allowed_reopens_the_question(mode: str) -> None:
    make = partial(clerk, review={"allowed_decisions": ["reject"]}, interrupt_mode=mode)
    assert (await with_mq9(make, True, False))[1] == []


class State(TypedDict, total=False):
    approved: bool
    value: Any


class Trip(BaseModel):
    days: int


def graph_of(*nodes: Any, **options: Any) -> Any:
    named = [(f"node{number}", node) for number, node in enumerate(nodes)]
    return StateGraph(State).add_sequence(named).add_edge(START, "node0").compile(**options)


def returns_a_dict(_: State) -> State:
    return {"approved": interrupt("Pay?"), "value": interrupt("Country?")}


def returns_a_state(_: State) -> State:
    return State(approved=interrupt("Pay?"), value=interrupt("Country?"))


def changes_the_state(state: State) -> State:
    state["approved"] = interrupt("Pay?")
    state["value"] = interrupt("Country?")
    return state


@pytest.mark.parametrize("node", [returns_a_dict, returns_a_state, changes_the_state])
async def test_state_gets_a_boolean_only_in_a_boolean_field(
    node: Any, caplog: pytest.LogCaptureFixture
) -> None:
    graph = graph_of(node)
    assert await result_of(graph, {}, ["no", "no"]) == {"approved": False, "value": "no"}
    (notice,) = caplog.messages
    assert "`response_schema=str` for a text" in notice


@pytest.mark.parametrize("saver", [lambda: None, Database])
@pytest.mark.parametrize(
    ("read", "answers"),
    [
        (lambda: int(interrupt("Days?")), ["many", "3"]),
        (lambda: interrupt("Days?")[0]["days"], [True, "no", [{}], [{"days": 3}]]),
        (lambda: {"short": 3}[interrupt("Days?")], ["long", "short"]),
        (lambda: interrupt("Days?", response_schema=Trip).days, [{"days": "many"}, {"days": 3}]),
    ],
)
async def test_unreadable_answer_reopens_the_question(
    read: Any, answers: list[Any], saver: Any
) -> None:
    drafts = set()

    def plan(_: State) -> State:
        drafts.add(Clerk().invoke("7").text)
        return {"value": read()}

    inner = graph_of(plan)
    for node in (plan, lambda state: inner.invoke({**state})):
        assert await result_of(graph_of(node, checkpointer=saver()), {}, answers) == {"value": 3}
    assert len(drafts) == 2
    assert await with_mq9(partial(clerk, is_approved=read), *answers) == ("refunded 7", [7])


@pytest.mark.parametrize("saver", [lambda: None, Database])
async def test_failure_after_a_yes_does_not_approve_the_next_question(saver: Any) -> None:
    amounts = ["5", "5", "the bank is closed"]

    def pay(_: State) -> State:
        return {"value": [interrupt("Pay?"), int(amounts.pop()), interrupt("Pay?")]}

    assert await result_of(graph_of(pay, checkpointer=saver()), {}, [True, False], attempts=2) == {
        "value": [True, 5, False]
    }


def confirm(question: str) -> Any:
    return interrupt(question)


@pytest.mark.parametrize("saver", [lambda: None, Database])
@pytest.mark.parametrize("answer", ["yes", "no", {"approved": False}])
async def test_refusal_stays_false_across_checkpoints(saver: Any, answer: Any) -> None:
    tests = []

    def ask(_: State) -> State:
        first = confirm("Pay?")
        confirm("Whom?")
        tests.append(bool(first))
        return {"value": first}

    def pay(state: State) -> State:
        confirm("When?")
        return {"approved": bool(state["value"])}

    graph, is_paid = graph_of(ask, pay, checkpointer=saver()), answer == "yes"
    result = await result_of(graph, {}, [answer, "Ada", "today"])
    assert (result, tests) == ({"approved": is_paid, "value": answer}, [is_paid])


async def test_no_crash_turns_a_no_into_a_yes() -> None:
    paid: list[int] = []
    inner = graph_of(
        lambda _: paid.append(7) if interrupt("Refund?") and interrupt("Really?") else None
    )
    await simulate_crashes(
        graph_worker(graph_of(inner)), {}, answers={"Refund?": "yes", "Really?": "no"}
    )
    assert paid == []


@pytest.mark.parametrize("answer", ["yes", "no"])
async def test_question_without_a_name_gets_its_answer(answer: str) -> None:
    """Release 0.6 asks in this way."""
    graph = graph_of(lambda _: {"value": "yes" if interrupt("Pay?") else "no"})

    async def work(payload: Any, task: mq9.RunningTask) -> Any:
        if not task.snapshot:
            earlier = graph.copy({"checkpointer": await TaskSaver.open(task)})
            (asked,) = (await earlier.ainvoke(payload, {"configurable": {"thread_id": task.id}}))[
                "__interrupt__"
            ]
            task.snapshot = [[asked.id, asked.value]]
            await task.ask(asked.value)
        return await graph_worker(graph)(payload, task)

    outcome = await simulate(work, {}, answers={"Pay?": answer})
    assert (outcome.result, len(outcome.questions)) == ({"value": answer}, 1)


async def test_answer_to_an_interrupt_passes_no_breakpoint() -> None:
    inner = graph_of(
        lambda _: {"value": interrupt("Whom?")},
        lambda _: {"approved": True},
        interrupt_before=["node1"],
    )
    outcome = await simulate(
        graph_worker(graph_of(inner)), {}, answers={"Whom?": "Ada", "Continue before node1?": False}
    )
    assert outcome.state == "canceled"


async def test_breakpoint_in_the_options_asks_too() -> None:
    worker = graph_worker(graph_of(lambda _: {"approved": True}), interrupt_before=["node0"])
    assert (
        await simulate(worker, {}, answers={"Continue before node0?": False})
    ).state == "canceled"


@pytest.mark.parametrize("is_breakpoint", [False, True])
async def test_retry_gives_no_earlier_answer_to_an_open_question(
    shared_server: ServerProcess, is_breakpoint: bool
) -> None:
    graph = graph_of(
        lambda _: {"value": interrupt("Pay?")},
        lambda _: {"approved": interrupt("Pay?")},
        interrupt_before=["node1"] * is_breakpoint,
    )
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=600)
        async with client.work(address, graph_worker(graph)):
            task = await client.submit(address, {})
            await task.answer(True, question=await next_question(task))
            question = await next_question(task)
            await (task.answer(False, question=question) if is_breakpoint else task.cancel())
            with pytest.raises(mq9.TaskFailed):
                await task.result()
            await task.retry()
            for answer in [True] * is_breakpoint + ["no"]:
                await task.answer(answer, question=await next_question(task))
            assert await task.result() == {"value": True, "approved": False}
