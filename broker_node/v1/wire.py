"""The wire format of push delivery: subscription subjects, and the NATS messages for clients.

The subject is `$mq9.AI.MAILBOX.MSG.{address}`, optionally followed by a priority, `*` or `>`. The
published v1 SDK gets each message as a JSON envelope. Other clients get the original payload, with
headers.
"""

import base64
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from broker_node.base.dialect import PRIORITY_NAMES, SDK_NAME, Dialect
from broker_node.base.subjects import PUSH_PREFIX
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from broker_node.v1.push_dispatcher import ALL_TIERS, PushSubscription
from mq9.protocol.address import hash_token, split_token
from mq9.protocol.headers import delivery_header
from mq9.protocol.message import Fetched, shifted
from mq9.protocol.priority import CRITICAL, LOW, NAMES, NORMAL, URGENT, WORDS

_TIERS_OF_WORD: Final = {
    b"critical": 1 << CRITICAL,
    b"urgent": 1 << URGENT,
    b"high": 1 << CRITICAL | 1 << URGENT,
    b"normal": 1 << NORMAL,
    b"low": 1 << LOW,
}
_DELIVERIES_HEADER: Final = b"mq9-deliveries: %d\r\n"  # the same header as in a FETCH stream


def split_address(mailboxes: Mailboxes, client: Client, tail: bytes) -> tuple[bytes, bytes]:
    """The address and the priority in the part of a subject after `MAILBOX.MSG.`, for a SEND.

    The priority is empty if the whole part is an address: if it does not end with a priority, or if
    no mailbox has the address before the priority.
    """
    address, _, word = tail.rpartition(b".")
    if not address or word not in WORDS:
        return tail, b""
    is_missing = mailboxes.lookup(address) is None
    if is_missing and (mailboxes.lookup(tail) is None or _may_use(mailboxes, client, "send", tail)):
        return tail, b""
    return address, word


def _may_use(
    mailboxes: Mailboxes, client: Client, permission: str, tail: bytes, *, is_owner: bool = False
) -> bool:
    """Whether this client may use the mailbox `tail`, whose name ends with the name of a priority.

    The command was permitted for the address before the priority, which belongs to another mailbox.
    In a cluster, this address also selects the slot, so the last token always is the priority.
    """
    is_single = mailboxes.durable.shard is None
    return is_single and (
        client.access is None
        or client.access.decide(permission, tail, is_owner=is_owner).is_permitted
    )


def new_push_subscription(
    mailboxes: Mailboxes,
    client: Client,
    sub: Subscription,
    on_message: Callable[[Mailbox, Fetched], None] | None = None,
) -> PushSubscription:
    """The `PushSubscription` of a NATS subscription.

    `on_message` is called before each delivery.
    """
    tail, token = split_token(sub.subject[len(PUSH_PREFIX) :])
    address, _, word = tail.rpartition(b".")
    tiers, may_receive = ALL_TIERS, _always
    if word in (b"*", b">"):
        pass
    elif (
        address
        and word in WORDS
        and not (
            mailboxes.lookup(tail) is not None
            and _may_use(mailboxes, client, "receive", tail, is_owner=bool(token))
        )
    ):
        tiers = _TIERS_OF_WORD[word]
    else:
        may_receive = (
            partial(_may_use, mailboxes, client, "receive", tail, is_owner=bool(token))
            if address and word in WORDS
            else _always
        )
        address = tail
    # the client expects what it subscribed to
    full_address = b"%b~%b" % (address, token) if token else address
    names = PRIORITY_NAMES if client.dialect is Dialect.V1 else NAMES
    has_envelope = client.name == SDK_NAME

    def deliver(mailbox: Mailbox, item: Fetched) -> None:
        if on_message is not None:
            on_message(mailbox, item)
        if mailboxes.clock.shift_ms:
            [item] = shifted([item], mailboxes.clock.shift_ms)
        name = names[item.tier]
        subject = b"%b%b.%b" % (PUSH_PREFIX, full_address, name.encode())
        if has_envelope:
            client.receive(sub, subject, b"", b"", _envelope(full_address, item, name))
            return
        message = item.message
        extra = _DELIVERIES_HEADER % item.deliveries if item.deliveries > 1 else b""
        header = delivery_header(message.header, item.msg_id, item.tier, message.create_ms, extra)
        client.receive(sub, subject, b"", header, message.payload)

    queue = sub.queue.decode("utf-8", "replace")
    return PushSubscription(
        client, (address, hash_token(token)), tiers, queue, deliver, may_receive
    )


def _always() -> bool:
    """Return True, because the session ends a subscription whose address has lost its grant."""
    return True


def _envelope(address: bytes, item: Fetched, priority: str) -> bytes:
    """The JSON envelope.

    An empty message has an empty body, because the SDK would return an envelope without a payload
    as the payload itself.
    """
    if not item.message.payload:
        return b""
    return msgspec.json.encode(
        {
            "msg_id": str(item.msg_id),
            "mail_id": address.decode("utf-8", "replace"),
            "payload": base64.b64encode(item.message.payload).decode(),
            "priority": priority,
            "ts": item.message.create_ms // 1000,
        }
    )
