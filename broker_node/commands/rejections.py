"""Finds the messages of a burst that have the same problem as one that was rejected.

A client can send again as soon as it has the error. So a rejected message must cost the broker
less than a stored one, and these messages share one error reply without a `Request` each.
"""

from broker_node.commands.request import Permission, RequestBurst, Route, id_owner
from broker_node.mailbox.model import Mailbox
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from mq9.common.config.limits import INTAKE_MESSAGE_BYTES
from mq9.errors import (
    CapacityError,
    Forbidden,
    InternalError,
    Mq9Error,
    NotFound,
    StorageError,
    UnavailableError,
)
from mq9.nats.frames import Publish
from mq9.protocol.headers import plain_idempotency_id


def is_refusal(failure: Mq9Error) -> bool:
    """Return whether an error may describe the stored state, and not a problem of the broker."""
    is_of_broker = isinstance(failure, (UnavailableError, StorageError, InternalError))
    return not is_of_broker and failure.code != "STORAGE_FULL"


def reject_together(
    requests: RequestBurst, partition: Partition, burst: list[Publish], failure: Mq9Error
) -> None:
    """Reply with one error to all messages, once the state that it describes is committed."""
    broker, commit = requests.broker, partition.durable.commit
    # FORBIDDEN comes from the gate, which reads nothing of the partition.
    if commit.is_settled or isinstance(failure, Forbidden) or not is_refusal(failure):
        _reply_to_all(requests, burst, failure)
        return
    size = sum([len(each.payload) for each in burst]) + INTAKE_MESSAGE_BYTES * len(burst)

    def on_settled(commit_failure: Mq9Error | None) -> None:
        broker.held_bytes -= size
        _reply_to_all(requests, burst, commit_failure or failure)

    broker.held_bytes += size
    commit.when_settled(on_settled)


def _reply_to_all(requests: RequestBurst, burst: list[Publish], failure: Mq9Error) -> None:
    singles = requests.requests(burst)
    if requests.broker.audit is None:
        requests.client.reply_to_sends(burst, next(singles).error_reply(failure))
        return
    for request in singles:  # The audit log needs a request for each message.
        request.reply_error(failure)


def count_same_rejections(
    partition: Partition, client: Client, route: Route, burst: list[Publish], failure: Mq9Error
) -> int:
    """Return how many messages after the first one of `burst` would get the same `failure`.

    Only SENDs without options count, because their errors concern no other mailbox.
    `plain_idempotency_id` returns None for a header with options.
    """
    rejected = burst[0]
    if route.command.permission is not Permission.SEND:
        return 0
    if plain_idempotency_id(rejected.header) is None:
        return 0

    mailbox = partition.mailboxes.lookup(route.argument)
    full_mailbox: Mailbox | None
    match failure:
        case CapacityError() if mailbox is not None:
            # The mailbox may have space for a smaller message, and a duplicate needs none.
            rejected_bytes_min = len(rejected.header) + len(rejected.payload)
            full_mailbox = mailbox
        case NotFound() if mailbox is None:
            rejected_bytes_min, full_mailbox = 0, None
        case Forbidden() if _is_never_permitted(client, route):
            rejected_bytes_min, full_mailbox = 0, None
        case _:
            return 0

    owner = id_owner(client.access.author if client.access is not None else None)
    for count, message in enumerate(burst[1:]):
        idempotency_id = plain_idempotency_id(message.header)
        if message.subject != rejected.subject or idempotency_id is None:
            return count
        if len(message.header) + len(message.payload) < rejected_bytes_min:
            return count
        if full_mailbox is None or not idempotency_id:
            continue
        if partition.writer.ids.find(full_mailbox, owner + idempotency_id) is not None:
            return count
    return len(burst) - 1


def _is_never_permitted(client: Client, route: Route) -> bool:
    """Return whether the client may send nothing to this mailbox, at any size, priority or rate."""
    access = client.access
    if access is None:
        return False
    decision = access.decide(Permission.SEND, route.argument, is_owner=bool(route.owner_hash))
    return not decision.is_permitted
