"""The status that ends a pull request when its consumer moves to another broker (docs/design/jetstream.md#leader-changes).

Some clients, such as nats-py, ignore `409 Leadership Change`, and wait until their own time is over. So the status contains the
rest of the request, and the broker of the client sends it to the next leader. An older broker passes the status on.
The request names its user, because a subscriber must not repeat the request of another user with its own rights.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from broker_node.core import ClientAccess, Subscription
from broker_node.core.streams import JS_API_PREFIX
from mq9.nats.frames import Publish
from mq9.protocol.headers import value

MOVED: Final = b"NATS/1.0 409 Leadership Change\r\n"

_PENDING: Final = b"Nats-Pending-Messages: %d\r\nNats-Pending-Bytes: %d\r\n"
# It must match all lines before mq9-pull. A republished message has other lines too, so no publisher can cause a request.
_is_status: Final = re.compile(re.escape(MOVED + _PENDING).replace(b"%d", rb"\d+")).fullmatch


def moved_status(messages: int, size_bytes: int, names: str = "", rest: bytes = b"") -> bytes:
    """The header block. `names`: STREAM.CONSUMER. `rest`: the body of a request for what is missing."""
    line = b"mq9-pull: %b %b\r\n" % (names.encode(), rest) if rest else b""
    return MOVED + _PENDING % (messages, size_bytes) + line + b"\r\n"


def next_request(
    to: bytes, header: bytes, sub: Subscription, access: ClientAccess | None
) -> Publish | None:
    """The request that replaces this status for a subscription. None: the subscription gets the status."""
    pull = value(header, "mq9-pull")
    names, _, rest = pull.partition(b" ")
    if not rest or not _is_status(header.removesuffix(b"mq9-pull: %b\r\n\r\n" % pull)):
        return None
    inbox = to.rpartition(b".")[0]
    # others only observe
    is_own = sub.subject == to or (b"." in inbox and sub.subject.rpartition(b".")[0] == inbox)
    if not is_own:
        return None
    user = rest.partition(b'"mq9_user":')[2]  # the last field; an older broker does not write it
    if user and (access is None or user != msgspec.json.encode(access.author.name) + b"}"):
        return None
    return Publish(JS_API_PREFIX + b"CONSUMER.MSG.NEXT." + names, to, b"", rest)
