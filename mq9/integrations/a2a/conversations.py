"""Makes the tasks of one A2A context the turns of a conversation, so that the agent remembers them.

A turn is a task with the options `session` and `context`. The adapters of frameworks let a turn
wait until the previous one has ended, but A2A permits parallel tasks in a context, and a caller
need never answer a question. So a task that overlaps the latest turn does not become a turn.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final
from weakref import WeakValueDictionary

from mq9.client.data.wire import SendOptions
from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.task import ENDED
from mq9.errors import Forbidden, Mq9Error, NotFound

log = logging.getLogger("mq9.integrations")

# of `message.context`, which a function reads; an adapter reads the whole turns
_EXCERPT_BYTES: Final = 4096
# The key of the message in a session whose header of this name has the id of the latest turn.
# The message has no payload, so no excerpt quotes it.
_LATEST_TURN: Final = "a2a-latest-turn"

# Sends a message with further options, and returns the reply of the broker.
Post = Callable[[SendOptions], Awaitable[dict[str, Any]]]


class Conversations:
    """The conversations of one agent. All gateways share them through their sessions."""

    def __init__(self, client: CommandClient, mail_address: str) -> None:
        self._client = client
        self._mail_address = mail_address
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by session

    async def open_task(self, session: str, post: Post) -> dict[str, Any]:
        """Call `post`, with the options of a turn if one can begin now, and return its reply."""
        async with self._locks.setdefault(session, asyncio.Lock()):
            if await self._can_begin_turn(session):
                reply = await post({"context": _EXCERPT_BYTES})
                if "task" in reply and not reply.get("duplicate"):
                    await self._store_latest_turn(session, reply["task"])
                return reply
        return await post({})

    async def _can_begin_turn(self, session: str) -> bool:
        """Return whether the gateway may read the session, and its latest turn has ended."""
        try:
            stored = await self._client.query(session, key=_LATEST_TURN)
        except Forbidden:
            return False
        if not stored:
            return True
        task_id = stored[-1].headers.get(_LATEST_TURN, "")
        try:
            latest = await self._client.command(
                "TASK.GET", self._mail_address, task_id, fields={"limit": 0}
            )
        except NotFound:
            return True
        return latest["state"] in ENDED or "moved_to" in latest

    async def _store_latest_turn(self, session: str, task_id: str) -> None:
        try:
            await self._client.send(session, b"", key=_LATEST_TURN, headers={_LATEST_TURN: task_id})
        except Mq9Error as failure:  # The task exists, so its caller must not get an error.
            log.warning("the next task of a context may wait for task %s: %s", task_id, failure)
