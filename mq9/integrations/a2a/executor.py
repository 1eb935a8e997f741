"""Runs an A2A agent on a mailbox.

    async with serve(client, executor, card, "research") as worker:
        await worker

The agent needs no address that others can reach. It gets the requests of the time when it was
offline, and if it crashes, another process with the same agent continues. The executor is the same
as for an HTTP server of the SDK, with one difference: if it raises an exception other than
A2AError, the agent gets the message again, as with every function for `client.work`.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.context import ServerCallContext
from a2a.server.events import Event, EventQueue
from a2a.types import (
    AgentCard,
    AgentInterface,
    CancelTaskRequest,
    SendMessageRequest,
    Task,
    TaskArtifactUpdateEvent,
    TaskState,
    TaskStatus,
    TaskStatusUpdateEvent,
)
from a2a.types import Message as A2AMessage
from a2a.utils.constants import PROTOCOL_VERSION_1_0, TERMINAL_TASK_STATES
from a2a.utils.errors import A2AError, InvalidAgentResponseError
from a2a.utils.proto_utils import parse_lenient
from google.protobuf.json_format import MessageToDict, ParseError

from mq9.client.client import Client
from mq9.client.consumers.consumer import Consumer
from mq9.client.data.message import Message
from mq9.client.durable.running_task import RunningTask
from mq9.client.tasks.task import TaskFailed
from mq9.errors import RequestError, TaskEnded
from mq9.integrations.a2a.records import BINDING, apply, decode, state_name, update_fields
from mq9.protocol.address import public_address

log = logging.getLogger("mq9.client")

CANCEL_TIMEOUT_S: Final = 10.0  # for the method `cancel` of the executor


@asynccontextmanager
async def serve(
    client: Client,
    executor: AgentExecutor,
    card: AgentCard,
    mail_address: str,
    *,
    concurrency: int = 10,
) -> AsyncIterator[Consumer]:
    """Register the agent, and process up to `concurrency` requests at once in the background.

    A card with signatures is registered unchanged. Any other one gets an interface for the mailbox.
    """
    fields = registry_fields(card, mail_address)
    async with (
        client.agent(card.name, card.description, mailbox=mail_address, card=fields) as me,
        me.work(Runner(client, executor).run, concurrency=concurrency) as worker,
    ):
        yield worker


def registry_fields(card: AgentCard, mail_address: str) -> dict[str, Any]:
    """Return the fields of a registration that mark its agent as an A2A agent."""
    interface = AgentInterface(
        url=f"mq9://broker/{public_address(mail_address)}",
        protocol_binding=BINDING,
        protocol_version=PROTOCOL_VERSION_1_0,
    )
    registered = AgentCard()
    registered.CopyFrom(card)
    registered.supported_interfaces.insert(0, interface)
    registered.capabilities.streaming = True
    registered.capabilities.push_notifications = False
    return {
        "agent_card": MessageToDict(card if card.signatures else registered),
        "protocolBinding": BINDING,
    }


class Runner:
    """Calls the executor for each message."""

    def __init__(self, client: Client, executor: AgentExecutor) -> None:
        self._client = client
        self._executor = executor

    async def run(self, message: Message, running: RunningTask) -> None:
        """Process one message of a task."""
        if message.sender:  # A2A clients read the task from the broker, so it must be plain
            raise TaskFailed("an A2A agent accepts no sealed messages", state="rejected")
        try:
            request = parse_lenient(message.payload, SendMessageRequest())
        except ParseError as failure:
            raise TaskFailed(f"not an A2A request: {failure}", state="rejected") from None
        if not running.id:
            raise TaskFailed("an A2A request must open a task")
        address, _, task_id = running.id.rpartition("/")
        stored = await self._client.command("TASK.GET", address, task_id, fields={"limit": 0})
        events = _Events(
            running, task_id, request, decode(stored.get("result"), task_id), self.store
        )
        context = events.context(request)
        try:
            await self._executor.execute(context, events)
        except asyncio.CancelledError:
            if isinstance(running.stopped_by, TaskEnded) and not events.has_ended:
                await self._cancel(events)
            raise
        except A2AError as failure:
            raise TaskFailed(failure.message) from failure
        await events.finish()

    async def store(self, running: RunningTask, event: Event, fields: dict[str, Any]) -> None:
        """Send the TASK.UPDATE with the `fields` for an event. A subclass can add to it."""
        await running.update(**fields)

    async def _cancel(self, events: _Events) -> None:
        """Call the executor's `cancel`, so that the agent can clean up after a cancellation."""
        events.has_ended = True
        try:
            async with asyncio.timeout(CANCEL_TIMEOUT_S):
                await self._executor.cancel(
                    events.context(CancelTaskRequest(id=events.task_id)), events
                )
        except Exception:  # the task is cancelled anyway
            log.exception("the agent cannot cancel task %s", events.task_id)


class _Events(EventQueue):
    """The events of one call of the executor.

    Each event is durable when `enqueue_event` returns.
    """

    def __init__(
        self,
        running: RunningTask,
        task_id: str,
        request: SendMessageRequest,
        known: Event | None,
        store: Callable[[RunningTask, Event, dict[str, Any]], Awaitable[None]],
    ) -> None:
        """Begin one call of the executor.

        `known` is the task before this message, if there is one.
        """
        self.task_id = task_id
        self.has_ended = False
        self._running = running
        self._update = store
        self._message = request.message
        self._message.task_id = task_id
        self._task = known if isinstance(known, Task) else None
        if self._task is not None:
            self._message.context_id = self._task.context_id
            # otherwise the agent gets the message again after a failure
            if self._message not in self._task.history:
                if self._task.status.HasField("message"):
                    self._task.history.append(self._task.status.message)
                    self._task.status.ClearField("message")
                self._task.history.append(self._message)

    def context(self, request: SendMessageRequest | CancelTaskRequest) -> RequestContext:
        """What the executor learns about the request."""
        call = ServerCallContext(state={"headers": dict(self._running.message.headers)})
        return RequestContext(call, request, self.task_id, self._message.context_id, self._task)

    async def enqueue_event(self, event: Event) -> None:
        """Store the event, and the task after it."""
        if self.has_ended:
            log.debug(
                "task %s has ended: its agent reports %s too late",
                self.task_id,
                type(event).__name__,
            )
            return
        if isinstance(event, A2AMessage):
            await self._answer(event)
            return
        if self.task_id != (event.id if isinstance(event, Task) else event.task_id):
            raise InvalidAgentResponseError("the agent has reported an event of another task")
        if self._task is None:
            status = TaskStatus(state=TaskState.TASK_STATE_SUBMITTED)
            self._task = Task(
                id=self.task_id,
                context_id=self._message.context_id,
                status=status,
                history=[self._message],
            )
        # This question has its answer, so an artifact must not ask it again.
        was_asking = self._task.status.state == TaskState.TASK_STATE_INPUT_REQUIRED
        if was_asking and isinstance(event, TaskArtifactUpdateEvent):
            self._task.status.state = TaskState.TASK_STATE_WORKING
        apply(event, self._task)
        await self._store(self._task, event, self._task.status.state)

    async def _answer(self, message: A2AMessage) -> None:
        """Complete the task with a message, for an agent that answers without an A2A task."""
        if self._task is not None:
            raise InvalidAgentResponseError(
                "the agent has sent a message after it had reported a task"
            )
        message.task_id, message.context_id = self.task_id, self._message.context_id
        await self._store(message, message, TaskState.TASK_STATE_COMPLETED)

    async def _store(self, result: Task | A2AMessage, event: Event, state: TaskState) -> None:
        # An agent may continue while it waits for an authorisation, so only `finish` reports this
        # state to the broker.
        is_final = state in TERMINAL_TASK_STATES or state == TaskState.TASK_STATE_INPUT_REQUIRED
        fields = update_fields(result, event)
        fields["state"] = state_name(state) if is_final else "working"
        try:
            await self._update(self._running, event, fields)
        except RequestError as failure:
            if failure.code != "PAYLOAD_TOO_LARGE":
                raise
            raise TaskFailed(f"the task is too large: {failure.text}") from failure
        self.has_ended = is_final

    async def finish(self) -> None:
        """Store the final state of the task after the executor has returned."""
        if self.has_ended:
            return
        if self._task is None:
            raise TaskFailed("the agent has not answered")
        if self._task.status.state == TaskState.TASK_STATE_AUTH_REQUIRED:
            waiting = TaskStatusUpdateEvent(
                task_id=self.task_id, context_id=self._task.context_id, status=self._task.status
            )
            await self._update(self._running, waiting, {"state": "auth-required"})
            return
        status = TaskStatus(state=TaskState.TASK_STATE_COMPLETED)
        status.timestamp.GetCurrentTime()
        await self.enqueue_event(
            TaskStatusUpdateEvent(
                task_id=self.task_id, context_id=self._task.context_id, status=status
            )
        )
