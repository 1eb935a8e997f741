"""Reports the events of streams and consumers on the subjects `$JS.EVENT.>`."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Literal

import msgspec

from broker_node.protocols.jetstream.streams.config import timestamp
from broker_node.protocols.jetstream.streams.host import StreamHost

if TYPE_CHECKING:
    from broker_node.partition import Partition


def advise(partition: Partition, event: str, kind: str, **fields: object) -> None:
    """Send an event to `$JS.EVENT.{event}`, if a client subscribes to this subject or a stream stores it."""
    to = f"$JS.EVENT.{event}".encode()
    if partition.parts[StreamHost].outlet.has_interest(to):
        head = {
            "type": f"io.nats.jetstream.{kind}",
            "id": secrets.token_hex(11),
            "timestamp": timestamp(partition.clock.real_ms()),
        }
        partition.parts[StreamHost].outlet.send(to, to, b"", b"", msgspec.json.encode(head | fields))


def advise_stream(partition: Partition, name: str, action: Literal["create", "modify", "delete"]) -> None:
    """Report that the change of a stream is durable."""
    event = {"create": "CREATED", "modify": "UPDATED", "delete": "DELETED"}[action]
    advise(partition, f"ADVISORY.STREAM.{event}.{name}", "advisory.v1.stream_action", stream=name, action=action)
