"""The FETCH with which a `MailboxReader` (dispatch/port.py) reads for a protocol's client.

For grants, routing and the audit log, it is an MSG.FETCH. But it can select priorities and wait
without a deadline, and its lease lasts as long as possible. No NATS client can send it, because
its subject does not begin with `$mq9.AI.`.
"""

from functools import partial
from typing import Final

import msgspec

from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.fetch_request import FetchParams
from broker_node.registry.clients import DISCONNECTED
from broker_node.storage.layout import TIERS
from mq9.common.config.limits import ACK_WAIT_MS_MAX
from mq9.errors import Mq9Error
from mq9.protocol.message import Fetched, StoredMessage, shifted

FEED_PREFIX: Final = b"$mq9.MQTT."  # It takes the place of `$mq9.AI.`.
FEED_FETCH: Final = FEED_PREFIX + b"MSG.FETCH."
# The header of a reply with a list of `Fetched` in MessagePack. An error reply has no header.
FOUND: Final = b"NATS/1.0 200\r\n\r\n"
_NO_MESSAGE: Final = StoredMessage(
    create_ms=0, expires_ms=0, header=b"", key=b"", tags=b"", reply=b"", payload=b""
)


class FeedFetch(msgspec.Struct, omit_defaults=True):
    """The body of the request, in JSON."""

    # The connection's number for one subscription. An earlier request with the same number that
    # is still waiting gets an empty reply.
    feed: int = 0
    group: str = ""
    tiers: int = 0  # Bit n selects tier n.
    limit: int = 1
    waits: bool = False
    # Without a group: for each tier, the last id that the client has.
    after: tuple[int, ...] = (0,) * TIERS
    stamp: tuple[int, ...] = ()  # The stamp of the connection, if the group belongs to its session.
    asks_end: bool = False  # The reply is one empty message with the last id of the mailbox.
    # For a consumer that alternates with others: how many more messages it can get without an
    # acknowledgement.
    room: int = 0
    mailbox_id: int = 0  # A later mailbox with the same address counts as missing.
    # A random key, which stays the same when a failed request is repeated. The next leader then
    # ends the lease whose reply was lost; see repeated_fetches.py.
    request: bytes = b""


class FeedRequest(Request):
    """The request on the broker of the client.

    If the mailbox is on this broker too, the messages are in `found`, which saves encoding them.
    """

    __slots__ = ("found",)

    found: list[Fetched]


_decoder: Final = msgspec.json.Decoder(FeedFetch)


def fetch_for_feed(request: Request) -> None:
    """Handle a FETCH of a feed. A successful reply has the header FOUND."""
    body = _decoder.decode(request.payload)
    mailbox = request.mailbox()
    mailbox.check_id(body.mailbox_id)
    if request.event is not None:
        request.event.group = body.group
    params = FetchParams(
        owner=request.client.id,
        group=body.group,
        limit=body.limit,
        wait_ms=int(body.waits),
        lease_ms=ACK_WAIT_MS_MAX,
        keep_leases=True,
        request=body.request,
        tiers=body.tiers,
        on_leased=partial(log_lease, request),
        account=request.account.name,
        feed=body.feed,
        after=body.after,
        stamp=body.stamp,
        presence=request.client.presence if body.group else DISCONNECTED,
        shares=body.room > 0,
    )
    if mailbox.rules is not None:
        mailbox.rules.on_capacity(params.owner, body.feed, body.room)
    request.partition.fetcher.fetch(mailbox, params, partial(_on_fetched, request, body, mailbox))


def log_lease(request: Request, messages: list[Fetched]) -> None:
    """Log a FETCH whose lease changes tasks, in the commit of this change."""
    if request.event is not None and request.partition.audit is not None:
        request.event.set_messages(messages)
        request.partition.audit.add_change(request.event)
        request.event = None


def _on_fetched(
    request: Request,
    body: FeedFetch,
    mailbox: Mailbox,
    failure: Mq9Error | None,
    messages: list[Fetched],
) -> None:
    if mailbox.rules is not None:
        mailbox.rules.on_capacity(request.client.id, body.feed, body.room - len(messages))
    if failure is not None:
        request.fail(failure)
        return
    if body.feed and not messages:
        request.event = None  # Only the broker has looked for messages; the client did nothing.
    elif request.event is not None:
        request.event.set_messages(messages)
    if body.asks_end:
        messages = [Fetched(0, mailbox.visible_id, _NO_MESSAGE, 0)]
    messages = shifted(messages, request.partition.clock.shift_ms)
    if isinstance(request, FeedRequest):
        request.found += messages
        request.respond(b"", FOUND)
    else:
        request.respond(msgspec.msgpack.encode(messages), FOUND)
