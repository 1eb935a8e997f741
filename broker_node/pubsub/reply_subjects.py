"""Which reply subjects a client may name. The receiver publishes its answer there with its own rights, and must not lend them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from broker_node.access.control import ClientAccess, Need
from broker_node.base.subjects import (
    INBOX_PREFIX,
    JS_ACK_PREFIX,
    PUSH_PREFIX,
    SEND_PREFIX,
    STREAM_PREFIX,
    is_request_subject,
    subscribed_address,
)
from mq9.protocol.address import split_token

# By prefix: what a publication to a subject needs, if it is more than a message for subscribers. None: an answer may not do it.
ReplyNeeds = dict[bytes, Callable[[bytes], Need | None]]

_OTHER_SIDE: Final = {"send": "receive", "subscribe": "publish"}


def core_needs() -> ReplyNeeds:
    """Of all requests, an answer can be only a message for a mailbox, or the acknowledgement of a message of a stream."""
    return {
        SEND_PREFIX: lambda subject: _to_send(split_token(subject.removeprefix(SEND_PREFIX))),
        PUSH_PREFIX: lambda subject: _to_send(subscribed_address(subject)),
        JS_ACK_PREFIX: lambda subject: Need("receive", STREAM_PREFIX + subject.split(b".", 3)[2]),
    }


def _to_send(address: tuple[bytes, bytes]) -> Need:
    """The SEND verifies the owner token."""
    return Need("send", address[0], is_owner=bool(address[1]), is_unconditional=True)


def may_name(access: ClientAccess, subject: bytes, needs: ReplyNeeds) -> bool:
    """Whether the client could cause the same itself, or is a reader of the answer."""
    if not subject or subject.startswith(INBOX_PREFIX):
        return True
    if not subject.startswith(b"$"):
        return any(
            access.decide(operation, subject).is_permitted for operation in ("subscribe", "publish")
        )
    prefix = max((each for each in needs if subject.startswith(each)), key=len, default=None)
    need = None if prefix is None else needs[prefix](subject)
    if is_request_subject(subject) and not (prefix and is_request_subject(prefix)):
        return False
    if prefix is None:  # such as the key of a bucket, which its readers may not write
        need = Need("publish", subject, is_unconditional=True)
    if need is None:
        return False
    other = _OTHER_SIDE.get(need.operation)
    return access.refusal((need,)) is None or (
        other is not None and access.decide(other, need.where).is_permitted
    )
