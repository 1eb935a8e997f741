"""Describes the list of operations.py in OpenAPI 3.1.

msgspec derives the schemas from the classes in shapes.py. The tables here add what no class has:
the parameters in paths and headers.
"""

from functools import cache
from typing import Any, Final

import msgspec

from broker_node.protocols.http.operations import OPERATIONS, Operation
from broker_node.protocols.http.shapes import Failure

_REFERENCE: Final = "#/components/schemas/{name}"
_PATH_PARAMETERS: Final = {
    "address": "The address of a mailbox, or the name of an agent.",
    "task": "The id of the task, or the Idempotency-Key with which it was submitted.",
    "id": "The `id` of the reference. Its `mailbox` is the address.",
    "name": "The name of the signal.",
    "token": "The token of the task. The request needs no other credentials.",
}
_MESSAGE_HEADERS: Final = {
    "mq9-priority": "critical, urgent, normal or low. All other mq9-* headers of MSG.SEND work too.",
    "mq9-delay": "Seconds until the delivery.",
    "mq9-debounce": "With mq9-delay: cancels the delayed message or task with this key.",
    "mq9-use-existing": "1: return the task with this Idempotency-Key, whatever its input.",
    "mq9-ttl": "Seconds until the message expires.",
    "mq9-tags": "Tags, separated by commas.",
}
_FILE: Final = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_WITH_IDEMPOTENCY_KEY: Final = (
    "send",
    "submit",
    "delegate",
    "ack",
    "update",
    "answer",
    "page_answer",
    "signal",
    "retry",
    "delete",
)


@cache
def description() -> bytes:
    """Return the OpenAPI document, as JSON."""
    kinds = [
        kind
        for each in OPERATIONS
        for kind in (each.body, each.reply)
        if kind not in (None, bytes, msgspec.Raw)
    ]
    _, schemas = msgspec.json.schema_components([Failure, *kinds], ref_template=_REFERENCE)
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "mq9",
                "version": "1",
                "description": "Messages and tasks for agents.",
            },
            "paths": {each.path: {each.method.lower(): _operation(each)} for each in OPERATIONS},
            "security": [{"bearer": []}, {"basic": []}, {}],
            "components": {
                "schemas": _with_items(schemas),
                "securitySchemes": {
                    name: {"type": "http", "scheme": name} for name in ("bearer", "basic")
                },
            },
        }
    )


def _with_items(schema: Any) -> Any:
    """Return the schema with `items` in each array.

    Generators of clients need this field, also if the items can be any value.
    """
    if isinstance(schema, list):
        return [_with_items(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    missing: dict[str, Any] = {"items": {}} if schema.get("type") == "array" else {}
    return missing | {name: _with_items(value) for name, value in schema.items()}


def _operation(operation: Operation) -> dict[str, Any]:
    responses = {
        "200": {
            "description": "Success.",
            "content": _FILE if operation.reply is bytes else _content(operation.reply),
        },
        "default": {
            "description": "An error. After 429 and 503, repeat the request.",
            "content": _content(Failure),
        },
    }
    if operation.is_event_stream:
        responses["204"] = {"description": "The client already has the event `end`."}
    fields: dict[str, Any] = {
        "operationId": operation.name,
        "summary": operation.summary,
        "parameters": _parameters(operation),
    }
    if operation.body:
        fields["requestBody"] = {"required": True, "content": _content(operation.body)}
    fields["responses"] = responses
    return fields


def _parameters(operation: Operation) -> list[dict[str, Any]]:
    """Return the parameters of an operation: those in its path, its headers, and its query."""
    parameters = [
        _text_parameter(name, "path", text)
        for name, text in _PATH_PARAMETERS.items()
        if f"{{{name}}}" in operation.path
    ]

    headers = dict(_MESSAGE_HEADERS) if operation.body is bytes else {}
    if operation.name in _WITH_IDEMPOTENCY_KEY:
        headers["Idempotency-Key"] = "A repeated request with this key changes nothing."
    if operation.is_event_stream:
        headers["Last-Event-ID"] = "Continue after the event with this id."
    parameters += [_text_parameter(name, "header", text) for name, text in headers.items()]

    _, schemas = msgspec.json.schema_components([operation.query])
    query = schemas[operation.query.__name__]
    for name, schema in query["properties"].items():
        is_required = name in query["required"]
        parameters.append({"name": name, "in": "query", "required": is_required, "schema": schema})
    return parameters


def _text_parameter(name: str, place: str, text: str) -> dict[str, Any]:
    return {
        "name": name,
        "in": place,
        "required": place == "path",
        "description": text,
        "schema": {"type": "string"},
    }


def _content(kind: type | None) -> dict[str, Any]:
    """Return the media types for the `body` or the `reply` of an `Operation`."""
    if kind is None:
        return {"text/event-stream": {"schema": {"type": "string"}}}
    if kind is msgspec.Raw:
        return {"application/json": {"schema": {}}}
    if kind is bytes:
        return {
            "application/json": {"schema": {}},
            "text/plain": {"schema": {"type": "string"}},
            "application/octet-stream": {},
        }
    return {"application/json": {"schema": {"$ref": _REFERENCE.format(name=kind.__name__)}}}
