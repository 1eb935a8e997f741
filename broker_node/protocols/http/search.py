"""Lists, counts and changes the tasks of a mailbox by a filter."""

from __future__ import annotations

from msgspec.json import encode
from msgspec.structs import asdict

from broker_node.protocols.http import shapes
from broker_node.protocols.http.caller import HttpCaller
from mq9.errors import error
from mq9.features import TASK_LABELS


async def search(caller: HttpCaller, body: shapes.Search) -> bytes:
    """An older leader would ignore most filters."""
    if caller.broker.feature_level < TASK_LABELS:
        raise error("UNAVAILABLE", reason="searches need the newest release on all brokers")
    fields = {**asdict(body.filter), "limit": body.limit, "after": body.after, "why": True}
    return await caller.on_mailbox("TASK.LIST", encode(fields))
