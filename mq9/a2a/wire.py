"""A2A requests and reply events as messages, with the headers of the published SDK."""

import logging
import uuid
from typing import Any, Final

from a2a.server.events import Event
from a2a.types import Message as A2AMessage
from a2a.types import SendMessageRequest, Task, TaskArtifactUpdateEvent, TaskStatusUpdateEvent
from a2a.utils.proto_utils import parse_lenient
from google.protobuf.json_format import MessageToDict, ParseError
from google.protobuf.message import Message as Protobuf

from mq9.client.client import Client
from mq9.client.data.message import Message
from mq9.client.data.wire import SendOptions
from mq9.client.tasks.task import TaskFailed
from mq9.errors import CapacityError, NotFound, RequestError
from mq9.integrations.a2a.records import read_task
from mq9.protocol.options import is_task_id

log = logging.getLogger("mq9.client")

REPLY_TO: Final = "mq9-reply-to"  # the mailbox that gets the events of a request
METHOD: Final = "mq9-a2a-method"  # of a request; SendMessage by default
TYPE: Final = "mq9-a2a-type"  # marks a reply event, and names its class
TASK_ID: Final = "mq9-a2a-task-id"
LAST: Final = "mq9-a2a-last"  # no further event answers this request

_EVENTS: Final[dict[str, type[Event]]] = {
    "Task": Task,
    "Message": A2AMessage,
    "TaskStatusUpdateEvent": TaskStatusUpdateEvent,
    "TaskArtifactUpdateEvent": TaskArtifactUpdateEvent,
}


def parse[Parsed: Protobuf](message: Message, empty: Parsed) -> Parsed:
    """Fill `empty` from the JSON of a message. Raises TaskFailed, because no retry would help."""
    try:
        parse_lenient(message.payload, empty)
    except ParseError as failure:
        raise TaskFailed(f"not an A2A {type(empty).__name__}: {failure}") from None
    return empty


def parse_event(message: Message) -> Event:
    """Return the event in a reply. Raises TaskFailed."""
    name = message.headers[TYPE]
    if name not in _EVENTS:
        raise TaskFailed(f"{TYPE} names no A2A event: {name!r}")
    return parse(message, _EVENTS[name]())


def task_id_of(event: Event) -> str:
    """Return the id of the task that an event belongs to."""
    return str(event.id if isinstance(event, Task) else event.task_id)


def event_options(event: Event, *, is_last: bool) -> SendOptions:
    """Return the options of the message that carries an event to the sender of a request."""
    headers = {TYPE: type(event).__name__, TASK_ID: task_id_of(event)}
    if is_last:
        headers[LAST] = "true"
    return {"headers": headers}


async def send_request(
    client: Client, mail_address: str, request: SendMessageRequest, options: SendOptions
) -> int:
    """Add a request to the task that it names, or else open a task. Returns the message id."""
    fields = MessageToDict(request)
    if is_task_id(request.message.task_id.encode()):
        try:
            headers = {"mq9-task": request.message.task_id}
            return int((await client.post(mail_address, fields, options, headers))["msg_id"])
        except NotFound as failure:
            # A message that a handler passes on still names the task of that handler.
            if failure.code != "TASK_NOT_FOUND":
                raise
    fields.setdefault("message", {}).setdefault("contextId", str(uuid.uuid4()))
    return int((await client.post(mail_address, fields, options, {"mq9-task": "new"}))["msg_id"])


async def send_reply(client: Client, reply_to: str, value: Protobuf, options: SendOptions) -> None:
    """Send a reply. A refusal is only logged, because the broker still has the task."""
    try:
        await client.send(reply_to, MessageToDict(value), **options)
    except (RequestError, CapacityError) as failure:
        log.warning("the sender of an A2A request does not get a reply: %s", failure)


async def announce_end(client: Client, mail_address: str, task_id: str) -> None:
    """Send the last event of a task that was ended from outside to the sender of its request.

    Both the canceling program and the agent call this function, because either can be absent.
    """
    reply: dict[str, Any] = await client.command(
        "TASK.GET", mail_address, task_id, fields={"details": True, "redact": True}
    )
    reply_to = (reply.get("input", {}).get("headers") or {}).get(REPLY_TO)
    if not reply_to:
        return
    task = read_task(task_id, reply)
    event = TaskStatusUpdateEvent(task_id=task_id, context_id=task.context_id, status=task.status)
    options = event_options(event, is_last=True)
    options["msg_id"] = f"{task_id}-{reply['generation']}"
    await send_reply(client, reply_to, event, options)
