"""Lets any A2A server of the SDK store its tasks and events in mq9, in place of an SQL database.

    handler = DefaultRequestHandler(
        agent_executor=..., agent_card=card,
        task_store=MailboxTaskStore(client, "research.tasks"),
        event_stream=MailboxEventStream(client, "research.tasks"),
    )

Several processes can run this server. Each caller has a mailbox of its own, so no request can reach
the tasks of others.
"""

import hashlib
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any, Final

from a2a.server.cluster import (
    ConcurrentTaskModificationError,
    StoredTask,
    TaskEventStream,
    TaskVersion,
    VersionedEvent,
    VersionedTaskStore,
)
from a2a.server.context import ServerCallContext
from a2a.server.events import Event
from a2a.server.owner_resolver import OwnerResolver, resolve_user_scope
from a2a.types import ListTasksRequest, ListTasksResponse, Task, TaskState

from mq9.client.requests.commands import CommandClient
from mq9.errors import NotFound, TaskChanged, TaskEnded
from mq9.integrations.a2a.records import read_task, state_name, update_fields
from mq9.integrations.a2a.task_log import Position, follow, list_tasks
from mq9.protocol.options import is_task_id

TASK_KEEP_S: Final = 30 * 86_400  # how long an ended task stays readable


class Generation(TaskVersion):
    """The number of the latest event of a task."""

    __slots__ = ("number",)

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


class _Mailboxes:
    """The mailboxes that contain the tasks: one for each caller."""

    def __init__(
        self, client: CommandClient, mail_address: str, owner_resolver: OwnerResolver
    ) -> None:
        self.client = client
        self._mail_address = mail_address
        self._owner_resolver = owner_resolver

    def address(self, context: ServerCallContext | None) -> str:
        """The mailbox of the caller."""
        owner = self._owner_resolver(context or ServerCallContext())
        return f"{self._mail_address}.{hashlib.sha256(owner.encode()).hexdigest()[:32]}"


class MailboxTaskStore(VersionedTaskStore):
    """The tasks of an A2A server. Two processes cannot overwrite each other's changes."""

    def __init__(
        self,
        client: CommandClient,
        mail_address: str,
        *,
        owner_resolver: OwnerResolver = resolve_user_scope,
        task_keep_s: int = TASK_KEEP_S,
    ) -> None:
        """Create the store.

        `mail_address` is the prefix of the addresses of its mailboxes, which the store creates when
        it needs them.
        """
        self._mailboxes = _Mailboxes(client, mail_address, owner_resolver)
        self._client = client
        self._task_keep_s = task_keep_s

    async def save(
        self,
        task: Task,
        *,
        event: Event | None,
        prev: Task | None,
        prev_version: TaskVersion,
        context: ServerCallContext,
    ) -> TaskVersion:
        """Store a task and the event that has changed it.

        Raises ConcurrentTaskModificationError if the version is outdated.
        """
        generation = prev_version.number if isinstance(prev_version, Generation) else 0
        fields = {
            **update_fields(task, event),
            "state": state_name(task.status.state),
            "reason": _reason(task.context_id),
        }
        is_cancellation = task.status.state == TaskState.TASK_STATE_CANCELED
        while True:
            if is_cancellation:  # needs no version, and fails only if the task has ended
                stored = await self.get(task.id, context)
                if stored is None or not isinstance(stored.version, Generation):
                    raise ConcurrentTaskModificationError(task.id)
                generation = stored.version.number
            try:
                return Generation(
                    await self._update(task.id, {**fields, "if_generation": generation}, context)
                )
            except TaskChanged:
                if not is_cancellation:
                    raise ConcurrentTaskModificationError(task.id) from None
            except TaskEnded:
                raise ConcurrentTaskModificationError(task.id) from None

    async def _update(
        self, task_id: str, fields: dict[str, Any], context: ServerCallContext
    ) -> int:
        """Send a TASK.UPDATE. Returns the new generation."""
        address, msg_id = self._mailboxes.address(context), self._client.next_id()
        try:
            reply = await self._client.command(
                "TASK.UPDATE", address, task_id, fields=fields, msg_id=msg_id
            )
        except NotFound as failure:
            if failure.code != "MAILBOX_NOT_FOUND":
                raise ConcurrentTaskModificationError(task_id) from None
            await self._client.mailbox_create(address, exist_ok=True, task_keep_s=self._task_keep_s)
            reply = await self._client.command(
                "TASK.UPDATE", address, task_id, fields=fields, msg_id=msg_id
            )
        # After a lost response, the reply has the latest generation, which can be that of a later
        # change by another process.
        return min(int(reply["generation"]), int(fields["if_generation"]) + 1)

    async def get(self, task_id: str, context: ServerCallContext) -> StoredTask | None:
        """The task of this caller, or None."""
        if not is_task_id(task_id.encode()):  # a dot would lead to another mailbox
            return None
        try:
            reply = await self._client.command(
                "TASK.GET", self._mailboxes.address(context), task_id, fields={"limit": 0}
            )
        except NotFound:
            return None
        return StoredTask(read_task(task_id, reply), Generation(reply["generation"]))

    async def list(self, params: ListTasksRequest, context: ServerCallContext) -> ListTasksResponse:
        """The tasks of this caller, the latest change first."""

        async def read(task_id: str) -> Task | None:
            stored = await self.get(task_id, context)
            return None if stored is None else stored.task

        def is_match(fields: dict[str, Any]) -> bool:
            return not params.context_id or fields.get("reason") == _reason(params.context_id)

        try:
            return await list_tasks(
                self._client, self._mailboxes.address(context), params, is_match, read
            )
        except NotFound:
            return ListTasksResponse(page_size=params.page_size)

    async def delete(self, task_id: str, context: ServerCallContext) -> None:
        """Delete a task, also one that has not ended."""
        address = self._mailboxes.address(context)
        try:
            with suppress(TaskEnded):
                await self._client.command("TASK.CANCEL", address, task_id, fields={})
            await self._client.command("TASK.DELETE", address, task_id, fields={})
        except NotFound:
            return


class MailboxEventStream(TaskEventStream):
    """Delivers the events of tasks that another process runs.

    The task store has already stored them.
    """

    def __init__(
        self,
        client: CommandClient,
        mail_address: str,
        *,
        owner_resolver: OwnerResolver = resolve_user_scope,
    ) -> None:
        """Create a stream. Pass the same arguments as to the `MailboxTaskStore`."""
        self._mailboxes = _Mailboxes(client, mail_address, owner_resolver)

    async def publish(
        self, task_id: str, event: VersionedEvent, context: ServerCallContext | None = None
    ) -> None:
        """Does nothing, because the store has saved the event together with the task."""

    async def subscribe(
        self, task_id: str, *, after: TaskVersion, context: ServerCallContext | None = None
    ) -> AsyncGenerator[VersionedEvent]:
        """The events of a task after a version, until it has ended."""
        generation = after.number if isinstance(after, Generation) else 0
        address = self._mailboxes.address(context)
        async for number, event in follow(
            self._mailboxes.client, address, task_id, Position(generation)
        ):
            if event is not None:
                yield VersionedEvent(event, Generation(number))

    async def destroy(self, task_id: str, context: ServerCallContext | None = None) -> None:
        """Does nothing: the events stay readable as long as the task."""


def _reason(context_id: str) -> str:
    """Return the `reason` that marks a task as part of a context.

    TASK.LIST returns the reason of each task's latest change, so the store can filter by it.
    """
    return "context " + hashlib.sha256(context_id.encode()).hexdigest()[:32]
