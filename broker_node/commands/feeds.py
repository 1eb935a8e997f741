"""The FETCH with which a `Reader` (port.py) reads a mailbox for the client of a protocol.

It is an MSG.FETCH for grants, routing and the audit log. But it selects priorities, it can wait without a deadline, and its lease
lasts as long as possible. No NATS client can send it, because its subject does not begin with `$mq9.AI.`.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.group_store import FetchParams
from broker_node.registry.clients import DISCONNECTED
from broker_node.storage.layout import TIERS
from mq9.errors import Mq9Error
from mq9.limits import ACK_WAIT_MS_MAX
from mq9.protocol.message import Fetched, StoredMessage, shifted

FEED_PREFIX: Final = b"$mq9.MQTT."  # in place of `$mq9.AI.`
FEED_FETCH: Final = FEED_PREFIX + b"MSG.FETCH."
# the header of a reply with a list of `Fetched` in MessagePack. An error has none
FOUND: Final = b"NATS/1.0 200\r\n\r\n"
_NO_MESSAGE: Final = StoredMessage(
    create_ms=0, expires_ms=0, header=b"", key=b"", tags=b"", reply=b"", payload=b""
)


class FeedFetch(msgspec.Struct, omit_defaults=True):
    """The body of the request, in JSON."""

    # a number that the connection uses for one subscription. Its request that waits gets an empty
    # reply
    feed: int = 0
    group: str = ""
    tiers: int = 0  # bit n: include tier n
    limit: int = 1
    waits: bool = False
    # without a group: the last id of each tier that the client has
    after: tuple[int, ...] = (0,) * TIERS
    stamp: tuple[int, ...] = ()  # of the connection, if the group belongs to its session
    asks_end: bool = False  # the reply is one empty message with the last id of the mailbox
    # of a consumer that takes turns with others: how many messages it can get without an
    # acknowledgement
    room: int = 0
    mailbox_id: int = 0  # a later mailbox with the same address counts as missing


class FeedRequest(Request):
    """The request at the broker of the client. If the mailbox is here too, the messages are in `found` and not in the reply."""

    __slots__ = ("found",)

    found: list[Fetched]


_decoder: Final = msgspec.json.Decoder(FeedFetch)


def fetch_for_feed(request: Request) -> None:
    """Reply with FOUND."""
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
        mailbox.rules.on_room(params.owner, body.feed, body.room)
    request.partition.fetcher.fetch(mailbox, params, partial(_on_fetched, request, body, mailbox))


def log_lease(request: Request, messages: list[Fetched]) -> None:
    """The lease of a FETCH changes tasks: the event of the request is in the same commit."""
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
        mailbox.rules.on_room(request.client.id, body.feed, body.room - len(messages))
    if failure is not None:
        request.fail(failure)
        return
    if body.feed and not messages:
        request.event = None  # the broker has looked for messages, and the client has done nothing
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
