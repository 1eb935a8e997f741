"""The commands for webhooks: the broker calls a URL when a mailbox has work.

docs/reference/scheduling.md has the rules.
"""

from collections.abc import Iterable

import msgspec

from mq9.client.requests.agent_addresses import finds_agent
from mq9.client.requests.commands import CommandClient
from mq9.errors import error


class Webhook(msgspec.Struct, frozen=True):
    """The webhook of a mailbox. The broker signs its calls with `secret`.

    `last_ms` is the time of the last call, in milliseconds since 1970. `problem` says why this call
    has failed. `events` is empty if the broker calls only for waiting work.
    """

    url: str
    secret: str = ""
    calls: int = 0
    failures: int = 0
    last_ms: int = 0
    problem: str = ""
    events: list[str] = []
    console_url: str = ""

    def __repr__(self) -> str:
        """Show the fields without the secret, because programs write records to their logs."""
        shown = (
            f"{name}={getattr(self, name)!r}" for name in self.__struct_fields__ if name != "secret"
        )
        return f"Webhook({', '.join(shown)})"


class WebhookCommands(CommandClient):
    """The methods of `Client` for webhooks. They need the address of the owner of the mailbox."""

    async def webhook_set(
        self,
        mail_address: str,
        url: str,
        *,
        secret: str | None = None,
        events: Iterable[str] | None = None,
        console_url: str | None = None,
        timeout_s: float | None = None,
    ) -> Webhook:
        """Set or replace the webhook of a mailbox.

        Without `secret`, the mailbox keeps its secret, or gets a new one. `events` selects the
        calls: `mailbox.work_waiting`, which is the default, and `task.question_asked`. The latter
        needs `console_url`, with which the link to the question begins.
        """
        if isinstance(events, str):
            raise error("INVALID_REQUEST", reason="`events` must be a list")
        names = None if events is None else list(events)
        fields = {"url": str(url), "secret": secret, "events": names, "console_url": console_url}
        reply = await self.command("WEBHOOK.SET", mail_address, fields=fields, timeout_s=timeout_s)
        return msgspec.convert(reply["webhook"], Webhook)

    async def webhook_get(self, mail_address: str, *, timeout_s: float | None = None) -> Webhook:
        """Return the webhook of a mailbox. Raises NotFound."""
        reply = await self.command("WEBHOOK.GET", mail_address, fields={}, timeout_s=timeout_s)
        return msgspec.convert(reply["webhook"], Webhook)

    @finds_agent
    async def webhook_remove(self, mail_address: str, *, timeout_s: float | None = None) -> None:
        """Remove the webhook of a mailbox. Raises NotFound."""
        await self._remove(self.channel.subject("WEBHOOK.REMOVE", mail_address), {}, timeout_s)
