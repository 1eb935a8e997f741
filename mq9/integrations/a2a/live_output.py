"""Adds the live output of a plain agent to an A2A stream, as the messages of status updates.

The output is provisional: the result can differ from it, and a new attempt begins it again. So it
is no chunk of an artifact. Many clients join all chunks into the answer, also those that a later
one replaces, and A2A cannot take a chunk back.
"""

import asyncio
import logging
import uuid
from collections.abc import AsyncGenerator, Callable
from itertools import groupby
from typing import Any, Final

from a2a.server.events import Event
from a2a.types import (
    Message,
    Role,
    Task,
    TaskArtifactUpdateEvent,
    TaskState,
    TaskStatus,
    TaskStatusUpdateEvent,
)

from mq9.client.requests.commands import CommandClient
from mq9.errors import Mq9Error
from mq9.integrations.a2a.records import RESULT, as_part, has_stopped, read_task
from mq9.integrations.a2a.task_log import WAIT_S

log = logging.getLogger("mq9.integrations")

_RETRY_S: Final = 2.0  # after the broker has refused to show the output
# The field in the metadata of a message with output. `start` begins a text, and `append` continues.
LIVE_OUTPUT: Final = "live_output"

# An event with its generation, as `follow` yields it. Output has the generation 0.
Change = tuple[int, Event | None]


class LiveOutput:
    """The live output of one task in one stream."""

    def __init__(self, client: CommandClient, mail_address: str, task: Task) -> None:
        self._client = client
        self._mail_address = mail_address
        self._task = task
        self._cursor: str | None = None
        self._has_ended = False  # The broker has no further output.
        self._is_shown = False  # The caller has output that the next one continues.
        self._unsent: list[Any] = []
        self._may_ask = has_stopped(task)  # The latest status that the caller has is a question.

    async def merge(
        self, changes: AsyncGenerator[Change], is_last: Callable[[int, Event | None], bool]
    ) -> AsyncGenerator[Change]:
        """Yield the changes of the task, with the output between them.

        `is_last` says whether the stream ends with a change.
        """
        following = asyncio.ensure_future(anext(changes, None))
        reading = asyncio.ensure_future(self._wait_for_output())
        try:
            while True:
                await asyncio.wait([following, reading], return_when=asyncio.FIRST_COMPLETED)
                if not following.done():
                    self._take(reading.result())
                    if self._unsent and not await self._is_asking():
                        yield 0, self._update()
                    reading = asyncio.ensure_future(self._wait_for_output())
                    continue
                if (change := following.result()) is None:
                    return
                _, event = change
                is_result = _is_result(event)
                if is_result or is_last(*change):
                    break
                if isinstance(event, TaskStatusUpdateEvent):
                    self._may_ask = has_stopped(event)
                yield change
                following = asyncio.ensure_future(anext(changes, None))
        finally:
            following.cancel()
            reading.cancel()

        # The last parts and the end of the task arrive together, in any order.
        if is_result and not self._has_ended and (reply := await self._read(0)):
            self._take(reply)
        if is_result and self._unsent:
            yield 0, self._update()
        yield change
        async for change in changes:
            yield change

    async def _is_asking(self) -> bool:
        """Return whether a question is open, which the status `working` would hide."""
        if self._may_ask:
            fields = {"limit": 0, "questions_mark": ""}
            reply = await self._client.command(
                "TASK.GET", self._mail_address, self._task.id, fields=fields
            )
            self._may_ask = has_stopped(read_task(self._task.id, reply))
        return self._may_ask

    async def _wait_for_output(self) -> dict[str, Any]:
        """Return the next reply of TASK.STREAM. After the last one, wait for the cancellation."""
        if self._has_ended:
            await asyncio.Event().wait()
        while True:
            if reply := await self._read(WAIT_S):
                return reply
            await asyncio.sleep(_RETRY_S)

    async def _read(self, wait_s: float) -> dict[str, Any] | None:
        """Send TASK.STREAM. Returns None after an error, because the result needs no output."""
        fields = {"after": self._cursor, "max_wait_ms": round(wait_s * 1000)}
        try:
            return await self._client.command(
                "TASK.STREAM", self._mail_address, self._task.id, fields=fields, wait_s=wait_s
            )
        except Mq9Error as failure:
            log.debug("cannot read the live output of a task: %s", failure)
            return None

    def _take(self, reply: dict[str, Any]) -> None:
        """Move the cursor past a reply of TASK.STREAM, and keep its values for the next update."""
        self._cursor, self._has_ended = reply["next"], reply["ended"]
        for item in reply.get("parts") or ():
            if item["kind"] == "restart":
                self._unsent, self._is_shown = [], False
            elif item.get("value") not in (None, ""):
                self._unsent.append(item["value"])

    def _update(self) -> Event:
        """Return the status update with all output that the caller lacks."""
        task_id, context_id = self._task.id, self._task.context_id
        message = Message(
            message_id=str(uuid.uuid4()),
            task_id=task_id,
            context_id=context_id,
            role=Role.ROLE_AGENT,
            parts=[as_part(value) for value in _with_joined_texts(self._unsent)],
        )
        message.metadata.update({LIVE_OUTPUT: "append" if self._is_shown else "start"})
        self._unsent, self._is_shown = [], True
        status = TaskStatus(state=TaskState.TASK_STATE_WORKING, message=message)
        status.timestamp.GetCurrentTime()
        return TaskStatusUpdateEvent(task_id=task_id, context_id=context_id, status=status)


def _is_result(event: Event | None) -> bool:
    return isinstance(event, TaskArtifactUpdateEvent) and event.artifact.artifact_id == RESULT


def _with_joined_texts(values: list[Any]) -> list[Any]:
    """Join adjacent texts, because many clients put a line break between two parts."""
    joined: list[Any] = []
    for is_text, group in groupby(values, lambda value: isinstance(value, str)):
        adjacent = list(group)
        joined += ["".join(adjacent)] if is_text else adjacent
    return joined
