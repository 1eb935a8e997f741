"""Reads the agents for `mq9 agent ls` from all pages of AGENT.DISCOVER."""

from typing import TYPE_CHECKING, Any

from mq9.client.data.message import Agents
from mq9.common.config.limits import DISCOVER_DEPTH_MAX, DISCOVER_LIMIT_MAX
from mq9.errors import error

if TYPE_CHECKING:
    from mq9.client.client import Client


async def all_pages(
    client: Client, filters: dict[str, Any], page_size: int = DISCOVER_LIMIT_MAX
) -> Agents:
    """Return all agents that match. Raises LIMIT_EXCEEDED if the pages cannot reach some."""
    by_name: dict[str, dict[str, Any]] = {}  # A new agent moves the others to later pages.
    is_partial = False
    number = 0
    while True:
        number += 1
        page = await client.agent_discover(limit=page_size, page=number, **filters)
        if page.total > DISCOVER_DEPTH_MAX:
            reason = (
                f"{page.total} agents match, and a list reaches only {DISCOVER_DEPTH_MAX}: "
                "use --tag, --owner or --limit; `mq9 agent watch` prints all"
            )
            raise error("LIMIT_EXCEEDED", reason=reason)
        by_name |= {agent["name"]: agent for agent in page}
        is_partial |= page.partial
        if number * page_size >= page.total:
            return Agents(list(by_name.values()), page.total, partial=is_partial)
