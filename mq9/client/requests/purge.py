"""Reports and removes what fills a mailbox unseen by readers. For the command line and Celery."""

import msgspec

from mq9.client.data.message import MailboxInfo
from mq9.client.requests.commands import CommandClient


class UnusedInfo(msgspec.Struct, frozen=True):
    """One user's uploads without a message, and task groups without a task, in a mailbox."""

    user: str = ""
    bytes: int = 0
    uploads: int = 0
    task_groups: int = 0


class StopInfo(msgspec.Struct, frozen=True):
    """Something that has stopped, such as a schedule, because its user lacks a right."""

    kind: str = ""
    name: str = ""
    user: str = ""
    reason: str = ""


class MailboxReport(MailboxInfo, frozen=True):
    """All fields of MAILBOX.INFO."""

    unused: tuple[UnusedInfo, ...] = ()
    stopped: tuple[StopInfo, ...] = ()


async def mailbox_report(client: CommandClient, mail_address: str) -> MailboxReport:
    """Return all fields of MAILBOX.INFO for a mailbox. Raises NotFound."""
    return msgspec.convert(
        await client.command("MAILBOX.INFO", mail_address, fields={}), MailboxReport
    )


async def mailbox_purge(
    client: CommandClient,
    mail_address: str,
    *what: str,
    user: str | None = None,
    until_id: int | None = None,
) -> dict[str, int]:
    """Remove what fills a mailbox, of all users or of one. Raises NotFound.

    Returns the number of removed items for each kind.

    The kinds are "uploads" that no message uses and "empty_task_groups" (the default is both),
    "idle_task_groups" with the results of their tasks, finished "tasks", and "delayed" messages.
    Of the stored "messages", those after `until_id` stay.
    """
    removed = dict.fromkeys(what or ("uploads", "empty_task_groups"), 0)
    for kind in removed:
        after = None
        while after != "":  # An empty cursor marks the last page.
            fields: dict[str, object] = {"what": kind, "user": user, "after": after}
            if kind == "messages" and until_id is not None:
                fields["until_id"] = until_id
            reply = await client.command("MAILBOX.PURGE", mail_address, fields=fields)
            removed[kind] += reply["removed"]
            after = reply["next"]
    return removed
