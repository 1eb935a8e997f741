"""What the adapters of frameworks emit.

Text, reasoning, tool calls and their results each have a source.

See docs/design/tasks.md#live-output.
"""

import json
import secrets
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

import msgspec

from mq9 import Mq9Error, RunningTask, Task
from mq9.adapters import Hold, encode_json
from mq9.protocol.labels import (
    LABEL_CHARS_MAX,
    PART_CHARS_MAX,
    REASONING,
    TEXT,
    pieces,
    source_path,
)

__all__ = ["AgentOutput", "Hold"]

# a silent subtask occupies the worker of its parent this long; most models begin sooner
RELAY_IDLE_S: Final = 15.0
# as JSON; with these, a part is below its limit, also when it is sealed
_VALUE_BYTES_MAX: Final = 32 * 1024


@dataclass(frozen=True, slots=True)
class AgentOutput:
    """The live output of one agent in a task.

    Any thread can use it. Output is a preview, so a value that is too large or is no JSON becomes a
    short text.
    """

    task: RunningTask
    source: str = ""
    response_id: str = ""

    def within(self, name: str) -> AgentOutput:
        """Return the output for the nested agent or node `name`."""
        return AgentOutput(self.task, source_path(self.source, name))

    def response(self) -> AgentOutput:
        """Return an output with a new response id, for the text and reasoning of one model call."""
        return replace(self, response_id=secrets.token_hex(4))

    def text(self, tokens: str) -> None:
        for piece in pieces(tokens):
            self._emit(TEXT, self.response_id, piece)

    def reasoning(self, tokens: str) -> None:
        for piece in pieces(tokens):
            self._emit(REASONING, self.response_id, piece)

    def tool_call(self, call_id: str, name: str, arguments: Any) -> None:
        """Emit a tool call. `arguments` is a value, or the JSON text of the model."""
        if isinstance(arguments, str):
            with suppress(ValueError, RecursionError):
                arguments = msgspec.json.decode(arguments or "{}")
        self._tool("tool_call", call_id, name, arguments=_preview(arguments))

    def tool_result(self, call_id: str, name: str, output: Any) -> None:
        self._tool("tool_result", call_id, name, output=_preview(output))

    def tool_error(self, call_id: str, name: str, text: str) -> None:
        self._tool("tool_result", call_id, name, error=_preview(text))

    def tool_denied(self, call_id: str, name: str) -> None:
        self._tool("tool_result", call_id, name, denied=True)

    def custom(self, value: Any) -> None:
        self._emit("custom", "", _preview(value))

    async def relay(self, child: Task, name: str) -> Any:
        """The result of a subtask, whose output appears as that of the nested agent `name`.

        Raises TaskFailed.
        """
        return await self.task.relay(
            child, source=source_path(self.source, name), idle_s=RELAY_IDLE_S
        )

    def _tool(self, part_type: str, call_id: str, name: str, **fields: Any) -> None:
        self._emit(part_type, call_id[:LABEL_CHARS_MAX], {"name": name[:LABEL_CHARS_MAX], **fields})

    def _emit(self, part_type: str, part_id: str, value: Any) -> None:
        self.task.emit(value, type=part_type, source=source_path(self.source), id=part_id)


def _preview(value: Any) -> Any:
    try:
        encoded = encode_json(value, "part")
    except Mq9Error:
        value = str(value).encode(errors="replace").decode()
        encoded = json.dumps(value).encode()
    if len(encoded) <= _VALUE_BYTES_MAX:
        return value
    text = value if isinstance(value, str) else encoded.decode()
    return f"{text[:PART_CHARS_MAX]} [truncated from {len(text)} characters]"
