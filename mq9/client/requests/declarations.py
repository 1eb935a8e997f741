"""What a registration declares for routing: docs/design/routing.md#declarations."""

import json
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from mq9.client.requests.agent_key import known_key
from mq9.errors import NotFound
from mq9.protocol.agent_names import REPLACES_HEADER, TEMPORARY_HEADER, owner_token

if TYPE_CHECKING:
    from mq9.client.requests.commands import CommandClient

log = logging.getLogger("mq9.client")


class Declarations(NamedTuple):
    """The options `replaces` and `temporary` of one agent."""

    replaces: str | None
    is_temporary: bool
    key: str | None = None  # The agent key, if the program has chosen one.

    async def headers(self, client: CommandClient) -> dict[str, str]:
        """Return the headers for the REGISTER."""
        headers = {TEMPORARY_HEADER: "1"} if self.is_temporary else {}
        if self.replaces:
            old = {"name": self.replaces, "mailbox": await self._old_mailbox(client)}
            headers[REPLACES_HEADER] = json.dumps(old)
        return headers

    async def _old_mailbox(self, client: CommandClient) -> str:
        """Return the old agent's address with the token that shows its owner; empty without one."""
        try:
            reply = await client.command("AGENT.RESOLVE", fields={"name": self.replaces})
        except NotFound:
            return ""
        address = str(reply["mail_address"])
        key = known_key() if self.key is None else self.key
        return f"{address}~{owner_token(key, address)}" if key else address

    def warn_unless_replaced(self, reply: Mapping[str, Any]) -> None:
        """Log a warning if the reply does not confirm `replaces`."""
        if self.replaces and not reply.get("replaced"):
            log.warning("the agent %r is not replaced: an exclusion prevents it", self.replaces)
