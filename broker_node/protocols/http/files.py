"""Downloads the content behind a reference: a file, or a large message or result."""

import msgspec
from aiohttp import web

from broker_node.protocols.http import shapes
from broker_node.protocols.http.caller import HEADERS, HttpCaller
from mq9.errors import Mq9Error


class _Part(msgspec.Struct):
    data: bytes


async def _read_part(caller: HttpCaller, number: int) -> bytes:
    request = msgspec.json.encode({"id": caller.request.match_info["id"], "part": number})
    reply = await caller.on_mailbox("OBJECT.GET", request)
    return msgspec.json.decode(reply, type=_Part).data


async def download(caller: HttpCaller, query: shapes.Parts) -> web.StreamResponse:
    """Send the content behind a reference, part by part.

    After an error in a later part, the connection ends without the end of the body, so that the
    client notices it.
    """
    # The first part is read before the response begins, so that its error gets a status.
    data = await _read_part(caller, 0)
    response = web.StreamResponse(headers=HEADERS | {"Content-Type": "application/octet-stream"})
    await response.prepare(caller.request)
    try:
        for number in range(1, query.parts + 1):
            with caller.holding(len(data)):
                await response.write(data)
            if number < query.parts:
                data = await _read_part(caller, number)
    except Mq9Error, OSError:
        caller.connection.abort()
    return response
