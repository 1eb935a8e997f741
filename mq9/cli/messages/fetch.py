"""`mq9 fetch` and `mq9 query`: read messages of a mailbox."""

import math
from collections.abc import Iterable
from typing import Annotated, Any

import click

from mq9.cli.common import files, output
from mq9.cli.common.arguments import duration, time
from mq9.cli.common.command import MailboxSession, command
from mq9.cli.common.files import SaveIn
from mq9.cli.common.parameters import argument, option

app = click.Group()

Address = Annotated[str, argument("Mailbox address.")]
Group = Annotated[
    str | None,
    option("--group", "-g", help="Consumer group. Without it, the broker records nothing."),
]
Deliver = Annotated[
    str,
    option(
        type=click.Choice(["earliest", "latest"]),
        help="Where to start, or where a new group starts.",
    ),
]
FromId = Annotated[int | None, option(type=click.IntRange(0), help="Start at this message id.")]
FromTime = Annotated[
    float | None,
    option(type=time, help="Start at this time: 15m (ago), 2026-01-31T12:00, or seconds."),
]
Tags = Annotated[
    tuple[str, ...], option("--tag", "-t", help="Only messages with this tag; can be repeated.")
]
FixedTags = Annotated[
    bool,
    option(help="The whole group ignores messages without these tags; needs --group and --tag."),
]
Raw = Annotated[bool, option(help="Print only payloads, each followed by a newline.")]


def fetch_options(
    deliver: str, from_id: int | None, from_time: float | None, tags: Iterable[str]
) -> dict[str, Any]:
    """Return the start position and the tags as options of `Client.fetch`."""
    if from_id is not None and from_time is not None:
        raise click.UsageError("--from-id and --from-time exclude each other")
    if from_id is not None:
        deliver = "from_id"
    elif from_time is not None:
        deliver = "from_time"
    return {"deliver": deliver, "from_id": from_id, "from_time": from_time, "tags": tags}


def fixed_tags_option(group: str | None, tags: tuple[str, ...]) -> dict[str, bool]:
    """Return --fixed-tags as an option of `Client.fetch`."""
    if not (group and tags):
        raise click.UsageError("--fixed-tags needs --group and --tag")
    return {"fixed_tags": True}


@command(app, "fetch")
async def fetch(
    session: MailboxSession,
    address: Address,
    group: Group = None,
    count: Annotated[
        int, option("--count", "-n", type=click.IntRange(1), help="Maximum number of messages.")
    ] = 10,
    wait: Annotated[
        float, option("--wait", "-w", type=duration, help="How long to wait for the first message.")
    ] = 0.5,
    deliver: Deliver = "earliest",
    from_id: FromId = None,
    from_time: FromTime = None,
    tag: Tags = (),
    fixed_tags: FixedTags = False,
    force: Annotated[bool, option(help="Reset the group to the start position.")] = False,
    ack: Annotated[bool, option(help="Acknowledge the printed messages; needs --group.")] = False,
    raw: Raw = False,
    save: SaveIn = None,
) -> None:
    """Fetch messages in priority order. Without --ack, they return to their group on exit."""
    if ack and not group:
        raise click.UsageError("--ack needs --group")
    options = fetch_options(deliver, from_id, from_time, tag)
    if fixed_tags:
        options |= fixed_tags_option(group, tag)
    async with session.open(address) as client:
        messages = await client.fetch(
            address,
            group_name=group,
            num_msgs=count,
            max_wait_s=wait,
            force_deliver=force,
            reader=True if group else None,
            **options,
        )
        printed = []
        for message in messages:
            if await files.deliver(message, save, as_json=session.json, raw=raw):
                printed.append(message.msg_id)
            elif ack and message.is_reference:
                output.note(
                    f"message {message.msg_id} is a file, and is acknowledged only with --save"
                )
        if ack and group and printed:
            await client.ack(address, group, printed)


@command(app, "query")
async def query(
    session: MailboxSession,
    address: Address,
    key: Annotated[str | None, option(help="Only the message with this key.")] = None,
    tag: Tags = (),
    since: FromTime = None,
    from_id: FromId = None,
    limit: Annotated[
        int | None,
        option("--limit", "-n", type=click.IntRange(1), help="Maximum number of messages."),
    ] = None,
    raw: Raw = False,
    save: SaveIn = None,
) -> None:
    """Print stored messages in id order. Leases nothing and changes no group."""
    async with session.open(address) as client:
        count, count_max = 0, limit or math.inf
        last = None  # The message at the limit waits, because its JSON says whether more follow.
        # One more message shows whether the limit hides any.
        async for message in client.query_all(
            address,
            key=key,
            tags=tag,
            since=since,
            from_id=from_id,
            limit=limit + 1 if limit else None,
        ):
            count += 1
            if count < count_max:
                await files.deliver(message, save, as_json=session.json, raw=raw)
            elif count == count_max:
                last = message
        if last is not None:
            marks = output.partial(session.json and count > count_max)
            await files.deliver(last, save, as_json=session.json, raw=raw, **marks)
        if count > count_max:
            output.note(
                f"there are more messages: raise --limit, or add --from-id {message.msg_id}"
            )
