"""`mq9 audit`: prints the audit log of the broker or cluster."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.bounds import internal_bound
from mq9.cli import output
from mq9.cli.command import Session, command
from mq9.cli.fetch import FromTime
from mq9.cli.parameters import option

if TYPE_CHECKING:
    from mq9.client.client import Client

app = click.Group()

POLL_S: Final = 1.0
# requests at the same time: a cluster has 256 partitions
CONCURRENT_MAX: Final = internal_bound("cli.audit.concurrent", 16)


@command(app, "audit")
async def audit(
    session: Session,
    since: FromTime = None,
    follow: Annotated[
        bool, option("--follow", "-f", help="Keep printing new events until Ctrl-C.")
    ] = False,
) -> None:
    """Print who did what, and when; see docs/run/access.md. The order across partitions is approximate."""
    import asyncio  # noqa: PLC0415  # --help does not need it

    start = {"since_ms": round((since or 0) * 1000)}
    positions: dict[int, dict[str, int]] = {0: start}
    async with session.client() as client:
        try:
            while positions:
                events, positions = await _read(client, positions, start, follow=follow)
                for event in sorted(events, key=lambda event: str(event["time"])):
                    _print(event, as_json=session.json)
                sys.stdout.flush()
                if follow and not events:
                    await asyncio.sleep(POLL_S)
        except asyncio.CancelledError:
            return  # Ctrl-C


async def _read(
    client: Client, positions: dict[int, dict[str, int]], start: dict[str, int], *, follow: bool
) -> tuple[list[dict[str, Any]], dict[int, dict[str, int]]]:
    """The next events of these partitions, and where to continue. The first reply says how many partitions there are."""
    import asyncio  # noqa: PLC0415

    limit = asyncio.Semaphore(CONCURRENT_MAX)

    async def read(partition: int) -> dict[str, Any]:
        async with limit:
            return await client.command("AUDIT.READ", str(partition), fields=positions[partition])

    replies = dict(zip(positions, await asyncio.gather(*map(read, positions)), strict=True))
    following = {
        partition: {"offset": reply["next"]}
        for partition, reply in replies.items()
        if follow or reply["events"]
    }
    if start in positions.values() and len(positions) == 1:
        following.update(dict.fromkeys(range(1, replies[0]["partitions"]), start))
    return [event for reply in replies.values() for event in reply["events"]], following


def _print(event: dict[str, Any], *, as_json: bool) -> None:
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
    words = (
        event["time"],
        event.get("user", "-"),
        event.get("address", "-"),
        event["command"],
        target,
        ids or "-",
        event["result"],
    )
    output.line("\t".join(words))
