"""`mq9 mailbox`: creates, changes, lists, describes and removes mailboxes."""

import math
import sys
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import delivery_pause, output
from mq9.cli.common.arguments import duration
from mq9.cli.common.bulk import Bulk
from mq9.cli.common.command import MailboxSession, Session, command
from mq9.cli.common.mailbox_search import find_mailboxes
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.cli.common.updates import UpdateCount, print_updates

if TYPE_CHECKING:
    from mq9.client.data.message import MailboxInfo
    from mq9.client.data.wire import MailboxSettings
    from mq9.client.requests.purge import MailboxReport

app = Verbs(help="Create, change, list, describe and remove mailboxes.")

# The choices of `import --without`: options of a message that need a grant, or a mailbox on a disk.
_OPTIONAL: Final = ("session", "storage")
# The choices of `purge --what`. Delayed messages go first, because they can become due.
_MESSAGES: Final = ("delayed", "messages")
_UNUSED: Final = ("uploads", "empty_task_groups")
_PURGED: Final = (*_MESSAGES, *_UNUSED, "idle_task_groups", "tasks")
_LOST: Final = ("missing", "unreachable")  # archived messages whose object is gone
_PERIODS_S: Final = {
    "s": 1,
    "sec": 1,
    "second": 1,
    "m": 60,
    "min": 60,
    "minute": 60,
    "h": 3600,
    "hour": 3600,
}


def rate(text: str) -> float:
    """Parse a rate such as `5`, `0.5`, `30/m` or `100/hour`, and return it per second."""
    count, has_period, period = str(text).lower().partition("/")
    try:
        period_s = _PERIODS_S[period.strip()] if has_period else 1
        per_second = float(count) / period_s
    except ValueError, KeyError:
        per_second = math.nan  # This fails the check below.
    if not 0 <= per_second < math.inf:
        raise click.BadParameter(f"{text!r} is not a rate like 5 (per second), 0.5, 30/m or 100/h")
    return per_second


Yes = Annotated[bool, option("--yes", "-y", help="Do not ask for confirmation.")]
DeadLetter = Annotated[
    str | None, option(metavar="ADDRESS", help="Mailbox for dead letters; default: its own.")
]
AckWait = Annotated[float | None, option(type=duration, help="Lease time of a fetched message.")]
RetryDelay = Annotated[
    tuple[float, ...], option(type=duration, help="Backoff before the 2nd, 3rd ... delivery.")
]
AttemptTimeout = Annotated[float | None, option(type=duration, help="Timeout of each attempt.")]
KeyLimit = Annotated[
    int | None,
    option(
        type=click.IntRange(0), help="Concurrent messages per fair key and group; 1: strict order."
    ),
]
HoldKey = Annotated[
    bool | None,
    option("--hold-key/--no-hold-key", help="Count suspended tasks towards --key-limit."),
]
RateLimit = Annotated[
    float | None, option(type=rate, help="Deliveries per group: 5 (per second), 30/m, 100/h.")
]
OvertakeLimit = Annotated[
    int | None,
    option(
        type=click.IntRange(0), help="How many higher-priority messages may overtake a waiting one."
    ),
]
Retention = Annotated[
    str | None,
    option(
        type=click.Choice(["until_full", "until_acked", "forever"]),
        help="Retention of acknowledged messages.",
    ),
]
TaskKeep = Annotated[
    float | None,
    option(
        type=duration,
        help="Retention of finished tasks; 0: 7 days, or until their space is needed.",
    ),
]


@command(app, "create")
async def create(
    session: Session,
    name: Annotated[
        str | None, argument("Name; default: a private mailbox with a random address.")
    ] = None,
    ttl: Annotated[float, option(type=duration, help="Time to live; 0: unlimited.")] = 0,
    desc: Annotated[str | None, option(help="Description.")] = None,
    public: Annotated[bool, option(help="Show the mailbox in the public list.")] = False,
    private: Annotated[
        bool, option(help="Add an owner token to the name. Without it, clients can only send.")
    ] = False,
    exist_ok: Annotated[bool, option(help="Succeed if it exists with these options.")] = False,
    storage: Annotated[
        str | None,
        option(
            help="disk; memory: lost when the broker stops; archive: for years, see docs/run/operate.md."
        ),
    ] = None,
    max_deliver: Annotated[
        int | None, option(type=click.IntRange(1), help="Maximum deliveries of a message.")
    ] = None,
    dead_letter: DeadLetter = None,
    ack_wait: AckWait = None,
    retry_delay: RetryDelay = (),
    attempt_timeout: AttemptTimeout = None,
    key_limit: KeyLimit = None,
    hold_key: HoldKey = None,
    rate_limit: RateLimit = None,
    overtake_limit: OvertakeLimit = None,
    retention: Retention = None,
    group_keep: Annotated[
        float, option(type=duration, help="Remove groups that are idle this long; 0: never.")
    ] = 0,
    task_keep: TaskKeep = None,
) -> None:
    """Create a mailbox and print its address."""
    async with session.client() as client:
        mailbox = await client.mailbox_create(
            name,
            ttl_s=ttl,
            desc=desc,
            public=public or None,
            private=private or None,
            exist_ok=exist_ok or None,
            storage=storage,
            max_deliver=max_deliver,
            dead_letter=dead_letter,
            ack_wait_s=ack_wait,
            retry_delay_s=list(retry_delay) or None,
            retention=retention,
            group_keep_s=math.ceil(group_keep) or None,
            attempt_timeout_s=attempt_timeout,
            key_limit=key_limit,
            rate_limit=rate_limit,
            overtake_limit=overtake_limit,
            task_keep_s=math.ceil(task_keep) if task_keep else None,
            hold_key=hold_key,
        )
    values = {
        "mail_address": mailbox,
        "is_new": mailbox.is_new,
        "ttl": mailbox.ttl_s,
        "expires_at": mailbox.expires_at,
    }
    output.result(values, mailbox, as_json=session.json)


@command(app, "update")
async def update(
    session: MailboxSession,
    address: Annotated[str, argument("Mailbox address.")],
    max_deliver: Annotated[
        int | None, option(type=click.IntRange(0), help="Maximum deliveries of a message.")
    ] = None,
    dead_letter: DeadLetter = None,
    ack_wait: AckWait = None,
    retry_delay: RetryDelay = (),
    no_retry_delay: Annotated[bool, option(help="Remove the backoff of --retry-delay.")] = False,
    attempt_timeout: AttemptTimeout = None,
    key_limit: KeyLimit = None,
    hold_key: HoldKey = None,
    rate_limit: RateLimit = None,
    overtake_limit: OvertakeLimit = None,
    retention: Retention = None,
    task_keep: TaskKeep = None,
) -> None:
    """Change a mailbox's settings, and show them.
    0 or an empty address removes an option; the others stay.
    """
    if retry_delay and no_retry_delay:
        raise click.UsageError("use either --retry-delay or --no-retry-delay")
    settings: MailboxSettings = {
        "max_deliver": max_deliver,
        "dead_letter": dead_letter,
        "ack_wait_s": ack_wait,
        "attempt_timeout_s": attempt_timeout,
        "retry_delay_s": list(retry_delay) if retry_delay or no_retry_delay else None,
        "key_limit": key_limit,
        "rate_limit": rate_limit,
        "overtake_limit": overtake_limit,
        "retention": retention,
        "task_keep_s": task_keep,
        "hold_key": hold_key,
    }
    if all(value is None for value in settings.values()):
        raise click.UsageError("name one or more options to change, for example --rate-limit 5")
    async with session.open(address) as client:
        _describe(await client.mailbox_update(address, **settings), as_json=session.json)


command(app, "pause")(delivery_pause.pause)
command(app, "resume")(delivery_pause.resume)


@command(app, "ls")
async def ls(
    session: Session,
    text: Annotated[
        str | None, argument("Only addresses that contain this text, ignoring case.")
    ] = None,
    all_: Annotated[
        bool, option("--all", "-a", help="Include non-public mailboxes. For operators and tenants.")
    ] = False,
    prefix: Annotated[str | None, option(help="Only addresses with this prefix.")] = None,
    limit: Annotated[
        int | None,
        option("--limit", "-n", type=click.IntRange(1), help="Maximum number of mailboxes."),
    ] = None,
) -> None:
    """List mailboxes.
    Without --all, only the public ones, because the other addresses are secrets.
    """
    import msgspec  # noqa: PLC0415  # --help does not need it, nor the next import

    from mq9.client.data.message import MailboxInfo  # noqa: PLC0415

    mailboxes: list[MailboxInfo] = []
    is_cut = False
    async with (
        session.client() as client,
        aclosing(find_mailboxes(client, prefix=prefix, contains=text, all=all_ or None)) as found,
    ):
        async for each in found:
            if len(mailboxes) == limit:
                output.note(f"there are more than {limit} mailboxes; see --limit")
                is_cut = True
                break
            mailboxes.append(msgspec.convert(each, MailboxInfo))
    mailboxes.sort(key=lambda each: each.mail_address)
    if session.json:
        listed = [_to_builtins(each) for each in mailboxes]
        output.json_line({"mailboxes": listed, **output.partial(is_cut)})
        return
    rows = [
        (
            each.mail_address,
            each.messages,
            output.size_text(each.bytes),
            output.time_text(each.expires_at),
            each.desc,
        )
        for each in mailboxes
    ]
    output.table(("ADDRESS", "MESSAGES", "SIZE", "EXPIRES", "DESCRIPTION"), rows)
    if not (mailboxes or all_):
        output.note("no public mailbox was found; with --all, an operator also sees the others")


@command(app, "watch")
async def watch(
    session: Session,
    prefix: Annotated[str | None, option(help="Only addresses with this prefix.")] = None,
    count: UpdateCount = 0,
) -> None:
    """Print all public mailboxes, and then those that are created or removed."""

    def columns(mailbox: dict[str, Any]) -> tuple[str, ...]:
        return mailbox["mail_address"], mailbox["desc"]

    async with session.client() as client:
        updates = client.mailbox_watch(prefix=prefix)
        await print_updates(updates, columns, count, as_json=session.json)


@command(app, "info")
async def info(
    session: MailboxSession, address: Annotated[str, argument("Mailbox address.")]
) -> None:
    """Describe one mailbox and its consumer groups."""
    async with session.open(address) as client:
        from mq9.client.requests.purge import mailbox_report  # noqa: PLC0415  # not for --help

        report = await mailbox_report(client, address)
        _describe(report, _problems(report), as_json=session.json)


def _describe(
    mailbox: MailboxInfo, problems: dict[str, str] | None = None, *, as_json: bool
) -> None:
    if as_json:
        output.json_line(_to_builtins(mailbox))
        return
    output.fields(
        {
            "address": mailbox.mail_address,
            "description": mailbox.desc or "-",
            "public": "yes" if mailbox.public else "no",
            "storage": mailbox.storage or "-",
            "created": output.time_text(mailbox.created_at),
            "expires": output.time_text(mailbox.expires_at),
            "messages": mailbox.messages,
            "delayed": mailbox.delayed,
            "size": output.size_text(mailbox.bytes),
            "last id": mailbox.last_msg_id,
            "retention": mailbox.retention or "-",
            "max deliver": mailbox.max_deliver or "-",
            "dead letter": mailbox.dead_letter or "-",
            "ack wait": _seconds_text(mailbox.ack_wait_s),
            "retry delay": ", ".join(f"{each:.10g} s" for each in mailbox.retry_delay_s) or "-",
            "attempt timeout": _seconds_text(mailbox.attempt_timeout_s),
            "key limit": mailbox.key_limit or "-",
            "rate limit": f"{mailbox.rate_limit:g}/s" if mailbox.rate_limit else "-",
            "overtake limit": mailbox.overtake_limit or "-",
            "hold key": str(mailbox.hold_key).lower(),
            "task keep": f"{mailbox.task_keep_s} s" if mailbox.task_keep_s else "-",
            **_pause_field(mailbox),
            **(problems or {}),
        }
    )
    if mailbox.groups:
        output.line("")
        _describe_groups(mailbox)


def _pause_field(mailbox: MailboxInfo) -> dict[str, str]:
    pause = mailbox.delivery_pause
    if pause is None:
        return {}
    return {"delivery": delivery_pause.pause_text(pause.until_ms, pause.reason)}


def _seconds_text(seconds: float | None) -> str:
    return f"{seconds:.10g} s" if seconds else "-"


def _describe_groups(mailbox: MailboxInfo) -> None:
    has_tags = any(group.tags for group in mailbox.groups)
    titles = ["GROUP", "LAG", "UNACKED", "LAST USED"]
    if has_tags:
        titles.append("FIXED TAGS")
    rows = []
    for group in mailbox.groups:
        row = [group.name, group.lag, group.unacked, output.time_text(group.used_at)]
        if has_tags:
            row.append(",".join(group.tags or ()) or "-")
        rows.append(row)
    output.table(titles, rows)
    for group in mailbox.groups:
        if group.is_lag_capped:
            output.note(f"the lag of {group.name} is at least {group.lag}; the count stops there")


def _problems(mailbox: MailboxReport) -> dict[str, str]:
    """Describe the unused uploads and task groups of a mailbox, and what has stopped in it.

    The result is fields and not a table, because in a pipe its rows would look like groups.
    """
    fields = {}
    for unused in mailbox.unused:
        user = unused.user or "the operator"
        fields[f"unused of {user}"] = (
            f"{output.size_text(unused.bytes)} in {unused.uploads} uploads and "
            f"{unused.task_groups} empty task groups"
        )
    for stopped in mailbox.stopped:
        fields[f"stopped {stopped.kind} {stopped.name}".rstrip()] = stopped.reason
    return fields


@command(app, "purge")
async def purge(
    session: MailboxSession,
    address: Annotated[str, argument("Mailbox address.")],
    what: Annotated[
        tuple[str, ...],
        option(type=click.Choice(_PURGED + _LOST), help="Remove only this; can be repeated."),
    ] = (),
    of: Annotated[
        str | None, option(metavar="USER", help="Only this user's, as named by `mq9 mailbox info`.")
    ] = None,
    yes: Yes = False,
) -> None:
    """Empty a mailbox: remove its messages, unused uploads and empty task groups, and cancel its
    tasks.

    Its settings, consumer groups and schedules stay. On a terminal, the command asks for
    confirmation, and messages that arrive meanwhile stay. Elsewhere, it removes messages only with
    --yes or --what. Finished tasks need `--what tasks`. `--what missing` gives up the archived
    messages whose object is gone, so that readers continue.
    """
    until_id = None
    if not (what or of):
        if not yes and _has_terminal():
            until_id = await _confirm_purge(session, address)
        if yes or until_id is not None:
            what = (*_MESSAGES, *_UNUSED)
        else:
            output.note("the messages stay; --yes removes them too")
    async with session.open(address) as client:
        from mq9.client.requests.purge import mailbox_purge  # noqa: PLC0415  # not for --help

        removed = await mailbox_purge(client, address, *what, user=of, until_id=until_id)
    text = ", ".join(f"{count} {kind.replace('_', ' ')}" for kind, count in removed.items())
    output.result({"removed": removed}, f"removed {text}", as_json=session.json)
    others = [kind for kind in _PURGED if kind not in removed]
    is_nothing_removed = not any(removed.values())
    is_about_space = removed.keys().isdisjoint(_LOST)
    if others and is_nothing_removed and is_about_space:
        output.note(f"no space was freed; --what can also remove: {', '.join(others)}")


async def _confirm_purge(session: MailboxSession, address: str) -> int:
    """Ask whether to remove the present messages, and return the id of the last. Aborts on "no".

    Delayed messages have no such id, so the question is repeated if there are more of them.
    """

    async def describe() -> MailboxInfo:
        async with session.open(address) as client:
            return await client.mailbox_info(address)

    shown = await describe()
    while True:
        delayed = f" and {shown.delayed} delayed ones" if shown.delayed else ""
        _confirm(f"Remove {shown.messages} messages{delayed} of {address}, and cancel their tasks?")
        latest = await describe()
        if latest.delayed <= shown.delayed and latest.created_at == shown.created_at:
            return shown.last_msg_id
        output.note("nothing was removed, because the mailbox has changed")
        shown = latest


def _has_terminal() -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty()


def _confirm(question: str) -> bool:
    """Ask for confirmation on a terminal, and abort on "no". Returns False without a terminal."""
    return _has_terminal() and click.confirm(question, abort=True)


@command(app, "rm")
async def rm(
    session: Session,
    address: Annotated[tuple[str, ...], argument("Mailboxes to remove.")] = (),
    number: Annotated[
        tuple[int, ...], option("--id", help="Id of a private mailbox in /mailz; needs a grant.")
    ] = (),
    yes: Yes = False,
) -> None:
    """Remove mailboxes and all their messages. On a terminal, the command asks for confirmation."""
    address += tuple(f"$mailboxes.{each}" for each in number)
    if not address:
        raise click.UsageError("name one or more mailboxes, or their ids with --id")
    if not yes:
        _confirm(f"Remove {', '.join(address)} with all messages?")
    bulk = Bulk(as_json=session.json, is_single=len(address) == 1)
    async with session.client() as client:
        for each in address:
            with bulk.item(each):
                await client.mailbox_remove(each)
    bulk.finish({"removed": bulk.done})


@command(app, "rm-group")
async def rm_group(
    session: MailboxSession,
    address: Annotated[str, argument("Mailbox address.")],
    group: Annotated[tuple[str, ...], argument("Consumer groups to remove.")],
) -> None:
    """Remove unused consumer groups. The mailbox keeps its messages, until it needs the space."""
    bulk = Bulk(as_json=session.json, is_single=len(group) == 1)
    async with session.open(address) as client:
        for each in group:
            with bulk.item(each):
                await client.group_remove(address, each)
    bulk.finish({"removed": bulk.done})


@command(app, "export")
async def export(
    session: MailboxSession,
    address: Annotated[str, argument("Mailbox address.")],
    files: Annotated[
        str | None,
        option(metavar="DIRECTORY", help="Directory in which to save the messages' large files."),
    ] = None,
) -> None:
    """Export all messages as JSON lines in id order, followed by the delayed ones.
    The mailbox is unchanged.
    """
    async with session.open(address) as client:
        from mq9.cli.mailboxes.message_export import Export  # noqa: PLC0415  # as for session.client()

        await Export(client, address, files).run()


@command(app, "import")
async def import_(
    session: Session,
    address: Annotated[str, argument("Address of an existing mailbox.")],
    from_line: Annotated[
        int, option(type=click.IntRange(1), help="Skip the lines before this one.")
    ] = 1,
    files: Annotated[
        str | None, option(metavar="DIRECTORY", help="Directory with the export's large files.")
    ] = None,
    without: Annotated[
        tuple[str, ...],
        option(type=click.Choice(_OPTIONAL), help="Omit this option; can be repeated."),
    ] = (),
) -> None:
    """Import the output of `mq9 mailbox export` from standard input, and count the new messages.
    They keep their options, and get new ids and times. A repeated import stores no message twice.
    """
    async with session.client() as client:
        from mq9.cli.mailboxes.message_import import Import  # noqa: PLC0415  # as for session.client()

        messages = Import(client, address, from_line, files, without)
        await messages.run()
    if messages.known:
        output.note(f"{messages.known} messages were stored already")
    output.result(
        {"sent": messages.sent, "known": messages.known},
        f"sent {messages.sent} messages",
        as_json=session.json,
    )


def _to_builtins(info: MailboxInfo) -> Any:
    """Return the description of a mailbox as a dict for JSON."""
    import msgspec  # noqa: PLC0415  # --help does not need it

    return msgspec.to_builtins(info) | {"groups": output.groups_json(info)}
