"""MAILBOX.CREATE, for the options of a program and for the defaults of the library."""

import math
from typing import TYPE_CHECKING, Final

from mq9.client.data.message import Mailbox
from mq9.client.data.times import seconds
from mq9.client.data.wire import MailboxOptions, json_body, mailbox_fields, reply_fields, subject
from mq9.client.requests.agent_addresses import knows_agent
from mq9.errors import AlreadyExists

if TYPE_CHECKING:
    from mq9.client.requests.commands import CommandClient

_NOT_COMPARED: Final = frozenset(("name", "ttl", "desc", "private", "exist_ok", "must_match"))


async def open_mailbox(client: CommandClient, name: str, options: MailboxOptions) -> Mailbox:
    """Open a mailbox as it is: an operator may have changed it. A new one gets `options`."""
    options = options | MailboxOptions(exist_ok=True)
    return await create_mailbox(client, name, options, None, must_match=False)


async def create_mailbox(
    client: CommandClient,
    name: str | None,
    options: MailboxOptions,
    timeout_s: float | None,
    *,
    must_match: bool,
) -> Mailbox:
    """See `Client.mailbox_create`."""
    connection, attempts = client.channel.connection, client.channel.attempts(timeout_s)
    create, fields = subject("MAILBOX.CREATE"), _fields(name, options, must_match=must_match)
    try:
        reply = await connection.call(attempts, create, json_body(fields), reply_fields)
    except AlreadyExists as failure:
        if name and options.get("exist_ok") and await knows_agent(client, name):
            if _has_compared_option(fields):
                body = json_body(fields | {"name": client.own_mailboxes.get(name, name)})
                await connection.call(attempts, create, body, reply_fields)
            return Mailbox(name)  # of an agent
        if attempts.responses_lost:
            failure.add_note(
                "The response of an earlier attempt was lost; "
                "that attempt may have created the mailbox."
            )
        raise
    if name and reply.get("is_agent_name"):
        if name in client.names.resolved:
            return Mailbox(name)  # this client already uses the text for the agent
        address = reply["mail_address"]
        client.own_mailboxes.setdefault(address.partition("~")[0], address)
    return Mailbox(
        reply["mail_address"],
        is_new=bool(reply.get("is_new", True)),
        ttl_s=reply.get("ttl") or 0,
        expires_at=reply.get("expires_at") or 0,
    )


def _has_compared_option(fields: dict[str, object]) -> bool:
    given = {field for field, value in fields.items() if value is not None}
    return "must_match" in given and not given <= _NOT_COMPARED


def _fields(name: str | None, options: MailboxOptions, *, must_match: bool) -> dict[str, object]:
    ttl = math.ceil(seconds("ttl_s", options.get("ttl_s", 0)))
    others = {option: value for option, value in options.items() if option != "ttl_s"}
    fields = {"name": name, "ttl": ttl, **mailbox_fields(others)}
    if must_match and (options.get("exist_ok") or options.get("public")):
        fields["must_match"] = True
    return fields
