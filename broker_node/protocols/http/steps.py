"""The operations for steps, waits, subtasks, signals and repairs of a task.

They turn requests that people can type into those of the wire protocol. A routed task can move to
another agent, so the operations of its caller follow it with `find_task`. That function changes
`caller.address`, so that the next `on_mailbox` goes to the agent that has the task.
"""

import json
from typing import Final

import msgspec
from msgspec.json import encode
from msgspec.structs import asdict

from broker_node.protocols.http import shapes
from broker_node.protocols.http.caller import HttpCaller
from broker_node.protocols.http.headers import (
    WEBHOOK_ID,
    capability_headers,
    command_header,
    message_header,
)
from broker_node.protocols.http.tasks import find_task
from mq9.common.base.clock import shown_ms
from mq9.errors import TaskEnded, error
from mq9.protocol.repairs import RETRY_HEADER
from mq9.protocol.requests import decode

_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_value: Final = msgspec.json.Decoder(msgspec.Raw)


async def update(caller: HttpCaller, body: shapes.Update) -> bytes:
    """Run TASK.UPDATE. Values keep their JSON text, because decoding could round numbers."""
    if not (body.state or body.steps or body.wait or body.running):
        raise error("INVALID_REQUEST", reason="an update needs `state`, `steps` or `wait`")
    fields: dict[str, object] = dict(decode(_fields, caller.body))
    if body.steps:
        fields["steps"] = body.steps  # with their default kind
    if body.wait is not None:
        fields["wait"] = _wait_fields(caller, body.wait)
    return await caller.on_mailbox("TASK.UPDATE", encode(fields), command_header(caller))


def _wait_fields(caller: HttpCaller, wait: shapes.WaitFor) -> dict[str, object]:
    """Return `wait` as TASK.UPDATE takes it, with a delay as a point in time."""
    fields = asdict(wait)
    clock = caller.broker.clock
    if (delay_ms := fields.pop("delay_ms")) is not None:
        if wait.until_ms is not None:
            raise error(
                "INVALID_REQUEST", reason="in wait, use only one of `delay_ms` and `until_ms`"
            )
        fields["until_ms"] = shown_ms(clock, clock.wall_ms() + delay_ms)
    return {name: value for name, value in fields.items() if value is not None}


async def start_subtask(caller: HttpCaller, body: shapes.Subtask) -> bytes:
    """Start a subtask, or find that of an earlier run.

    A text stays a text, so that the worker of the subtask gets the same as from `POST .../tasks`.
    """
    is_text = bytes(body.input).startswith(b'"')
    payload = msgspec.json.decode(body.input, type=str) if is_text else bytes(body.input).decode()
    headers = {"mq9-type": "text" if is_text else "json", **body.headers}
    if isinstance(body.to, str):
        address = await caller.address_of(body.to)
    else:
        address = ""
        headers |= capability_headers(body.to)
    message = {"to": address, "payload": payload, "headers": headers}
    return await caller.on_mailbox(
        "TASK.SUBMIT", encode({"fence": body.fence, "key": body.key, "sends": [message]})
    )


async def read_steps(caller: HttpCaller, query: shapes.Page) -> bytes:
    """Return the steps of a task, with values if the client may receive from the mailbox."""
    await find_task(caller)
    return await caller.on_mailbox("TASK.STEPS", encode({**asdict(query), "values": True}))


async def read_signals(caller: HttpCaller, query: shapes.SignalsAfter) -> bytes:
    """Return the signals of a task, with values if the client may receive from the mailbox."""
    await find_task(caller)
    return await caller.on_mailbox("TASK.SIGNALS", encode(query))


async def send_signal(caller: HttpCaller, _: object) -> bytes:
    """Send a signal whose value is the body of the request.

    The URL of a webhook cannot change, so the signal follows the task to its next agent.
    """
    value = decode(_value, caller.body) if caller.body.strip() else True
    name = caller.request.match_info["name"].encode(errors="replace").decode()
    payload = encode({"name": name, "value": value})
    header = command_header(caller, other_key=WEBHOOK_ID)
    try:
        return await caller.on_mailbox("TASK.SIGNAL", payload, header)
    except TaskEnded:
        has_moved = await find_task(caller)
        if not has_moved:
            raise
    return await caller.on_mailbox("TASK.SIGNAL", payload, header)


async def retry(caller: HttpCaller, _: object) -> bytes:
    """Run the task again at the agent that has had it last."""
    await find_task(caller)
    return await caller.on_mailbox("TASK.RETRY", caller.body, command_header(caller))


async def resume(caller: HttpCaller, _: object) -> bytes:
    """Let all worker versions try a paused task again."""
    await find_task(caller)
    return await caller.on_mailbox("TASK.RESUME", b"{}")


async def decide(caller: HttpCaller, _: object) -> bytes:
    """Decide the pause at the agent that has the task."""
    await find_task(caller)
    return await caller.on_mailbox("TASK.DECIDE", caller.body, command_header(caller))


async def correct(caller: HttpCaller, query: shapes.Correct) -> bytes:
    """Replace the input of a task.

    The body is the new input, as for a new task, so the arguments are in the URL.
    """
    fields = msgspec.to_builtins(query)
    if "from_number" in fields:
        if "from_step" in fields:
            raise error("INVALID_REQUEST", reason="use either from_step or from_number")
        fields["from_step"] = fields.pop("from_number")
    line = f"{RETRY_HEADER}: {json.dumps(fields)}\r\n".encode()
    await find_task(caller)
    return await caller.on_mailbox("TASK.CORRECT", caller.body, message_header(caller, line))
