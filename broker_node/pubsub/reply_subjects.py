"""Decides which reply subjects a client may name.

The receiver of a request publishes its answer to the reply subject with its own rights. If a client
could name any subject, it could borrow these rights, for example to send to a mailbox that is
closed to it. So it may name a subject only if it could publish there itself, or may read what
arrives there.
"""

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

# By prefix, for subjects where a publication does more than reach subscribers: a function that
# returns the grant that the publication needs, or None if no answer may go there.
ReplyNeeds = dict[bytes, Callable[[bytes], Need | None]]

# For the operation that an answer needs, the operation of the client that it would reach.
_OTHER_SIDE: Final = {"send": "receive", "subscribe": "publish"}


def core_needs() -> ReplyNeeds:
    """Return the needs of the only requests that an answer may be.

    These are a message for a mailbox, and the acknowledgement of a message of a stream.
    """
    return {
        SEND_PREFIX: lambda subject: _to_send(split_token(subject.removeprefix(SEND_PREFIX))),
        PUSH_PREFIX: lambda subject: _to_send(subscribed_address(subject)),
        JS_ACK_PREFIX: lambda subject: Need("receive", STREAM_PREFIX + subject.split(b".", 3)[2]),
    }


def _to_send(address: tuple[bytes, bytes]) -> Need:
    """Return the need of a SEND. Any owner token counts here, because the SEND verifies it."""
    public, owner_token = address
    return Need("send", public, is_owner=bool(owner_token), is_unconditional=True)


def _to_publish(subject: bytes) -> Need:
    """Return the need of a `$` subject without an entry in `ReplyNeeds`.

    An example is the key of a bucket, which its readers may not write.
    """
    return Need("publish", subject, is_unconditional=True)


def may_name(access: ClientAccess, subject: bytes, needs: ReplyNeeds) -> bool:
    """Return whether the client may name `subject` as a reply subject."""
    if not subject or subject.startswith(INBOX_PREFIX):
        return True
    if not subject.startswith(b"$"):
        return any(
            access.decide(operation, subject).is_permitted for operation in ("subscribe", "publish")
        )

    prefix = max((each for each in needs if subject.startswith(each)), key=len, default=None)
    need = _to_publish(subject) if prefix is None else needs[prefix](subject)
    is_listed_request = bool(prefix and is_request_subject(prefix))
    if need is None or (is_request_subject(subject) and not is_listed_request):
        return False

    if access.refusal((need,)) is None:
        return True  # The client could do the same itself.
    other_side = _OTHER_SIDE.get(need.operation)
    return other_side is not None and access.decide(other_side, need.where).is_permitted
