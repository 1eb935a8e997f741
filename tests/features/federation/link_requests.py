"""Requests that cross a link between two sites: messages, tasks, and forged calls."""

from typing import Any

import msgspec

from broker_node.features.federation.wire import STORE, Call, Letter, MessageBatch, Receipt
from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessClient, header_block
from tests.features.federation.linked_sites import Wire

FETCH = {
    "group_name": "g",
    "deliver": "earliest",
    "config": {"num_msgs": 1, "fence": True, "max_wait_ms": 0},
}


def call(wire: Wire, request: Call) -> tuple[Mq9Error | None, bytes]:
    """Send a raw call over the link, as a modified broker of `us` could. Returns the answer."""
    answers: list[tuple[Mq9Error | None, bytes]] = []
    wire.ends[0].link.call(request, lambda failure, body: answers.append((failure, body)))
    wire.run()
    return answers[0]


def store(wire: Wire, address: bytes, *letters: Letter) -> Receipt:
    """Deliver messages with a raw call, and return the receipt."""
    failure, body = call(
        wire, Call(0, STORE, address, msgspec.msgpack.encode(MessageBatch(7, list(letters))))
    )
    assert failure is None
    return msgspec.msgpack.decode(body, type=Receipt)


def ack_with_sends(client: InProcessClient, address: str, *sends: dict[str, Any]) -> dict[str, Any]:
    """Fetch the first message of a mailbox, and acknowledge it with these `sends`."""
    fetch = {
        "group_name": "g",
        "deliver": "earliest",
        "config": {"num_msgs": 1, "fence": True, "max_wait_ms": 0},
    }
    [message] = client.command(f"MSG.FETCH.{address}", fetch)["messages"]
    body = {
        "group_name": "g",
        "msg_id": message["msg_id"],
        "fence": message["fence"],
        "sends": sends,
    }
    return client.command(f"MSG.ACK.{address}", body)


def submit(wire: Wire, client: InProcessClient, **headers: Any) -> dict[str, Any]:
    """Open a task in the mailbox `orders.in` of the site `eu`."""
    return wire.command(
        client, "MSG.SEND.orders.in@eu", b"work", header_block(task="new", **headers)
    )
