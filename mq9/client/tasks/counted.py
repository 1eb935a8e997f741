"""Lists the tasks of a bulk operation, so that it changes exactly those that a person confirms."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from itertools import batched
from operator import itemgetter
from typing import Any, Final, Unpack

import msgspec

from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.search import (
    BulkAction,
    BulkFailure,
    BulkOptions,
    bulk_fields,
    bulk_result,
    replies_of,
)
from mq9.protocol.requests import SeenTask

_TASKS_PER_REQUEST: Final = 100  # They take about 9 KB.


class CountedResult(msgspec.Struct, frozen=True):
    """The outcome of counted tasks. `skipped` ones had changed since they were counted."""

    total: int
    done: int = 0
    failed: int = 0
    skipped: int = 0
    acted_first: frozenset[str] = frozenset()  # the users who are known to have changed them
    failures: tuple[BulkFailure, ...] = ()


async def count_tasks(
    client: CommandClient, address: str, action: BulkAction, **options: Unpack[BulkOptions]
) -> list[SeenTask]:
    """Return the tasks to which the action would apply, in the order of their submission."""
    fields = bulk_fields(action, options) | {"dry_run": True, "with_tasks": True}
    tasks: dict[str, dict[str, Any]] = {}
    async for reply in replies_of(client, "TASK.BULK", address, fields):
        tasks |= {each["task"]: each for each in reply["tasks"]}
    return [
        SeenTask(each["task"], each["generation"], each["created_ms"], each["retries"])
        for each in sorted(tasks.values(), key=itemgetter("created_ms", "input_id"))
    ]


async def change_counted(
    client: CommandClient,
    address: str,
    action: BulkAction,
    tasks: Sequence[SeenTask],
    rate: float | None,
    **options: Unpack[BulkOptions],
) -> AsyncIterator[CountedResult]:
    """Apply the action to these tasks, and yield the totals after each request."""
    fields = bulk_fields(action, options) | {"rate": rate}
    result, pause_ms = CountedResult(len(tasks)), 0
    for chunk in batched(tasks, _TASKS_PER_REQUEST, strict=False):
        await asyncio.sleep(pause_ms / 1000)
        earlier, body = result, fields | {"tasks": msgspec.to_builtins(chunk)}
        async for reply in replies_of(client, "TASK.BULK", address, body):
            part, pause_ms = bulk_result(client, address, reply), reply["pause_ms"]
            result = CountedResult(
                total=len(tasks),
                done=earlier.done + part.done,
                failed=earlier.failed + part.failed,
                skipped=earlier.skipped + sum(reply["skipped"].values()),
                acted_first=earlier.acted_first.union(reply["acted_first"]),
                failures=earlier.failures + part.failures,
            )
            yield result
