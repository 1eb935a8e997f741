"""Reports the events of streams and consumers on the subjects `$JS.EVENT.>`."""

import secrets
from typing import TYPE_CHECKING, Literal

import msgspec

from broker_node.core import PublishOptions
from broker_node.protocols.jetstream.streams.config import timestamp
from broker_node.protocols.jetstream.streams.host import StreamHost
from mq9.nats.frames import Publish

if TYPE_CHECKING:
    from broker_node.core import Partition


def advise(partition: Partition, event: str, kind: str, **fields: object) -> None:
    """Publish an event to `$JS.EVENT.{event}`.

    This happens later, because the caller can be in the middle of a commit.
    """
    host = partition.parts[StreamHost]
    subject = f"$JS.EVENT.{event}".encode()
    if not host.is_wanted(subject):
        return
    common = {
        "type": f"io.nats.jetstream.{kind}",
        "id": secrets.token_hex(11),
        "timestamp": timestamp(partition.clock.real_ms()),
    }
    message = Publish(subject, b"", b"", msgspec.json.encode(common | fields))
    partition.timers.at(partition.clock.monotonic_s(), host.publish, message, PublishOptions())


def advise_stream(
    partition: Partition, name: str, action: Literal["create", "modify", "delete"]
) -> None:
    """Report that the change of a stream is durable."""
    event = {"create": "CREATED", "modify": "UPDATED", "delete": "DELETED"}[action]
    advise(
        partition,
        f"ADVISORY.STREAM.{event}.{name}",
        "advisory.v1.stream_action",
        stream=name,
        action=action,
    )
