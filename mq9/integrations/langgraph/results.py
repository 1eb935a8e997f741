"""The result of a task, from the last state of its graph."""

import logging
from typing import Any, Final

from langchain_core.messages import ToolMessage
from langgraph.graph.state import CompiledStateGraph
from langgraph.types import StateSnapshot
from pydantic_core import to_jsonable_python

from mq9.integrations.langgraph.conversation import MESSAGES, Thread
from mq9.integrations.langgraph.tools import tool_nodes

log = logging.getLogger("mq9.integrations")

_REPEATED_MIN: Final = 10  # messages of earlier turns in one result, for a warning


class Results:
    """Builds the task results of one worker. `earlier_messages` is the worker's option."""

    def __init__(
        self, graph: CompiledStateGraph[Any, Any, Any, Any], *, earlier_messages: bool | None
    ) -> None:
        self._graph = graph
        self._keeps_earlier = earlier_messages is None or earlier_messages
        self._may_warn = earlier_messages is None

    def of(self, state: StateSnapshot, thread: Thread, *, is_text: bool) -> Any:
        """The output of a finished graph as JSON values."""
        channels = self._graph.output_channels
        if isinstance(channels, str):
            return to_jsonable_python(state.values)
        values = {name: state.values[name] for name in channels if name in state.values}
        if is_text and values.get(MESSAGES):
            return self._answer(values)
        if isinstance(values.get(MESSAGES), list):
            values[MESSAGES] = self._shown(values[MESSAGES], thread)
        return to_jsonable_python(values)

    def _answer(self, values: dict[str, Any]) -> Any:
        last, structured = values[MESSAGES][-1], values.get("structured_response")
        if (
            structured is not None
            and isinstance(last, ToolMessage)
            and last.name not in self._tool_names()
        ):
            return to_jsonable_python(structured)  # the message only confirms it
        return str(last.text)

    def _tool_names(self) -> set[str]:
        return {name for node in tool_nodes(self._graph) for name in node.tools_by_name}

    def _shown(self, messages: list[Any], thread: Thread) -> list[Any]:
        own = thread.own_messages(messages)
        if self._may_warn and len(messages) - len(own) >= _REPEATED_MIN:
            self._may_warn = False
            log.warning(
                "each result repeats its whole conversation, so the stored bytes grow quadratically: pass "
                "earlier_messages=False to graph_worker, or True to keep this"
            )
        return messages if self._keeps_earlier else own
