"""Lists the tasks of a mailbox that match a filter."""

from msgspec.json import encode
from msgspec.structs import asdict

from broker_node.protocols.http import shapes
from broker_node.protocols.http.caller import HttpCaller
from mq9.common.config.features import REPAIRS, TASK_LABELS
from mq9.errors import error


async def search(caller: HttpCaller, body: shapes.Search) -> bytes:
    """List the tasks that match a filter.

    Raises UNAVAILABLE in a cluster with older brokers, which would ignore most filters.
    """
    level = TASK_LABELS if body.filter.warnings is None else REPAIRS
    if caller.broker.feature_level < level:
        raise error("UNAVAILABLE", reason="searches need the newest release on all brokers")
    fields = {**asdict(body.filter), "limit": body.limit, "after": body.after, "why": True}
    return await caller.on_mailbox("TASK.LIST", encode(fields))
