"""`mq9 audit`: prints the audit log of the broker or cluster.

Each partition has its own log. The command reads in rounds: one page of each partition, whose
events it sorts by time. The first round reads only partition 0, whose reply has the number of
partitions. Without --follow, a partition leaves the rounds after an empty page.
"""

import re
import sys
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import option
from mq9.cli.messages.fetch import FromTime
from mq9.common.config.bounds import internal_bound
from mq9.common.files.text_files import STDIN, read_stdin, utf8
from mq9.protocol.task_names import task_digest

if TYPE_CHECKING:
    from mq9.client.client import Client

app = click.Group()

_TASK_ID: Final = re.compile(r"\b[a-z0-9]{26}\b")

POLL_S: Final = 1.0
# The number of concurrent requests. A cluster has 256 partitions.
CONCURRENT_MAX: Final = internal_bound("cli.audit.concurrent", 16)

Event = dict[str, Any]
Position = dict[str, int]  # the fields of AUDIT.READ: `since_ms` at first, and then `offset`


@command(app, "audit")
async def audit(
    session: Session,
    since: FromTime = None,
    follow: Annotated[
        bool, option("--follow", "-f", help="Keep printing new events until Ctrl-C.")
    ] = False,
    task: Annotated[
        str | None,
        option(
            "--task",
            help="Print only events that name this task id; `-`: any id on standard input.",
        ),
    ] = None,
) -> None:
    """Print who did what, and when; see docs/run/access.md.
    The order across partitions is approximate.
    """
    import asyncio  # noqa: PLC0415  # --help does not need it

    task_ids = None if task is None else _ids_by_digest(task)
    start = {"since_ms": round((since or 0) * 1000)}
    positions: dict[int, Position] = {0: start}
    async with session.client() as client:
        try:
            while positions:
                events, positions = await _read(client, positions, start, follow=follow)
                selected = _events_of_tasks(events, task_ids)
                for event in sorted(selected, key=lambda event: str(event["time"])):
                    _print_event(event, as_json=session.json)
                sys.stdout.flush()
                if follow and not events:
                    await asyncio.sleep(POLL_S)
        except asyncio.CancelledError:
            return  # Ctrl-C


def _ids_by_digest(task: str) -> dict[str, str]:
    """Return the task ids that `--task` selects, by their names in events."""
    if task == STDIN:
        ids = _TASK_ID.findall(utf8(read_stdin()).decode(errors="replace"))
    else:
        ids = _TASK_ID.findall(task.rpartition("/")[2])
        if not ids:
            raise click.UsageError("--task needs a whole task id, not a msg_id")
    return {task_digest(task_id.encode()).hex(): task_id for task_id in ids}


def _events_of_tasks(events: list[Event], task_ids: dict[str, str] | None) -> list[Event]:
    """Return the events that name one of these tasks, each with its id. None selects all."""
    if task_ids is None:
        return events
    return [
        event | {"task_id": task_ids[event["task"]]}
        for event in events
        if event.get("task") in task_ids
    ]


def _warn_of_gap(partition: int, offset: int, reply: dict[str, Any]) -> None:
    """Say so if the reply lacks events from `offset` on, as when a full log overtakes a reader."""
    missing = reply["next"] - offset - len(reply["events"])
    if missing > 0:
        output.note(
            f"skipped {missing} events of partition {partition}: they are deleted or damaged"
        )
        if reply["events"]:
            reply["events"][0] |= output.partial(True)


async def _read(
    client: Client, positions: dict[int, Position], start: Position, *, follow: bool
) -> tuple[list[Event], dict[int, Position]]:
    """Read one round. Returns its events, and the position of each partition for the next one."""
    import asyncio  # noqa: PLC0415

    limit = asyncio.Semaphore(CONCURRENT_MAX)

    async def read(partition: int) -> dict[str, Any]:
        async with limit:
            return await client.command("AUDIT.READ", str(partition), fields=positions[partition])

    replies = dict(zip(positions, await asyncio.gather(*map(read, positions)), strict=True))
    for partition, position in positions.items():
        if "offset" in position:
            _warn_of_gap(partition, position["offset"], replies[partition])
    next_positions = {
        partition: {"offset": reply["next"]}
        for partition, reply in replies.items()
        if follow or reply["events"]
    }
    is_first_round = positions == {0: start}
    if is_first_round:
        for partition in range(1, replies[0]["partitions"]):
            next_positions[partition] = start
    events = [event for reply in replies.values() for event in reply["events"]]
    return events, next_positions


def _print_event(event: Event, *, as_json: bool) -> None:
    if as_json:
        output.json_line(event)
        return
    target = next(
        (str(event[name]) for name in ("mailbox", "agent", "subject") if name in event), "-"
    )
    ids = ",".join(
        str(first) if first == last else f"{first}-{last}"
        for first, last in event.get("msg_ids", ())
    )
    words = [
        event["time"],
        event.get("user", "-"),
        event.get("address", "-"),
        event["command"],
        target,
        ids or "-",
        event["result"],
    ]
    if "task_id" in event:
        words.append(event["task_id"])
    is_message_to_task = "task" in event and event["command"] in ("MSG.SEND", "TASK.ANSWER")
    if is_message_to_task and "detail" in event:  # It tells an answer from a repetition.
        words.append(event["detail"])
    if event.get("method") == "task token":  # The user has only made the token.
        words.append("with a task token")
    if "on_behalf_of" in event:
        words.append(f"on behalf of {event['on_behalf_of']}")
    output.line("\t".join(words))
