"""Runs LangGraph graphs as tasks.

    async with client.agent("researcher", "Writes reports") as me:
        await me.work(graph_worker(graph))

The id of the task is the id of the thread. `interrupt()` in a node asks the caller of the task, and frees the worker. So does a
breakpoint. After a crash, another worker continues from the last checkpoint. The checkpointer must be one that all workers
can use, for example PostgreSQL.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from typing import Any, Final

from langchain_core.runnables import RunnableConfig
from langgraph.graph.state import CompiledStateGraph
from langgraph.types import Command, StateSnapshot
from pydantic_core import to_jsonable_python

from mq9.client.running_task import RunningTask
from mq9.client.task import TaskFailed
from mq9.errors import error
from mq9.integrations.breakpoints import find_breakpoints

MESSAGES: Final = "messages"  # the conversation in the state of most graphs

INTERRUPT: Final = "__interrupt__"  # LangGraph reports an interrupt as a step with this name
BREAKPOINT: Final = "breakpoint "  # begins the id of such a question

Graph = CompiledStateGraph[Any, Any, Any, Any]


def graph_worker(graph: Graph) -> Callable[[Any, RunningTask], Awaitable[Any]]:
    """A function for `work` that runs the graph for each message.

    The payload is the input of the graph, and the result is its output. If the payload is a text, it becomes the message of a
    user, and the result is the text of the last message.
    """
    if not graph.checkpointer:
        raise error("INVALID_REQUEST", reason="the graph has no checkpointer: pass one to `compile`")

    async def run(payload: Any, task: RunningTask) -> Any:
        config: RunnableConfig = {"configurable": {"thread_id": _thread_id(task)}}
        # `ask` returns the answers in the order of the questions, so two interrupts can ask the same.
        answers = {question_id: await _answer(task, question_id, question) for question_id, question in task.snapshot or []}
        while True:
            state = await graph.aget_state(config)
            next_input: Any = None  # continues from the checkpoint
            if state.created_at is None:
                next_input = {MESSAGES: [{"role": "user", "content": payload}]} if isinstance(payload, str) else payload
            elif state.interrupts:
                interrupt = state.interrupts[0]
                if interrupt.id not in answers:
                    await _ask(task, interrupt.id, to_jsonable_python(interrupt.value))
                next_input = Command(resume={interrupt.id: answers[interrupt.id]})
            elif not state.tasks:  # `next` lacks the nodes that have ended after the last checkpoint
                return _output(graph, state, is_text=isinstance(payload, str))
            else:
                await _pass_breakpoints(graph, state, task, answers)
            async for step in graph.astream(next_input, config, stream_mode="updates", durability="sync"):
                if INTERRUPT not in step:
                    await task.progress({"finished": list(step)})

    return run


def _thread_id(task: RunningTask) -> str:
    """The broker selects the id of a task. With it alone, it could give the checkpoints of a sealed task to another caller."""
    if not task.id:
        return secrets.token_hex(16)  # no later message can continue the thread
    return f"{task.id} {task.message.sealed_id} {task.message.sender}" if task.message.sender else task.id


async def _pass_breakpoints(graph: Graph, state: StateSnapshot, task: RunningTask, answers: dict[str, Any]) -> None:
    """Return if the caller has permitted the graph to continue here."""
    async for checkpoint_id, place in find_breakpoints(graph, state):
        question_id = BREAKPOINT + checkpoint_id
        if question_id not in answers:
            await _ask(task, question_id, f"Continue {place}?")
        if not answers[question_id]:
            raise TaskFailed(f"the caller has stopped the graph {place}", state="canceled")


async def _ask(task: RunningTask, question_id: str, question: Any) -> None:
    """Ask the caller. This ends the run, and the snapshot is stored together with the question."""
    task.snapshot = [*(task.snapshot or []), [question_id, question]]
    await _answer(task, question_id, question)


async def _answer(task: RunningTask, question_id: str, question: Any) -> Any:
    return await task.ask(question, type=bool if question_id.startswith(BREAKPOINT) else None)


def _output(graph: Graph, state: StateSnapshot, *, is_text: bool) -> Any:
    """The output of a finished graph as JSON values."""
    channels = graph.output_channels
    values = (
        state.values if isinstance(channels, str) else {name: state.values[name] for name in channels if name in state.values}
    )
    if is_text and values.get(MESSAGES):
        return str(values[MESSAGES][-1].text)
    return to_jsonable_python(values)
