"""Asks the caller at the interrupts and breakpoints of a graph, and again after an unusable answer.

A graph's question is named after its interrupt id, so an equal question cannot get an earlier
answer after a retry. A `checkpoint` row with `ref` 3 records the answer's use, a refusal, and the
number of discarded answers. Tasks from release 0.6 list their questions in the snapshot, which the
adapter also reads.

See docs/design/frameworks.md.
"""

import asyncio
import json
import logging
from collections.abc import Iterator, Sequence
from functools import wraps
from itertools import pairwise
from types import TracebackType
from typing import Any, Final, Self
from uuid import UUID

import msgspec
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.utils.function_calling import convert_to_openai_function
from langgraph import types
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple
from langgraph.checkpoint.serde.types import ERROR, INTERRUPT, RESUME
from langgraph.errors import GraphInterrupt
from langgraph.types import Command, Interrupt

from mq9 import TaskFailed
from mq9.adapters import (
    QUESTION_NOTE,
    AnswerUse,
    AskOptions,
    CallSite,
    DetailedQuestion,
    consent_in,
    is_refusal,
    parsed,
    refusal_of,
    running_loop,
)
from mq9.common.files import exact_json
from mq9.integrations.durable.agent_run import AgentRun, ToolCall, dropped_text
from mq9.integrations.langgraph.answers import (
    answer_rules,
    may_approve,
    question_of,
    resume_value,
    schema_of,
    tools_in,
    words_of,
)
from mq9.integrations.langgraph.breakpoints import AnyGraph, Breakpoint, Level
from mq9.integrations.langgraph.changes import (
    can_make,
    lost_nodes,
    open_calls,
    with_lost_channels_seen,
)
from mq9.integrations.langgraph.effects import Effects
from mq9.integrations.langgraph.refusals import with_refusals
from mq9.integrations.langgraph.synchronous import view_of
from mq9.integrations.langgraph.tools import tool_nodes, with_subgraphs
from mq9.integrations.tools import shown

log = logging.getLogger("mq9.integrations")

BREAKPOINT: Final = "breakpoint "  # begins the id of such a question
_REMEDY: Final = "pass `response_schema=str` for a text, or `response_schema=bool` for an approval"
_REASON_CHARS_MAX: Final = 1000
Writes = Sequence[tuple[str, Any]]


class _Note(msgspec.Struct, omit_defaults=True):
    """The data that later runs need about a question. The latest stored row counts."""

    id: str
    use: AnswerUse = AnswerUse()
    discarded: int = 0  # answers
    may_be_stale: bool = False  # the graph must raise the interrupt again before it gets the answer
    refusal: Any = None  # the answer, if the node has got it as a false text or object
    calls: list[str] = []  # the ids of the valid tool calls that wait for the answer
    tools: list[str] = []  # the names of those inside which the graph has raised the interrupt
    reason: str = ""  # why the latest answer was discarded

    @property
    def name(self) -> str:
        """The name of the question in the journal."""
        return f"question {self.id} {self.discarded}"


class Questions(BaseCallbackHandler):
    """Asks the caller the questions of one run.

    As a callback of the graph, it sees the code that has called `interrupt`.
    """

    run_inline = True
    ignore_llm = ignore_chat_model = True  # LangChain would format each prompt for this callback
    raise_error = True

    def __init__(self, run: AgentRun, graph: AnyGraph, notes: list[_Note]) -> None:
        self._run, self._graph = run, graph
        self._channels = {name for each in with_subgraphs(graph) for name in each.channels}
        self._notes = {each.id: each for each in notes}
        self._unsaved: list[_Note] = []
        self._running_tools: dict[UUID, str] = {}  # their names
        self._resumed: _Note | None = None
        self._answers: dict[tuple[str, int], Any] = {}  # by id and `discarded`

    @classmethod
    async def open(cls, run: AgentRun, graph: AnyGraph) -> Self:
        questions = cls(
            run, graph, msgspec.convert(await run.steps.checkpoints(QUESTION_NOTE), list[_Note])
        )
        earlier = [
            await run.steps.unused_questions(each.name) for each in questions._notes.values()
        ]
        await run.steps.recall_answers([each for found in earlier for each in found])
        # release 0.6 has asked these, without names
        for question_id, question in run.task.snapshot or []:
            kind = bool if question_id.startswith(BREAKPOINT) else Any
            answer = questions._answers[question_id, 0] = await run.task.ask(question, type=kind)
            # a condition would take it for a yes, and its use is not stored
            if answer and consent_in(parsed(answer)) is False:
                questions._note(question_id).may_be_stale = True
        return questions

    async def check_changes(self, graph: AnyGraph, levels: list[Level]) -> None:
        """Pause the task if the code would drop a node or a call for which an earlier run asked.

        `graph` has the checkpointer. Nothing has run yet, so the earlier code can continue.
        """
        steps, saver = self._run.steps, graph.checkpointer
        await self._check_finished_calls(graph, levels)
        asked = await steps.unused_questions()
        if not (asked and isinstance(saver, BaseCheckpointSaver) and may_approve(asked[-1].answer)):
            return
        for level in levels:
            saved = await saver.aget_tuple(level.state.config)
            for node in lost_nodes(level.graph, level.state, saved) if saved else ():
                await steps.pause_as_undone(asked[-1], f"the graph has no node {node}")
        for call in (each for level in levels for each in open_calls(level.state)):
            note = next((n for n in reversed(self._notes.values()) if call["id"] in n.calls), None)
            if note is None or can_make(graph, call):
                continue
            for question in await steps.unused_questions(note.name):
                if may_approve(question.answer):
                    await steps.pause_as_undone(question, dropped_text(call["name"]))

    async def _check_finished_calls(self, graph: AnyGraph, levels: list[Level]) -> None:
        """Pause the task if a node that runs again would refuse a call that has finished."""
        for level in levels:
            outer = level.state.config["configurable"].get("checkpoint_ns")
            nodes = [f"{task.name}:{task.id}" for task in level.state.tasks if task.result is None]
            for call in (each for each in open_calls(level.state) if not can_make(graph, each)):
                named = ToolCall(call["name"], call["id"] or "", json.dumps(call["args"]))
                for node in nodes:
                    await self._run.check_finished(
                        named, scope=f"{outer}|{node}" if outer else node
                    )

    async def _note_new(self, note: _Note, question: Any, levels: list[Level]) -> None:
        """Store the note of a new question, with the calls that `check_changes` protects."""
        is_known = (note.id, note.discarded) in self._answers or note.calls
        if is_known or await self._run.steps.unused_questions(note.name):
            return
        calls = [each for level in levels for each in open_calls(level.state)]
        named = [each for each in calls if each["name"] in tools_in(question)]
        note.calls = [each["id"] or "" for each in named or calls if can_make(self._graph, each)]
        await self._save(note)

    async def resume(self, interrupt: Interrupt, levels: list[Level]) -> Command[Any] | None:
        """The input with which the graph continues. Without a usable answer, the run ends here."""
        note = self._note(interrupt.id)
        if note.may_be_stale:
            note.may_be_stale = False
            return None
        self._resumed = note
        tools = [name for node in tool_nodes(self._graph) for name in node.tools_by_name]
        question = question_of(interrupt)
        await self._note_new(note, question, levels)
        nodes = [
            task.name
            for level in levels
            for task in level.state.tasks
            if any(each.id == interrupt.id for each in task.interrupts)
        ]
        options: AskOptions = {
            **answer_rules(interrupt),
            "schema": schema_of(interrupt),
            "approvers": self._run.approvers.of({*nodes, *note.tools, *tools_in(question)}),
        }
        detailed = DetailedQuestion(question, lambda: words_of(interrupt, self._schemas_of))
        while True:
            answer = await self._answer(note, detailed, options)
            try:
                value = resume_value(interrupt, answer, note.use, tools)
            except ValueError as failure:
                log.warning("a graph asks again: %s", failure)
                await self._discard_answer(note, refusal_of(failure))
            else:
                if not answer_rules(interrupt):
                    self._run.steps.on_answer("interrupt", value, note.use, _REMEDY)
                await self._remember_refusal(note, value)
                return Command(resume={interrupt.id: exact_json.with_plain_floats(value)})

    def _schemas_of(self, name: str) -> list[dict[str, Any]]:
        """Return the parameters that the model knows, for each tool with this name."""
        tools = (node.tools_by_name.get(name) for node in tool_nodes(self._graph))
        return [
            convert_to_openai_function(each).get("parameters", {})
            for each in tools
            if each is not None
        ]

    async def _remember_refusal(self, note: _Note, value: Any) -> None:
        """Store a refusal in the note before any checkpoint has the value; see refusals.py."""
        if is_refusal(value) and note.refusal != value:
            note.refusal = value if isinstance(value, dict) else str(value)
            await self._save(note)

    def _for_graph(self, saved: CheckpointTuple | None) -> CheckpointTuple | None:
        """Return a checkpoint as the graph must read it."""
        if saved is None:
            return None
        saved = with_lost_channels_seen(saved, self._channels)
        refusals = [each.refusal for each in self._notes.values() if each.refusal is not None]
        return with_refusals(saved, refusals) if refusals else saved

    async def reopen(self, interrupt: Interrupt, failure: Exception) -> None:
        """Discard an answer that the node failed to read, so that the question is asked again."""
        log.warning("a graph asks again, because its node cannot read the answer", exc_info=failure)
        note = self._note(interrupt.id)
        note.use = msgspec.structs.replace(note.use, is_inspected=True)
        reason = refusal_of(failure) if isinstance(failure, ValueError) else repr(failure)
        await self._discard_answer(note, reason)

    async def pass_breakpoint(self, stop: Breakpoint, levels: list[Level]) -> None:
        """Return if the caller has permitted the graph to continue here."""
        note = self._note(BREAKPOINT + stop.checkpoint_id)
        await self._note_new(note, stop.place, levels)
        options: AskOptions = {"type": bool, "approvers": self._run.approvers.of(stop.nodes)}
        if not await self._answer(note, f"Continue {stop.place}?", options):
            await self._discard_answer(note)  # a retry asks again
            raise TaskFailed(f"the caller has stopped the graph {stop.place}", state="canceled")

    async def _answer(self, note: _Note, question: Any, rules: AskOptions) -> Any:
        key = note.id, note.discarded
        if key not in self._answers:
            # Without a type, `ask` would convert the answer for this code, and not for the node.
            options: AskOptions = {"type": Any, "refusal": note.reason, **rules}
            self._answers[key] = await self._run.task.ask(question, name=note.name, **options)
        return self._answers[key]

    async def _discard_answer(self, note: _Note, reason: str = "") -> None:
        note.discarded += 1
        note.reason = shown(reason, _REASON_CHARS_MAX)
        await self._save(note)

    def _note(self, question_id: str) -> _Note:
        return self._notes.setdefault(question_id, _Note(question_id))

    async def _save(self, note: _Note) -> None:
        await self._run.steps.add_checkpoint(QUESTION_NOTE, msgspec.to_builtins(note, enc_hook=str))

    def on_tool_start(self, serialized: Any, input_str: str, *, run_id: UUID, **_: Any) -> None:
        self._running_tools[run_id] = (serialized or {}).get("name", "")

    def on_tool_end(self, output: Any, *, run_id: UUID, **_: Any) -> None:
        self._running_tools.pop(run_id, None)

    def on_tool_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        """Note which tool asks, because its approvers apply."""
        tool = self._running_tools.pop(run_id, "")
        for interrupt in error.args[0] if isinstance(error, GraphInterrupt) else ():
            note = self._note(interrupt.id)
            if tool not in note.tools:
                note.tools.append(tool)
                self._unsaved.append(note)

    def on_chain_error(self, error: BaseException, **_: Any) -> None:
        site = _call_of_interrupt(error) if isinstance(error, GraphInterrupt) else None
        if site is None:
            return
        note, use = self._note(error.args[0][0].id), site.answer_use(_boolean_keys(self._graph))
        if use != note.use:
            note.use = use
            self._unsaved.append(note)

    async def _save_notes_before(self, writes: Writes) -> None:
        """Store the unsaved notes before these writes, and mark an answer that may be stale.

        If an answered node asks again, a crash can leave its parent with the old interrupt.

        LangGraph would then give the old answer to the new question.
        """
        if self._resumed is not None and {INTERRUPT, RESUME} <= {channel for channel, _ in writes}:
            self._unsaved.append(msgspec.structs.replace(self._resumed, may_be_stale=True))
            self._resumed = None
        while self._unsaved:
            await self._save(self._unsaved.pop(0))

    def guarded(
        self, saver: BaseCheckpointSaver[Any], effects: Effects
    ) -> BaseCheckpointSaver[Any]:
        """The same checkpointer, with two restrictions.

        It stores no write before its effects and notes, and no answer of a failed node.

        A failed node's answer is not kept in the checkpointer. The next attempt gets it from the
        task. LangGraph would keep an unusable answer forever, and give a repeated one to the node's
        next `interrupt`.
        """
        loop = self._run.steps.loop

        @wraps(type(saver).aput_writes)  # LangGraph reads the signature
        async def aput_writes(
            _: Any, config: Any, writes: Writes, *args: Any, **keywords: Any
        ) -> None:
            await effects.save()
            await self._save_notes_before(writes)
            await saver.aput_writes(config, _without_failed_answer(writes), *args, **keywords)

        @wraps(type(saver).put_writes)
        def put_writes(_: Any, config: Any, writes: Writes, *args: Any, **keywords: Any) -> None:
            if running_loop() is not loop:
                asyncio.run_coroutine_threadsafe(self._save_notes_before(writes), loop).result()
            saver.put_writes(config, _without_failed_answer(writes), *args, **keywords)

        async def aget_tuple(_: Any, config: Any) -> CheckpointTuple | None:
            return self._for_graph(await saver.aget_tuple(config))

        def get_tuple(_: Any, config: Any) -> CheckpointTuple | None:
            return self._for_graph(saver.get_tuple(config))

        return view_of(
            saver,
            aput_writes=aput_writes,
            put_writes=put_writes,
            aget_tuple=aget_tuple,
            get_tuple=get_tuple,
        )


def is_caused_by_answer(failure: BaseException) -> bool:
    """Whether the answer has caused this failure.

    Either `response_schema` has refused it, or an expression such as `answer["city"]` has failed.
    """
    if not isinstance(failure, TypeError | ValueError | LookupError | AttributeError):
        return False
    asking = [each for each in _entries(failure) if "interrupt" in _names_in(each)]
    return _call_of_interrupt(failure) is not None or any(
        _site_of(each).reads_answer() for each in asking
    )


def _without_failed_answer(writes: Writes) -> Writes:
    has_failed = any(channel == ERROR for channel, _ in writes)
    return [each for each in writes if each[0] != RESUME] if has_failed else writes


def _boolean_keys(graph: AnyGraph) -> frozenset[str]:
    """The fields of the state that have the type `bool`."""
    channels = [item for each in with_subgraphs(graph) for item in each.channels.items()]
    others = {
        name
        for name, channel in channels
        if getattr(channel, "ValueType", None) not in (bool, bool | None)
    }
    return frozenset(name for name, _ in channels if name not in others)


def _call_of_interrupt(failure: BaseException) -> CallSite | None:
    for caller, called in pairwise(_entries(failure)):
        if called.tb_frame.f_code is types.interrupt.__code__:
            return _site_of(caller)
    return None


def _entries(failure: BaseException) -> Iterator[TracebackType]:
    entry = failure.__traceback__
    while entry is not None:
        yield entry
        entry = entry.tb_next


def _names_in(entry: TracebackType) -> tuple[str, ...]:
    return entry.tb_frame.f_code.co_names + entry.tb_frame.f_code.co_freevars


def _site_of(entry: TracebackType) -> CallSite:
    return CallSite(entry.tb_frame.f_code, entry.tb_lasti, "interrupt")
