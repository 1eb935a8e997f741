"""Prints the updates of `mq9 agent watch` and `mq9 mailbox watch`."""

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import click

from mq9.cli.common import output
from mq9.cli.common.parameters import option

if TYPE_CHECKING:
    from mq9.client.requests.registry import WatchUpdate

UpdateCount = Annotated[
    int,
    option("--count", "-n", type=click.IntRange(0), help="Exit after this many updates; 0: never."),
]


async def print_updates(
    updates: AsyncIterator[WatchUpdate],
    columns: Callable[[dict[str, Any]], tuple[str, ...]],
    count: int,
    *,
    as_json: bool,
) -> None:
    """Print until Ctrl-C, or until `count` updates are printed. `columns` describes one member."""
    import asyncio  # noqa: PLC0415  # --help does not need it

    printed = 0
    with suppress(asyncio.CancelledError):  # Ctrl-C
        async for update in updates:
            if as_json:
                fields = {"changed": update.changed, "removed": update.removed}
                output.json_line({"is_snapshot": update.is_snapshot, **fields})
            else:
                _print_text(update, columns)
            printed += 1
            if printed == count:
                return


def _print_text(update: WatchUpdate, columns: Callable[[dict[str, Any]], tuple[str, ...]]) -> None:
    if update.is_snapshot:
        output.line(f"snapshot of {len(update.changed)}", is_bold=True)
    word = "exists " if update.is_snapshot else "changed"
    for member in update.changed:
        output.line("  ".join((word, *columns(member))).rstrip())
    for name in update.removed:
        output.line(f"removed  {name}")
    sys.stdout.flush()
