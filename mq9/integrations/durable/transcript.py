"""A conversation for the owner of its session: read, trim, summarize and delete its turns.

It uses only ordinary commands.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from mq9 import Client, NotFound
from mq9.adapters import header
from mq9.errors import error
from mq9.integrations.durable.turns import IMPORTED, history_in


@dataclass(slots=True)
class Exchange:
    """One turn.

    `items` are in the format of the framework, and empty if they are sealed. `msg_ids` are its
    messages.

    `task` is the id without the address. The turns of release 0.6 form one exchange without a task.
    """

    task: str
    items: list[Any] = field(default_factory=list)
    msg_ids: list[int] = field(default_factory=list)
    # the thread state, if this turn has written it last
    state_ids: list[int] = field(default_factory=list)


class Transcript:
    """Reads and edits the turns of one conversation.

    `session` must be the complete address, unless the client has the grant `receive`.
    """

    def __init__(self, client: Client, session: str) -> None:
        self._client, self._session = client, session

    async def turns(self) -> list[Exchange]:
        """Return the turns of the conversation, oldest first."""
        exchanges: dict[str, Exchange] = {}
        tasks = {IMPORTED: ""}  # by turn; a later task can add entries to it
        entries: dict[tuple[str, str], list[Any]] = {}  # by agent and form
        async for message in self._client.query_all(self._session):
            headers = message.headers
            task, agent = header(headers, "mq9-of-task") or "", header(headers, "mq9-to")
            if agent is None:  # such as the summary
                continue
            # an event
            if not task and header(headers, "mq9-session") is None and "task" in message.tags:
                named = message.json()["task"]
                task = named if named in exchanges else ""
            if header(headers, "mq9-history") == "plain" and not message.key:
                entry = (await message.loaded()).json()
                task = tasks.setdefault(entry["turn"], task)
                entries.setdefault((agent, entry["form"]), []).append(entry)
            exchange = exchanges.setdefault(task, Exchange(task))
            (exchange.state_ids if message.key else exchange.msg_ids).append(message.msg_id)
        for turn in (turn for each in entries.values() for turn in history_in(each)):
            exchanges[tasks[turn.id]].items += turn.items
        return [each for each in exchanges.values() if each.msg_ids]

    async def delete(self, turn: Exchange) -> None:
        """Remove a turn from the session, with the thread state if it has written that last.

        Its task stays.
        """
        await self._delete([*turn.msg_ids, *turn.state_ids])

    async def trim(self, *, keep: int, summary: str | None = None) -> None:
        """Remove all but the last `keep` turns.

        `summary` replaces the summary first. The thread state stays.
        """
        if type(keep) is not int or keep < 0:
            raise error(
                "INVALID_REQUEST",
                reason=f"`keep` must be a whole number from 0; it is {keep!r:.60}",
            )
        turns = await self.turns()
        if summary is not None:
            await self._client.send(self._session, summary, key="summary")
        for turn in turns[: max(len(turns) - keep, 0)]:
            await self._delete(turn.msg_ids)

    async def _delete(self, msg_ids: Iterable[int]) -> None:
        for msg_id in msg_ids:
            with suppress(NotFound):
                await self._client.delete(self._session, msg_id)
