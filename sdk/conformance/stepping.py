"""What the tests of steps and waits share: a model, a broker with a clock, and the suite's side of a step."""

import asyncio
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mq9.testing.server import MemoryServer
from sdk.conformance.driver import DEADLINE_S, Driver
from tests.support.tenants import selected_settings

DAY_S = 86_400


def model() -> str:
    """Another text at each call."""
    return f"text {secrets.token_hex(6)}"


@pytest.fixture
def clocked(tmp_path: Path) -> Iterator[MemoryServer]:
    """A broker whose clock the test moves. Tests request it before `sdk`, so that clients can close in an orderly way."""
    with MemoryServer(**selected_settings(tmp_path)) as server:
        yield server


@pytest.fixture
async def client(clocked: MemoryServer, sdk: Driver) -> Any:
    """A client of this broker."""
    return await sdk.connect(clocked.url)


async def new_box(client: Any, **options: Any) -> str:
    """A mailbox whose failed messages come back at once."""
    return str(
        (
            await client.mailbox_create(**{"ttl_s": 30 * DAY_S, "retry_delay_s": [0], **options})
        ).address
    )


async def begin_step(actor: Any, name: str, **options: Any) -> tuple[asyncio.Future[Any], Any]:
    """The call of a step that must run, and its first try."""
    call = asyncio.ensure_future(actor.step(name, **options))
    return call, await actor.event("try")


async def run_step(actor: Any, name: str, result: Any, **options: Any) -> Any:
    """A step that must run, with this result. For one that must not, `actor.step` returns without a try."""
    call, attempt = await begin_step(actor, name, **options)
    await attempt.finish(result)
    return await call


async def until(task: Any, **expected: Any) -> None:
    """Wait until the status of a task has these fields."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            status = await task.status()
            if all(getattr(status, name) == value for name, value in expected.items()):
                return


async def next_question(parts: Any) -> Any:
    """From a stream with questions."""
    while (part := await parts.next()).kind != "question":
        pass
    return part.value


class Page:
    """What a reader of the live output shows."""

    def __init__(self, parts: Any) -> None:
        self.text = ""
        self._parts = parts

    async def read_until(self, end: str) -> str:
        """The text when it has this end."""
        while not self.text.endswith(end):
            part = await self._parts.next()
            self.text = "" if part.kind == "restart" else self.text + part.text
        return self.text


async def events(task: Any) -> list[tuple[str, Any]]:
    """The state and the value of each event of a task, until the task ends."""
    loop = await task.events()
    result = []
    while event := await loop.next():
        result.append((event.state, event.value))
    return result
