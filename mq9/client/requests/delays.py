"""The commands for messages that are not due yet. docs/reference/scheduling.md has the rules."""

from mq9.client.data.message import Receipt
from mq9.client.data.times import Duration, Moment, due_fields
from mq9.client.data.wire import check_mailbox
from mq9.client.requests.agent_addresses import finds_agent
from mq9.client.requests.commands import CommandClient
from mq9.errors import error


class DelayCommands(CommandClient):
    """The methods of `Client` for delayed messages.

    `delay_id` is the receipt of `send`, or the `delay_id` in it.
    """

    @finds_agent
    async def delayed_cancel(
        self, mail_address: str, delay_id: str | Receipt, *, timeout_s: float | None = None
    ) -> None:
        """Delete a delayed message. Raises NotFound if it is unknown, or due already."""
        check_mailbox(mail_address, "delayed_cancel")
        # The broker remembers a cancellation, so NotFound means "too late" also after a retry.
        await self.command(
            "MSG.CANCEL", mail_address, _token(delay_id), fields={}, timeout_s=timeout_s
        )

    async def delayed_move(
        self,
        mail_address: str,
        delay_id: str | Receipt,
        *,
        delay_s: Duration | None = None,
        at: Moment | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """Make a delayed message due in `delay_s` seconds, or `at` a time.

        Returns the new time in milliseconds since 1970. Raises NotFound if the message is unknown,
        or due already.
        """
        check_mailbox(mail_address, "delayed_move")
        fields = due_fields(delay_s, at)
        reply = await self.command(
            "MSG.MOVE", mail_address, _token(delay_id), fields=fields, timeout_s=timeout_s
        )
        return int(reply["due_ms"])


def _token(delay_id: object) -> str:
    token = delay_id.delay_id if isinstance(delay_id, Receipt) else delay_id
    if not isinstance(token, str) or not token:
        raise error(
            "INVALID_REQUEST",
            reason="this is no delay_id: only the receipt of a `send` with `delay_s` has one",
        )
    return token
