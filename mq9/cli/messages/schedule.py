"""`mq9 schedule`: lets a mailbox store a message at given times, and shows the next ones."""

from typing import TYPE_CHECKING, Annotated, Any

import click

from mq9.cli.common import output
from mq9.cli.common.arguments import Type, duration, read_payload, time, typed
from mq9.cli.common.command import MailboxSession, command
from mq9.cli.common.mailbox_search import AddressOrAll, mailboxes_having
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.cli.messages.send import FairKey, Headers, Priority

if TYPE_CHECKING:
    from mq9.client.client import Client
    from mq9.client.data.wire import SendOptions

app = Verbs(help="Schedule messages by cron expression, interval or fixed time.")

Address = Annotated[str, argument("Mailbox address.")]
Name = Annotated[str, argument("Schedule name.")]
NewName = Annotated[
    str | None, option(help="Replaces the schedule with this name. Only one can do without a name.")
]
Cron = Annotated[
    str | None,
    option(metavar="'0 7 * * mon-fri'", help="Minute, hour, day, month, day of the week."),
]
Timezone = Annotated[
    str | None,
    option(
        metavar="ZONE", help="Such as Europe/Berlin. Default: UTC for --cron, local time for --at."
    ),
]


@command(app, "set")
async def set_(
    session: MailboxSession,
    address: Address,
    payload: Annotated[
        str | None, argument("Payload of each message; standard input if missing or '-'.")
    ] = None,
    cron: Cron = None,
    every: Annotated[
        float | None, option(type=duration, help="Interval between runs, such as 15m.")
    ] = None,
    at: Annotated[
        str | None, option(metavar="TIME", help="Run once, such as 2027-01-31T12:00.")
    ] = None,
    name: NewName = None,
    timezone: Timezone = None,
    missed: Annotated[
        str,
        option(type=click.Choice(("once", "all", "skip")), help="What to do about missed runs."),
    ] = "once",
    task: Annotated[bool, option(help="Each run submits a task.")] = False,
    overlap: Annotated[
        str,
        option(
            type=click.Choice(("allow", "skip")),
            help="skip: no run while the previous task is open.",
        ),
    ] = "allow",
    priority: Priority = "normal",
    key: Annotated[
        str | None, option(help="Each message replaces the previous one with this key.")
    ] = None,
    fair_key: FairKey = None,
    ttl: Annotated[
        float, option(type=duration, help="Time to live of each message; 0: the mailbox's.")
    ] = 0,
    tag: Annotated[tuple[str, ...], option("--tag", "-t", help="Tag; can be repeated.")] = (),
    header_: Headers = (),
    type_: Type = None,
) -> None:
    """Create or replace a schedule, and print its next runs."""
    from mq9.client.data.wire import send_item  # noqa: PLC0415  # --help does not need it

    if sum(each is not None for each in (cron, every, at)) != 1:
        raise click.UsageError("use exactly one of --cron, --every and --at")
    fields = {
        "name": name,
        "cron": cron,
        "every": every,
        "at": _parse_at(at, timezone) if at else at,
        "timezone": timezone,
        "missed": missed,
        "overlap": overlap,
    }
    headers = dict(header_)
    if task:
        headers["mq9-task"] = "new"
    options: SendOptions = {
        "priority": priority,
        "key": key,
        "fair_key": fair_key,
        "ttl_s": ttl,
        "tags": tag,
        "headers": headers,
    }
    message = send_item(address, typed(read_payload(payload), type_), options)
    del message["to"]
    async with session.open(address) as client:
        reply = await client.command("SCHEDULE.SET", address, fields={**fields, "message": message})
    _print_upcoming(reply, as_json=session.json)


def _print_upcoming(reply: dict[str, Any], *, as_json: bool) -> None:
    """Print the next runs in a reply to SCHEDULE.SET, or the reason why there are none."""
    schedule = reply["schedule"]
    if as_json:
        output.json_line({**schedule, "is_new": reply["is_new"], "upcoming": reply["upcoming"]})
        return
    if not reply["is_new"]:
        output.note(f"this replaces the schedule {schedule['name']!r}")
    if not reply["upcoming"]:
        if schedule["paused"]:
            output.note("it is paused: see `mq9 schedule resume`")
        else:
            output.note("its time has passed")
    for text in reply["upcoming"]:
        output.line(_with_weekday(text))


@command(app, "ls")
async def ls(session: MailboxSession, address: AddressOrAll = None) -> None:
    """List the schedules of a mailbox or of all mailboxes, with their next and last runs in local
    time.
    """
    async with session.open(address) as client:
        if address is not None:
            schedules = await _schedules_after(client, address, None)
        else:
            schedules = await _schedules_of_all_mailboxes(client)
    if session.json:
        output.json_line({"schedules": schedules})
        return
    titles = ("NAME", "WHEN", "NEXT", "LAST", "RUNS", "PROBLEM")
    if address:
        output.table(titles, [_row(each) for each in schedules])
    else:
        rows = [(each["mail_address"], *_row(each)) for each in schedules]
        output.table(("MAILBOX", *titles), rows)


def _row(schedule: dict[str, Any]) -> tuple[object, ...]:
    return (
        schedule["name"],
        _rule_text(schedule),
        _next_run_text(schedule),
        output.time_text(schedule["last_ms"] / 1000),
        _runs_text(schedule),
        output.Problem(schedule["problem"]),
    )


async def _schedules_of_all_mailboxes(client: Client) -> list[dict[str, Any]]:
    """Return all schedules, each with the address of its mailbox."""
    schedules: list[dict[str, Any]] = []
    first_pages = await mailboxes_having(client, "schedules")
    for address, page in first_pages.items():
        rest = await _schedules_after(client, address, page["next"])
        schedules += [{"mail_address": address, **each} for each in page["schedules"] + rest]
    return schedules


async def _schedules_after(client: Client, address: str, after: str | None) -> list[dict[str, Any]]:
    """Return the schedules of a mailbox after the page cursor `after`, or all for None."""
    schedules: list[dict[str, Any]] = []
    while after != "":  # The last page has an empty `next`.
        page = await client.command("SCHEDULE.LIST", address, fields={"after": after})
        schedules += page["schedules"]
        after = page["next"]
    return schedules


@command(app, "run")
async def run(session: MailboxSession, address: Address, name: Name = "default") -> None:
    """Trigger an extra run now, and print the id of its task or message."""
    async with session.open(address) as client:
        reply = await client.command("SCHEDULE.RUN", address, fields={"name": name})
    task = f"{reply['mail_address']}/{reply['task']}" if "task" in reply else None
    output.result(
        {"msg_id": reply["msg_id"], "task": task},
        task or str(reply["msg_id"]),
        as_json=session.json,
    )


@command(app, "pause")
async def pause(session: MailboxSession, address: Address, name: Name = "default") -> None:
    """Pause a schedule. Its runs are skipped until it is resumed."""
    await _set_paused(session, address, name, is_paused=True)


@command(app, "resume")
async def resume(session: MailboxSession, address: Address, name: Name = "default") -> None:
    """Resume a schedule, and print its next run."""
    await _set_paused(session, address, name, is_paused=False)


@command(app, "rm")
async def rm(session: MailboxSession, address: Address, name: Name = "default") -> None:
    """Remove a schedule. Messages that it has sent are kept."""
    async with session.open(address) as client:
        await client.schedule_remove(address, name)
    output.result({"removed": name}, None, as_json=session.json)


async def _set_paused(session: MailboxSession, address: str, name: str, *, is_paused: bool) -> None:
    fields = {"name": name, "paused": is_paused}
    async with session.open(address) as client:
        reply = await client.command("SCHEDULE.PAUSE", address, fields=fields)
    schedule = reply["schedule"]
    output.result(schedule, _next_run_text(schedule), as_json=session.json)


def _parse_at(text: str, zone: str | None) -> float:
    """Return --at in seconds since 1970. A time without an offset is in `zone`, or else local."""
    from datetime import datetime  # noqa: PLC0415  # --help does not need it

    from mq9.common.base.time_zones import time_zone  # noqa: PLC0415  # the same

    # `time` would read a duration as a time in the past.
    is_duration = text.strip()[-1:].lower() in tuple("smhdw")
    if is_duration:
        raise click.UsageError(
            "--at needs a time like 2027-01-31T12:00; for a message after some time, see `mq9 send --delay`"
        )
    seconds = time(text)
    if not zone or text.isdigit():
        return seconds
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:  # `time` has accepted the text, so it is a number.
        return seconds
    if moment.tzinfo is not None:
        return seconds
    try:
        return moment.replace(tzinfo=time_zone(zone)).timestamp()
    except KeyError, ValueError, OSError:
        raise click.UsageError(
            f"unknown zone {zone!r}: use a name such as Europe/Berlin, "
            "or write the offset into --at"
        ) from None


def _with_weekday(text: str) -> str:
    from datetime import datetime  # noqa: PLC0415  # --help does not need it

    moment = datetime.fromisoformat(text)
    return f"{moment.isoformat(sep=' ')} {moment:%a}"


def _rule_text(schedule: dict[str, Any]) -> str:
    if schedule["cron"]:
        return f"{schedule['cron']} ({schedule['timezone']})"
    if schedule["every"]:
        return f"every {schedule['every']}s"
    return f"at {output.time_text(schedule['at'])}"


def _runs_text(schedule: dict[str, Any]) -> str:
    skipped = schedule.get("skipped")
    return f"{schedule['runs']} ({skipped} skipped)" if skipped else str(schedule["runs"])


def _next_run_text(schedule: dict[str, Any]) -> str:
    return "paused" if schedule["paused"] else output.time_text(schedule["next_ms"] / 1000)
