"""Finds the queues of messages, by asking their exchange and each exchange that is bound to it.

The *route* of a message is the list of its matching bindings. The publisher's broker follows the
bindings between exchanges itself, so no exchange waits for another, and a cycle ends here.

An alternate exchange is a binding that applies if no other one matches.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from broker_node.core import Port
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.matching import texts_of_table
from broker_node.protocols.amqp.routing.model import Ask, Binding, refused
from broker_node.protocols.amqp.wire.messages import delivery_of
from mq9.common.config.limits import AMQP_COPIES_MAX
from mq9.protocol.priority import NORMAL


class Envelope(NamedTuple):
    """What an exchange reads of a message."""

    key: str
    more_keys: tuple[str, ...]  # in the headers CC and BCC
    header: bytes


async def find_queues(
    port: Port, exchange: bytes, ask: Ask, envelopes: Sequence[Envelope]
) -> list[list[Binding]]:
    """Return one binding for each queue that gets a message.

    The result covers as many of the first messages as one step permits.
    """
    routes = await _ask(port, exchange, ask, envelopes)
    if not any(binding.is_to_exchange for bindings in routes for binding in bindings):
        return routes
    # The destinations of each message, by address. They include exchanges, so that a cycle ends.
    visited = [{exchange: Binding(exchange)} for _ in routes]
    latest = list(enumerate(routes))
    while latest:
        next_exchanges = _visit(latest, visited)
        latest = []
        for address, indexes in next_exchanges.items():
            next_routes = await _ask_next(port, address, [envelopes[each] for each in indexes])
            latest += zip(indexes, next_routes, strict=False)
    return [[each for each in own.values() if not each.is_to_exchange] for own in visited]


def _visit(
    routes: list[tuple[int, list[Binding]]], visited: list[dict[bytes, Binding]]
) -> dict[bytes, list[int]]:
    """Add routes to `visited`. Each route comes with the index of its message.

    Returns the exchanges to ask next, with the indexes of the messages that are new to them.
    """
    next_exchanges: dict[bytes, list[int]] = {}
    for index, bindings in routes:
        destinations = visited[index]
        for binding in bindings:
            if binding.queue in destinations:
                continue
            destinations[binding.queue] = binding
            if binding.is_to_exchange:
                next_exchanges.setdefault(binding.queue, []).append(index)
        if len(destinations) > 2 * AMQP_COPIES_MAX:
            raise refused(
                f"a message may go to {AMQP_COPIES_MAX} queues, through as many exchanges"
            )
    return next_exchanges


async def _ask_next(port: Port, exchange: bytes, envelopes: list[Envelope]) -> list[list[Binding]]:
    """Return the bindings of the next exchange for each envelope.

    An exchange that does not exist has no queues.
    """
    routes: list[list[Binding]] = []
    try:
        while len(routes) < len(envelopes):
            routes += await _ask(port, exchange, Ask(), envelopes[len(routes) :])
    except AmqpError as failure:
        if failure.code != Code.NOT_FOUND:
            raise
    return [[replace(binding, source=exchange) for binding in bindings] for bindings in routes]


async def _ask(
    port: Port, exchange: bytes, ask: Ask, envelopes: Sequence[Envelope]
) -> list[list[Binding]]:
    """Return the routes of the first messages in one exchange: at least one route."""
    more_keys = [each.more_keys for each in envelopes]
    ask = replace(
        ask, keys=[each.key for each in envelopes], more_keys=more_keys if any(more_keys) else []
    )
    routes = await model.call(port, "ROUTE", exchange, ask, list[list[Binding]])
    if routes:
        return routes
    # This is a headers exchange. The others need no headers, so the first request has none.
    ask.headers = []
    for envelope in envelopes:
        _, properties = delivery_of(envelope.header, NORMAL, "")
        ask.headers.append(texts_of_table(properties.get(b"headers", b"")))
    return await model.call(port, "ROUTE", exchange, ask, list[list[Binding]])
