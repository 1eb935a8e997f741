"""The commands that watch agents and public mailboxes, and that exclude agents from routing."""

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec

from mq9.client.requests.commands import CommandClient
from mq9.client.transport.retry import Closed, backoff_s
from mq9.errors import Forbidden, NotFound, UnavailableError
from mq9.protocol.duration import milliseconds

log = logging.getLogger("mq9.client")

_WAIT_S: Final = 5.0  # one request waits this long for a change


class WatchUpdate(msgspec.Struct, frozen=True):
    """What a watch yields: new or changed agents or mailboxes, and the names of removed ones.

    If `is_snapshot` is true, `changed` has all of them, and replaces what the program knows. The
    first update is a snapshot, and another one can follow at any time.
    """

    is_snapshot: bool
    changed: list[dict[str, Any]]
    removed: list[str]


class RegistryCommands(CommandClient):
    """The methods of `Client` for operators and observers of the registry."""

    async def agent_exclude(
        self, name: str, *, successor: str | None = None, timeout_s: float | None = None
    ) -> None:
        """Take an agent out of routing and discovery, until `agent_restore`. Raises NotFound.

        Its routed requests and waiting tasks go to `successor`, whatever that agent's card says.
        Without one, they go only to agents with the same job. Messages to its address still arrive.
        """
        if successor is None:
            await self._set_exclusion(name, "excluded", timeout_s)
            return
        reply = await self._set_exclusion(name, "replaced", timeout_s, successor=successor)
        if not reply["known"]:
            log.warning("no agent %r is registered; only tasks that wait for it will move", name)

    async def agent_revoke(self, name: str, *, timeout_s: float | None = None) -> None:
        """Exclude an agent as `agent_exclude` does, and fix its state at `revoked`."""
        await self._set_exclusion(name, "revoked", timeout_s)

    async def agent_restore(self, name: str, *, timeout_s: float | None = None) -> None:
        """Undo `agent_exclude` or `agent_revoke`."""
        await self._set_exclusion(name, "none", timeout_s)

    async def _set_exclusion(
        self, name: str, exclusion: str, timeout_s: float | None, **more: str
    ) -> dict[str, Any]:
        mailbox = self.own_agents.get(name)
        fields = {"name": name, "exclusion": exclusion, "mailbox": mailbox, **more}
        try:
            return await self.command("AGENT.EXCLUDE", fields=fields, timeout_s=timeout_s)
        except Forbidden as refusal:
            # Without access control, the agent key of this user may show that it owns the agent.
            try:
                fields["mailbox"] = (await self.mailbox_info(name)).mail_address
            except Forbidden, NotFound:
                raise refusal from None
            return await self.command("AGENT.EXCLUDE", fields=fields, timeout_s=timeout_s)

    def agent_watch(self, *, prefix: str | None = None) -> AsyncIterator[WatchUpdate]:
        """Yield all agents whose names begin with `prefix`, also offline ones, then changes.

        The agents have the form of `agent_discover`. The watch outlasts reconnects and failovers.
        """
        return self._watch_updates("AGENT.WATCH", "agents", prefix)

    def mailbox_watch(self, *, prefix: str | None = None) -> AsyncIterator[WatchUpdate]:
        """Yield all public mailboxes whose addresses begin with `prefix`, and then changes.

        Each has `mail_address`, `desc` and `ttl`. The watch outlasts reconnects and failovers.
        """
        return self._watch_updates("MAILBOX.WATCH", "mailboxes", prefix)

    async def _watch_updates(
        self, command: str, field: str, prefix: str | None
    ) -> AsyncIterator[WatchUpdate]:
        """Poll for changes, and join the pages of each change into one update."""
        fields = {"prefix": prefix, "max_wait_ms": milliseconds(_WAIT_S)}
        changed: list[dict[str, Any]] = []
        is_snapshot = False
        while (reply := await self._next_reply(command, fields)) is not None:
            fields["after"] = reply["cursor"]
            if reply.get("snapshot"):
                is_snapshot, changed = True, []
            changed += reply[field]
            if reply.get("more"):
                continue
            if is_snapshot or changed or reply["removed"]:
                yield WatchUpdate(is_snapshot, changed, reply["removed"])
            is_snapshot, changed = False, []

    async def _next_reply(self, command: str, fields: dict[str, Any]) -> dict[str, Any] | None:
        """Repeat a request until a broker replies. Returns None if the client is closing."""
        pauses_s = backoff_s()
        while True:
            try:
                return await self.command(command, fields=fields, wait_s=_WAIT_S)
            except UnavailableError as failure:
                if self.channel.is_closing:
                    return None
                if isinstance(failure, Closed):
                    raise
                log.warning("%s has failed: %s; retrying", command, failure)
            await asyncio.sleep(next(pauses_s))
