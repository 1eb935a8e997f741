"""The model server of the adapters' tests, with the APIs of Anthropic and Gemini too."""

import json
import secrets
from collections.abc import Iterator
from typing import Any

from tests.integrations.frameworks.model_server import (
    INPUT_TOKENS,
    OUTPUT_TOKENS,
    ModelServer,
    Turn,
    _Handler,
)


class Providers(ModelServer):
    """`environment` points the SDK of each provider at this server."""

    def __init__(self) -> None:
        super().__init__()
        self.RequestHandlerClass = _AllFormats
        self._messages_before: dict[str, list[dict[str, Any]]] = {}  # By the id of a tool call.
        root = self.url.removesuffix("/v1")
        self.environment = {
            "OPENAI_BASE_URL": self.url,
            "OPENAI_API_BASE": self.url,
            "ANTHROPIC_BASE_URL": root,
            "GOOGLE_GEMINI_BASE_URL": root,
        } | {f"{each}_API_KEY": "not-a-real-key" for each in ("OPENAI", "ANTHROPIC", "GOOGLE")}

    def turn_of(self, request: dict[str, Any]) -> Turn:
        messages = request.get("messages") or request.get("contents") or request["input"]
        # With these two options, the provider keeps the conversation.
        if request.get("previous_response_id"):
            messages = [*self._messages_before[messages[0]["call_id"]], *messages]
        elif request.get("thread", {}).get("previous_message_id"):
            messages = [*self._messages_before[messages[0]["content"][0]["tool_use_id"]], *messages]
        turn = self.turn_for([chat for each in messages for chat in _as_chat_messages(each)])
        self._messages_before |= {call["id"]: messages for call in turn.calls}
        return turn

    def turn_for(self, messages: list[dict[str, Any]]) -> Turn:
        """Frameworks add text behind the plan, and messages of the user after a tool."""
        start = max(number for number, each in enumerate(messages) if "PLAN " in each["content"])
        text = messages[start]["content"].rpartition("PLAN ")[2]
        order, _ = json.JSONDecoder().raw_decode(text)
        results = [each for each in messages[start:] if each["role"] == "tool"]
        return super().turn_for([_chat("user", f"PLAN {json.dumps(order)}"), *results])


def _chat(role: str, content: object) -> dict[str, str]:
    return {"role": role, "content": content if isinstance(content, str) else json.dumps(content)}


def _as_chat_messages(message: dict[str, Any]) -> Iterator[dict[str, str]]:
    """Yield the texts and the results of tools in a message of any API."""
    if message.get("type") == "function_call_output":
        yield _chat("tool", message["output"])
    parts = message.get("content") or message.get("parts") or []
    for part in [{"text": parts}] if isinstance(parts, str) else parts:
        if part.get("type") == "tool_result":
            yield _chat("tool", part["content"])
        elif "functionResponse" in part:
            yield _chat("tool", part["functionResponse"]["response"])
        elif "text" in part:
            yield _chat(message.get("role", "user"), part["text"])


class _AllFormats(_Handler):
    def _respond(self, body: dict[str, Any], turn: Turn) -> None:
        if "contents" in body:
            whole = _gemini_response(turn)
            events = [whole] if "stream" in self.path else []
        elif "/messages" in self.path:
            whole = _anthropic_message(turn)
            events = list(_anthropic_events(whole)) if body.get("stream") else []
        else:
            super()._respond(body, turn)
            return
        self._count(turn.label)
        if events:
            self._reply(200, "".join(map(_server_sent_event, events)), "text/event-stream")
        else:
            self._reply(200, json.dumps(whole))


def _server_sent_event(event: dict[str, Any]) -> str:
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n"


def _gemini_response(turn: Turn) -> dict[str, Any]:
    calls = [{"name": each["name"], "args": json.loads(each["arguments"])} for each in turn.calls]
    parts = [{"text": "".join(turn.words)}, *({"functionCall": each} for each in calls)]
    return {
        "responseId": secrets.token_hex(6),
        "candidates": [{"content": {"role": "model", "parts": parts}, "finishReason": "STOP"}],
        "usageMetadata": {"promptTokenCount": INPUT_TOKENS, "candidatesTokenCount": OUTPUT_TOKENS},
    }


def _anthropic_message(turn: Turn) -> dict[str, Any]:
    calls = [
        {
            "type": "tool_use",
            "id": each["id"],
            "name": each["name"],
            "input": json.loads(each["arguments"]),
        }
        for each in turn.calls
    ]
    return {
        "id": f"msg_{secrets.token_hex(6)}",
        "type": "message",
        "role": "assistant",
        "model": "small",
        "content": [{"type": "text", "text": "".join(turn.words)}, *calls],
        "stop_reason": "tool_use" if calls else "end_turn",
        "usage": {"input_tokens": INPUT_TOKENS, "output_tokens": OUTPUT_TOKENS},
    }


def _anthropic_events(message: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield {"type": "message_start", "message": message | {"content": [], "stop_reason": None}}
    for index, block in enumerate(message["content"]):
        if block["type"] == "text":
            empty, delta = block | {"text": ""}, {"type": "text_delta", "text": block["text"]}
        else:
            empty = block | {"input": {}}
            delta = {"type": "input_json_delta", "partial_json": json.dumps(block["input"])}
        yield {"type": "content_block_start", "index": index, "content_block": empty}
        yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    ending = {"stop_reason": message["stop_reason"]}
    yield {"type": "message_delta", "delta": ending, "usage": {"output_tokens": OUTPUT_TOKENS}}
    yield {"type": "message_stop"}
