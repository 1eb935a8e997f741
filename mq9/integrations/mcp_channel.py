"""A channel of Claude Code.

The host starts a turn when a message arrives, also if the agent has ended its last one.

The channel says only how many new messages there are. The model gets their texts from the tool
`read_inbox`, as always. So no text of a sender becomes a prompt. For the same reason, the channel
does not relay requests for permissions. See https://code.claude.com/docs/en/channels-reference.
"""

import asyncio
import logging
from contextlib import aclosing
from typing import Any, Final, Literal

from mcp import types
from mcp.server.session import ServerSession

from mq9.errors import Mq9Error
from mq9.integrations.tools import AgentTools

log = logging.getLogger("mq9.integrations")

CAPABILITY: Final[dict[str, dict[str, Any]]] = {"claude/channel": {}}
# Claude Code gives the instructions of the server to the model, which otherwise does not know what
# an event means.
EVENTS: Final = (
    'An event <channel unread="N"> from this server means that you have N new messages. Do not reply to the event: '
    "call read_inbox, and then finish each message."
)
_RETRY_S: Final = 5.0


class _Event(types.Notification[dict[str, Any], Literal["notifications/claude/channel"]]):
    """An event of the channel: `content`, and attributes in `meta`."""


async def announce_messages(tools: AgentTools, session: ServerSession) -> None:
    """Tell the host about new messages, until the task is cancelled."""
    while True:
        try:
            async with aclosing(tools.arrivals()) as arrivals:
                async for unread in arrivals:
                    text = (
                        f"{unread} new message{'s' if unread != 1 else ''} on mq9: call read_inbox"
                    )
                    event = _Event(
                        method="notifications/claude/channel",
                        params={"content": text, "meta": {"unread": str(unread)}},
                    )
                    await session.send_notification(event)  # type: ignore[arg-type]  # no part of the specification
        except Mq9Error as failure:
            log.info("the channel cannot see new messages now: %s", failure)
            await asyncio.sleep(_RETRY_S)
