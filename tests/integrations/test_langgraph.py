"""Graphs run as tasks."""

import operator
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, MessagesState, StateGraph

import mq9
from mq9.integrations.langgraph import graph_worker
from mq9.testing import simulate
from tests.cli.conftest import environment
from tests.support.process import Process
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


StartWorker = Callable[..., Process]


@pytest.fixture
def start_worker(shared_server: ServerProcess, tmp_path: Path) -> Iterator[StartWorker]:
    """start_worker(address) runs graph_agent.py. All of these processes share their checkpoints."""
    workers: list[Process] = []

    def start(address: str, *arguments: str) -> Process:
        program = [sys.executable, str(Path(__file__).with_name("graph_agent.py"))]
        command = [*program, shared_server.url, address, str(tmp_path / "checkpoints"), *arguments]
        workers.append(Process(command, tmp_path / "log", environment()))
        workers[-1].spawn()
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()


@pytest.mark.slow
async def test_another_worker_continues_the_graph(
    shared_server: ServerProcess, start_worker: StartWorker
) -> None:
    """The first worker is killed in the last node. Two interrupts ask the same, and get their own answers."""
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=3600)
        worker = start_worker(address, "hang")
        task = await client.submit(address, {"topic": "tea"})
        answers, finished = ["yes", "always"], []
        async for event in task.events():
            if event.state == "input-required":
                assert event.value == "Go on?"
                assert await task.answer(answers.pop(0))
            elif event.state == "working" and event.value:
                finished += event.value["finished"]
                if event.value == {"finished": ["clarify"]}:
                    assert worker.read_line() == "writing\n"
                    worker.kill()
                    start_worker(address)
        assert await task.result() == {
            "topic": "tea",
            "steps": ["facts about tea", "yes", "always", "report"],
        }
        assert finished == ["collect", "clarify", "write"]


async def test_text_is_the_message_of_a_user(shared_server: ServerProcess) -> None:
    def reply(state: MessagesState) -> dict[str, Any]:
        return {"messages": [AIMessage(f"You said: {state['messages'][-1].text}")]}

    graph = (
        StateGraph(MessagesState)
        .add_node("reply", reply)
        .add_edge(START, "reply")
        .add_edge("reply", END)
    )
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=3600)
        async with client.work(address, graph_worker(graph.compile(checkpointer=InMemorySaver()))):
            assert await (await client.submit(address, "hello")).result() == "You said: hello"
            messages = {"messages": [{"role": "user", "content": "hi"}]}
            (_, answer) = (await (await client.submit(address, messages)).result())["messages"]
            assert (answer["type"], answer["content"]) == ("ai", "You said: hi")


class Order(TypedDict):
    done: Annotated[list[str], operator.add]


def sequence(*names: str) -> StateGraph[Order]:
    nodes = [(name, lambda _, name=name: {"done": [name]}) for name in names]
    return StateGraph(Order).add_sequence(nodes).add_edge(START, names[0])


class FailingSaver(InMemorySaver):
    """Fails once, at the checkpoint behind the first node. `is_stored`: only after it has stored the checkpoint."""

    def __init__(self, *, is_stored: bool) -> None:
        super().__init__()
        self.is_stored, self.has_failed = is_stored, False

    async def aput(self, config, checkpoint, metadata, new_versions):
        fails = metadata["step"] == 1 and not self.has_failed
        if fails:
            self.has_failed = True
            if self.is_stored:
                await super().aput(config, checkpoint, metadata, new_versions)
            raise ConnectionError("the database is gone")
        return await super().aput(config, checkpoint, metadata, new_versions)


async def test_graph_continues_if_a_checkpoint_is_missing() -> None:
    saver = FailingSaver(is_stored=False)
    worker = graph_worker(sequence("charge", "ship", "confirm").compile(checkpointer=saver))
    outcome = await simulate(worker, {"done": []}, attempts=2)
    assert (saver.has_failed, outcome.result) == (True, {"done": ["charge", "ship", "confirm"]})


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    ("breakpoints", "questions"),
    [
        ({"interrupt_before": ["ship"]}, ["Continue before ship?"]),
        ({"interrupt_after": ["charge"]}, ["Continue after charge?"]),
        ({"interrupt_before": "*"}, ["Continue before charge?", "Continue before ship?"]),
        (
            {"interrupt_before": ["ship"], "interrupt_after": "*"},
            ["Continue after charge and before ship?"],
        ),
    ],
)
async def test_breakpoint_asks_the_caller(
    breakpoints: dict[str, Any], questions: list[str], fails: bool
) -> None:
    saver = FailingSaver(is_stored=True) if fails else InMemorySaver()
    worker = graph_worker(sequence("charge", "ship").compile(checkpointer=saver, **breakpoints))
    outcome = await simulate(
        worker, {"done": []}, answers=dict.fromkeys(questions, True), attempts=2
    )
    assert ([each.value for each in outcome.questions], outcome.result) == (
        questions,
        {"done": ["charge", "ship"]},
    )


@pytest.mark.parametrize(("answer", "state"), [(True, "completed"), (False, "canceled")])
async def test_answer_decides_at_a_breakpoint_in_a_subgraph(
    shared_server: ServerProcess, answer: bool, state: str
) -> None:
    inner = sequence("pack", "ship").compile(interrupt_before=["ship"])
    graph = (
        StateGraph(Order)
        .add_node("deliver", inner)
        .add_edge(START, "deliver")
        .compile(checkpointer=InMemorySaver())
    )
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=3600)
        async with client.work(address, graph_worker(graph)):
            task, questions = await client.submit(address, {"done": []}), []
            async for event in task.events():
                if event.state == "input-required":
                    questions.append(event.value)
                    await task.answer(answer)
            assert (questions, (await task.status()).state) == (["Continue before ship?"], state)


def test_graph_must_be_compiled() -> None:
    with pytest.raises(mq9.RequestError, match="pass the result of `compile"):
        graph_worker(sequence("charge"))
