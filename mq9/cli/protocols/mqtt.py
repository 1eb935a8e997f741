"""`mq9 mqtt`: lists, describes and removes the persistent sessions of MQTT clients.

The broker stores the queue of each session as a mailbox. The commands find it with MAILBOX.LS, and
then address it by its id, as `$mailboxes.ID`. Several users can have the same client id.
"""

import sys
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.mailbox_search import find_mailboxes
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.errors import error

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from mq9.client.client import Client

app = Verbs(help="List, describe and remove persistent MQTT sessions. For operators only.")

_QUEUE_PREFIX: Final = "$mqtt."

ClientId = Annotated[str, argument("Client id of the device.")]
Owner = Annotated[str | None, option("--of", metavar="USER", help="Only sessions of this user.")]


async def _sessions(
    client: Client, text: str | None, owner: str | None
) -> AsyncGenerator[dict[str, Any]]:
    """Yield the sessions whose client id contains `text`, only those of `owner` if it is given."""
    queues = find_mailboxes(client, prefix=_QUEUE_PREFIX, contains=text, all=True)
    async with aclosing(queues):
        async for queue in queues:
            if "mqtt" in queue and owner in (None, queue["mqtt"]["user"]):
                yield _session_fields(queue["id"], queue)


def _session_fields(mailbox_id: str, queue: dict[str, Any]) -> dict[str, Any]:
    return {
        "id": mailbox_id,
        **queue["mqtt"],
        "messages": queue["messages"],
        "bytes": queue["bytes"],
    }


async def _find_mailbox_id(client: Client, client_id: str, owner: str | None) -> str:
    """Return the mailbox id of the only session with this client id."""
    found = [
        each async for each in _sessions(client, client_id, owner) if each["client_id"] == client_id
    ]
    if not found:
        whose = "" if owner is None else f" of the user {owner!r}"
        raise error(
            "MAILBOX_NOT_FOUND",
            name=f"for a persistent session{whose} with the client id {client_id!r}",
        )
    if len(found) > 1:
        users = ", ".join(sorted(repr(each["user"]) for each in found))
        raise error(
            "INVALID_REQUEST",
            reason=f"several users have this client id: select one of {users} with --of",
        )
    return str(found[0]["id"])


def _expiry(found: dict[str, Any]) -> str:
    return "-" if found["connected"] else output.time_text(found["expires_at"])


def _state(found: dict[str, Any]) -> str:
    return "connected" if found["connected"] else "offline"


@command(app, "ls")
async def ls(
    session: Session,
    text: Annotated[
        str | None, argument("Only client ids that contain this text, ignoring case.")
    ] = None,
    owner: Owner = None,
    limit: Annotated[
        int | None,
        option("--limit", "-n", type=click.IntRange(1), help="Maximum number of sessions."),
    ] = None,
) -> None:
    """List persistent sessions, the longest queue first."""
    async with session.client() as client:
        found = [each async for each in _sessions(client, text, owner)]
    found.sort(key=lambda each: (-each["messages"], each["client_id"], each["user"]))
    limit = limit or len(found)
    if len(found) > limit:
        output.note(f"these are {limit} of {len(found)} sessions; see --limit")
    if session.json:
        output.json_line({"sessions": found[:limit], **output.partial(len(found) > limit)})
        return
    rows = [
        (
            each["client_id"],
            each["user"] or "-",
            _state(each),
            each["messages"],
            output.size_text(each["bytes"]),
            _expiry(each),
        )
        for each in found[:limit]
    ]
    output.table(("CLIENT ID", "USER", "STATE", "QUEUED", "SIZE", "EXPIRES"), rows)
    if not found and sys.stderr.isatty():
        output.note(
            "no persistent session was found; /connz and the console also show clients with a clean session"
        )


@command(app, "info")
async def info(session: Session, client_id: ClientId, owner: Owner = None) -> None:
    """Describe a persistent session, with its filters and its next queued messages."""
    async with session.client() as client:
        mailbox_id = await _find_mailbox_id(client, client_id, owner)
        queue = await client.command(f"MAILBOX.INFO.$mailboxes.{mailbox_id}", fields={})
    found = _session_fields(mailbox_id, queue)
    if session.json:
        output.json_line(found)
        return
    output.fields(
        {
            "client id": found["client_id"],
            "user": found["user"] or "-",
            "state": _state(found),
            "broker": found["broker"] or "-",
            "expires": _expiry(found),
            "filters": found["filter_count"],
            "queued": found["messages"],
            "size": output.size_text(found["bytes"]),
        }
    )
    if found["filters"]:
        output.line("")
        output.table(
            ("FILTER", "QOS"), [(each["filter"], each["qos"]) for each in found["filters"]]
        )
    if found["next"]:
        output.line("")
        rows = [
            (
                each["topic"],
                each["priority"],
                output.size_text(each["bytes"]),
                output.time_text(each["created_at"]),
            )
            for each in found["next"]
        ]
        output.table(("NEXT MESSAGES", "PRIORITY", "SIZE", "STORED"), rows)


@command(app, "rm")
async def rm(
    session: Session,
    client_id: ClientId,
    owner: Owner = None,
    yes: Annotated[bool, option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Remove a persistent session with its queue, and close its connection.
    On a terminal, the command asks for confirmation.
    """
    if not yes and sys.stdin.isatty() and sys.stdout.isatty():
        click.confirm(
            f"Remove the session {client_id!r} with all messages of its queue?", abort=True
        )
    async with session.client() as client:
        mailbox_id = await _find_mailbox_id(client, client_id, owner)
        await client.mailbox_remove(f"$mailboxes.{mailbox_id}")
    output.result({"removed": client_id}, None, as_json=session.json)
