"""Models and agents for tests of the OpenAI Agents SDK."""

import secrets
from typing import Any

import agents
from agents import Agent
from openai import AsyncOpenAI
from openai.types.responses import Response

from tests.integrations.frameworks.conversations import Chat

agents.set_tracing_disabled(True)  # its traces would go to OpenAI


def call(name: str, arguments: str = "{}") -> dict[str, Any]:
    """The item with which a model calls a tool."""
    return {
        "type": "function_call",
        "call_id": secrets.token_hex(4),
        "name": name,
        "arguments": arguments,
    }


class Model(agents.Model):
    """A scripted model without streams, which an agent gets as an object instead of a name.

    It returns the given items, one in each response, and then a new text.
    """

    def __init__(self, *items: dict[str, Any]) -> None:
        self.items, self.inputs = list(items), []

    async def get_response(
        self,
        system_instructions: Any,
        input: Any,  # noqa: A002
        *_: Any,
        **__: Any,
    ) -> agents.ModelResponse:
        self.inputs.append(input)
        content = [{"type": "output_text", "text": secrets.token_hex(), "annotations": []}]
        text = {
            "type": "message",
            "id": "m",
            "role": "assistant",
            "status": "completed",
            "content": content,
        }
        output = Response.construct(output=[self.items.pop(0) if self.items else text]).output
        return agents.ModelResponse(output=output, usage=agents.Usage(), response_id=None)

    def stream_response(self, *_: Any, **__: Any) -> Any:
        # a model without streams: the adapter must then call `get_response`
        raise NotImplementedError


def agent(
    chat: Chat, name: str = "support", api: Any = agents.OpenAIChatCompletionsModel, **fields: Any
) -> Agent[Any]:
    return Agent(
        name,
        model=api("small", AsyncOpenAI(base_url=chat.models.url, api_key="none", max_retries=0)),
        **fields,
    )
