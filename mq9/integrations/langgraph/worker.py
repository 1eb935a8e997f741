"""Runs a graph for each task.

`interrupt()` in a node asks the caller of the task, and frees the worker. So does a breakpoint.

After a crash, another worker continues from the last checkpoint. Inside a node, it gets the stored
calls of models and tools.
"""

import logging
import secrets
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphRecursionError
from langgraph.graph.state import CompiledStateGraph
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot

from mq9 import RunningTask, current_task
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.integrations.agent_output import AgentOutput, Hold
from mq9.integrations.durable.agent_run import (
    AgentRun,
    Framework,
    open_run,
    setting,
    split_options,
    with_own_history,
)
from mq9.integrations.durable.context_log import WorkerContext
from mq9.integrations.durable.streamed_run import OnEvent, StreamedRun
from mq9.integrations.langgraph.breakpoints import find_breakpoints, levels_of
from mq9.integrations.langgraph.checkpoints import TASK_PREFIX, TaskSaver
from mq9.integrations.langgraph.conversation import (
    MESSAGES,
    Thread,
    awaits_input,
    take_over_newer,
    upgrade,
    without_lone_prompt,
)
from mq9.integrations.langgraph.direct_tools import (
    current_place,
    current_tools,
    renewed_scope,
    wrap_tools,
)
from mq9.integrations.langgraph.effects import Effects, open_effects
from mq9.integrations.langgraph.graph_calls import GraphCall, Lineage, graph_call
from mq9.integrations.langgraph.guardrails import can_refuse_text
from mq9.integrations.langgraph.model_wrappers import wrap_models
from mq9.integrations.langgraph.models import ModelSteps
from mq9.integrations.langgraph.questions import Questions, is_caused_by_answer
from mq9.integrations.langgraph.results import Results
from mq9.integrations.langgraph.synchronous import asynchronous, move_into_threads
from mq9.integrations.langgraph.tools import make_tools_steps, with_subgraphs

log = logging.getLogger("mq9.integrations")

INTERRUPT: Final = "__interrupt__"  # LangGraph reports an interrupt as a step with this name
_VERDICTS: Final = {  # exceptions of LangChain's middleware, by module
    "model_call_limit": "ModelCallLimitExceededError",
    "tool_call_limit": "ToolCallLimitExceededError",
    "pii": "PIIDetectionError",
}

Graph = CompiledStateGraph[Any, Any, Any, Any]


def graph_worker(
    graph: Graph, *, earlier_messages: bool | None = None, **options: Any
) -> Callable[[Any, RunningTask], Awaitable[Any]]:
    """A function for `work` that runs the graph for each message.

    The payload is the input of the graph, and the result is its output. If the payload is a text,
    it becomes the message of a user, and the result is the text of the last message. `astream` gets
    all options that are not in `AgentOptions`, such as `config` and `context`.

    In a conversation, an output has the messages of all turns. With `earlier_messages=False`, it
    has only those of its own.
    """
    return _worker(graph, options, earlier_messages=earlier_messages)


def run_graph_streamed(
    graph: Graph,
    payload: Any,
    *,
    stream_mode: str | Sequence[str] = "updates",
    earlier_messages: bool | None = None,
    **options: Any,
) -> StreamedRun[Any]:
    """Run a graph as `graph_worker` does, with the events of `astream` in `stream_events()`.

    A replay skips finished nodes, and so their events. `result` has the whole output.
    """

    async def run(on_event: OnEvent) -> Any:
        task = current_task()
        if not isinstance(task, RunningTask):
            raise error("INVALID_REQUEST", reason="a graph needs a worker's function with `async`")
        reader = _Reader(stream_mode, on_event)
        work = _worker(graph, options, earlier_messages=earlier_messages, reader=reader)
        return await work(payload, task)

    return StreamedRun(run)


class _Reader(NamedTuple):
    """The program's reader of events. Like `astream`, it names the mode only if it has a list."""

    mode: str | Sequence[str] = ()
    on_event: OnEvent = lambda _: None

    @property
    def modes(self) -> Sequence[str]:
        return [self.mode] if isinstance(self.mode, str) else self.mode

    def on_streamed(self, path: Sequence[str], mode: str, value: Any) -> None:
        is_own_task = mode == "updates" and all(name.startswith(TASK_PREFIX) for name in value)
        if mode in self.modes and not is_own_task and (mode == "messages" or not path):
            self.on_event(value if isinstance(self.mode, str) else (mode, value))


def _worker(
    graph: Graph,
    options: dict[str, Any],
    *,
    earlier_messages: bool | None,
    reader: _Reader | None = None,
) -> Callable[[Any, RunningTask], Awaitable[Any]]:
    if not isinstance(graph, Pregel):
        raise error(
            "INVALID_REQUEST",
            reason="`graph_worker` needs a compiled graph: pass the result of `compile()`",
        )
    own, others = split_options(options)
    if "thread_id" in (others.get("config") or {}).get("configurable", {}):
        log.warning(
            "each task is a thread of its own, so `thread_id` is ignored: for a chat, submit with `session` and `context`"
        )
    wrap_models()
    wrap_tools()
    make_tools_steps(graph)
    for each in with_subgraphs(graph):
        move_into_threads(each)
    serde = (
        graph.checkpointer
        if isinstance(graph.checkpointer, BaseCheckpointSaver)
        else BaseCheckpointSaver
    ).serde
    framework = Framework(
        "langgraph",
        _final_errors(),
        skips_steps=True,
        upgrade=partial(upgrade, serde),
        place=current_place,
        renewed_scope=renewed_scope,
    )
    holds_text = own.get("hold_text", can_refuse_text(graph))
    given = WorkerContext(others.get("context"), "context", is_kept=own.get("keep_context", False))
    results = Results(graph, earlier_messages=earlier_messages)

    async def work(payload: Any, task: RunningTask) -> Any:
        payload = exact_json.with_plain_floats(payload)  # A checkpoint can store no others.
        with given.copied() as context, graph_call(task, graph, payload) as call:
            return await work_with(_converted(graph, context), payload, task, call)

    async def work_with(context: Any, payload: Any, task: RunningTask, call: GraphCall) -> Any:
        output = AgentOutput(task, graph.get_name())
        origin = msgspec.to_builtins(call.lineage)
        chosen = with_own_history(own) if _has_history(payload) else own
        async with open_run(framework, graph.get_name(), None, chosen, origin=origin) as run:
            call.lineage = msgspec.convert(run.origin or {}, Lineage)
            run.steps.owners = call.lineage.owners
            thread_id = _thread_id(task) + call.lineage.thread_suffix
            with Hold("text", "reasoning") if holds_text else nullcontext():
                async with open_effects(run, output, context, holds_text=holds_text) as effects:
                    driver = _Driver(
                        run,
                        Thread(run, serde),
                        effects,
                        await Questions.open(run, graph),
                        thread_id,
                        reader or _Reader(),
                    )
                    state = await driver.run_graph(graph, payload, others | {"context": context})
            await run.save_context()
        match state.values:
            case {"messages": [*_, AIMessage() as last]} if holds_text and run.streams:
                output.response().text(str(last.text))
        return results.of(state, driver.thread, is_text=_is_message(graph, payload))

    return work


def _final_errors() -> tuple[type[Exception], ...]:
    """Return the exception types that end a task without a retry.

    A retry would reset a `run_limit`. LangChain is optional, so its types come from `sys.modules`:
    a graph that uses them has imported them.
    """
    modules = {
        name: sys.modules.get(f"langchain.agents.middleware.{module}")
        for module, name in _VERDICTS.items()
    }
    return GraphRecursionError, *(
        getattr(module, name) for name, module in modules.items() if hasattr(module, name)
    )


def _refuses_input(failure: Exception) -> bool:
    """Return whether middleware before the model has raised the exception.

    LangGraph names the node in a note on the exception.
    """
    return any(
        ".before_agent'" in note or ".before_model'" in note
        for note in getattr(failure, "__notes__", ())
    )


def _converted(graph: Graph, context: Any) -> Any:
    """Convert a dictionary to the context schema of the graph, if that is a record type.

    Otherwise LangGraph would convert it at each resumption, to an object hidden from the adapter.
    """
    schema = graph.context_schema
    is_record = hasattr(schema, "__dataclass_fields__") or hasattr(schema, "model_fields")
    return (
        schema(**context)
        if schema is not None and is_record and isinstance(context, dict)
        else context
    )


@dataclass
class _Driver:
    """Drives the graph through one run of a task."""

    run: AgentRun
    thread: Thread
    effects: Effects
    questions: Questions
    thread_id: str
    reader: _Reader
    own_saver: BaseCheckpointSaver[Any] | None = None

    async def run_graph(self, graph: Graph, payload: Any, options: dict[str, Any]) -> StateSnapshot:
        self.run.recorded_error.check()  # The failed node must not run again.
        breakpoints = {
            f"{name}_nodes": options[name]
            for name in ("interrupt_before", "interrupt_after")
            if options.get(name)
        }
        with closing(await ModelSteps.open(self.run, self.effects)) as models:
            config = merge_configs(
                options.get("config"),
                {
                    "configurable": {"thread_id": self.thread_id},
                    "callbacks": [models, self.questions, self.effects],
                },
            )
            saver = await self._checkpointer(graph, config)
            await self.thread.begin(saver, config)
            graph = graph.copy(
                {"checkpointer": self.questions.guarded(saver, self.effects), **breakpoints}
            )
            with setting(current_tools, models.tools):
                state = await self._run_to_end(graph, payload, options | {"config": config})
        if self.run.conversation.is_open:
            await self.thread.end(graph, config, state)
        return state

    async def _checkpointer(self, graph: Graph, config: RunnableConfig) -> BaseCheckpointSaver[Any]:
        """Return the program's checkpointer if it outlasts the worker, or else a `TaskSaver`."""
        own = self.own_saver = (
            graph.checkpointer if isinstance(graph.checkpointer, BaseCheckpointSaver) else None
        )
        if own is not None and type(own) is not InMemorySaver:
            return await asynchronous(own, config)
        saver = await TaskSaver.open(self.run.task, mirror=own, owners=self.run.steps.owners)
        saver.earlier, saver.has_text = self.thread.earlier, self.run.conversation.has_entries
        if own is not None:
            await take_over_newer(saver, own, config)
        return saver

    async def _run_to_end(
        self, graph: Graph, payload: Any, options: dict[str, Any]
    ) -> StateSnapshot:
        is_from_earlier_run = True
        while True:
            state = await graph.aget_state(options["config"])
            levels = await levels_of(graph, state)
            if is_from_earlier_run and not awaits_input(state):
                await self.questions.check_changes(graph, levels)
            is_from_earlier_run = False
            next_input: Any = None  # continues from the checkpoint
            if awaits_input(state):
                next_input = (
                    _first_messages(payload, self.run.conversation.quotation)
                    if _is_message(graph, payload)
                    else payload
                )
            elif not state.tasks:
                # `next` lacks the nodes that have ended after the last checkpoint
                self.run.steps.skip_answers()
                return state
            else:
                async for stop in find_breakpoints(graph, levels):
                    await self.questions.pass_breakpoint(stop, levels)
                if state.interrupts:
                    next_input = await self.questions.resume(state.interrupts[0], levels)
                if await self._was_updated(graph, options["config"], state):
                    continue
            try:
                await self._advance(graph, next_input, options)
            except Exception as failure:  # only an unusable answer is handled here
                await self.run.steps.await_stored()
                if _refuses_input(failure) and not self.run.failures.is_of_call(failure):
                    await self.run.conversation.revise(without_lone_prompt)
                if not (state.interrupts and is_caused_by_answer(failure)):
                    raise
                await self.questions.reopen(state.interrupts[0], failure)

    async def _was_updated(
        self, graph: Graph, config: RunnableConfig, state: StateSnapshot
    ) -> bool:
        """Whether the program called `update_state` while this run waited in worker memory."""
        if self.own_saver is None or not isinstance(
            saver := graph.checkpointer, BaseCheckpointSaver
        ):
            return False
        if isinstance(saver, TaskSaver):
            await take_over_newer(saver, self.own_saver, config)
        latest = await saver.aget(config)
        return latest is not None and latest["id"] != state.config["configurable"]["checkpoint_id"]

    async def _advance(self, graph: Graph, next_input: Any, options: dict[str, Any]) -> None:
        """Run the graph until it ends or pauses."""
        has_thread = self.run.conversation.is_open
        modes: list[Any] = list({"updates", "custom", *["values"] * has_thread, *self.reader.modes})
        events: Any = graph.astream(
            next_input, stream_mode=modes, durability="sync", subgraphs=True, **options
        )
        async for path, mode, value in events:
            self.reader.on_streamed(path, mode, value)
            if mode == "custom":
                self.effects.on_custom("|".join(path), value)
            elif mode == "updates":
                self.effects.on_tool_end(list(value.values()))
                nodes = [name for name in value if not name.startswith(TASK_PREFIX)]
                if nodes and not path and INTERRUPT not in nodes:
                    await self.run.task.progress({"finished": nodes})
            elif mode == "values" and has_thread and not path:
                await self.thread.on_values(graph, value)
        await self.run.steps.await_stored()
        await self.effects.save(has_paused=True)


def _is_message(graph: Graph, payload: Any) -> bool:
    """Return whether the payload is a text that the graph must get as a message.

    A function with `@entrypoint` has one value and no state, so it gets the text unchanged.
    """
    return isinstance(payload, str) and not isinstance(graph.output_channels, str)


def _has_history(payload: Any) -> bool:
    messages = payload.get(MESSAGES) if isinstance(payload, dict) else None
    return isinstance(messages, list) and len(messages) > 1


def _first_messages(payload: str, quotation: str) -> Any:
    return {
        MESSAGES: [
            {"role": "user", "content": text}
            for text in ((quotation, payload) if quotation else (payload,))
        ]
    }


def _thread_id(task: RunningTask) -> str:
    """Return the id of the LangGraph thread for a task.

    The id of a sealed task's thread includes the sender. The broker chooses task ids, so it could
    otherwise give the checkpoints to another caller.
    """
    if not task.id:
        return secrets.token_hex(16)  # no later message can continue the thread
    return (
        f"{task.id} {task.message.sealed_id} {task.message.sender}"
        if task.message.sender
        else task.id
    )
