"""Runs a graph for each task. `interrupt()` in a node asks the caller of the task, and frees the worker. So does a breakpoint.

After a crash, another worker continues from the last checkpoint. Inside a node, it gets the stored calls of models and tools.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any, Final

from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphRecursionError
from langgraph.graph.state import CompiledStateGraph
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot
from pydantic_core import to_jsonable_python

from mq9 import RunningTask
from mq9.errors import error
from mq9.integrations.durable.agent_run import AgentRun, Framework, open_run, split_options
from mq9.integrations.langgraph.breakpoints import find_breakpoints
from mq9.integrations.langgraph.checkpoints import TaskSaver
from mq9.integrations.langgraph.conversation import begin_thread, history_of, take_over_newer
from mq9.integrations.langgraph.models import ModelSteps
from mq9.integrations.langgraph.questions import Questions, is_caused_by_answer
from mq9.integrations.langgraph.tools import TASK_PREFIX, make_tools_steps

MESSAGES: Final = "messages"  # the conversation in the state of most graphs

INTERRUPT: Final = "__interrupt__"  # LangGraph reports an interrupt as a step with this name
_FRAMEWORK: Final = Framework("langgraph", (GraphRecursionError,), skips_steps=True)

Graph = CompiledStateGraph[Any, Any, Any, Any]


def graph_worker(graph: Graph, **options: Any) -> Callable[[Any, RunningTask], Awaitable[Any]]:
    """A function for `work` that runs the graph for each message.

    The payload is the input of the graph, and the result is its output. If the payload is a text, it becomes the message of a
    user, and the result is the text of the last message. `astream` gets all options that are not in `AgentOptions`, such as
    `config` and `context`.
    """
    if not isinstance(graph, Pregel):
        raise error("INVALID_REQUEST", reason="`graph_worker` needs a compiled graph: pass the result of `compile()`")
    own, others = split_options(options)
    make_tools_steps(graph)
    breakpoints = {f"{name}_nodes": others[name] for name in ("interrupt_before", "interrupt_after") if others.get(name)}

    async def run(payload: Any, task: RunningTask) -> Any:
        async with open_run(_FRAMEWORK, graph.get_name(), None, own) as agent_run:
            await agent_run.steps.repeat_output()
            with closing(await ModelSteps.open(agent_run)) as models:
                questions = await Questions.open(agent_run, graph)
                config: RunnableConfig = {"configurable": {"thread_id": _thread_id(task)}, "callbacks": [models, questions]}
                config = merge_configs(others.get("config"), config)
                checkpointer = questions.guarded(await _checkpointer(graph, task, config))
                durable = graph.copy({"checkpointer": checkpointer, **breakpoints})
                state = await _run_to_end(durable, agent_run, questions, payload, options=others | {"config": config})
            if agent_run.earlier.session:
                history = await history_of(durable, state)
                await agent_run.end(lambda: history)
        return _output(graph, state, is_text=_is_message(graph, payload))

    return run


async def _checkpointer(graph: Graph, task: RunningTask, config: RunnableConfig) -> BaseCheckpointSaver[Any]:
    """That of the program, unless it would lose its checkpoints with the worker."""
    own = graph.checkpointer if isinstance(graph.checkpointer, BaseCheckpointSaver) else None
    if own is not None and type(own) is not InMemorySaver:
        return own
    saver = await TaskSaver.open(task, mirror=own)
    if own is not None:
        await take_over_newer(saver, own, config)
    return saver


async def _run_to_end(graph: Graph, run: AgentRun, questions: Questions, payload: Any, options: dict[str, Any]) -> StateSnapshot:
    config = options["config"]
    earlier_id = await begin_thread(graph, config, run.earlier.history)
    while True:
        state = await graph.aget_state(config)
        next_input: Any = None  # continues from the checkpoint
        if state.config["configurable"].get("checkpoint_id") == earlier_id:
            next_input = _first_messages(payload, run.earlier.quotation) if _is_message(graph, payload) else payload
        elif not state.tasks:  # `next` lacks the nodes that have ended after the last checkpoint
            run.steps.skip_answers()
            return state
        else:
            async for checkpoint_id, place in find_breakpoints(graph, state):
                await questions.pass_breakpoint(checkpoint_id, place)
            if state.interrupts:
                next_input = await questions.resume(state.interrupts[0])
        try:
            await _advance(graph, run, next_input, options)
        except Exception as failure:  # only an unusable answer is handled here
            if not (state.interrupts and is_caused_by_answer(failure)):
                raise
            await questions.reopen(state.interrupts[0], failure)


async def _advance(graph: Graph, run: AgentRun, next_input: Any, options: dict[str, Any]) -> None:
    """Run the graph until it ends or pauses."""
    modes: list[Any] = ["updates", "messages"] if run.streams else ["updates"]  # with the second one, models stream
    async for mode, step in graph.astream(next_input, stream_mode=modes, durability="sync", **options):
        nodes = [name for name in step if not name.startswith(TASK_PREFIX)] if mode == "updates" else []
        if nodes and INTERRUPT not in nodes:
            await run.task.progress({"finished": nodes})


def _is_message(graph: Graph, payload: Any) -> bool:
    """A function with `@entrypoint` has one value and no state, so it gets a text as it is."""
    return isinstance(payload, str) and not isinstance(graph.output_channels, str)


def _first_messages(payload: str, quotation: str) -> Any:
    return {MESSAGES: [{"role": "user", "content": text} for text in ((quotation, payload) if quotation else (payload,))]}


def _thread_id(task: RunningTask) -> str:
    """The broker selects the id of a task. With it alone, it could give the checkpoints of a sealed task to another caller."""
    if not task.id:
        return secrets.token_hex(16)  # no later message can continue the thread
    return f"{task.id} {task.message.sealed_id} {task.message.sender}" if task.message.sender else task.id


def _output(graph: Graph, state: StateSnapshot, *, is_text: bool) -> Any:
    """The output of a finished graph as JSON values."""
    channels = graph.output_channels
    values = (
        state.values if isinstance(channels, str) else {name: state.values[name] for name in channels if name in state.values}
    )
    if is_text and values.get(MESSAGES):
        return str(values[MESSAGES][-1].text)
    return to_jsonable_python(values)
