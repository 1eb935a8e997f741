"""The requests that a routing broker sends to the leaders of mailboxes and of pins."""

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.base.coroutines import gather, wait
from broker_node.commands.request import Broker
from broker_node.mailbox.reports.load import READ_LOAD, LoadQuery, load_in, load_of
from broker_node.mailbox.routing.pins import PIN, PinRequest
from broker_node.mailbox.shared.survey import Load
from broker_node.mailbox.tasks.rerouting import EVACUATE
from mq9.errors import Mq9Error


async def read_loads(
    broker: Broker, mailboxes: list[str], idempotency_id: bytes
) -> dict[str, Load]:
    """Return the load of each mailbox. If its leader does not reply, the load has a `refusal`."""
    starts = [
        partial(read_load, broker, LoadQuery(each.encode(), idempotency_id)) for each in mailboxes
    ]
    return dict(zip(mailboxes, await gather(starts), strict=True))


def read_load(broker: Broker, query: LoadQuery, done: Callable[[Load], None]) -> None:
    """Pass the load of one mailbox to `done`. Raises an Mq9Error if its partition is corrupt."""
    slot, partition = broker.find_partition(query.address)
    if partition is None:
        body = msgspec.msgpack.encode(query)
        broker.cluster.request_slot(
            slot, READ_LOAD, body, lambda failure, reply: done(load_in(failure, reply))
        )
    else:
        done(load_of(partition.writer, query))


def evacuate(broker: Broker, address: bytes, agent: str) -> None:
    """Move the waiting tasks of an excluded agent now.

    The request may be lost, because the periodic checks of these tasks move them too.
    """
    slot, partition = broker.find_partition(address)
    body = msgspec.msgpack.encode((address, agent))
    if partition is None:
        broker.cluster.request_slot(slot, EVACUATE, body, ignore_result)
    else:
        partition.tasks.rerouting.on_evacuate(body, ignore_result)


async def ask_pin(broker: Broker, request: PinRequest, kind: Any) -> Any:
    """Send a request to the leader of a pin, and return its reply as a `kind`, or raise."""
    return msgspec.msgpack.decode(await wait(_ask_pin, broker, request), type=kind)


def _ask_pin(broker: Broker, request: PinRequest, done: Callable[[bytes | Mq9Error], None]) -> None:
    def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
        done(failure or reply)

    slot, partition = broker.find_partition(request.name)
    if partition is not None and partition.shard is None:
        partition.pins.on_request(msgspec.msgpack.encode(request), on_reply)
    else:
        broker.cluster.request_slot(slot, PIN, msgspec.msgpack.encode(request), on_reply)
