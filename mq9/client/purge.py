"""The command that removes what fills a mailbox, although no reader sees it."""

from __future__ import annotations

from mq9.client.commands import CommandClient


class PurgeCommands(CommandClient):
    """A part of `Client`."""

    async def mailbox_purge(
        self, mail_address: str, *what: str, user: str | None = None, timeout_s: float | None = None
    ) -> dict[str, int]:
        """Remove what fills a mailbox, of all users or of one. Returns the number for each kind. Raises NotFound.

        The kinds are "uploads" that no message uses and "empty_task_groups" (the default is both), "idle_task_groups" with the
        results of their tasks, and "delayed" messages. `timeout_s` is the deadline of each request.
        """
        removed = dict.fromkeys(what or ("uploads", "empty_task_groups"), 0)
        for kind in removed:
            after = None
            while after != "":
                fields = {"what": kind, "user": user, "after": after}
                reply = await self.command("MAILBOX.PURGE", mail_address, fields=fields, timeout_s=timeout_s)
                removed[kind] += reply["removed"]
                after = reply["next"]
        return removed
