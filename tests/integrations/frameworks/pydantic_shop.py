"""An agent of Pydantic AI that works and pays, and logs each of its calls."""

from typing import Any

from pydantic_ai import Agent, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

Log = list[Any]  # of all effects and requests


def shop(log: Log, *capabilities: Any, work: Any = None, **options: Any) -> Agent[Any, Any]:
    """Its model calls `work`, `pay`, `work` and `pay`. The options are those of `work`."""

    def respond(messages: list[Any], _: Any) -> ModelResponse:
        log.append([getattr(part, "content", None) for each in messages for part in each.parts])
        turn = sum(each.kind == "response" for each in messages)
        return ModelResponse(
            [
                ToolCallPart(("work", "pay")[turn % 2], {}, f"call{turn}")
                if turn < 4
                else TextPart("done")
            ]
        )

    tools = [Tool(lambda: log.append("pay"), name="pay", requires_approval=True)]
    if work is not False:
        tools.append(Tool(work or (lambda: log.append("work")), name="work", **options))
    return Agent(FunctionModel(respond), tools=tools, capabilities=capabilities, retries=3)
