"""The verbs `pause` and `resume`, which `mq9 mailbox` and `mq9 agent` share."""

from typing import Annotated

import click

from mq9.cli.common import output
from mq9.cli.common.arguments import duration, time
from mq9.cli.common.command import MailboxSession
from mq9.cli.common.parameters import argument, option

Address = Annotated[str, argument("Mailbox address, or the name of an agent.")]


async def pause(
    session: MailboxSession,
    address: Address,
    reason: Annotated[str | None, option(help="Shown in the status of each task.")] = None,
    for_: Annotated[
        float | None, option("--for", type=duration, help="Resume after this time, such as 30m.")
    ] = None,
    until: Annotated[
        str | None, option(metavar="TIME", help="Resume at this time, such as 2027-01-31T12:00.")
    ] = None,
) -> None:
    """Pause delivery. New work is still accepted, and running attempts finish."""
    if for_ is not None and until is not None:
        raise click.UsageError("--for and --until exclude each other")
    # `time` would read a duration as a time in the past.
    if until and until.strip().lower().endswith(tuple("smhdw")):
        raise click.UsageError(
            "--until needs a time like 2027-01-31T12:00; for a duration, use --for"
        )
    fields = {"reason": reason, "duration": for_, "until": time(until) if until else None}
    async with session.open(address) as client:
        reply = await client.command("MAILBOX.PAUSE", address, fields=fields)
    stored = reply["delivery_pause"]
    output.result(stored, pause_text(stored["until_ms"], stored["reason"]), as_json=session.json)


async def resume(session: MailboxSession, address: Address) -> None:
    """Resume delivery after a pause."""
    async with session.open(address) as client:
        reply = await client.command("MAILBOX.RESUME", address, fields={})
    if not reply["was_paused"]:
        output.note("delivery was not paused")
    output.result({"was_paused": reply["was_paused"]}, None, as_json=session.json)


def pause_text(until_ms: int, reason: str) -> str:
    """Describe a pause for a person."""
    text = f"paused until {output.time_text(until_ms / 1000)}" if until_ms else "paused"
    return f"{text}: {reason}" if reason else text
