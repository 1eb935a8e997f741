"""`mq9 ack` and `mq9 delete`: acknowledge, return and delete messages."""

from typing import Annotated

import click

from mq9.cli.common.arguments import duration, future_time
from mq9.cli.common.bulk import Bulk
from mq9.cli.common.command import MailboxSession, command
from mq9.cli.common.parameters import argument, option
from mq9.cli.mailboxes.letter_outcomes import delete_or_explain

app = click.Group()

Address = Annotated[str, argument("Mailbox address.")]
Ids = Annotated[tuple[int, ...], argument("Message ids.")]


@command(app, "ack")
async def ack(
    session: MailboxSession,
    address: Address,
    group: Annotated[str, argument("Consumer group.")],
    msg_id: Ids,
    up_to: Annotated[
        bool, option(help="Also acknowledge earlier messages of the same FETCH.")
    ] = False,
    nack: Annotated[bool, option(help="Return the messages to the group for redelivery.")] = False,
    delay: Annotated[float, option(type=duration, help="With --nack: the redelivery delay.")] = 0,
    at: Annotated[
        float | None,
        option(
            type=future_time,
            metavar="TIME",
            help="Redeliver at this time: 2027-01-31T12:00, or 15m from now. The attempt counts only with --nack.",
        ),
    ] = None,
) -> None:
    """Acknowledge messages for a consumer group."""
    if nack and up_to:
        raise click.UsageError("--nack and --up-to exclude each other")
    if at is not None and (delay or up_to):
        raise click.UsageError(f"--at and {'--delay' if delay else '--up-to'} exclude each other")
    if delay and not nack:
        raise click.UsageError("--delay needs --nack: an acknowledged message does not come again")
    bulk = Bulk(as_json=session.json, is_single=len(msg_id) == 1)
    async with session.open(address) as client:
        if at is not None:
            await client.ack(address, group, msg_id, outcome="retry" if nack else "release", at=at)
        elif nack:
            await client.nack(address, group, msg_id, delay_s=delay)
        elif up_to:
            # A single id also acknowledges the earlier messages of its FETCH. A list does not.
            for each in msg_id:
                with bulk.item(each):
                    await client.ack(address, group, each)
        else:
            await client.ack(address, group, msg_id)
    if nack:
        bulk.finish({"nacked": msg_id})
    elif at is not None:
        bulk.finish({"released": msg_id})
    else:
        bulk.finish({"acked": bulk.done if up_to else msg_id})


@command(app, "delete")
async def delete(session: MailboxSession, address: Address, msg_id: Ids) -> None:
    """Delete messages for all groups."""
    bulk = Bulk(as_json=session.json, is_single=len(msg_id) == 1)
    async with session.open(address) as client:
        for each in msg_id:
            with bulk.item(each):
                await delete_or_explain(client, address, each)
    bulk.finish({"deleted": bulk.done})
