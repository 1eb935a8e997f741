"""A client of a scripted broker, and replies about tasks and task groups for its script."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from sdk.conformance.broker import ScriptedBroker, scripted_broker
from sdk.conformance.driver import Driver
from sdk.conformance.sealed import PLANNER
from tests.support.nats_server import NatsServer

OK = {"error": ""}


@pytest.fixture
async def broker(nats_server: NatsServer) -> AsyncIterator[ScriptedBroker]:
    async with scripted_broker(nats_server) as scripted:
        yield scripted


@pytest.fixture
async def client(sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker) -> Any:
    return await sdk.connect(nats_server.url, **PLANNER)


def task_reply(state: str, **fields: Any) -> dict[str, Any]:
    return {
        **OK,
        "state": state,
        "generation": 3,
        "attempt": 1,
        "created_ms": 1,
        "updated_ms": 2,
        "events": [],
        **fields,
    }


def group_reply(after: int, *indexes: int, **fields: Any) -> dict[str, Any]:
    tasks = [{"index": index, "task": f"t{index}", "state": "completed"} for index in indexes]
    return {
        **OK,
        "count": 3,
        "sent": 3,
        "states": {},
        "ended": False,
        "canceled": False,
        "tasks": tasks,
        "next": after,
        **fields,
    }


async def items(loop: Any) -> list[Any]:
    """Read an iterator of the driver to its end."""
    found = []
    while (item := await loop.next()) is not None:
        found.append(item)
    return found
