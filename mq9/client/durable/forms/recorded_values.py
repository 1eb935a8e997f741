"""A clock, ids and random numbers that are the same in each replay. Each call is one row."""

import secrets
from datetime import UTC, datetime
from random import Random
from typing import Final
from uuid import UUID, uuid4

from mq9.client.durable.forms.decisions import decide, synchronized_clock_ms
from mq9.client.runs.run import Run

_SEED_BYTES: Final = 16


async def recorded_time(run: Run) -> datetime:
    """See `RunningTask.now`."""
    time_ms = await decide(run, "mq9:now", lambda _: synchronized_clock_ms(run), is_value=True)
    return datetime.fromtimestamp(time_ms / 1000, UTC)


async def recorded_uuid(run: Run) -> UUID:
    """See `RunningTask.uuid`."""

    async def choose(_: str) -> str:
        return str(uuid4())

    return UUID(await decide(run, "mq9:uuid", choose, is_value=True))


async def recorded_generator(run: Run) -> Random:
    """See `RunningTask.random`."""

    async def choose(_: str) -> str:
        return secrets.token_hex(_SEED_BYTES)

    return Random(int(await decide(run, "mq9:random", choose, is_value=True), 16))
