"""`mq9 watch`: prints messages as they arrive.

For all messages of one mailbox, without a group and without --save, the command subscribes to the
mailbox. The broker pushes the stored messages, the most urgent first, and then the new ones, and
records nothing.

In all other cases, the command asks for the messages. With a group, it acknowledges a message after
printing it. With a push, the broker would count it as acknowledged earlier, and the group would
lose the message if the terminal closes too early.
"""

import sys
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import files, output
from mq9.cli.common.command import MailboxSession, command
from mq9.cli.common.parameters import argument, option
from mq9.cli.messages.fetch import (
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
from mq9.protocol.address import is_pattern

if TYPE_CHECKING:
    from mq9.cli.messages.patterns import Messages
    from mq9.client.data.message import Message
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
    """Print stored and new messages in priority order, until Ctrl-C.
    With a group, the command acknowledges each printed message.
    """
    import asyncio  # noqa: PLC0415  # --help does not need it

    options = fetch_options(deliver, from_id, from_time, tag)
    if fixed_tags:
        options |= fixed_tags_option(group, tag)
    has_several = is_pattern(address)
    is_push = not group and not has_several and save is None and options == ALL_MESSAGES
    messages = (
        _pushed_messages(session, address)
        if is_push
        else _consumed_messages(session, address, group, options)
    )

    async def print_message(source: str, message: Message) -> None:
        if is_push:  # The client of such a message is closed, and cannot read a file.
            output.message(message, as_json=session.json, raw=raw)
            return
        more = {"mail_address": source} if has_several else {}
        is_delivered = await files.deliver(message, save, as_json=session.json, raw=raw, **more)
        if not is_delivered and group and message.is_reference:
            raise click.ClickException(
                f"message {message.msg_id} is a file, and is not acknowledged; add --save DIR"
            )

    if sys.stdout.isatty():
        output.note(f"watching {address}; press Ctrl-C to end")
    printed = 0
    with suppress(asyncio.CancelledError):  # Ctrl-C
        async with aclosing(messages):
            async for source, message in messages:
                await print_message(source, message)
                printed += 1
                if printed == count:
                    await _acknowledge_last(message, group)
                    return


async def _acknowledge_last(message: Message, group: str | None) -> None:
    """Acknowledge the last message. The loop has acknowledged each other one when it continued."""
    if not group:
        return
    if not await message.ack():
        raise click.ClickException(
            f"the lease of message {message.msg_id} has ended, so it goes to another member"
        )


async def _consumed_messages(
    session: MailboxSession, address: str, group: str | None, options: dict[str, Any]
) -> Messages:
    """Yield the messages of a mailbox or of a pattern, as a member of `group` if there is one."""
    from mq9.cli.messages.patterns import matching_messages  # noqa: PLC0415  # not for --help

    async def read(address: str) -> Messages:
        if not group:
            async for message in client.watch(address, urgent_first=True, **options):
                yield address, message
            return
        async with client.consume(address, group_name=group, reader=True, **options) as consumer:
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
    """Yield the messages that the broker pushes.

    After a reconnect, the broker sends all stored messages again, so known ones are skipped.
    """
    async with session.open(address) as client:
        await client.mailbox_info(address)  # reports a wrong address, which a subscription does not
        address = client.own_mailboxes.get(address, address)
    import asyncio  # noqa: PLC0415

    from mq9.client.data.wire import streamed_message, subject  # noqa: PLC0415
    from mq9.client.transport.connection import nats_connection  # noqa: PLC0415  # not for --help

    last: dict[str, tuple[int, int]] = {}  # id and time of the last message, by priority
    async with nats_connection(session.server, session.connect_options()) as connection:
        # The queue has no limit but stays short: printing blocks the event loop, so a slow terminal
        # also stops the reading from the socket, and the messages stay at the broker.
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
            is_new = message.msg_id > last_id or message.create_time_ms > last_time_ms
            if is_new:
                last[message.priority] = (message.msg_id, message.create_time_ms)
                yield address, message
