"""The status that ends a pull request when its consumer moves to another broker.

Some clients, such as nats-py, ignore `409 Leadership Change`, and wait until their own time is
over. So the status contains the rest of the request, and the broker of the client sends it to the
next leader. The request names its user, because a subscriber must not repeat the request of another
user with its own rights.

The rest is the header `mq9-pull: STREAM.CONSUMER BODY`, with the remaining messages, bytes and
time. The user is the field `mq9_user`.

See docs/design/jetstream.md#leader-changes.
"""

import re
from typing import Final

import msgspec

from broker_node.core import ClientAccess, Subscription
from broker_node.core.streams import JS_API_PREFIX
from mq9.nats.frames import Publish
from mq9.protocol.headers import value

MOVED: Final = b"NATS/1.0 409 Leadership Change\r\n"

_PENDING: Final = b"Nats-Pending-Messages: %d\r\nNats-Pending-Bytes: %d\r\n"
# It must match all lines before mq9-pull. A republished message has other lines too, so no
# publisher can cause a request.
_is_status: Final = re.compile(re.escape(MOVED + _PENDING).replace(b"%d", rb"\d+")).fullmatch


def moved_status(messages: int, size_bytes: int, names: str = "", rest: bytes = b"") -> bytes:
    """Return the header block of the status.

    `names` is STREAM.CONSUMER, and `rest` is the body of a request for what is missing.
    """
    line = b"mq9-pull: %b %b\r\n" % (names.encode(), rest) if rest else b""
    return MOVED + _PENDING % (messages, size_bytes) + line + b"\r\n"


def next_request(
    to: bytes, header: bytes, sub: Subscription, access: ClientAccess | None
) -> Publish | None:
    """Return the request that replaces this status, or None if the subscription gets the status."""
    pull = value(header, "mq9-pull")
    names, _, rest = pull.partition(b" ")
    other_lines = header.removesuffix(b"mq9-pull: %b\r\n\r\n" % pull)
    if not rest or not _is_status(other_lines):
        return None
    if not _is_requester(sub, to) or not _is_same_user(rest, access):
        return None
    return Publish(JS_API_PREFIX + b"CONSUMER.MSG.NEXT." + names, to, b"", rest)


def _is_requester(sub: Subscription, to: bytes) -> bool:
    """Whether a subscription is for this reply subject or its inbox. Wider ones only observe."""
    if sub.subject == to:
        return True
    inbox = to.rpartition(b".")[0]
    return b"." in inbox and sub.subject.rpartition(b".")[0] == inbox


def _is_same_user(body: bytes, access: ClientAccess | None) -> bool:
    """Whether the body of a request names the user of this client, or none."""
    last_field = body.partition(b'"mq9_user":')[2]
    if not last_field:  # The request was made without access control.
        return True
    return access is not None and last_field == msgspec.json.encode(access.author.name) + b"}"
