"""Adds the live output of a plain agent to an A2A stream, as chunks of the artifact `result`.

The chunks are provisional. The result replaces them, and so does an empty text if the stream ends
without a result, because A2A cannot remove an artifact.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from itertools import groupby
from typing import Any, Final

from a2a.server.events import Event
from a2a.types import Artifact, Task, TaskArtifactUpdateEvent

from mq9.client.requests.commands import CommandClient
from mq9.errors import Mq9Error
from mq9.integrations.a2a.records import RESULT, as_part
from mq9.integrations.a2a.task_log import WAIT_S

log = logging.getLogger("mq9.integrations")

_RETRY_S: Final = 2.0  # after the broker has refused to show the output

# An event with its generation, as `follow` yields it. A chunk has the generation 0.
Change = tuple[int, Event | None]


class LiveOutput:
    """The live output of one task in one stream."""

    def __init__(self, client: CommandClient, mail_address: str, task: Task) -> None:
        self._client = client
        self._mail_address = mail_address
        self._task = task
        self._cursor: str | None = None
        self._has_ended = False  # The broker has no further output.
        self._is_shown = False  # The caller has chunks that nothing has replaced.

    async def merge(
        self, changes: AsyncGenerator[Change], is_last: Callable[[int, Event | None], bool]
    ) -> AsyncGenerator[Change]:
        """Yield the changes of the task, with the chunks between them.

        `is_last` says whether the stream ends with a change.
        """
        following = asyncio.ensure_future(anext(changes, None))
        reading = asyncio.ensure_future(self._wait_for_output())
        try:
            while True:
                await asyncio.wait([following, reading], return_when=asyncio.FIRST_COMPLETED)
                if not following.done():
                    for chunk in self._chunks(reading.result()):
                        yield 0, chunk
                    reading = asyncio.ensure_future(self._wait_for_output())
                    continue
                if (change := following.result()) is None:
                    return
                is_result = _is_result(change[1])
                if is_result or is_last(*change):
                    break
                yield change
                following = asyncio.ensure_future(anext(changes, None))
        finally:
            following.cancel()
            reading.cancel()

        # The last parts and the end of the task arrive together, in any order.
        if is_result and not self._has_ended and (reply := await self._read(0)):
            for chunk in self._chunks(reply):
                yield 0, chunk
        if self._is_shown and not is_result:
            yield 0, self._chunk([""], append=False)
        yield change
        async for change in changes:
            yield change

    async def _wait_for_output(self) -> dict[str, Any]:
        """Return the next reply of TASK.STREAM. After the last one, wait for the cancellation."""
        if self._has_ended:
            await asyncio.Event().wait()
        while True:
            if reply := await self._read(WAIT_S):
                return reply
            await asyncio.sleep(_RETRY_S)

    async def _read(self, wait_s: float) -> dict[str, Any] | None:
        """Send TASK.STREAM. Returns None after an error, because the result needs no chunks."""
        fields = {"after": self._cursor, "max_wait_ms": round(wait_s * 1000)}
        try:
            return await self._client.command(
                "TASK.STREAM", self._mail_address, self._task.id, fields=fields, wait_s=wait_s
            )
        except Mq9Error as failure:
            log.debug("cannot read the live output of task %s: %s", self._task.id, failure)
            return None

    def _chunks(self, reply: dict[str, Any]) -> list[Event]:
        """Move the cursor past a reply of TASK.STREAM, and return at most one chunk for it."""
        self._cursor, self._has_ended = reply["next"], reply["ended"]
        was_shown = self._is_shown
        values: list[Any] = []
        for item in reply.get("parts") or ():
            if item["kind"] == "restart":
                values, self._is_shown = [], False
            elif item.get("value") not in (None, ""):
                values.append(item["value"])
        if values:
            append, self._is_shown = self._is_shown, True
            return [self._chunk(_with_joined_texts(values), append=append)]
        is_withdrawn = was_shown and not self._is_shown
        return [self._chunk([""], append=False)] if is_withdrawn else []

    def _chunk(self, values: list[Any], *, append: bool) -> Event:
        return TaskArtifactUpdateEvent(
            task_id=self._task.id,
            context_id=self._task.context_id,
            artifact=Artifact(artifact_id=RESULT, parts=[as_part(value) for value in values]),
            append=append,
        )


def _is_result(event: Event | None) -> bool:
    return isinstance(event, TaskArtifactUpdateEvent) and event.artifact.artifact_id == RESULT


def _with_joined_texts(values: list[Any]) -> list[Any]:
    """Join adjacent texts, because many clients put a line break between two parts."""
    joined: list[Any] = []
    for is_text, group in groupby(values, lambda value: isinstance(value, str)):
        adjacent = list(group)
        joined += ["".join(adjacent)] if is_text else adjacent
    return joined
