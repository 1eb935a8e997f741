"""A server with the API of OpenAI that gives another text at each call, and counts the calls of models and tools.

The last message of the user is the plan: `plan([("search", "a"), ("search", "b")], [("send", "c")])` has two turns with calls
of tools. The response after the last turn is a text that quotes the results. Each tool has one argument, `text`.
"""

import json
import secrets
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple, Self

INPUT_TOKENS, OUTPUT_TOKENS = 100, 7
TIMEOUT_S = 60
_RESULTS = ("function_call_output",)


def plan(*turns: list[tuple[str, Any]], is_endless: bool = False) -> str:
    return "PLAN " + json.dumps({"turns": turns, "is_endless": is_endless})


class Turn(NamedTuple):
    """One response."""

    label: str
    words: list[str]
    calls: list[dict[str, str]]
    call_fields: dict[str, Any] | None = None


class ModelServer(ThreadingHTTPServer):
    """`calls` has a label for each request: `model 0` for the first turn, or the name and the text of a tool."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.calls: list[str] = []
        self.requests: list[dict[str, Any]] = []
        self.spans: list[dict[str, Any]] = []
        # by label: the next statuses of HTTP for a model, or replies for a tool
        self.outcomes: dict[str, list[Any]] = {}
        self.held: set[str] = set()  # the next request with such a label gets no end
        # the next stream with such a label ends in its middle, without an error
        self.truncated: set[str] = set()
        self.error_headers: dict[str, str] = {}
        self.has_equal_ids = False  # as some providers do, each response counts its calls from 0
        # that the provider adds to each tool call of the chat API
        self.call_fields: dict[str, Any] = {}
        self.default_plan = plan()  # for a message that is no plan
        self.changed = threading.Condition()
        self.abandoned: list[str] = []  # held requests whose client has gone

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.02}).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Tests kill the clients."""

    def add(self, items: list[Any], item: Any) -> None:
        with self.changed:
            items.append(item)
            self.changed.notify_all()

    def wait_for(self, condition: Any) -> None:
        with self.changed:
            assert self.changed.wait_for(condition, TIMEOUT_S), self.calls

    def turn_of(self, request: dict[str, Any]) -> Turn:
        messages = request.get("messages") or request["input"]
        return self.turn_for(
            [{"role": "user", "content": messages}] if isinstance(messages, str) else messages
        )

    def turn_for(self, messages: list[dict[str, Any]]) -> Turn:
        start = max(index for index, each in enumerate(messages) if each.get("role") == "user")
        text = _text_of(messages[start]["content"])
        order = json.loads((text if "PLAN " in text else self.default_plan).rpartition("PLAN ")[2])
        results = [
            each
            for each in messages[start:]
            if each.get("role") == "tool" or each.get("type") in _RESULTS
        ]
        turns, number, seen = order["turns"], 0, 0
        while seen < len(results) and turns and (order["is_endless"] or number < len(turns)):
            seen, number = seen + len(turns[number % len(turns)]), number + 1
        words = [f"{secrets.token_hex(3)} " for _ in range(3)]
        if not (order["is_endless"] or number < len(turns)):
            quoted = [
                f"<{_text_of(each.get('content', each.get('output')))[:200]}>" for each in results
            ]
            return Turn(f"model {number}", words + quoted, [])
        calls = [
            {
                "id": f"call_{index if self.has_equal_ids else secrets.token_hex(6)}",
                "name": name,
                "arguments": json.dumps(
                    value
                    if isinstance(value, dict)
                    else {"text": value.replace("RANDOM", words[0].strip())}
                ),
            }
            for index, (name, value) in enumerate(turns[number % len(turns)])
        ]
        return Turn(f"model {number}", words, calls, self.call_fields)


def _text_of(content: Any) -> str:
    return (
        content if isinstance(content, str) else "".join(part.get("text", "") for part in content)
    )


class _Handler(BaseHTTPRequestHandler):
    server: ModelServer

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        """The test has the calls."""

    def do_POST(self) -> None:
        server, body = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.endswith("/span"):
            server.add(server.spans, body)
            self._reply(200, "")
        elif self.path.endswith("/effect"):
            label = f"{body['name']} {body['text']}"
            self._count(label)
            self._reply(
                200, (server.outcomes.get(label) or [f"{label} {secrets.token_hex(3)}"]).pop(0)
            )
        else:
            server.requests.append(body)
            self._respond(body, server.turn_of(body))

    def _count(self, label: str) -> None:
        is_held = label in self.server.held
        self.server.held.discard(label)
        self.server.add(self.server.calls, label)
        if is_held:
            self.connection.settimeout(TIMEOUT_S)
            with suppress(ConnectionError):
                self.connection.recv(1)
            self.server.add(self.server.abandoned, label)
            raise ConnectionAbortedError

    def _reply(self, status: int, text: str, kind: str = "application/json") -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        for name, value in self.server.error_headers.items() if status != 200 else ():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def _respond(self, body: dict[str, Any], turn: Turn) -> None:
        if statuses := self.server.outcomes.get(turn.label):
            self._count(turn.label)
            self._reply(
                statuses.pop(0),
                json.dumps(
                    {"error": {"message": "the model refuses", "type": "invalid_request_error"}}
                ),
            )
            return
        is_chat = "messages" in body
        if not body.get("stream"):
            self._count(turn.label)
            self._reply(200, json.dumps(_completion(turn) if is_chat else _response(turn)))
            return
        self._reply(200, "", "text/event-stream")
        has_usage = (body.get("stream_options") or {}).get("include_usage", False)
        for number, event in enumerate(
            _chunks(turn, has_usage=has_usage) if is_chat else _events(turn)
        ):
            if number == 2:  # the client has a part of the text
                self._count(turn.label)
            if number == 3 and turn.label in self.server.truncated:
                self.server.truncated.remove(turn.label)
                return
            self.wfile.write(f"data: {json.dumps(event)}\n\n".encode())
        self.wfile.write(b"data: [DONE]\n\n" if is_chat else b"")


# --- /chat/completions ------------------------------------------------------------------------------------------------

_COMMON = {"created": 1_700_000_000, "model": "small-2026"}
_CHAT_USAGE = {
    "prompt_tokens": INPUT_TOKENS,
    "completion_tokens": OUTPUT_TOKENS,
    "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS,
}


def _chat_calls(turn: Turn) -> list[dict[str, Any]]:
    return [
        {
            "index": index,
            "id": call["id"],
            "type": "function",
            "function": {"name": call["name"], "arguments": call["arguments"]},
        }
        | (turn.call_fields or {})
        for index, call in enumerate(turn.calls)
    ]


def _completion(turn: Turn) -> dict[str, Any]:
    message = {
        "role": "assistant",
        "content": "".join(turn.words),
        "tool_calls": _chat_calls(turn) or None,
    }
    choice = {
        "index": 0,
        "message": message,
        "finish_reason": "tool_calls" if turn.calls else "stop",
    }
    return {
        **_COMMON,
        "id": secrets.token_hex(6),
        "object": "chat.completion",
        "choices": [choice],
        "usage": _CHAT_USAGE,
    }


def _chunks(turn: Turn, *, has_usage: bool) -> Iterator[dict[str, Any]]:
    common = {**_COMMON, "id": secrets.token_hex(6), "object": "chat.completion.chunk"}
    deltas = [{"role": "assistant", "content": word} for word in turn.words] + [
        {"tool_calls": [each]} for each in _chat_calls(turn)
    ]
    for delta in deltas:
        yield {**common, "choices": [{"index": 0, "delta": delta, "finish_reason": None}]}
    yield {
        **common,
        "choices": [
            {"index": 0, "delta": {}, "finish_reason": "tool_calls" if turn.calls else "stop"}
        ],
    }
    if has_usage:
        yield {**common, "choices": [], "usage": _CHAT_USAGE}


# --- /responses -------------------------------------------------------------------------------------------------------


def _response(turn: Turn) -> dict[str, Any]:
    text = {"type": "output_text", "text": "".join(turn.words), "annotations": []}
    message = {
        "type": "message",
        "id": f"msg_{secrets.token_hex(6)}",
        "role": "assistant",
        "status": "completed",
        "content": [text],
    }
    calls = [
        {
            "type": "function_call",
            "id": f"fc_{secrets.token_hex(6)}",
            "call_id": each["id"],
            "name": each["name"],
            "arguments": each["arguments"],
            "status": "completed",
        }
        for each in turn.calls
    ]
    usage = {
        "input_tokens": INPUT_TOKENS,
        "output_tokens": OUTPUT_TOKENS,
        "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS,
        "input_tokens_details": {"cached_tokens": 0},
        "output_tokens_details": {"reasoning_tokens": 0},
    }
    return {
        "id": f"resp_{secrets.token_hex(6)}",
        "object": "response",
        "created_at": _COMMON["created"],
        "model": _COMMON["model"],
        "status": "completed",
        "output": [message, *calls],
        "usage": usage,
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
    }


def _events(turn: Turn) -> Iterator[dict[str, Any]]:
    response = _response(turn)
    message, *calls = response["output"]
    place = {"item_id": message["id"], "output_index": 0, "content_index": 0}
    events = [
        {
            "type": "response.created",
            "response": {**response, "status": "in_progress", "output": [], "usage": None},
        },
        {
            "type": "response.output_item.added",
            "output_index": 0,
            "item": {**message, "content": []},
        },
        *(
            {"type": "response.output_text.delta", "delta": word, "logprobs": [], **place}
            for word in turn.words
        ),
        {"type": "response.output_item.done", "output_index": 0, "item": message},
    ]
    for index, call in enumerate(calls, 1):
        events += [
            {"type": f"response.output_item.{each}", "output_index": index, "item": call}
            for each in ("added", "done")
        ]
    events.append({"type": "response.completed", "response": response})
    return (event | {"sequence_number": number} for number, event in enumerate(events))
