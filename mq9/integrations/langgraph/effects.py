"""What nodes do besides their state: live output, and writes into the context.

A later run skips finished nodes. So a row keeps each of these effects, unless it is the output of a
step.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, Final
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import ToolMessage
from langgraph.types import Command
from pydantic_core import to_jsonable_python

from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.agent_run import AgentRun
from mq9.integrations.durable.context_log import ContextLog
from mq9.integrations.langgraph.checkpoints import TASK_PREFIX

NODE: Final = "langgraph_checkpoint_ns"  # in the metadata; it names one run of one node
_EFFECTS: Final = 4  # `ref` of these rows
_OUTPUTS: Final[dict[str, Any]] = {
    "result": AgentOutput.tool_result,
    "error": AgentOutput.tool_error,
    "custom": AgentOutput.custom,
}

current_effects: Final[ContextVar[Effects | None]] = ContextVar("effects", default=None)


def source_of(namespace: str) -> str:
    """The path of a node.

    The two nodes of an agent are one source, and a subagent has the name of its tool.
    """
    names = [each.partition(":")[0] for each in namespace.split("|")]
    names = [name.split()[1] if name.startswith(TASK_PREFIX) else name for name in names]
    return "/".join(name for name in names if name not in ("", "model", "tools"))


def tool_messages_in(value: Any) -> list[ToolMessage]:
    """Return the tool messages in the result of a tool or a node."""
    if isinstance(value, Command):
        return tool_messages_in(value.update)
    if isinstance(value, dict):
        return tool_messages_in(value.get("messages"))
    if isinstance(value, list):
        return [message for each in value for message in tool_messages_in(each)]
    return [value] if isinstance(value, ToolMessage) else []


class Effects(BaseCallbackHandler):
    """Records the live output and the context changes of one run.

    With `holds_text`, a guardrail may redact tool results, so they are emitted without text.
    """

    run_inline = True
    # LangChain would format each prompt for this callback
    ignore_llm = ignore_chat_model = ignore_chain = True

    def __init__(
        self,
        run: AgentRun,
        output: AgentOutput,
        take_changes: Callable[[], Any],
        *,
        holds_text: bool,
    ) -> None:
        self._run, self._output, self._take_changes, self._holds_text = (
            run,
            output,
            take_changes,
            holds_text,
        )
        self._open_calls: dict[str, str] = {}  # the source for each id
        self._unsaved: deque[list[Any]] = deque()
        self._lock = asyncio.Lock()

    def output_of(self, source: str) -> AgentOutput:
        return self._output.within(source) if source else self._output

    def on_calls(self, source: str, calls: list[Any]) -> None:
        """Emit the tool calls of a model's response. Call this inside the step of the model."""
        for call in calls:
            self.output_of(source).tool_call(call["id"] or "", call["name"], call["args"])
            self._open_calls[call["id"] or ""] = source

    def on_tool_end(self, output: Any, *, run_id: UUID | None = None, **_: Any) -> None:
        """Emit the results of open tool calls.

        This also takes the update of a node, which contains the calls that failed or were rejected.
        """
        for message in tool_messages_in(output):
            if (source := self._open_calls.pop(message.tool_call_id, None)) is not None:
                text, kind = (
                    "" if self._holds_text else str(message.text),
                    "error" if message.status == "error" else "result",
                )
                self._emit(kind, source, message.tool_call_id, message.name or "", text)

    def on_custom(self, namespace: str, value: Any) -> None:
        self._emit(
            "custom",
            source_of(namespace),
            to_jsonable_python(value, fallback=str, bytes_mode="base64"),
        )

    def on_custom_event(self, name: str, data: Any, *, metadata: Any = None, **_: Any) -> None:
        self.on_custom((metadata or {}).get(NODE, ""), {"name": name, "data": data})

    def _emit(self, kind: str, source: str, *arguments: Any) -> None:
        _OUTPUTS[kind](self.output_of(source), *arguments)
        if self._run.steps.can_store:
            self._unsaved.append([kind, source, *arguments])

    async def save(self, *, has_paused: bool = False) -> None:
        """Store the unsaved effects in a checkpoint.

        Call this before a node or a tool counts as finished, and before a question.
        """
        async with self._lock:
            fields = {
                "context": self._take_changes(),
                "output": [self._unsaved.popleft() for _ in range(len(self._unsaved))],
            }
            if has_paused:
                fields["open_calls"] = dict(self._open_calls)
            if any(fields.values()):
                await self._run.steps.add_checkpoint(_EFFECTS, fields, wait=False)

    def repeat(self, rows: list[Any]) -> None:
        for row in rows:
            self._open_calls = dict(row.get("open_calls", self._open_calls))
            for kind, source, *arguments in row["output"]:
                _OUTPUTS[kind](self.output_of(source), *arguments)


@asynccontextmanager
async def open_effects(
    run: AgentRun, output: AgentOutput, context: Any, *, holds_text: bool
) -> AsyncIterator[Effects]:
    """Repeat the effects of earlier runs, and yield the `Effects` that records new ones."""
    await run.steps.repeat_output()
    writer = object()
    run.restore_context(context, writer)
    log, rows = ContextLog(context, writer), await run.steps.checkpoints(_EFFECTS)
    for row in rows:
        log.apply(row["context"])
    with log.recording() as take_changes:
        effects = Effects(run, output, take_changes, holds_text=holds_text)
        # A failed call that this one continues has repeated its own output.
        effects.repeat(await run.steps.checkpoints(_EFFECTS, only_own=True))
        token = current_effects.set(effects)
        try:
            yield effects
        finally:
            current_effects.reset(token)
