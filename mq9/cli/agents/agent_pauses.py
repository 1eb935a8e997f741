"""Adds pauses to the updates of `mq9 agent watch`, because the registry does not know them."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

from mq9.client.client import Client
from mq9.client.requests.registry import WatchUpdate
from mq9.errors import Mq9Error

_REQUESTS_MAX: Final = 16  # at one time
_PAUSE_FIELDS: Final = ("delivery_pause", "pause_unknown")


async def with_pauses(
    client: Client, updates: AsyncIterator[WatchUpdate]
) -> AsyncIterator[WatchUpdate]:
    """Yield the updates, with the present pause of each agent. A pause alone causes no update."""
    async for update in updates:
        for start in range(0, len(update.changed), _REQUESTS_MAX):
            agents = update.changed[start : start + _REQUESTS_MAX]
            await asyncio.gather(*(_add_pause(client, agent) for agent in agents))
        yield update


async def _add_pause(client: Client, agent: dict[str, Any]) -> None:
    fields = {"name": agent["name"], "status": ["any", "stopped"], "pauses": True}
    try:
        reply = await client.command("AGENT.DISCOVER", fields=fields)
    except Mq9Error:
        agent["pause_unknown"] = True
        return
    for entry in reply["agents"]:
        if entry["name"] == agent["name"]:
            agent.update({name: entry[name] for name in _PAUSE_FIELDS if name in entry})
