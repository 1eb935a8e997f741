"""Messages as the items of a conversation. No IO.

A response is one item. Each part of a request is an item, because a tool result is stored before
its request exists. An envelope follows the parts, with their times and the other fields. It has the
instructions only if they have changed.
"""

import json
from collections.abc import Sequence
from typing import Any

from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelRequest,
    ModelRequestPart,
    ToolReturnPart,
)

from mq9.integrations.durable.turns import NO_RESULT, paired

Item = dict[str, Any]


def json_of(messages: Sequence[ModelMessage]) -> list[Item]:
    """Convert messages to JSON values, without their many empty fields."""
    values = [
        _compact(each) for each in json.loads(ModelMessagesTypeAdapter.dump_json(list(messages)))
    ]
    for value in values:
        value["parts"] = [_compact(part) for part in value["parts"]]
        if "usage" in value:
            value["usage"] = {name: count for name, count in value["usage"].items() if count}
    return values


def messages_in(value: Any) -> list[ModelMessage]:
    """Convert JSON values to messages: the inverse of `json_of`."""
    # only JSON has bytes as base64
    return ModelMessagesTypeAdapter.validate_json(json.dumps(value))


def _compact(fields: Item) -> Item:
    return {name: value for name, value in fields.items() if value is not None or name == "content"}


def items_of(messages: Sequence[ModelMessage]) -> list[Item]:
    """Convert messages to the items of a conversation. Equal messages give equal items."""
    items, instructions = [], None
    for message in json_of(messages):
        if message["kind"] == "request":
            parts = message.pop("parts")
            message["times"] = [part.pop("timestamp", None) for part in parts]
            if (own := message.pop("instructions", None)) != instructions:
                message["instructions"] = instructions = own
            items += parts
        items.append(message)
    return items


def item_of(part: ModelRequestPart) -> Item:
    """Return the item that a request part will have once it is in its request."""
    return items_of([ModelRequest([part])])[0]


def history_in(items: list[Item]) -> list[ModelMessage]:
    """The inverse of `items_of`. A stopped turn lacks envelopes and results."""
    messages: list[Item] = []
    parts: list[Item] = []
    instructions = None
    for item in paired(items, _calls_in, _results_in, _placeholder):
        if "part_kind" in item:
            parts.append(dict(item))
            continue
        envelope = dict(item) if item["kind"] == "request" else {"kind": "request"}
        instructions = envelope.get("instructions", instructions)
        for part, time in zip(reversed(parts), reversed(envelope.pop("times", [])), strict=False):
            part.update({"timestamp": time} if time else {})
        if parts:
            messages.append(envelope | {"parts": parts, "instructions": instructions})
            parts = []
        if item["kind"] == "response":
            messages.append(item)
    return messages_in([*messages, {"kind": "request", "parts": parts}] if parts else messages)


def upgrade(history: Any) -> tuple[list[Item], None]:
    """Convert the history of release 0.6, which consists of whole messages, to items."""
    return items_of(messages_in(history)), None


def _calls_in(item: Item) -> dict[str, str]:
    """The name of the tool for each id."""
    return {
        part["tool_call_id"]: part["tool_name"]
        for part in item.get("parts", ())
        if part["part_kind"] == "tool-call"
    }


def _results_in(item: Item) -> list[str]:
    return (
        [item["tool_call_id"]]
        if item.get("part_kind") in ("tool-return", "retry-prompt") and "tool_name" in item
        else []
    )


def _placeholder(item: Item, call_id: str) -> Item:
    return item_of(ToolReturnPart(_calls_in(item)[call_id], NO_RESULT, call_id))
