"""Finds the messages of a burst that have the same problem as one that was rejected.

A client can send again as soon as it has the error. So an error must cost the broker less than a message that is stored.
"""

from __future__ import annotations

from broker_node.commands.request import Permission, Route, id_owner
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from mq9.errors import CapacityError, Forbidden, Mq9Error, NotFound
from mq9.nats.frames import Publish
from mq9.protocol.headers import plain_idempotency_id


def count_same(
    partition: Partition, client: Client, route: Route, burst: list[Publish], failure: Mq9Error
) -> int:
    """The broker has rejected the first message of `burst`. Returns how many of the next ones would get the same error.

    Only SENDs without options count: their errors concern no other mailbox.
    """
    rejected = burst[0]
    if (
        route.command.permission is not Permission.SEND
        or plain_idempotency_id(rejected.header) is None
    ):
        return 0
    mailbox = partition.mailboxes.lookup(route.argument)
    match failure:
        case CapacityError() if mailbox is not None:
            # there may be room for a smaller message
            size = len(rejected.header) + len(rejected.payload)
        case NotFound() if mailbox is None:
            size = 0
        case Forbidden() if _is_never_permitted(client, route):
            mailbox, size = None, 0
        case _:
            return 0
    owner = id_owner(client.access.author if client.access is not None else None)
    for count, message in enumerate(burst[1:]):
        idempotency_id = plain_idempotency_id(message.header)
        if (
            message.subject != rejected.subject
            or idempotency_id is None
            or len(message.header) + len(message.payload) < size
            or (
                mailbox is not None
                and idempotency_id
                and partition.writer.ids.find(mailbox, owner + idempotency_id) is not None
            )
        ):
            return count
    return len(burst) - 1


def _is_never_permitted(client: Client, route: Route) -> bool:
    """Whether the client may send no message to this mailbox, whatever its size, its priority and the time since the last one."""
    access = client.access
    return (
        access is not None
        and not access.decide(
            Permission.SEND, route.argument, is_owner=bool(route.owner_hash)
        ).is_permitted
    )
