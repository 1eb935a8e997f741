"""Tells the live output and the conversation what one `Runner.run` does.

Text waits until the guardrails have passed.
"""

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from agents import Agent, RunConfig
from pydantic_core import to_jsonable_python

from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.agent_run import REFUSAL, AgentRun
from mq9.integrations.openai_agents.history import Item, calls_in, results_in

current_progress: Final[ContextVar[Progress]] = ContextVar("progress")


class Progress:
    """Reports the progress of one `Runner.run` to the live output and the conversation.

    `agent` is the active agent. `unchecked` names the input guardrails that have not passed.

    Without `output`, nothing is shown. Only the outermost run adds to the conversation.
    """

    def __init__(
        self,
        run: AgentRun,
        agent: Agent[Any],
        config: RunConfig,
        output: AgentOutput | None,
        *,
        is_nested: bool,
    ) -> None:
        self.agent = agent
        self.is_nested = is_nested
        self.unchecked = [
            each.get_name() for each in (*agent.input_guardrails, *(config.input_guardrails or ()))
        ]
        self._run, self._config, self._output = run, config, output
        # by id: the name of the tool, and its source
        self._open_calls: dict[str, tuple[str, AgentOutput | None]] = {}
        self._held: list[Callable[[], None]] = []

    @property
    def output(self) -> AgentOutput | None:
        """The live output of the active agent, if any."""
        return self._output and self._output.within(self.agent.name)

    @property
    def is_holding(self) -> bool:
        """Whether a guardrail can still block what the active agent writes."""
        if self._run.holds_text is not None:
            return self._run.holds_text
        return bool(
            self.unchecked or self.agent.output_guardrails or self._config.output_guardrails
        )

    @property
    def outer_output(self) -> AgentOutput | None:
        """The live output for an mq9 agent that takes over, or None while text is held."""
        return None if self.is_holding else self._output

    def on_response(self, items: list[Item], *, is_held: bool) -> None:
        """Emit the tool calls of a response, or hold them while a guardrail can block them.

        With `is_held`, the model's step has not emitted the text, so that is emitted too.
        """
        output = self.output
        if output is not None and is_held:
            self._held.append(partial(_emit_text, output.response(), items))
        for item in items:
            for call_id in calls_in(item):
                name = item.get("name") or item["type"].removesuffix("_call")
                self._open_calls[call_id] = name, output
                if output is not None:
                    arguments = next(
                        (
                            item[each]
                            for each in ("arguments", "input", "action", "operation")
                            if each in item
                        ),
                        "",
                    )
                    self._held.append(partial(output.tool_call, call_id, name, arguments))
        if not self.is_holding:
            self.release()

    async def on_results(self, items: Iterable[Item]) -> None:
        """Store and emit tool results. `items`, newest first, have passed the tool guardrails.

        The run continues, so held text was no final output: only input guardrails can still hold
        it.
        """
        found = []
        for item in items:
            if not self._open_calls:
                break
            found += [
                (item, each, *self._open_calls.pop(each))
                for each in results_in(item)
                if each in self._open_calls
            ]
        for item, call_id, name, output in reversed(found):
            await self.keep_result(item)
            if output is not None:
                self._held.append(partial(_emit_result, output, call_id, name, item))
        if not self.unchecked:
            self.release()

    @property
    def keeps_results(self) -> bool:
        return not self.is_nested and self._run.conversation.is_open

    async def keep_result(self, item: Any) -> None:
        """Add a tool result to the conversation, so the next turn has it even if this one stops."""
        if self.keeps_results:
            await self._run.conversation.add([to_jsonable_python(item)], key=results_in(item)[0])

    def release(self) -> None:
        held, self._held = self._held, []
        for emit in held:
            emit()


def _emit_text(output: AgentOutput, items: list[Item]) -> None:
    for item in (each for each in items if each["type"] in ("message", "reasoning")):
        for part in (*(item.get("summary") or ()), *(item.get("content") or ())):
            (output.text if item["type"] == "message" else output.reasoning)(part.get("text") or "")


def _emit_result(output: AgentOutput, call_id: str, name: str, item: Item) -> None:
    if item.get("output") == REFUSAL or item.get("approve") is False:
        output.tool_denied(call_id, name)
    else:
        output.tool_result(call_id, name, item.get("output"))
