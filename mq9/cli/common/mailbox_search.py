"""Lists of mailboxes for the commands that need more than one."""

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Annotated, Any, Final

from mq9.cli.common.parameters import argument
from mq9.common.config.bounds import internal_bound

if TYPE_CHECKING:
    from mq9.client.client import Client

PAGE: Final = internal_bound("cli.mailbox_search.page", 100)

AddressOrAll = Annotated[
    str | None, argument("Mailbox address; default: all mailboxes, for operators and tenants.")
]


async def find_mailboxes(client: Client, **fields: object) -> AsyncGenerator[dict[str, Any]]:
    """Yield the mailboxes of all pages of MAILBOX.LS with these fields."""
    after = None
    while True:
        page = await client.command("MAILBOX.LS", fields={**fields, "limit": PAGE, "after": after})
        for mailbox in page["mailboxes"]:
            yield mailbox
        after = page.get("next")
        if not after:
            return


async def mailboxes_having(client: Client, what: str) -> dict[str, Any]:
    """Return the field `what` of all mailboxes that have it, by their addresses in sorted order.

    `what` is "schedules", "webhook", or "dead_letters", whose value is their number.
    """
    found = {}
    async for mailbox in find_mailboxes(client, all=True, having=what):
        found[mailbox["mail_address"]] = mailbox[what]
    return dict(sorted(found.items()))
