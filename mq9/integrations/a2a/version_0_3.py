"""What the gateway does differently for clients of A2A 0.3.

The SDK translates their requests and responses. This module adds what the translation lacks.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

from a2a.compat.v0_3.conversions import to_compat_task
from a2a.server.request_handlers.response_helpers import agent_card_to_dict
from a2a.types import AgentCard, Task
from google.protobuf.json_format import MessageToDict
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send
from starlette.types import Message as AsgiMessage

OLDER_CARD_PATH: Final = "/.well-known/agent.json"
_DATA: Final = b"data: "
# The states in which a task waits for its caller, as JSON-RPC and HTTP+JSON write them.
_INTERRUPTED: Final = (
    "input-required",
    "auth-required",
    "TASK_STATE_INPUT_REQUIRED",
    "TASK_STATE_AUTH_REQUIRED",
)


def is_0_3(headers: Mapping[str, str]) -> bool:
    """Return whether a request is of A2A 0.3, as is one without a version (specification, 3.6)."""
    return headers.get("a2a-version", "").partition(".")[0] in ("", "0")


def card_for_both_versions(card: AgentCard) -> dict[str, Any]:
    """Return the JSON of a card with the additional fields of 0.3.

    Clients of 1.0 need not name their version when they read a card, so their fields stay the same.
    """
    older = AgentCard()
    older.CopyFrom(card)
    for interface in older.supported_interfaces:
        interface.protocol_version = "0.3.0"
    interfaces = [MessageToDict(interface) for interface in card.supported_interfaces]
    return agent_card_to_dict(older) | {"supportedInterfaces": interfaces}


def encode_task(task: Task) -> dict[str, Any]:
    """Return a task as the JSON of 0.3, which is the body of a push notification."""
    return to_compat_task(task).model_dump(mode="json", by_alias=True, exclude_none=True)


class ByVersion:
    """Passes each request to the routes for its version.

    The versions cannot share their routes: for 1.0, the `v1` in a path of 0.3 names a tenant.
    """

    def __init__(self, current: ASGIApp, older: ASGIApp) -> None:
        self._current = current
        self._older = older

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not is_0_3(Headers(scope=scope)):
            await self._current(scope, receive, send)
            return

        async def send_marked(message: AsgiMessage) -> None:
            if message.get("body", b"").startswith(_DATA):
                message["body"] = _mark_final(message["body"])
            await send(message)

        await self._older(scope, receive, send_marked)


def _mark_final(event: bytes) -> bytes:
    """Set `final` in a server-sent event that asks the caller, because its stream ends there.

    The SDK sets this field only at the end of a task.
    """
    fields = json.loads(event.removeprefix(_DATA))
    result = fields.get("result", {})
    update = result if result.get("kind") == "status-update" else fields.get("statusUpdate", {})
    if update.get("status", {}).get("state") not in _INTERRUPTED:
        return event
    update["final"] = True
    return _DATA + json.dumps(fields).encode() + b"\r\n\r\n"
