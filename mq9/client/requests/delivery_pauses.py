"""The commands that pause and resume the deliveries of a mailbox or an agent."""

from datetime import datetime

from mq9.client.data.times import Duration, moment_s, seconds
from mq9.client.requests.commands import CommandClient


class DeliveryPauseCommands(CommandClient):
    """The methods of `Client` for pauses. They take an address, or the name of an agent."""

    async def mailbox_pause(
        self,
        mail_address: str,
        *,
        reason: str | None = None,
        duration_s: Duration | None = None,
        until: datetime | float | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Stop all deliveries. The mailbox still accepts work, and running attempts finish.

        The pause ends with `mailbox_resume`, after `duration_s`, or at `until`. Raises NotFound.
        """
        fields = {
            "reason": reason,
            "duration": None if duration_s is None else seconds("duration_s", duration_s),
            "until": None if until is None else moment_s("until", until),
        }
        await self.command("MAILBOX.PAUSE", mail_address, fields=fields, timeout_s=timeout_s)

    async def mailbox_resume(self, mail_address: str, *, timeout_s: float | None = None) -> None:
        """End the pause of a mailbox, if it has one. Raises NotFound."""
        await self.command("MAILBOX.RESUME", mail_address, fields={}, timeout_s=timeout_s)
