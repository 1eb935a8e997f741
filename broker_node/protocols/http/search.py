"""Lists the tasks of a mailbox that match a filter."""

from msgspec.json import encode
from msgspec.structs import asdict

from broker_node.protocols.http import shapes
from broker_node.protocols.http.caller import HttpCaller


async def search(caller: HttpCaller, body: shapes.Search) -> bytes:
    """List the tasks that match a filter."""
    fields = {**asdict(body.filter), "limit": body.limit, "after": body.after, "why": True}
    return await caller.on_mailbox("TASK.LIST", encode(fields))
