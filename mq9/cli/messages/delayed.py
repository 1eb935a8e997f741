"""`mq9 delayed`: cancels and moves messages that are not due yet."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import click

from mq9.cli.common import output
from mq9.cli.common.arguments import duration, time
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.errors import Mq9Error

app = Verbs(help="Cancel or reschedule a message from `mq9 send --delay`.")

Address = Annotated[str, argument("Mailbox address.")]
DelayId = Annotated[str, argument("The delay id, which `mq9 send --delay` prints after -1.")]
NewDelay = Annotated[
    float | None, option(type=duration, help="Deliver after this delay, counted from now.")
]
NewTime = Annotated[
    str | None, option(metavar="TIME", help="Deliver at this time, such as 2027-01-31T12:00.")
]


@command(app, "cancel")
async def cancel(session: Session, address: Address, delay_id: DelayId) -> None:
    """Remove a delayed message before it is due."""
    async with session.client() as client:
        with _explain_missing_message():
            await client.delayed_cancel(address, delay_id)
    output.result({"canceled": delay_id}, None, as_json=session.json)


@command(app, "move")
async def move(
    session: Session,
    address: Address,
    delay_id: DelayId,
    delay: NewDelay = None,
    at: NewTime = None,
) -> None:
    """Reschedule a delayed message, and print the new time."""
    at_s = new_time(delay, at)
    async with session.client() as client:
        with _explain_missing_message():
            due_ms = await client.delayed_move(address, delay_id, delay_s=delay, at=at_s)
    print_due(due_ms, as_json=session.json)


def new_time(delay: float | None, at: str | None) -> float | None:
    """Return --at in seconds since 1970, or None if the command has --delay instead."""
    if (delay is None) == (at is None):
        raise click.UsageError("either --delay or --at is needed")
    if at is None:
        return None
    # `time` would read a duration as a time in the past.
    is_duration = at.strip().lower().endswith(tuple("smhdw"))
    if is_duration:
        raise click.UsageError(
            "--at needs a time like 2027-01-31T12:00; for a duration, use --delay"
        )
    return time(at)


def print_due(due_ms: int, *, as_json: bool) -> None:
    """Print the result of a move."""
    output.result({"due_ms": due_ms}, output.time_text(due_ms / 1000), as_json=as_json)


@contextmanager
def _explain_missing_message() -> Iterator[None]:
    try:
        yield
    except Mq9Error as failure:
        if failure.code == "MESSAGE_NOT_FOUND":
            failure.add_note(
                "The message is due already or canceled, or this is not the id of a delayed message of this mailbox."
            )
        raise
