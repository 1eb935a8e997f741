"""Passes the messages of a mailbox to the handler of an `Mq9A2AAgent`.

message                               result
a request in a task                   the handler runs, and its events go to `mq9-reply-to`
a request of another SDK, no task     it returns to the mailbox as a task
a reply event of another agent        the handler runs, and its events are discarded
GetTask, CancelTask or ListTasks      one reply, without the handler
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import deepcopy
from typing import Any

from a2a.helpers import new_text_message
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.context import ServerCallContext
from a2a.server.events import Event, EventQueue
from a2a.types import (
    CancelTaskRequest,
    GetTaskRequest,
    ListTasksRequest,
    Role,
    SendMessageRequest,
    Task,
    TaskArtifactUpdateEvent,
    TaskState,
    TaskStatus,
    TaskStatusUpdateEvent,
)
from a2a.types import Message as A2AMessage
from a2a.utils.errors import A2AError, InvalidParamsError, TaskNotCancelableError, TaskNotFoundError
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message as Protobuf

from mq9.a2a import wire
from mq9.client.client import Client
from mq9.client.data.message import Message
from mq9.client.data.wire import SendOptions, send_item
from mq9.client.durable.running_task import RunningTask
from mq9.client.tasks.task import RetryLater, TaskFailed
from mq9.errors import (
    CapacityError,
    DeliveryLost,
    Forbidden,
    RequestError,
    TaskEnded,
    UnavailableError,
)
from mq9.integrations.a2a.executor import Runner
from mq9.integrations.a2a.records import state_value
from mq9.integrations.a2a.remote_agent import RemoteAgent

log = logging.getLogger("mq9.client")

Handler = Callable[[RequestContext, EventQueue], Awaitable[object]]


async def find_task(client: Client, mail_address: str, task_id: str) -> Task | None:
    """Return a task of a mailbox, or None if it does not exist."""
    try:
        return await RemoteAgent(client, mail_address).get(task_id, None)
    except TaskNotFoundError:
        return None


async def cancel_task(client: Client, mail_address: str, task_id: str) -> Task | None:
    """Cancel a task unless it has ended. Returns it, or None if it does not exist."""
    try:
        task = await RemoteAgent(client, mail_address).cancel(task_id, None)
    except TaskNotFoundError, TaskNotCancelableError:
        return await find_task(client, mail_address, task_id)
    await wire.announce_end(client, mail_address, task_id)
    return task


class Dispatcher(AgentExecutor):
    """The function of the worker for one mailbox, and the executor of its tasks."""

    def __init__(self, client: Client, mail_address: str, handler: Handler) -> None:
        self._client = client
        self._mail_address = mail_address
        self._handler = handler
        self._runner = _ReplyingRunner(client, self)

    async def on_message(self, message: Message, running: RunningTask) -> None:
        """Process one message, as the table at the top of this module says."""
        method = message.headers.get(wire.METHOD, "SendMessage")
        if running.id or message.sender:  # The runner rejects a sealed message.
            await self._runner.run(message, running)
        elif wire.TYPE in message.headers:
            await self._handler(_reply_context(message), _DiscardedEvents())
        elif method != "SendMessage":
            try:
                result = await self._call(method, message)
            except InvalidParamsError as failure:
                raise TaskFailed(failure.message) from None
            if reply_to := message.headers.get(wire.REPLY_TO):
                await wire.send_reply(self._client, reply_to, result, {})
        elif not await self._is_of_task(message):
            await self._send_as_task(message)

    async def _is_of_task(self, message: Message) -> bool:
        """Return whether a message belongs to a task that another consumer group has taken."""
        stored = await self._client.query(self._mail_address, from_id=message.msg_id, limit=1)
        return any(each.task for each in stored if each.msg_id == message.msg_id)

    async def _send_as_task(self, message: Message) -> None:
        request = wire.parse(message, SendMessageRequest())
        if not request.HasField("message"):
            raise TaskFailed("not an A2A request: it has no `message`")
        headers = {
            name: value
            for name, value in message.headers.items()
            if name == wire.REPLY_TO or not name.lower().startswith("mq9-")
        }
        options: SendOptions = {
            "headers": headers,
            "priority": message.priority,
            "tags": message.tags,
            # A redelivery must not open a second task.
            "msg_id": f"a2a-{message.create_time}-{message.msg_id}",
            "use_existing": True,  # Each try can give the request another context id.
        }
        try:
            await wire.send_request(self._client, self._mail_address, request, options)
        except TaskEnded as failure:
            raise TaskFailed(failure) from None

    async def _call(self, method: str, message: Message) -> Protobuf:
        """Return the reply to a request about tasks. An unknown task is an empty one."""
        client, address = self._client, self._mail_address
        if method == "GetTask":
            task_id = wire.parse(message, GetTaskRequest()).id
            return await find_task(client, address, task_id) or Task()
        if method == "CancelTask":
            task_id = wire.parse(message, CancelTaskRequest()).id
            return await cancel_task(client, address, task_id) or Task()
        if method != "ListTasks":
            raise TaskFailed(f"{wire.METHOD} names no supported method: {method!r}")
        # Otherwise the permission to send would be enough to read the tasks of others.
        if client.needs_credentials or "~" in address:
            raise TaskFailed("a ListTasks message needs a mailbox that everybody may read")
        return await RemoteAgent(client, address).list(
            wire.parse(message, ListTasksRequest()), None
        )

    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        """Run the handler for a request. Its exception fails the task, without a retry."""
        events = _HandlerEvents(context, event_queue)
        try:
            await self._handler(context, events)
        except RetryLater, UnavailableError, DeliveryLost:
            raise  # The handler has not failed, so a later attempt can succeed.
        except TaskFailed as failure:
            await events.end(state_value(failure.state), failure.reason)
        except A2AError as failure:
            await events.end(TaskState.TASK_STATE_FAILED, failure.message)
        except Exception as failure:
            # The text of the exception is only logged, because it can contain secrets.
            await events.end(TaskState.TASK_STATE_FAILED, type(failure).__name__)
            log.exception("the handler has failed for task %s", context.task_id)
        else:
            if events.is_empty:
                await events.end(TaskState.TASK_STATE_COMPLETED)

    async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
        """Tell the sender that its task has ended. The worker has canceled the handler."""
        await wire.announce_end(self._client, self._mail_address, context.task_id or "")


class _ReplyingRunner(Runner):
    """Also sends each event to the mailbox that the request names."""

    async def run(self, message: Message, running: RunningTask) -> None:
        try:
            await super().run(message, running)
        except TaskFailed as failure:
            if not running.id or message.sender:
                raise
            await running.update(state=failure.state, reason=failure.reason)
            await self._announce_end(running)
        except TaskEnded:  # The handler's next event came before the notice of the cancellation.
            await self._announce_end(running)
            raise

    async def _announce_end(self, running: RunningTask) -> None:
        address, _, task_id = running.id.rpartition("/")
        await wire.announce_end(self._client, address, task_id)

    async def store(self, running: RunningTask, event: Event, fields: dict[str, Any]) -> None:
        """Store an event and its reply in one commit, so that a crash cannot separate them."""
        reply_to = running.message.headers.get(wire.REPLY_TO)
        if not reply_to:
            await running.update(**fields)
            return
        options = wire.event_options(event, is_last=fields["state"] != "working")
        with suppress(RequestError, CapacityError):
            reply = send_item(reply_to, MessageToDict(event), options)
            await running.update(sends=[reply], **fields)
            return
        # A missing or full mailbox must not fail the task, and a large event may fit alone.
        try:
            await running.update(**fields)
        except Forbidden as refusal:
            if refusal.code != "POLICY_VIOLATION":
                raise
            raise TaskFailed(refusal) from None
        await wire.send_reply(self._client, reply_to, event, options)


class _HandlerEvents(EventQueue):
    """The events of a handler for a request. They may omit their ids."""

    def __init__(self, context: RequestContext, queue: EventQueue) -> None:
        self.is_empty = True
        self._task_id = context.task_id or ""
        self._context_id = context.context_id or ""
        self._current_task = deepcopy(context.current_task)
        self._queue = queue

    async def enqueue_event(self, event: Event) -> None:
        event = deepcopy(event)  # The handler may use its object again for another task.
        if isinstance(event, Task):
            event.id = event.id or self._task_id
            if event == self._current_task:  # It would repeat the question that was just answered.
                return
        else:
            event.task_id = event.task_id or self._task_id
        event.context_id = event.context_id or self._context_id
        self.is_empty = False
        await self._queue.enqueue_event(event)

    async def end(self, state: TaskState, text: str = "") -> None:
        """End the task, unless the handler has done so."""
        status = TaskStatus(state=state, message=new_text_message(text) if text else None)
        status.timestamp.GetCurrentTime()
        await self.enqueue_event(TaskStatusUpdateEvent(status=status))


class _DiscardedEvents(EventQueue):
    """The events of a handler for a reply. If they were sent, two agents could reply forever."""

    async def enqueue_event(self, event: Event) -> None:
        """Do nothing."""


def _reply_context(reply: Message) -> RequestContext:
    """Return a context whose message has the parts of an event, which can be none."""
    event = wire.parse_event(reply)
    message = A2AMessage(message_id=f"reply-{reply.msg_id}", role=Role.ROLE_AGENT)
    if isinstance(event, A2AMessage):
        message.MergeFrom(event)
    elif isinstance(event, TaskArtifactUpdateEvent):
        message.parts.extend(event.artifact.parts)
    else:
        message.MergeFrom(event.status.message)
    if isinstance(event, Task):
        message.parts.extend(part for artifact in event.artifacts for part in artifact.parts)
    call = ServerCallContext(state={"headers": dict(reply.headers), "event": event})
    task_id = wire.task_id_of(event) or reply.headers.get(wire.TASK_ID)
    return RequestContext(call, SendMessageRequest(message=message), task_id, event.context_id)
