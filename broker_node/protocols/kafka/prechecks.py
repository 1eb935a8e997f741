"""Refuses a batch before its first record is stored, if a later record would be refused.

A producer gets one result for its whole batch, but each record is a SEND of its own. These checks
admit nothing, and each SEND checks again.
"""

from collections.abc import Sequence
from typing import Final

from broker_node.core import (
    ALL_USES,
    Author,
    Mailbox,
    Offer,
    Origin,
    Partition,
    message_size,
    prepare,
)
from broker_node.protocols.kafka.batches import Refusal
from broker_node.protocols.kafka.messages import ErrorCode
from mq9.nats.frames import Publish
from mq9.protocol.message import StoredMessage

# The records count for the rate limits when they are sent.
_TO_MAILBOX: Final = Origin(
    name="a SEND",
    permits=ALL_USES,
    grant="send",
    policy=None,
    is_counted=True,
    is_for_source=True,
    is_running=True,
)
_TO_STREAM: Final = Origin(
    name="a publication",
    permits=None,
    grant="publish",
    policy=None,
    is_counted=True,
    is_clean=True,
    is_running=True,
)
_EMPTY_BYTES: Final = message_size(
    StoredMessage(create_ms=0, expires_ms=0, header=b"", key=b"", tags=b"", reply=b"", payload=b"")
)


def check_grants(
    partition: Partition,
    mailbox: Mailbox,
    messages: Sequence[Publish],
    author: Author | None,
    *,
    is_owner: bool,
) -> None:
    """Raise an Mq9Error unless the options and the grants permit each record."""
    origin = _TO_STREAM if mailbox.definition.stream else _TO_MAILBOX
    for each in messages:
        offer = Offer(
            origin,
            mailbox,
            mailbox.address,
            header=each.header,
            reply=b"",
            payload=each.payload,
            author=author,
        )
        offer.subject = each.subject
        offer.is_owner = is_owner
        prepare(partition.mailboxes, offer)


def make_space(
    partition: Partition, mailbox: Mailbox, messages: Sequence[Publish], id_bytes: int
) -> None:
    """Make space for all records in the mailbox, or raise an error.

    A batch that could never fit gets a Refusal. `id_bytes` is the size of the idempotency id that
    each record will get.
    """
    writer = partition.writer
    count = len(messages)
    size = sum([len(each.header) + len(each.payload) for each in messages])
    size += count * (_EMPTY_BYTES + id_bytes)
    if count > writer.capacity.messages_max or size > writer.capacity.bytes_max:
        limits = f"{writer.capacity.messages_max} messages and {writer.capacity.bytes_max} bytes"
        raise Refusal(
            ErrorCode.MESSAGE_TOO_LARGE, f"the mailbox takes only {limits}: send smaller batches"
        )
    exceeds_messages = mailbox.limited_messages + count > writer.capacity.messages_max
    exceeds_bytes = mailbox.size_bytes + size > writer.capacity.bytes_max
    if exceeds_messages or exceeds_bytes:
        writer.retention.make_space(mailbox, count, size)
