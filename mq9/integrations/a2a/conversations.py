"""Keeps the sessions of A2A contexts, whose tasks are the turns of a conversation.

A turn is a task with the options `session` and `context`. The adapters of frameworks let a turn
wait until the previous one has ended, but A2A permits parallel tasks in a context, and a caller
need never answer a question. So these turns have `mq9-parallel`, and wait for no other.
"""

from typing import Final

from mq9.client.data.wire import SendOptions
from mq9.client.requests.commands import CommandClient
from mq9.errors import Forbidden, NotFound, RateLimited
from mq9.protocol.headers import PARALLEL

# From the last message of a context. It is longer than a task runs, and the copies need disk space.
SESSION_KEEP_S: Final = 7 * 86_400
# of `message.context`, which a function reads; an adapter reads the whole turns
_EXCERPT_BYTES: Final = 4096
_NO_ID: Final = 1 << 53  # No message has this id or a later one.


async def keep_session(client: CommandClient, session: str) -> None:
    """Let a session last for SESSION_KEEP_S from now on, and create it if there is none."""
    try:
        await client.command("MAILBOX.UPDATE", session, fields={"renew": True})
    except NotFound:
        await client.mailbox_create(session, exist_ok=True, ttl_s=SESSION_KEEP_S)


async def as_turn(client: CommandClient, session: str, options: SendOptions) -> SendOptions:
    """Add the options that make a task a turn, unless the client may not read the session."""
    try:
        await client.query(session, from_id=_NO_ID, limit=1)
    except RateLimited:
        raise
    except Forbidden:
        return options
    headers = {**(options.get("headers") or {}), PARALLEL: "1"}
    return options | {"context": _EXCERPT_BYTES, "headers": headers}
