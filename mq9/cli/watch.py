"""`mq9 watch`: prints messages as they arrive.

Without a group and a start position, the command subscribes to the mailbox. The broker pushes the stored
messages, the most urgent first, and then the new ones, and records nothing. With a group or a start position,
the command uses FETCH. It acknowledges a message after printing it. With a push, the broker would count it as
acknowledged before, and the group would lose the message if the terminal closes too early.
"""

from __future__ import annotations

import sys
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli import files, output
from mq9.cli.command import MailboxSession, command
from mq9.cli.fetch import (
    Deliver,
    FixedTags,
    FromId,
    FromTime,
    Group,
    Raw,
    Tags,
    fetch_options,
    fixed_tags_option,
)
from mq9.cli.parameters import argument, option
from mq9.protocol.address import is_pattern

if TYPE_CHECKING:
    from mq9.cli.patterns import Messages
    from mq9.client.transport.pubsub import Msg

app = click.Group()

ALL_MESSAGES: Final = fetch_options("earliest", None, None, ())


@command(app, "watch")
async def watch(
    session: MailboxSession,
    address: Annotated[str, argument("Mailbox address, or a pattern in quotes, such as 'jobs.>'.")],
    group: Group = None,
    count: Annotated[
        int,
        option(
            "--count", "-n", type=click.IntRange(0), help="Exit after this many messages; 0: never."
        ),
    ] = 0,
    deliver: Deliver = "earliest",
    from_id: FromId = None,
    from_time: FromTime = None,
    tag: Tags = (),
    fixed_tags: FixedTags = False,
    raw: Raw = False,
    save: files.SaveIn = None,
) -> None:
    """Print stored and new messages in priority order, until Ctrl-C. With a
    group, the command acknowledges each printed message."""
    import asyncio  # noqa: PLC0415  # --help does not need it

    options = fetch_options(deliver, from_id, from_time, tag)
    if fixed_tags:
        options |= fixed_tags_option(group, tag)
    has_several = is_pattern(address)
    is_push = not (group or has_several) and save is None and options == ALL_MESSAGES
    messages = (
        _pushed_messages(session, address)
        if is_push
        else _consumed_messages(session, address, group, options)
    )
    if sys.stdout.isatty():
        output.note(f"watching {address}; press Ctrl-C to end")
    printed = 0
    try:
        async with aclosing(messages):
            async for source, message in messages:
                more = {"mail_address": source} if has_several else {}
                if is_push:  # its client is closed, and cannot read a file
                    output.message(message, as_json=session.json, raw=raw)
                elif (
                    not await files.deliver(message, save, as_json=session.json, raw=raw, **more)
                    and group
                    and message.is_reference
                ):
                    raise click.ClickException(
                        f"message {message.msg_id} is a file, and is not acknowledged; add --save DIR"
                    )
                printed += 1
                # the loop has acknowledged the others
                if printed == count and group and not await message.ack():
                    raise click.ClickException(
                        f"the lease of message {message.msg_id} has ended, so it goes to another member"
                    )
                if printed == count:
                    return
    except asyncio.CancelledError:
        return  # Ctrl-C


async def _consumed_messages(
    session: MailboxSession, address: str, group: str | None, options: dict[str, Any]
) -> Messages:
    from mq9.cli.patterns import matching_messages  # noqa: PLC0415  # --help does not need the client

    async def read(address: str) -> Messages:
        if not group:
            async for message in client.watch(address, urgent_first=True, **options):
                yield address, message
            return
        async with client.consume(address, group_name=group, **options) as consumer:
            async for message in consumer:
                yield address, message

    async with session.open(address) as client:
        messages = (
            matching_messages(client, address, read) if is_pattern(address) else read(address)
        )
        async with aclosing(messages):
            async for each in messages:
                yield each


async def _pushed_messages(session: MailboxSession, address: str) -> Messages:
    """The messages that the broker pushes.
    After a reconnect, the broker sends all stored messages again; skip known ones."""
    async with session.open(address) as client:
        await client.mailbox_info(address)  # reports a wrong address, which a subscription does not
        address = client.own_mailboxes.get(address, address)
    import asyncio  # noqa: PLC0415

    from mq9.client.data.wire import streamed_message, subject  # noqa: PLC0415
    from mq9.client.transport.connection import nats_connection  # noqa: PLC0415  # as for session.client()

    last: dict[str, tuple[int, int]] = {}  # id and time of the last message, by priority
    async with nats_connection(session.server, session.connect_options()) as connection:
        # The queue has no limit but stays short: printing blocks the event loop, so a slow terminal also
        # stops the reading from the socket, and the messages stay at the broker.
        queue: asyncio.Queue[Msg] = asyncio.Queue()
        await connection.subscribe(subject("MAILBOX.MSG", address) + ".*", cb=queue.put)
        while True:
            pushed = await queue.get()
            message = client.channel.opened(
                address, streamed_message(pushed.headers or {}, pushed.data)
            )
            last_id, last_time_ms = last.get(message.priority, (0, 0))
            # Ids ascend within a priority.
            # In a mailbox that was removed and created again, they restart with a later time.
            if message.msg_id > last_id or message.create_time_ms > last_time_ms:
                last[message.priority] = (message.msg_id, message.create_time_ms)
                yield address, message
